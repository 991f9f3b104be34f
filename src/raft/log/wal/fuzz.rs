//! Fuzz target for log segments; see `tests/fuzz`.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, mpsc};

use muster_base::fuzzing::{split_into_chunks, split_off_u64};

use super::flush_thread::WriteJob;
use super::record::{self, RecordHeaderFields, RecordKind};
use super::recover::{EntryLocation, RecoveredLog, encode_segment_start, recover};
use super::{PendingRecords, WalState};
use crate::log::filesystem::{Filesystem, LogFile, SharedLogFile};

/// Segment size in bytes, small enough that inputs span several segments.
const TEST_SEGMENT_BYTES: u64 = 1024;

/// Size in bytes of an atomic disk write.
const TEST_SECTOR_BYTES: usize = 512;

/// Fuzzes log recovery. If the first input byte is 0, a valid log is written and then corrupted. Otherwise arbitrary
/// records with valid checksums are written.
pub fn log_segment(input: &[u8]) {
    match input.split_first() {
        Some((0, rest)) => recover_corrupted(rest),
        Some((_, rest)) => recover_forged(rest),
        None => {}
    }
}

/// State of the log after one record.
#[derive(Debug, PartialEq)]
struct Contents {
    first: u64,
    entries: Vec<EntryLocation>,
    purged: Option<Vec<u8>>,
    vote: Option<Vec<u8>>,
}

impl Contents {
    fn of(log: &RecoveredLog) -> Self {
        let RecoveredLog { first_index: first, entries, last_purged_id: purged, vote, .. } = log;
        let entries = entries.iter().copied().collect();
        Self { first: *first, entries, purged: purged.clone(), vote: vote.clone() }
    }
}

/// Checks that recovery yields a prefix of the written log. The first chunk of `input` describes the corruption, the
/// others the writes.
fn recover_corrupted(input: &[u8]) {
    let mut pieces = split_into_chunks(input);
    let damage = pieces.next().unwrap_or_default();
    let (jobs, queue) = mpsc::channel();
    let log = recover(&Disk::default(), &[]).expect("recover an empty log");
    let state =
        Mutex::new(WalState { log, jobs, last_durable_record: Arc::new(AtomicU64::new(0)), committed: 0 });
    let (mut disk, mut contents) = (Disk::default(), BTreeMap::new());
    let mut write = |work: &dyn Fn(&mut PendingRecords<'_>)| {
        let mut plan = PendingRecords::new(state.lock().expect("one thread"), TEST_SEGMENT_BYTES);
        work(&mut plan);
        let (number, after) = (plan.state.log.next_record - 1, Contents::of(&plan.state.log));
        contents.insert(number, after);
        plan.send(0, Box::new(drop)).expect("the queue is there");
        queue.try_iter().for_each(|job| disk.apply_job(job));
    };
    write(&|plan| plan.start_segment(0));
    for piece in pieces {
        let Some((kind, payload)) = piece.split_first() else { continue };
        write(&|plan| {
            let (first, next) = (plan.state.log.first_index, plan.state.log.next_entry());
            let place = first + u64::from(*kind >> 2) % (next - first + 1);
            match kind % 4 {
                // Mirrors `Wal::truncate`.
                0 if place < next && next > 0 => {
                    plan.add_record(RecordKind::Truncate, place, &[]);
                    let log = &mut plan.state.log;
                    super::recover::truncate(&mut log.entries, log.first_index, place);
                }
                1 if place < next && !payload.is_empty() => {
                    plan.add_record(RecordKind::Purge, place, payload);
                    let log = &mut plan.state.log;
                    log.first_index = super::recover::purge(&mut log.entries, log.first_index, place);
                    log.last_purged_id = Some(payload.to_vec());
                }
                2 if !payload.is_empty() => {
                    plan.add_record(RecordKind::Vote, 0, payload);
                    plan.state.log.vote = Some(payload.to_vec());
                }
                _ => plan.add_entry(next, payload),
            }
        });
    }
    let intact = disk.clone();
    disk.corrupt(damage);
    let Ok(log) = recover(&disk, &disk.numbers()) else {
        assert_ne!(disk.0, intact.0, "an intact log failed to recover");
        return;
    };
    // A missing tail is allowed here; the watermark detects it.
    let last = log.next_record - 1;
    assert!(disk.0 != intact.0 || last == *contents.keys().next_back().expect("the log has a first record"));
    if let Some(then) = contents.get(&last) {
        assert_eq!(&Contents::of(&log), then, "as of record {last}");
    }
    for EntryLocation { segment, offset, length } in &log.entries {
        let start = usize::try_from(*offset).expect("the length fits");
        let place = start + record::HEADER_BYTES..start + record::HEADER_BYTES + *length as usize;
        assert_eq!(
            disk.0[segment][place.clone()],
            intact.0[segment][place],
            "an entry that nobody has written"
        );
    }
}

/// Recovers forged segments. An empty chunk of `input` starts the next segment.
fn recover_forged(input: &[u8]) {
    let mut disk = Disk::default();
    let mut counted = 1;
    let mut bytes = Vec::new();
    for piece in split_into_chunks(input).chain([&[][..]]) {
        let Some((kind, rest)) = piece.split_first() else {
            bytes.resize(bytes.len().next_multiple_of(8) + usize::from(bytes.len() % 2 == 0) * 64, 0);
            let size = bytes.len() as u64;
            if let Some(size_field) = bytes.get_mut(record::HEADER_BYTES + 2..record::HEADER_BYTES + 10) {
                size_field.copy_from_slice(&size.to_le_bytes());
            }
            fix_checksums(&mut bytes);
            disk.0.insert(disk.0.len() as u64 + 1, std::mem::take(&mut bytes));
            continue;
        };
        let kinds = [
            RecordKind::Entry,
            RecordKind::SegmentStart,
            RecordKind::Truncate,
            RecordKind::Purge,
            RecordKind::Vote,
            RecordKind::SegmentEnd,
        ];
        let kind =
            if bytes.is_empty() { RecordKind::SegmentStart } else { kinds[usize::from(*kind) % kinds.len()] };
        let (index, rest) = split_off_u64(rest);
        let (durable, payload) = split_off_u64(rest);
        let begin = encode_segment_start(0, Some(payload), None);
        let payload = if bytes.is_empty() { &begin } else { payload };
        let info = RecordHeaderFields {
            kind,
            index,
            number: counted,
            last_durable_record: durable,
            committed: durable,
        };
        record::write(&mut bytes, info, payload);
        counted += 1;
    }
    let _ = recover(&disk, &disk.numbers());
}

/// Recomputes the checksums of the first record after its payload was changed.
fn fix_checksums(bytes: &mut [u8]) {
    let Some(payload) = bytes.get(record::HEADER_BYTES..) else { return };
    let length = u32::from_le_bytes(bytes[40..44].try_into().expect("four bytes")) as usize;
    let crc = crc32fast::hash(&payload[..length]);
    bytes[44..48].copy_from_slice(&crc.to_le_bytes());
    let check = crc32fast::hash(&bytes[..record::HEADER_BYTES - 4]);
    bytes[record::HEADER_BYTES - 4..record::HEADER_BYTES].copy_from_slice(&check.to_le_bytes());
}

/// Read-only segments by number.
#[derive(Clone, Default)]
struct Disk(BTreeMap<u64, Vec<u8>>);

impl Disk {
    fn numbers(&self) -> Vec<u64> {
        self.0.keys().copied().collect()
    }

    fn apply_job(&mut self, job: WriteJob) {
        for piece in job.writes {
            let size = usize::try_from(piece.segment_bytes).expect("the length fits");
            let segment = self.0.entry(piece.segment).or_insert_with(|| vec![0; size]);
            let start = usize::try_from(piece.offset).expect("the length fits");
            segment[start..start + piece.bytes.len()].copy_from_slice(&piece.bytes);
        }
    }

    /// Corrupts the simulated disk. `corruption` starts with a two-byte position and a mode byte. Depending on the mode,
    /// one sector is zeroed or up to four adjacent bytes are changed. CRC-32 always detects a change of that length.
    fn corrupt(&mut self, corruption: &[u8]) {
        let [low, high, mode, changes @ ..] = corruption else { return };
        let all = self.0.values().map(Vec::len).sum::<usize>();
        let mut place = usize::from(u16::from_le_bytes([*low, *high])) % all;
        for segment in self.0.values_mut() {
            if place >= segment.len() {
                place -= segment.len();
                continue;
            }
            if mode % 2 == 0 {
                let start = place - place % TEST_SECTOR_BYTES;
                let end = segment.len().min(start + TEST_SECTOR_BYTES);
                segment[start..end].fill(0);
            } else {
                let there = segment[place..].iter_mut().zip(changes.iter().take(4));
                there.for_each(|(byte, change)| *byte ^= change);
            }
            return;
        }
    }
}

struct MemoryFile(Vec<u8>);

fn unsupported<T>() -> io::Result<T> {
    Err(io::ErrorKind::Unsupported.into())
}

impl Filesystem for Disk {
    fn path(&self, name: &str) -> PathBuf {
        name.into()
    }

    fn open(&self, name: &str) -> io::Result<SharedLogFile> {
        // Parse the number from the name; searching thousands of segments would be slow.
        let number = name.rsplit('/').next().and_then(|file| file.strip_suffix(".log")?.parse().ok());
        let bytes = number.and_then(|number: u64| self.0.get(&number)).ok_or(io::ErrorKind::NotFound)?;
        Ok(Arc::new(MemoryFile(bytes.clone())))
    }

    fn exists(&self, _: &str) -> io::Result<bool> {
        unsupported()
    }

    fn create_dir(&self, _: &str) -> io::Result<()> {
        unsupported()
    }

    fn list(&self, _: &str) -> io::Result<Vec<String>> {
        unsupported()
    }

    fn create(&self, _: &str) -> io::Result<SharedLogFile> {
        unsupported()
    }

    fn open_direct(&self, _: &str) -> io::Result<Option<SharedLogFile>> {
        unsupported()
    }

    fn rename(&self, _: &str, _: &str) -> io::Result<()> {
        unsupported()
    }

    fn remove(&self, _: &str) -> io::Result<()> {
        unsupported()
    }

    fn sync_dir(&self, _: &str) -> io::Result<()> {
        unsupported()
    }
}

impl LogFile for MemoryFile {
    fn read_exact_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        let start = usize::try_from(offset).map_err(io::Error::other)?;
        let part = self.0.get(start..start + bytes.len()).ok_or(io::ErrorKind::UnexpectedEof)?;
        bytes.copy_from_slice(part);
        Ok(())
    }

    fn length(&self) -> io::Result<u64> {
        Ok(self.0.len() as u64)
    }

    fn write_all_at(&self, _: &[u8], _: u64) -> io::Result<()> {
        unsupported()
    }

    fn sync_data(&self) -> io::Result<()> {
        unsupported()
    }

    fn sync_all(&self) -> io::Result<()> {
        unsupported()
    }
}
