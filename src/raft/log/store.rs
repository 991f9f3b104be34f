//! openraft's log storage, backed by the write-ahead log. Entries and votes are acknowledged only once durable, and
//! their flushes never block an async thread. Two rare operations do block: reading the last entry at startup and
//! raising the data directory's version.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU16, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Instant;

use futures_util::{Stream, TryStreamExt, stream};
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{EntryPayload, LogState, RaftLogReader};
use tokio::sync::{Notify, oneshot, watch};

use muster_format::{self as format, MIN_DATA_VERSION};
use muster_keyspace::batch;

use super::disk_limit::LogDiskLimit;
use super::entry_cache::{EntryCache, approximate_bytes};
use super::filesystem::OsFilesystem;
use super::wal::{DurableCallback, RecoveredRaftState, SEGMENT_SIZES, Wal};
use crate::data_version;
use crate::data_version::CORRUPTION_RECOVERY_HINT;
use crate::metrics::{RaftLayerMetrics, observe_duration};
use crate::types::encoding::Encode;
use crate::types::{Peer, RaftEntry, RaftLogId, RaftVote, TypeConfig};

pub(crate) const SEGMENT_BYTES: u64 = SEGMENT_SIZES.segment;

/// Approximate number of bytes of log entries to read in one batch. An entry larger than this forms a batch of its own.
const READ_BATCH_BYTES: usize = 4 << 20;

/// Number of appended bytes after which compaction is woken.
const COMPACTION_WAKEUP_BYTES: u64 = 4 << 20;

/// The Raft log on disk. All clones refer to the same log.
#[derive(Clone)]
pub(crate) struct LogStore(Arc<LogStoreInner>);

struct LogStoreInner {
    wal: Wal,
    purged: Mutex<Option<RaftLogId>>,
    committed: u64,
    vote: Mutex<Option<RaftVote>>,
    cache: Mutex<EntryCache>,
    /// Notified after every [`COMPACTION_WAKEUP_BYTES`] of appended entries.
    compaction_wakeup: Notify,
    /// Number of bytes appended to the log since the compaction task was last notified.
    bytes_since_wakeup: AtomicU64,
    first_kept_index: watch::Sender<u64>,
    metrics: Arc<RaftLayerMetrics>,
    data_dir: PathBuf,
    /// Highest version known to be recorded in the data directory's `version` file.
    recorded_version: AtomicU16,
}

impl LogStore {
    /// Opens or creates the log. Set `must_exist` if the member has run before; a missing log is then an error.
    ///
    /// # Errors
    /// The directory is inaccessible, or the log is corrupt or incomplete.
    pub(crate) fn open(
        data_dir: &Path,
        must_exist: bool,
        metrics: Arc<RaftLayerMetrics>,
    ) -> io::Result<Self> {
        let fs = Arc::new(OsFilesystem::new(data_dir));
        let (wal, opened) = Wal::open(fs, SEGMENT_SIZES, must_exist, metrics.clone())?;
        let RecoveredRaftState { last_purged_id: purged, vote, committed } = opened;
        let vote: Option<RaftVote> = vote.map(|bytes| decode(&bytes, "vote")).transpose()?;
        let purged: Option<RaftLogId> = purged.map(|bytes| decode(&bytes, "purge point")).transpose()?;
        let (first, _) = wal.index_range();
        let start = purged.map_or(0, |id| id.index + 1);
        if start < first {
            return Err(damaged_log_error(
                data_dir,
                &format!("entries {start} to {} are missing", first - 1),
            ));
        }
        let vote = Mutex::new(vote);
        let (purged, cache) = (Mutex::new(purged), Mutex::default());
        let data_dir = data_dir.to_path_buf();
        let recorded_version = AtomicU16::new(MIN_DATA_VERSION.number());
        let (compaction_wakeup, bytes_since_wakeup, first_kept_index) =
            (Notify::new(), AtomicU64::new(0), watch::Sender::new(0));
        let inner = LogStoreInner {
            wal,
            purged,
            committed,
            vote,
            cache,
            compaction_wakeup,
            bytes_since_wakeup,
            first_kept_index,
            metrics,
            data_dir,
            recorded_version,
        };
        Ok(Self(Arc::new(inner)))
    }

    pub(crate) fn last_purged_id(&self) -> Option<RaftLogId> {
        *lock(&self.0.purged)
    }

    /// Fails if there is a gap between the newest snapshot, which ends at `applied`, and the start of the log. The
    /// entries in the gap are lost, and a node must not start with incomplete state.
    pub(crate) fn check_no_gap_after(&self, applied: Option<RaftLogId>) -> io::Result<()> {
        if self.last_purged_id() > applied {
            let message = "damaged: entries between the newest snapshot and the start of the log are lost; a snapshot is \
                 missing in snapshots/";
            return Err(io::Error::new(io::ErrorKind::InvalidData, message));
        }
        Ok(())
    }

    /// Returns whether the log was never used: it has no entries, has never been purged and stores no vote.
    pub(crate) fn is_uninitialized(&self) -> bool {
        let (first, next) = self.0.wal.index_range();
        first == next && self.last_purged_id().is_none() && lock(&self.0.vote).is_none()
    }

    pub(crate) fn disk_limit(&self) -> &Arc<LogDiskLimit> {
        self.0.wal.disk_limit()
    }

    pub(crate) fn segment_bytes(&self) -> u64 {
        self.0.wal.segment_bytes()
    }

    /// Returns the disk space of the entries in `indexes`.
    pub(crate) fn bytes_in_range(&self, indexes: Range<u64>) -> u64 {
        self.0.wal.bytes_in_range(indexes)
    }

    /// Finds where to purge the log so that the entries up to index `upto` take at most `keep` bytes. Returns the index
    /// of the last entry to purge, or `None` if no purge is needed.
    pub(crate) fn purge_index_to_fit(&self, upto: u64, keep: u64) -> Option<u64> {
        self.0.wal.purge_index_to_fit(upto, keep)
    }

    pub(crate) async fn wait_for_growth(&self) {
        self.0.compaction_wakeup.notified().await;
    }

    /// Announces that entries up to `index` will be purged, so replication stops sending them.
    pub(crate) fn announce_purge(&self, index: u64) {
        self.0.first_kept_index.send_if_modified(|first_kept| {
            let advanced = index + 1 > *first_kept;
            *first_kept = (*first_kept).max(index + 1);
            advanced
        });
    }

    /// Returns a receiver for the first log index that compaction intends to keep. Replication stops sending earlier
    /// entries. The value is 0 until [`LogStore::announce_purge`] is called.
    pub(crate) fn watch_first_kept_index(&self) -> watch::Receiver<u64> {
        self.0.first_kept_index.subscribe()
    }

    /// Continues the log in a new segment. Returns the index of the next entry.
    pub(crate) async fn start_segment(&self) -> io::Result<u64> {
        let before = self.0.wal.index_range().1;
        self.write_durably(Wal::start_segment).await?;
        Ok(before.max(self.0.wal.index_range().1))
    }

    /// Whether a vote is stored, which shows that Raft has run on this log.
    pub(crate) fn has_vote(&self) -> bool {
        lock(&self.0.vote).is_some()
    }

    pub(crate) fn size_on_disk(&self) -> u64 {
        self.disk_limit().bytes()
    }

    /// Returns the id of the last entry, or of the last purged entry if the log is empty.
    pub(crate) fn last_id(&self) -> io::Result<Option<RaftLogId>> {
        let (first, next) = self.0.wal.index_range();
        let last = if next > first { self.read_entry(next - 1)?.map(|entry| entry.log_id) } else { None };
        Ok(last.max(self.last_purged_id()))
    }

    pub(crate) fn last_membership(&self) -> io::Result<Option<openraft::Membership<u64, Peer>>> {
        let (first, next) = self.0.wal.index_range();
        for index in (first..next).rev() {
            if let Some(EntryPayload::Membership(membership)) =
                self.read_entry(index)?.map(|entry| entry.payload)
            {
                return Ok(Some(membership));
            }
        }
        Ok(None)
    }

    /// Durably appends `entries` after the entry `last`. Raft must be stopped.
    ///
    /// The log may end before `last` if a snapshot is ahead of the log. In that case the existing entries are purged
    /// first, so that the log has no gap.
    pub(crate) fn append_durably(&self, last: RaftLogId, entries: &[RaftEntry]) -> io::Result<()> {
        if self.0.wal.index_range().1 <= last.index {
            let id = encode(&last)?;
            write_blocking(|on_durable| self.0.wal.purge(last.index, id, on_durable))?;
        }
        let encoded = entries.iter().map(|entry| Ok((entry.log_id.index, encode(entry)?)));
        let encoded = encoded.collect::<io::Result<Vec<_>>>()?;
        write_blocking(|on_durable| self.0.wal.append(encoded, on_durable))
    }

    /// Checks that this build supports the entry's format version, and records that version in the data directory. Call
    /// this before writing the entry.
    fn record_entry_version(&self, entry: &RaftEntry) -> io::Result<()> {
        let EntryPayload::Normal(proposal) = &entry.payload else { return Ok(()) };
        let needed = batch::check_version(&proposal.commands).map_err(|error| {
            io::Error::new(io::ErrorKind::InvalidData, format!("log entry {}: {error}", entry.log_id))
        })?;
        if needed.number() > self.0.recorded_version.load(Ordering::Relaxed) {
            data_version::raise_recorded_version(&self.0.data_dir, needed)?;
            self.0.recorded_version.store(needed.number(), Ordering::Relaxed);
        }
        Ok(())
    }

    fn record_growth(&self, bytes: u64) {
        self.0.metrics.log_bytes.inc_by(bytes);
        if self.0.bytes_since_wakeup.fetch_add(bytes, Ordering::Relaxed) + bytes >= COMPACTION_WAKEUP_BYTES {
            self.0.bytes_since_wakeup.store(0, Ordering::Relaxed);
            self.0.compaction_wakeup.notify_one();
        }
    }

    fn cache(&self) -> MutexGuard<'_, EntryCache> {
        lock(&self.0.cache)
    }

    /// Calls `work` to start a log write, and waits until the write is durable.
    async fn write_durably(
        &self,
        work: impl FnOnce(&Wal, DurableCallback) -> io::Result<()>,
    ) -> io::Result<()> {
        let (sender, receiver) = oneshot::channel();
        work(&self.0.wal, Box::new(move |result| drop(sender.send(result))))?;
        receiver.await.map_err(|_| io::Error::other("the log flush thread has exited"))?
    }

    /// Reads the entries in `from..until`. Stops after about `limit` bytes, but always includes the first entry. The
    /// result is empty if entry `from` is missing, for example after a concurrent purge.
    async fn read_entries(&self, from: u64, until: u64, limit: usize) -> io::Result<Vec<RaftEntry>> {
        if until <= from {
            return Ok(Vec::new());
        }
        if let Some(entries) = self.cache().range(from, Bound::Excluded(until), limit) {
            return Ok(entries);
        }
        let log = self.clone();
        tokio::task::spawn_blocking(move || log.read_entries_blocking(from, until, limit))
            .await
            .map_err(io::Error::other)?
    }

    /// Blocking form of [`LogStore::read_entries`] that combines entries from the disk and the cache.
    fn read_entries_blocking(&self, from: u64, until: u64, limit: usize) -> io::Result<Vec<RaftEntry>> {
        let mut entries: Vec<RaftEntry> = Vec::new();
        let mut next = from;
        let mut remaining_bytes = limit;
        while next < until {
            // Only durable entries are evicted, so a cache miss can be read from disk.
            let cached = self.cache().range(next, Bound::Excluded(until), remaining_bytes);
            let found = match cached {
                Some(found) => found,
                None => {
                    let durable = until.min(self.0.wal.first_unflushed_index());
                    let found = self.0.wal.read(next, durable, remaining_bytes)?;
                    found.iter().map(|bytes| decode(bytes, "entry")).collect::<io::Result<_>>()?
                }
            };
            let Some(last) = found.last() else { break };
            next = last.log_id.index + 1;
            remaining_bytes = remaining_bytes.saturating_sub(found.iter().map(approximate_bytes).sum());
            entries.extend(found);
            if remaining_bytes == 0 {
                break;
            }
        }
        Ok(entries)
    }

    /// Converts `range` into a half-open pair of indexes.
    fn index_bounds(&self, range: &impl RangeBounds<u64>) -> (u64, u64) {
        let (first, next) = self.0.wal.index_range();
        let from = match range.start_bound() {
            Bound::Included(index) => *index,
            Bound::Excluded(index) => index + 1,
            Bound::Unbounded => first,
        };
        let until = match range.end_bound() {
            Bound::Included(index) => index + 1,
            Bound::Excluded(index) => *index,
            Bound::Unbounded => next,
        };
        (from, until)
    }

    fn read_entry(&self, index: u64) -> io::Result<Option<RaftEntry>> {
        if let Some(entry) = self.cache().entries.get(&index) {
            return Ok(Some(entry.clone()));
        }
        let found = self.0.wal.read(index, index + 1, READ_BATCH_BYTES)?;
        found.first().map(|bytes| decode(bytes, "entry")).transpose()
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("log store lock poisoned")
}

/// Calls `work` to start a log write, and blocks until the write is durable.
fn write_blocking(work: impl FnOnce(DurableCallback) -> io::Result<()>) -> io::Result<()> {
    let (sender, receiver) = std::sync::mpsc::channel();
    work(Box::new(move |result| drop(sender.send(result))))?;
    receiver.recv().map_err(|_| io::Error::other("the log flush thread has exited"))?
}

fn damaged_log_error(data_dir: &Path, message: &str) -> io::Error {
    let message = format!("damaged log {}/log: {message}; {CORRUPTION_RECOVERY_HINT}", data_dir.display());
    io::Error::new(io::ErrorKind::InvalidData, message)
}

fn encode(value: &impl Encode) -> io::Result<Vec<u8>> {
    format::encode(&value.to_encoded())
}

pub(crate) fn decode<T: Encode>(bytes: &[u8], what: &str) -> io::Result<T> {
    let damaged = |error: &dyn std::fmt::Display| {
        io::Error::new(io::ErrorKind::InvalidData, format!("damaged {what} in the raft log: {error}"))
    };
    T::from_encoded(format::decode(bytes).map_err(|error| damaged(&error))?).map_err(|error| damaged(&error))
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<RaftEntry>> {
        let (from, until) = self.index_bounds(&range);
        // Skip purged entries.
        self.read_entries(from.max(self.0.wal.index_range().0), until, usize::MAX).await
    }

    /// Reads one batch of entries for replication. The batch is empty if `start` was purged; openraft then sends a
    /// heartbeat, followed by a snapshot.
    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<RaftEntry>> {
        self.read_entries(start, end, READ_BATCH_BYTES).await
    }

    /// Streams entries for applying, in batches to bound memory. A missing entry is an error.
    async fn entries_stream<RB: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = io::Result<RaftEntry>> + Send {
        let (from, until) = self.index_bounds(&range);
        let parts = stream::try_unfold((self.clone(), from), move |(log, from)| async move {
            if from >= until {
                return Ok(None);
            }
            let entries = log.read_entries(from, until, READ_BATCH_BYTES).await?;
            let Some(last) = entries.last() else {
                return Err(io::Error::new(io::ErrorKind::NotFound, format!("log entry {from} is missing")));
            };
            let next = last.log_id.index + 1;
            io::Result::Ok(Some((stream::iter(entries.into_iter().map(Ok)), (log, next))))
        });
        parts.try_flatten()
    }

    async fn read_vote(&mut self) -> io::Result<Option<RaftVote>> {
        Ok(*lock(&self.0.vote))
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        Ok(LogState { last_purged_log_id: self.last_purged_id(), last_log_id: self.last_id()? })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &RaftVote) -> io::Result<()> {
        let bytes = encode(vote)?;
        self.write_durably(|wal, on_durable| wal.write_vote(bytes, on_durable)).await?;
        *lock(&self.0.vote) = Some(*vote);
        Ok(())
    }

    /// Stores the commit index in memory. It reaches the disk with the next log record.
    ///
    /// Losing the index in a crash is harmless. Its only purpose is to let a restarted node apply entries before it has
    /// found a leader.
    async fn save_committed(&mut self, committed: Option<RaftLogId>) -> io::Result<()> {
        self.0.wal.set_commit_index(committed.map_or(0, |id| id.index));
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<RaftLogId>> {
        let (first, next) = self.0.wal.index_range();
        let index = self.0.committed.min(next.saturating_sub(1));
        if index < first || next == first {
            return Ok(self.last_purged_id());
        }
        Ok(self.read_entry(index)?.map(|entry| entry.log_id))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = RaftEntry> + Send,
        I::IntoIter: Send,
    {
        let started_at = Instant::now();
        let mut encoded = Vec::new();
        let mut bytes_in = 0;
        let mut cache = self.cache();
        for entry in entries {
            self.record_entry_version(&entry)?;
            let bytes = encode(&entry)?;
            bytes_in += bytes.len() as u64;
            encoded.push((entry.log_id.index, bytes));
            cache.push(entry);
        }
        cache.shrink(self.0.wal.first_unflushed_index());
        drop(cache);
        self.record_growth(bytes_in);
        let metrics = self.0.metrics.clone();
        let on_durable = move |result| {
            observe_duration(&metrics.append_duration, started_at.elapsed());
            callback.io_completed(result);
        };
        self.0.wal.append(encoded, Box::new(on_durable))
    }

    async fn truncate_after(&mut self, last: Option<RaftLogId>) -> io::Result<()> {
        let from = last.map_or(0, |id| id.index + 1);
        self.cache().retain(|index| index < from);
        self.write_durably(|wal, on_durable| wal.truncate(from, on_durable)).await
    }

    async fn purge(&mut self, upto: RaftLogId) -> io::Result<()> {
        self.cache().retain(|index| index > upto.index);
        let id = encode(&upto)?;
        self.write_durably(|wal, on_durable| wal.purge(upto.index, id, on_durable)).await?;
        *lock(&self.0.purged) = Some(upto);
        tracing::info!(up_to_index = upto.index, "purged the Raft log");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use muster_base::clock::LogEntryTimestamp;

    use super::*;
    use crate::types::{BatchId, CommittedLeader, Proposal};

    #[test]
    fn existing_member_cannot_start_without_its_log() {
        let directory = tempfile::tempdir().unwrap();
        let open = |known| LogStore::open(directory.path(), known, RaftLayerMetrics::new().unwrap());
        for _ in 0..2 {
            let error = open(true).err().unwrap().to_string();
            assert!(error.contains("log") && error.contains("missing"), "{error}");
        }
        open(false).unwrap();
        open(true).unwrap();
    }

    /// Creates a log whose entries each exceed half a read batch.
    async fn log_with_large_entries(directory: &Path, count: u64) -> LogStore {
        let log = LogStore::open(directory, false, RaftLayerMetrics::new().unwrap()).unwrap();
        let entry = |index| {
            let ticket = BatchId { node: 1, start_epoch: 1, seq: index };
            let commands = vec![0; READ_BATCH_BYTES / 2 + 1].into();
            let proposal = Proposal { proposed_at: LogEntryTimestamp::default(), batch_id: ticket, commands };
            let log_id = RaftLogId::new(CommittedLeader::new(1), index);
            RaftEntry { log_id, payload: EntryPayload::Normal(proposal) }
        };
        for index in 0..count {
            log.cache().push(entry(index));
            let encoded = vec![(index, encode(&entry(index)).unwrap())];
            log.write_durably(|wal, on_durable| wal.append(encoded, on_durable)).await.unwrap();
        }
        log
    }

    #[tokio::test]
    async fn large_ranges_are_read_completely_from_cache_and_disk() {
        let directory = tempfile::tempdir().unwrap();
        let mut log = log_with_large_entries(directory.path(), 5).await;
        for kept in [0, 3, 5] {
            log.cache().retain(|index| index >= kept);
            assert_eq!(log.try_get_log_entries(1..5).await.unwrap().len(), 4);
            assert_eq!(log.try_get_log_entries(1..=3).await.unwrap().len(), 3);
            assert_eq!(log.try_get_log_entries(..).await.unwrap().len(), 5);
            assert!(log.try_get_log_entries(3..3).await.unwrap().is_empty());
            assert!(log.limited_get_log_entries(1, 5).await.unwrap().len() < 4);
            let streamed: Vec<RaftEntry> = log.entries_stream(1..5).await.try_collect().await.unwrap();
            let indexes: Vec<u64> = streamed.iter().map(|entry| entry.log_id.index).collect();
            assert_eq!(indexes, [1, 2, 3, 4], "in memory from {kept} on");
        }
    }

    #[tokio::test]
    async fn purged_entries_are_not_replicated_or_silently_skipped() {
        let directory = tempfile::tempdir().unwrap();
        let mut log = log_with_large_entries(directory.path(), 5).await;
        log.purge(RaftLogId::new(CommittedLeader::new(1), 1)).await.unwrap();
        assert!(log.limited_get_log_entries(1, 5).await.unwrap().is_empty());
        assert_eq!(log.limited_get_log_entries(2, 3).await.unwrap().len(), 1);
        assert_eq!(log.try_get_log_entries(0..5).await.unwrap().len(), 3);
        for range in [1..5, 2..6] {
            let streamed: io::Result<Vec<RaftEntry>> =
                log.entries_stream(range.clone()).await.try_collect().await;
            assert_eq!(streamed.unwrap_err().kind(), io::ErrorKind::NotFound, "{range:?}");
        }
    }

    #[tokio::test]
    async fn entry_of_an_unsupported_version_is_not_written() {
        let directory = tempfile::tempdir().unwrap();
        let mut log = LogStore::open(directory.path(), false, RaftLayerMetrics::new().unwrap()).unwrap();
        for (commands, reason) in
            [(&b"\x09\x09later"[..], "needs Muster 9.9 or later"), (b"\x01", "the version is missing")]
        {
            let ticket = BatchId { node: 1, start_epoch: 1, seq: 1 };
            let proposal = Proposal {
                proposed_at: LogEntryTimestamp::default(),
                batch_id: ticket,
                commands: commands.into(),
            };
            let log_id = RaftLogId::new(CommittedLeader::new(1), 0);
            let entry = RaftEntry { log_id, payload: EntryPayload::Normal(proposal) };
            let error = log.append([entry], IOFlushed::noop()).await.unwrap_err();
            assert!(error.to_string().contains(reason), "{error}");
            assert!(
                log.is_uninitialized() && !directory.path().join("version").exists(),
                "something was written"
            );
        }
    }
}
