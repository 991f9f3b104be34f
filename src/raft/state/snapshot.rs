//! Snapshot files. Each is written under a temporary name and renamed when complete.
//!
//! A file is a [`FileHeader`] with the cluster version, then frames of `length, CRC-32, bytes`. The first frame is the
//! [`SnapshotHeader`], the others hold keyspace records (see [`muster_format`]), and an empty frame ends the file.
//! Truncation, a wrong checksum or an unknown version is an error that names the file; partial state is never loaded.

use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use muster_format::{self as format, FileFormatError, FileHeader, Version, record, with_encoding_version};
use muster_keyspace::backup::frame::{FRAME_HEADER_BYTES, FrameHeader};
use muster_keyspace::{BackupValidator, HistoryLimits, Keyspace, KeyspaceRecord, KeyspaceSnapshot};

use super::background;
use super::batch_dedup::BatchDeduplicator;
use crate::data_version;
use crate::types::{RaftLogId, RaftMembership};

const FILE_KIND: &str = "snapshot";

const FORMAT_VERSION: u16 = 2;

const MAX_HEADER_BYTES: u64 = 64;

/// Snapshot records are grouped into checksummed frames. A new frame starts once the current one reaches this size.
const TARGET_FRAME_BYTES: usize = 1 << 20;

/// Maximum size of a valid frame. The largest record holds two values of about 10 MiB.
const MAX_FRAME_BYTES: usize = 64 << 20;

/// Raft state at the snapshot's last entry. New fields must be appended.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct SnapshotHeader {
    /// Last log entry included in the snapshot.
    #[serde(rename = "last", with = "crate::types::encoding")]
    pub last_log_id: Option<RaftLogId>,
    #[serde(with = "crate::types::encoding")]
    pub membership: RaftMembership,
    #[serde(rename = "sessions")]
    pub deduplicator: BatchDeduplicator,
}

/// Writes a snapshot to `path` atomically and durably.
pub(crate) fn write(path: &Path, header: &SnapshotHeader, contents: &KeyspaceSnapshot) -> io::Result<()> {
    write_frame_by_frame(path, header, contents, |part| {
        while part()? {}
        Ok(())
    })
}

/// Writes the next frame of a snapshot. Returns `false` when none is left.
pub(crate) type WriteNextFrameFn<'a> = dyn FnMut() -> io::Result<bool> + Send + 'a;

/// Writes a snapshot to `path` atomically and durably, one frame at a time. The callback `pace` decides on which thread
/// and how fast: it must call the function that it is given until that returns `false`.
pub(crate) fn write_frame_by_frame(
    path: &Path,
    header: &SnapshotHeader,
    contents: &KeyspaceSnapshot,
    pace: impl FnOnce(&mut WriteNextFrameFn) -> io::Result<()>,
) -> io::Result<()> {
    let unfinished = path.with_extension("part");
    let mut out = BufWriter::new(File::create(&unfinished)?);
    out.write_all(
        &FileHeader {
            kind: FILE_KIND,
            format_version: FORMAT_VERSION,
            min_reader_version: contents.version(),
        }
        .to_bytes(),
    )?;
    // Encode for the cluster version, since an older member may receive this snapshot.
    let head = with_encoding_version(contents.version(), || format::encode(header))?;
    write_frame(&mut out, &head)?;
    let mut records = contents.records();
    let mut bytes = Vec::with_capacity(TARGET_FRAME_BYTES * 2);
    let mut encode_frame = move || -> io::Result<Vec<u8>> {
        while bytes.len() < TARGET_FRAME_BYTES
            && let Some(next) = records.next()
        {
            bytes = record::push(std::mem::take(&mut bytes), &next)?;
        }
        Ok(std::mem::replace(&mut bytes, Vec::with_capacity(TARGET_FRAME_BYTES * 2)))
    };
    let mut part = || {
        // The encoding version is thread-local, so set it in each step.
        let bytes = with_encoding_version(contents.version(), &mut encode_frame)?;
        if bytes.is_empty() {
            return Ok(false);
        }
        write_frame(&mut out, &bytes)?;
        // Sync each frame, so that log flushes do not queue behind one large sync.
        out.get_ref().sync_data()?;
        Ok(true)
    };
    pace(&mut part)?;
    write_frame(&mut out, &[])?;
    out.into_inner()?.sync_all()?;
    rename_durably(&unfinished, path)
}

/// Durably renames the complete file `part` to `path`.
pub(crate) fn rename_durably(part: &Path, path: &Path) -> io::Result<()> {
    std::fs::rename(part, path)?;
    match path.parent() {
        Some(directory) => File::open(directory)?.sync_all(),
        None => Ok(()),
    }
}

pub(crate) fn load(path: &Path, history: impl Into<HistoryLimits>) -> io::Result<(SnapshotHeader, Keyspace)> {
    let add_path = |e| error_with_path(path, e);
    let mut input = BufReader::new(File::open(path).map_err(add_path)?);
    decode_snapshot(&mut input, history.into()).map_err(add_path)
}

pub(crate) fn read_header(path: &Path) -> io::Result<SnapshotHeader> {
    let add_path = |e| error_with_path(path, e);
    decode_header(&mut BufReader::new(File::open(path).map_err(add_path)?)).map_err(add_path)
}

/// Verifies all checksums and returns the header.
pub(crate) fn verify_checksums(path: &Path) -> io::Result<SnapshotHeader> {
    let add_path = |e| error_with_path(path, e);
    let mut input = BufReader::new(File::open(path).map_err(add_path)?);
    let header = decode_header(&mut input).map_err(add_path)?;
    while !next_frame(&mut input).map_err(add_path)?.is_empty() {}
    Ok(header)
}

fn error_with_path(path: &Path, error: io::Error) -> io::Error {
    let file = path.display();
    let text = match error.kind() {
        io::ErrorKind::UnexpectedEof => format!("snapshot {file}: damaged: it is truncated"),
        _ => format!("snapshot {file}: {error}"),
    };
    io::Error::new(error.kind(), text)
}

fn decode_header(input: &mut impl BufRead) -> io::Result<SnapshotHeader> {
    let mut line = Vec::new();
    input.take(MAX_HEADER_BYTES).read_until(b'\n', &mut line)?;
    match FileHeader::parse(FILE_KIND, FORMAT_VERSION, &line) {
        Ok(Some(_)) => format::decode(&next_frame(input)?).map_err(corruption_error),
        Ok(None) => Err(io::ErrorKind::UnexpectedEof.into()),
        Err(wrong_kind @ FileFormatError::WrongKind { .. }) => Err(corruption_error(wrong_kind)),
        Err(other) => Err(io::Error::new(io::ErrorKind::InvalidData, other)),
    }
}

pub(super) fn decode_snapshot(
    input: &mut impl BufRead,
    history: HistoryLimits,
) -> io::Result<(SnapshotHeader, Keyspace)> {
    let header = decode_header(input)?;
    let (mut keyspace, mut validator) = (Keyspace::new(history), BackupValidator::default());
    loop {
        let bytes = next_frame(input)?;
        if bytes.is_empty() {
            validator.index().ok_or_else(|| corruption_error("it contains no header record"))?;
            return Ok((header, keyspace));
        }
        let mut rest = bytes.as_slice();
        while !rest.is_empty() {
            let (record, after) =
                record::split(rest).ok_or_else(|| corruption_error("a record is truncated"))?;
            let record = format::decode(record).map_err(corruption_error)?;
            // The snapshot may come from a peer, so validate these records like those of an uploaded backup.
            if matches!(
                record,
                KeyspaceRecord::Head { .. } | KeyspaceRecord::Node(_) | KeyspaceRecord::Auth(_)
            ) {
                validator.validate_record(&record).map_err(corruption_error)?;
            }
            keyspace.load_record(record).map_err(corruption_error)?;
            rest = after;
        }
    }
}

fn write_frame(out: &mut impl Write, bytes: &[u8]) -> io::Result<()> {
    let head = FrameHeader::encode(bytes).filter(|_| bytes.len() <= MAX_FRAME_BYTES);
    let head = head.ok_or_else(|| io::Error::other("a record is too large for a snapshot"))?;
    out.write_all(&head)?;
    out.write_all(bytes)
}

fn next_frame(input: &mut impl Read) -> io::Result<Vec<u8>> {
    let mut head = [0; FRAME_HEADER_BYTES];
    input.read_exact(&mut head)?;
    let head = FrameHeader::parse(head);
    if head.length > MAX_FRAME_BYTES {
        return Err(corruption_error("a frame is too long"));
    }
    let mut bytes = vec![0; head.length];
    input.read_exact(&mut bytes)?;
    if !head.matches(&bytes) {
        return Err(corruption_error("a checksum does not match"));
    }
    Ok(bytes)
}

fn corruption_error(reason: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("damaged: {reason}"))
}

/// The directory that holds the snapshot files. Only the newest snapshot is kept, plus any that are being written or
/// transferred. Clones share the list of outgoing transfers.
#[derive(Clone, Debug)]
pub struct SnapshotDir(PathBuf, Arc<Mutex<Vec<OutgoingSnapshotTransfer>>>);

/// Disk usage of snapshots, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SnapshotSizes {
    pub complete: u64,
    pub partial: u64,
    /// Size of the newest complete snapshot.
    pub newest: u64,
}

/// A snapshot that is being sent.
#[derive(Debug)]
struct OutgoingSnapshotTransfer {
    path: PathBuf,
    number: u64,
    stop: CancellationToken,
}

/// Protects a snapshot file from deletion while it is being sent.
#[derive(Debug)]
pub struct SnapshotTransferGuard {
    snapshot_dir: SnapshotDir,
    number: u64,
    stop: CancellationToken,
}

impl SnapshotTransferGuard {
    /// Waits until the transfer is cancelled to free disk space.
    pub async fn wait_until_cancelled(&self) {
        self.stop.cancelled().await;
    }
}

impl Drop for SnapshotTransferGuard {
    fn drop(&mut self) {
        self.snapshot_dir.transfers().retain(|sent| sent.number != self.number);
        let directory = self.snapshot_dir.clone();
        background::run_detached(move || {
            if let Err(error) = directory.remove_old_snapshots() {
                tracing::warn!(%error, "cannot remove an old snapshot; it keeps using disk space");
            }
        });
    }
}

impl SnapshotDir {
    /// Opens or creates the directory and deletes leftover partial files.
    pub fn open(path: PathBuf) -> io::Result<Self> {
        std::fs::create_dir_all(&path)?;
        let directory = Self::from_path(path);
        for file in directory.files_with_extension("part")? {
            std::fs::remove_file(file)?;
        }
        Ok(directory)
    }

    /// Creates a handle for the directory at `path` without accessing the disk.
    pub fn from_path(path: PathBuf) -> Self {
        Self(path, Arc::default())
    }

    /// Records that reading the data directory requires at least Muster `version`. Call this before storing a snapshot
    /// in that version's format.
    pub fn raise_data_dir_version(&self, version: Version) -> io::Result<()> {
        self.0.parent().map_or(Ok(()), |data_dir| data_version::raise_recorded_version(data_dir, version))
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Returns the path of the snapshot that ends at `last`. File names sort by index.
    pub fn snapshot_path_for(&self, last: Option<RaftLogId>) -> PathBuf {
        let index = last.map_or(0, |id| id.index);
        self.0.join(format!("{index:020}.snap"))
    }

    /// Returns a temporary path for a snapshot that is being received.
    pub fn incoming_path(&self, id: u64) -> PathBuf {
        self.0.join(format!("incoming-{id:016x}.part"))
    }

    pub fn newest_path(&self) -> io::Result<Option<PathBuf>> {
        Ok(self.files_with_extension("snap")?.pop())
    }

    /// Calls `read` on the newest snapshot. Retries if a newer snapshot replaces the file concurrently.
    pub fn read_newest<T>(&self, read: impl Fn(&Path) -> io::Result<T>) -> io::Result<Option<(PathBuf, T)>> {
        while let Some(path) = self.newest_path()? {
            match read(&path) {
                Err(error)
                    if error.kind() == io::ErrorKind::NotFound
                        && self.newest_path()?.as_ref() > Some(&path) => {}
                result => return Ok(Some((path, result?))),
            }
        }
        Ok(None)
    }

    fn transfers(&self) -> MutexGuard<'_, Vec<OutgoingSnapshotTransfer>> {
        self.1.lock().expect("list of sent snapshots lock poisoned")
    }

    pub fn begin_transfer(&self, path: &Path) -> SnapshotTransferGuard {
        let mut sent = self.transfers();
        let number = sent.last().map_or(0, |last| last.number + 1);
        let stop = CancellationToken::new();
        sent.push(OutgoingSnapshotTransfer { path: path.to_path_buf(), number, stop: stop.clone() });
        SnapshotTransferGuard { snapshot_dir: self.clone(), number, stop }
    }

    /// Cancels outgoing transfers of outdated snapshots, so that their files can be deleted. The affected members get
    /// the newest snapshot instead.
    pub fn cancel_outdated_transfers(&self) {
        let Ok(newest) = self.newest_path() else { return };
        for sent in self.transfers().iter().filter(|sent| Some(&sent.path) != newest.as_ref()) {
            tracing::warn!(file = %sent.path.display(), "aborting the transfer of an old snapshot to free disk space");
            sent.stop.cancel();
        }
    }

    pub fn sizes(&self) -> io::Result<SnapshotSizes> {
        let newest = self.newest_path()?;
        let mut sizes = SnapshotSizes::default();
        for entry in std::fs::read_dir(&self.0)? {
            let entry = entry?;
            // The file may be deleted concurrently.
            let (path, length) = (entry.path(), entry.metadata().map_or(0, |metadata| metadata.len()));
            if newest.as_ref() == Some(&path) {
                sizes.newest = length;
            }
            let is_complete = path.extension().is_some_and(|extension| extension == "snap");
            *(if is_complete { &mut sizes.complete } else { &mut sizes.partial }) += length;
        }
        Ok(sizes)
    }

    /// Deletes all snapshots except the newest one and those being sent. This is slow for large files.
    ///
    /// "Newest" means the highest log index, not the latest write. A slow local snapshot can finish after a more recent
    /// one has arrived from the leader.
    pub fn remove_old_snapshots(&self) -> io::Result<()> {
        let mut files = self.files_with_extension("snap")?;
        files.pop();
        {
            let sent = self.transfers();
            files.retain(|file| !sent.iter().any(|sent| sent.path == *file));
        }
        for file in files {
            match std::fs::remove_file(file) {
                // A concurrent call already deleted the file.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                removed => removed?,
            }
        }
        Ok(())
    }

    fn files_with_extension(&self, extension: &str) -> io::Result<Vec<PathBuf>> {
        let mut files = Vec::new();
        for entry in std::fs::read_dir(&self.0)? {
            files.push(entry?.path());
        }
        files.retain(|file| file.extension().is_some_and(|e| e == extension));
        files.sort();
        Ok(files)
    }
}

#[cfg(test)]
mod tests {
    use muster_base::clock::LogEntryTimestamp;
    use muster_keyspace::{Command, Key, WriteContent};

    use super::*;
    use crate::types::Peer;

    fn sample() -> (SnapshotHeader, Keyspace) {
        let mut keyspace = Keyspace::new(100);
        for n in 0..50 {
            let key = Key::parse(format!("/d/{n}").as_bytes()).unwrap();
            let content = WriteContent { value: vec![n; 100_000].into(), ..WriteContent::default() };
            keyspace
                .apply(
                    &Command::Set { key, dir: false, content },
                    LogEntryTimestamp::default(),
                    &mut Vec::new(),
                )
                .unwrap();
        }
        let header = SnapshotHeader {
            last_log_id: None,
            membership: RaftMembership::default(),
            deduplicator: BatchDeduplicator::default(),
        };
        (header, keyspace)
    }

    #[test]
    fn snapshot_round_trips() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("1.snap");
        let (header, keyspace) = sample();
        write(&path, &header, &keyspace.snapshot()).unwrap();
        let (read, restored) = load(&path, 100).unwrap();
        assert_eq!(read, header);
        assert_eq!(verify_checksums(&path).unwrap(), header);
        assert!(restored.snapshot().records().eq(keyspace.snapshot().records()));
    }

    #[test]
    fn oversized_frame_is_not_written() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("1.snap");
        let (mut header, keyspace) = sample();
        write(&path, &header, &keyspace.snapshot()).unwrap();
        let name = "x".repeat(MAX_FRAME_BYTES);
        let nodes = std::collections::BTreeMap::from([(1, Peer { name, peer_urls: Vec::new() })]);
        let membership = openraft::Membership::new(vec![[1].into()], nodes).unwrap();
        header.membership = RaftMembership::new(None, membership);
        let error = write(&path, &header, &keyspace.snapshot()).unwrap_err().to_string();
        assert!(error.contains("too large"), "{error}");
        assert!(load(&path, 100).is_ok(), "the previous snapshot is intact");
    }

    #[test]
    fn bit_flips_and_truncation_are_detected() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("1.snap");
        let (header, keyspace) = sample();
        write(&path, &header, &keyspace.snapshot()).unwrap();
        let is_complete = std::fs::read(&path).unwrap();
        for at in (0..is_complete.len()).step_by(is_complete.len() / 97) {
            let mut bytes = is_complete.clone();
            bytes[at] ^= 1;
            std::fs::write(&path, &bytes).unwrap();
            let error = load(&path, 100).unwrap_err().to_string();
            assert!(error.contains("1.snap"), "{error}");
            assert_eq!(verify_checksums(&path).unwrap_err().to_string(), error);
            std::fs::write(&path, &is_complete[..at]).unwrap();
            assert!(load(&path, 100).is_err(), "cut at {at}");
        }
    }

    #[test]
    fn half_written_files_are_cleared_and_only_the_newest_is_kept() {
        let root = tempfile::tempdir().unwrap();
        std::fs::write(root.path().join("x.part"), "half").unwrap();
        let directory = SnapshotDir::open(root.path().to_path_buf()).unwrap();
        for name in ["00000000000000000009.snap", "00000000000000000010.snap"] {
            std::fs::write(root.path().join(name), "").unwrap();
        }
        let newest = directory.newest_path().unwrap().unwrap();
        assert!(newest.ends_with("00000000000000000010.snap"));
        directory.remove_old_snapshots().unwrap();
        assert_eq!(std::fs::read_dir(root.path()).unwrap().count(), 1);
    }

    #[test]
    fn ending_a_transfer_does_not_block_on_file_removal() {
        let root = tempfile::tempdir().unwrap();
        let directory = SnapshotDir::open(root.path().to_path_buf()).unwrap();
        let old = root.path().join("00000000000000000009.snap");
        for path in [&old, &root.path().join("00000000000000000010.snap")] {
            std::fs::write(path, "").unwrap();
        }
        let runtime = tokio::runtime::Builder::new_multi_thread().max_blocking_threads(1).build().unwrap();
        // Keep the deleting thread busy.
        let (done, busy) = std::sync::mpsc::channel::<()>();
        let busy = runtime.spawn_blocking(move || busy.recv());
        let sending = directory.begin_transfer(&old);
        directory.remove_old_snapshots().unwrap();
        assert!(old.exists(), "it is being sent");
        runtime.block_on(async { drop(sending) });
        assert!(old.exists() && directory.transfers().is_empty());
        done.send(()).unwrap();
        runtime.block_on(busy).unwrap().unwrap();
        let until = std::time::Instant::now() + std::time::Duration::from_secs(30);
        while old.exists() {
            assert!(std::time::Instant::now() < until, "it was not removed");
            std::thread::yield_now();
        }
    }

    #[test]
    fn a_snapshot_that_is_replaced_between_listing_and_opening_is_no_error() {
        let root = tempfile::tempdir().unwrap();
        let directory = SnapshotDir::open(root.path().to_path_buf()).unwrap();
        let [old, new] = [1, 2].map(|index| root.path().join(format!("{index:020}.snap")));
        std::fs::write(&old, "old").unwrap();
        let read_late = |path: &Path| {
            std::fs::write(&new, "new")?;
            directory.remove_old_snapshots()?;
            std::fs::read_to_string(path)
        };
        assert_eq!(directory.read_newest(read_late).unwrap(), Some((new.clone(), "new".into())));
        assert!(directory.read_newest(|_| File::open(&old)).is_err(), "another missing file stays an error");
    }
}
