mod crash;
mod simulated;

use std::fs::File;
use std::path::PathBuf;

use tempfile::TempDir;

use super::*;
use crate::log::filesystem::OsFilesystem;

/// Segment size in bytes, small enough that a few entries span several segments.
const TEST_SEGMENT_BYTES: u64 = 4096;

struct Fixture {
    directory: TempDir,
    wal: Option<Wal>,
}

fn open(directory: &TempDir) -> io::Result<(Wal, RecoveredRaftState)> {
    let metrics = RaftLayerMetrics::new().map_err(io::Error::other)?;
    let sizes = SegmentSizes { segment: TEST_SEGMENT_BYTES, min_preallocated: u64::MAX };
    Wal::open(Arc::new(OsFilesystem::new(directory.path())), sizes, false, metrics)
}

impl Fixture {
    fn new() -> Self {
        let directory = TempDir::new().unwrap();
        let (wal, _) = open(&directory).unwrap();
        Self { directory, wal: Some(wal) }
    }

    fn wal(&self) -> &Wal {
        self.wal.as_ref().unwrap()
    }

    fn write_durably(&self, work: impl FnOnce(&Wal, DurableCallback) -> io::Result<()>) {
        let (sender, completion) = mpsc::channel();
        work(self.wal(), Box::new(move |result| sender.send(result).unwrap())).unwrap();
        completion.recv().unwrap().unwrap();
    }

    fn append(&self, indexes: impl Iterator<Item = u64>) {
        for index in indexes {
            self.write_durably(|wal, completion| wal.append(vec![(index, entry_payload(index))], completion));
        }
    }

    fn reopen(&mut self) -> io::Result<RecoveredRaftState> {
        self.wal = None;
        let (wal, opened) = open(&self.directory)?;
        self.wal = Some(wal);
        Ok(opened)
    }

    /// Copies the segments to a new, closed fixture with a fresh watermark.
    fn copy(&self) -> Self {
        let directory = TempDir::new().unwrap();
        FlushWatermark::open(&OsFilesystem::new(directory.path()), true).unwrap();
        std::fs::create_dir(directory.path().join("log")).unwrap();
        for file in self.segment_paths() {
            std::fs::copy(&file, directory.path().join("log").join(file.file_name().unwrap())).unwrap();
        }
        Self { directory, wal: None }
    }

    fn segment_paths(&self) -> Vec<PathBuf> {
        let mut files: Vec<_> = std::fs::read_dir(self.directory.path().join("log"))
            .unwrap()
            .map(|entry| entry.unwrap().path())
            .collect();
        files.sort();
        files
    }

    /// Whether the log contains exactly the expected entries `from..until`.
    fn contains_exactly(&self, from: u64, until: u64) -> bool {
        let wanted: Vec<_> = (from..until).map(entry_payload).collect();
        self.wal().index_range() == (from, until)
            && self.wal().read(from, until, usize::MAX).is_ok_and(|entries| entries == wanted)
    }
}

/// Returns a unique payload of varying length for entry `index`.
fn entry_payload(index: u64) -> Vec<u8> {
    let length = usize::try_from(index * 37 % 400).unwrap();
    let mut bytes = format!("entry {index} ").into_bytes();
    bytes.resize(bytes.len() + length, b'a' + u8::try_from(index % 26).unwrap());
    bytes
}

#[test]
fn entries_in_several_segments_survive_reopening() {
    let mut log = Fixture::new();
    log.append(0..100);
    assert!(log.segment_paths().len() > 3);
    assert!(log.contains_exactly(0, 100));
    log.reopen().unwrap();
    assert!(log.contains_exactly(0, 100));
    log.append(100..110);
    log.reopen().unwrap();
    assert!(log.contains_exactly(0, 110));
}

#[test]
fn entry_larger_than_a_segment_survives_reopening() {
    let mut log = Fixture::new();
    let large = vec![b'x'; 100_000];
    log.write_durably(|wal, completion| {
        wal.append(vec![(0, entry_payload(0)), (1, large.clone()), (2, entry_payload(2))], completion)
    });
    log.reopen().unwrap();
    assert_eq!(log.wal().read(0, 3, usize::MAX).unwrap(), [entry_payload(0), large, entry_payload(2)]);
}

#[test]
fn truncated_entries_do_not_come_back() {
    let mut log = Fixture::new();
    log.append(0..50);
    log.write_durably(|wal, completion| wal.truncate(20, completion));
    assert!(log.contains_exactly(0, 20));
    log.reopen().unwrap();
    assert!(log.contains_exactly(0, 20));
    log.append(20..30);
    log.reopen().unwrap();
    assert!(log.contains_exactly(0, 30));
}

#[test]
fn purge_deletes_segments_and_persists_the_purge_point() {
    let mut log = Fixture::new();
    log.append(0..100);
    let before = log.segment_paths().len();
    log.write_durably(|wal, completion| wal.purge(80, b"id of 80".to_vec(), completion));
    assert!(log.contains_exactly(81, 100));
    assert_eq!(log.reopen().unwrap().last_purged_id.unwrap(), b"id of 80");
    assert!(log.contains_exactly(81, 100));
    assert!(
        log.segment_paths().len() < before / 2,
        "{} of {before} files are left",
        log.segment_paths().len()
    );
    log.write_durably(|wal, completion| wal.purge(500, b"id of 500".to_vec(), completion));
    log.reopen().unwrap();
    assert_eq!(log.wal().index_range(), (501, 501));
    log.append(501..520);
    log.reopen().unwrap();
    assert!(log.contains_exactly(501, 520));
}

#[test]
fn read_that_overlaps_purged_entries_returns_nothing() {
    let log = Fixture::new();
    log.append(0..100);
    let locations = log.wal().locations(0, 100);
    assert_eq!(log.wal().read_at(&locations, usize::MAX).unwrap().len(), 100);
    log.write_durably(|wal, completion| wal.purge(80, Vec::new(), completion));
    assert!(log.wal().read_at(&locations, usize::MAX).unwrap().is_empty());
    assert!(log.wal().read(80, 100, usize::MAX).unwrap().is_empty());
    assert_eq!(log.wal().read(81, 100, usize::MAX).unwrap().len(), 19);
    assert!(log.wal().read(100, 200, usize::MAX).unwrap().is_empty());
}

#[test]
fn vote_and_commit_index_are_persisted() {
    let mut log = Fixture::new();
    log.write_durably(|wal, completion| wal.write_vote(b"for n1".to_vec(), completion));
    log.wal().set_commit_index(7);
    log.append(0..60);
    let opened = log.reopen().unwrap();
    assert_eq!((opened.vote.unwrap(), opened.committed), (b"for n1".to_vec(), 7));
}

#[test]
fn unused_new_segment_is_not_corruption() {
    let mut log = Fixture::new();
    log.append(0..5);
    log.wal = None;
    // Simulate a power loss between creating the new segment and flushing the old one.
    let mut bytes = Vec::new();
    let begin = recover::encode_segment_start(TEST_SEGMENT_BYTES, None, None);
    let info = RecordHeaderFields {
        kind: RecordKind::SegmentStart,
        index: 5,
        number: 8,
        last_durable_record: 6,
        committed: 0,
    };
    record::write(&mut bytes, info, &begin);
    bytes.resize(usize::try_from(TEST_SEGMENT_BYTES).unwrap(), 0);
    std::fs::write(log.directory.path().join(segment::file_name(2)), bytes).unwrap();
    log.reopen().unwrap();
    assert!(log.contains_exactly(0, 5));
    log.append(5..40);
    log.reopen().unwrap();
    assert!(log.contains_exactly(0, 40));
}

#[test]
fn missing_or_truncated_segment_is_detected() {
    let reference = log_with_entries();
    for (place, path) in reference.segment_paths().iter().enumerate() {
        for length in [None, Some(0), Some(100), Some(TEST_SEGMENT_BYTES - 1)] {
            let mut log = reference.copy();
            let path = log.directory.path().join("log").join(path.file_name().unwrap());
            match length {
                None => std::fs::remove_file(&path).unwrap(),
                Some(length) => File::options().write(true).open(&path).unwrap().set_len(length).unwrap(),
            }
            match log.reopen() {
                Err(error) => assert!(error.to_string().contains(".log: "), "{error}"),
                // The caller detects the missing first segment from the purge point.
                Ok(_) => {
                    assert!(
                        place == 0 && length.is_none() && log.wal().index_range().0 > 0,
                        "{place} {length:?}"
                    )
                }
            }
        }
    }
}

fn log_with_entries() -> Fixture {
    let log = Fixture::new();
    // Append in several steps, so that later records prove that earlier ones were durable.
    log.append(0..30);
    log
}

#[test]
fn the_size_of_a_range_is_the_sum_of_its_records_across_segments() {
    let f = Fixture::new();
    f.write_durably(|wal, done| wal.append((0..100).map(|index| (index, vec![1; 100])).collect(), done));
    for (indexes, count) in [(0..u64::MAX, 100), (7..8, 1), (10..90, 80), (50..50, 0), (100..200, 0)] {
        assert_eq!(f.wal().bytes_in_range(indexes), count * record::record_bytes(100) as u64);
    }
}
