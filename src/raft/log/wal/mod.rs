//! The write-ahead log: numbered, fixed-size, append-only segments. A dedicated thread makes them durable, with one
//! `fdatasync` for all waiting appends.
//!
//! Entries are opaque bytes here; [`crate::log::store`] interprets them.

mod flush_thread;
#[cfg(any(test, feature = "test-hooks"))]
pub(crate) mod fuzz;
mod record;
mod recover;
mod segment;

use std::collections::HashMap;
use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, mpsc};

use super::disk_limit::LogDiskLimit;
use super::filesystem::{Filesystem, SharedLogFile};
use super::watermark::FlushWatermark;
use crate::metrics::RaftLayerMetrics;
use flush_thread::{FlushThread, SegmentWrite, WriteJob};
use record::{RecordHeaderFields, RecordKind};
use recover::{EntryLocation, RecoveredLog, SegmentInfo};
use segment::{LOG_DIR, SegmentSizes};

/// Called once a write is durable or has failed.
pub(crate) type DurableCallback = Box<dyn FnOnce(io::Result<()>) + Send>;

/// Segment sizes used outside tests.
pub(crate) const SEGMENT_SIZES: SegmentSizes = SegmentSizes { segment: 16 << 20, min_preallocated: 4 << 20 };

/// A member's write-ahead log. All clones refer to the same log.
#[derive(Clone)]
pub(crate) struct Wal(Arc<WalInner>);

struct WalInner {
    state: Mutex<WalState>,
    /// Entries before this index are durable.
    first_unflushed_index: Arc<AtomicU64>,
    files: SegmentFiles,
    segment_bytes: u64,
    disk_limit: Arc<LogDiskLimit>,
}

/// Open segment files by segment number.
pub(crate) type SegmentFiles = Arc<Mutex<HashMap<u64, SharedLogFile>>>;

struct WalState {
    log: RecoveredLog,
    jobs: mpsc::Sender<WriteJob>,
    last_durable_record: Arc<AtomicU64>,
    committed: u64,
}

/// Raft state recovered when the log is opened.
pub(crate) struct RecoveredRaftState {
    /// Encoded id of the last purged log entry; `None` if the log was never purged.
    pub last_purged_id: Option<Vec<u8>>,
    /// The latest Raft vote, in encoded form.
    pub vote: Option<Vec<u8>>,
    /// Highest recorded commit index.
    pub committed: u64,
}

/// A recovered log that is ready for appends.
struct OpenedLog {
    log: RecoveredLog,
    files: SegmentFiles,
    watermark: FlushWatermark,
}

impl OpenedLog {
    /// Recovers the log at startup. Flushes all recovered records, and removes incomplete files and writes left by a
    /// crash. If `must_exist` is set, a missing log is an error.
    ///
    /// # Errors
    /// The disk fails, or a segment is corrupt or missing. A corrupt or incomplete log is not modified.
    fn new(fs: &dyn Filesystem, must_exist: bool) -> io::Result<Self> {
        let exists = fs.exists(LOG_DIR)?;
        if must_exist && !exists {
            return Err(recover::missing_log_error(fs));
        }
        let mut watermark = FlushWatermark::open(fs, !exists)?;
        fs.create_dir(LOG_DIR)?;
        // Sync even if the directory existed: an earlier start may have crashed before syncing.
        fs.sync_dir("")?;
        let (listing, log) = load_segments(fs, &watermark, must_exist)?;
        for name in &listing.partial_files {
            fs.remove(name)?;
        }
        for number in &log.orphan_segments {
            fs.remove(&segment::file_name(*number))?;
        }
        let files = SegmentFiles::default();
        for segment in &log.segments {
            segment::open(fs, segment.number, &files)?;
            // A killed process may have left unflushed records. Flush them, because they now count as durable.
            segment::get_file(&files, segment.number)?.sync_data()?;
        }
        fs.sync_dir(LOG_DIR)?;
        if let Some(newest) = log.segments.back() {
            segment::zero_unused_tail(&files, newest.number, log.end)?;
        }
        watermark.set_flushed(log.next_record - 1)?;
        Ok(Self { log, files, watermark })
    }
}

/// Reads the segments and checks that they hold every flushed record. Writes nothing.
fn load_segments(
    fs: &dyn Filesystem,
    watermark: &FlushWatermark,
    must_exist: bool,
) -> io::Result<(recover::SegmentListing, RecoveredLog)> {
    let listing = recover::list_segments(fs)?;
    let log = recover::recover(fs, &listing.segments)?;
    if log.segments.is_empty() && must_exist {
        return Err(recover::missing_log_error(fs));
    }
    if log.next_record <= watermark.last_flushed() {
        return Err(recover::truncated_log_error(fs, &log, watermark));
    }
    if let Some(path) = &log.torn_segment {
        tracing::warn!(file = %path.display(), "discarding an incomplete write at the end of the Raft log");
    }
    Ok((listing, log))
}

/// Returns the entries from index `from` on, without repairing or writing anything.
///
/// # Errors
/// The log is unreadable or damaged, or it begins after `from`.
pub(crate) fn read_offline(
    fs: &dyn Filesystem,
    from: u64,
) -> io::Result<impl Iterator<Item = io::Result<Vec<u8>>> + use<>> {
    let (_, log) = load_segments(fs, &FlushWatermark::open(fs, false)?, true)?;
    if from < log.first_index {
        return Err(io::Error::new(io::ErrorKind::InvalidData, format!("log entry {from} is missing")));
    }
    let files = SegmentFiles::default();
    for segment in &log.segments {
        segment::open(fs, segment.number, &files)?;
    }
    let locations = (log.first_index..).zip(log.entries).filter(move |(index, _)| *index >= from);
    Ok(locations.map(move |(index, location)| read_entry(&files, index, location)))
}

fn read_entry(files: &SegmentFiles, index: u64, location: EntryLocation) -> io::Result<Vec<u8>> {
    let file = segment::get_file(files, location.segment)?;
    let mut bytes = vec![0; record::record_bytes(location.length as usize)];
    file.read_exact_at(&mut bytes, location.offset)?;
    let number = u64::from_le_bytes(bytes[16..24].try_into().map_err(io::Error::other)?);
    let header = record::parse_intact_record(&bytes, number).filter(|header| header.index == index);
    if header.is_none() {
        let name = segment::file_name(location.segment);
        let message = format!("entry {index} in {name} at byte {} is damaged", location.offset);
        return Err(io::Error::new(io::ErrorKind::InvalidData, message));
    }
    bytes.drain(..record::HEADER_BYTES);
    bytes.truncate(location.length as usize);
    Ok(bytes)
}

impl Wal {
    /// Opens the log. Creates a missing log only if the member has not run before (`must_exist` is false).
    ///
    /// # Errors
    /// The disk fails, or a segment is corrupt or missing.
    pub(crate) fn open(
        fs: Arc<dyn Filesystem>,
        sizes: SegmentSizes,
        must_exist: bool,
        metrics: Arc<RaftLayerMetrics>,
    ) -> io::Result<(Self, RecoveredRaftState)> {
        let OpenedLog { mut log, files, watermark } = OpenedLog::new(&*fs, must_exist)?;
        let fresh = log.segments.is_empty();
        let opened = RecoveredRaftState {
            last_purged_id: log.last_purged_id.clone(),
            vote: log.vote.clone(),
            committed: log.committed,
        };
        let disk_limit = Arc::new(LogDiskLimit::new(metrics.log_full_count.clone()));
        for file in files.lock().expect("open segments lock poisoned").values() {
            disk_limit.add(file.length()?);
        }
        let last_durable_record = Arc::new(AtomicU64::new(log.next_record - 1));
        let first_unflushed_index = Arc::new(AtomicU64::new(log.next_entry()));
        let flusher = FlushThread {
            filesystem: fs.clone(),
            files: files.clone(),
            preallocator: segment::SegmentPreallocator::new(fs, sizes),
            current_segment: None,
            obsolete_segments: std::mem::take(&mut log.obsolete).into(),
            last_durable_record: last_durable_record.clone(),
            first_unflushed_index: first_unflushed_index.clone(),
            disk_limit: disk_limit.clone(),
            watermark,
            metrics,
        };
        let jobs = flusher.start()?;
        let committed = log.committed;
        let state = Mutex::new(WalState { log, jobs, last_durable_record, committed });
        let segment_bytes = sizes.segment;
        let wal = Self(Arc::new(WalInner { state, first_unflushed_index, files, segment_bytes, disk_limit }));
        if fresh {
            wal.create_first_segment()?;
        }
        Ok((wal, opened))
    }

    /// Creates the first segment of a new log and blocks until it is durable.
    fn create_first_segment(&self) -> io::Result<()> {
        let (sender, receiver) = mpsc::channel();
        self.start_segment(Box::new(move |result| drop(sender.send(result))))?;
        receiver.recv().map_err(|_| flush_thread_exited_error())?
    }

    /// Continues the log in a new segment, so that a purge can delete the file with the latest entries.
    pub(crate) fn start_segment(&self, on_durable: DurableCallback) -> io::Result<()> {
        let mut pending = PendingRecords::new(self.state(), self.0.segment_bytes);
        pending.start_segment(0);
        pending.send(0, on_durable)
    }

    fn state(&self) -> MutexGuard<'_, WalState> {
        self.0.state.lock().expect("log lock poisoned")
    }

    /// Returns the half-open range of entry indexes.
    pub(crate) fn index_range(&self) -> (u64, u64) {
        let state = self.state();
        (state.log.first_index, state.log.next_entry())
    }

    /// Returns the index after the last durable entry. Only durable entries can be read.
    pub(crate) fn first_unflushed_index(&self) -> u64 {
        self.0.first_unflushed_index.load(Ordering::Acquire)
    }

    /// Raises the commit index to `index`. The new value reaches the disk with the next log record.
    pub(crate) fn set_commit_index(&self, index: u64) {
        let mut state = self.state();
        state.committed = state.committed.max(index);
    }

    /// Appends entries and calls `on_durable` once they are durable.
    ///
    /// # Errors
    /// The flush thread has exited, or the indexes do not continue the log.
    pub(crate) fn append(&self, entries: Vec<(u64, Vec<u8>)>, on_durable: DurableCallback) -> io::Result<()> {
        let mut pending = PendingRecords::new(self.state(), self.0.segment_bytes);
        let mut next = 0;
        for (index, bytes) in entries {
            if index != pending.state.log.next_entry() {
                let expected = pending.state.log.next_entry();
                return Err(io::Error::other(format!(
                    "cannot append entry {index}: expected entry {expected}"
                )));
            }
            pending.add_entry(index, &bytes);
            next = index + 1;
        }
        pending.send(next, on_durable)
    }

    /// Removes entry `from` and all later ones, and calls `on_durable` once that is durable.
    pub(crate) fn truncate(&self, from: u64, on_durable: DurableCallback) -> io::Result<()> {
        let mut pending = PendingRecords::new(self.state(), self.0.segment_bytes);
        pending.add_record(RecordKind::Truncate, from, &[]);
        let log = &mut pending.state.log;
        recover::truncate(&mut log.entries, log.first_index, from);
        let first_unflushed_index = self.0.first_unflushed_index.clone();
        let done: DurableCallback = Box::new(move |result| {
            first_unflushed_index.fetch_min(from, Ordering::AcqRel);
            on_durable(result);
        });
        pending.send(0, done)
    }

    /// Purges entries up to and including `upto`, and deletes unused segments once the purge is durable. `id` is the
    /// encoded log id of `upto`; it is stored and returned by the next [`Wal::open`].
    pub(crate) fn purge(&self, upto: u64, id: Vec<u8>, on_durable: DurableCallback) -> io::Result<()> {
        let mut pending = PendingRecords::new(self.state(), self.0.segment_bytes);
        pending.add_record(RecordKind::Purge, upto, &id);
        let log = &mut pending.state.log;
        log.first_index = recover::purge(&mut log.entries, log.first_index, upto);
        log.last_purged_id = Some(id);
        while log.segments.len() > 1
            && log.segments.front().is_some_and(|segment| segment.next_entry <= upto + 1)
        {
            pending.purged_segments.extend(log.segments.pop_front().map(|segment| segment.number));
        }
        pending.send(0, on_durable)
    }

    pub(crate) fn write_vote(&self, vote: Vec<u8>, on_durable: DurableCallback) -> io::Result<()> {
        let mut pending = PendingRecords::new(self.state(), self.0.segment_bytes);
        pending.add_record(RecordKind::Vote, 0, &vote);
        pending.state.log.vote = Some(vote);
        pending.send(0, on_durable)
    }

    /// Reads the durable entries in `from..until`. Stops after about `limit` bytes, but always includes the first entry.
    /// The result is empty if entry `from` is purged before or during the read.
    ///
    /// # Errors
    /// The disk fails, or an entry is corrupt.
    pub(crate) fn read(&self, from: u64, until: u64, limit: usize) -> io::Result<Vec<Vec<u8>>> {
        self.read_at(&self.locations(from, until), limit)
    }

    /// Returns the locations of the entries in `from..until`; empty if entry `from` is missing.
    fn locations(&self, from: u64, until: u64) -> Vec<(u64, EntryLocation)> {
        let state = self.state();
        let log = &state.log;
        let skip = from.checked_sub(log.first_index).and_then(|skip| usize::try_from(skip).ok());
        let Some(skip) = skip else { return Vec::new() };
        (from..until).zip(log.entries.iter().skip(skip).copied()).collect()
    }

    fn read_at(&self, locations: &[(u64, EntryLocation)], limit: usize) -> io::Result<Vec<Vec<u8>>> {
        let mut entries = Vec::new();
        let mut bytes = 0;
        for (index, location) in locations {
            bytes += location.length as usize;
            if !entries.is_empty() && bytes > limit {
                break;
            }
            match read_entry(&self.0.files, *index, *location) {
                Ok(entry) => entries.push(entry),
                // The entry was purged, and its segment may be deleted.
                Err(_) if self.index_range().0 > *index => return Ok(Vec::new()),
                Err(error) => return Err(error),
            }
        }
        Ok(entries)
    }

    pub(crate) fn disk_limit(&self) -> &Arc<LogDiskLimit> {
        &self.0.disk_limit
    }

    pub(crate) fn segment_bytes(&self) -> u64 {
        self.0.segment_bytes
    }

    /// Returns the disk space used by the entries in `indexes`, including any other records between them. The running
    /// time is proportional to the number of segments.
    pub(crate) fn bytes_in_range(&self, indexes: Range<u64>) -> u64 {
        let state = self.state();
        let entries = &state.log.entries;
        let position =
            |index: u64| index.saturating_sub(state.log.first_index).min(entries.len() as u64) as usize;
        let (mut start, end) = (position(indexes.start), position(indexes.end));
        let mut bytes = 0;
        while start < end {
            let first = entries[start];
            start = entries.partition_point(|entry| entry.segment <= first.segment).min(end);
            let last = entries[start - 1];
            bytes += last.offset + record::record_bytes(last.length as usize) as u64 - first.offset;
        }
        bytes
    }

    /// Finds where to purge the log so that the entries up to index `upto` take at most `keep` bytes. Returns the index
    /// of the last entry to purge, or `None` if no purge is needed.
    pub(crate) fn purge_index_to_fit(&self, upto: u64, keep: u64) -> Option<u64> {
        let state = self.state();
        let log = &state.log;
        let count = usize::try_from((upto + 1).saturating_sub(log.first_index)).unwrap_or(usize::MAX);
        let count = count.min(log.entries.len());
        let mut bytes = 0;
        let kept = log.entries.range(..count).rev().take_while(|location| {
            bytes += record::record_bytes(location.length as usize) as u64;
            bytes <= keep
        });
        let first_kept = log.first_index + (count - kept.count()) as u64;
        (first_kept > log.first_index).then(|| first_kept - 1)
    }
}

fn flush_thread_exited_error() -> io::Error {
    io::Error::other("the log flush thread has exited")
}

/// Log records being assembled for the flush thread. Holds the log's lock, so that writes reach that thread in log
/// order.
struct PendingRecords<'a> {
    state: MutexGuard<'a, WalState>,
    writes: Vec<SegmentWrite>,
    purged_segments: Vec<u64>,
    segment_bytes: u64,
}

impl<'a> PendingRecords<'a> {
    fn new(state: MutexGuard<'a, WalState>, segment_bytes: u64) -> Self {
        Self { state, writes: Vec::new(), purged_segments: Vec::new(), segment_bytes }
    }

    fn add_entry(&mut self, index: u64, bytes: &[u8]) {
        self.add_record(RecordKind::Entry, index, bytes);
        let log = &mut self.state.log;
        let offset = log.end.0 - record::record_bytes(bytes.len()) as u64;
        let segment = log.segments.back_mut().map_or(0, |segment| {
            segment.next_entry = index + 1;
            segment.number
        });
        // The length fits in a `u32`; `record::write` has checked that.
        let length = u32::try_from(bytes.len()).unwrap_or(u32::MAX);
        log.entries.push_back(EntryLocation { segment, offset, length });
    }

    /// Appends a record. If the current segment lacks room for both this record and a final `SegmentEnd` record, a new
    /// segment is started first.
    fn add_record(&mut self, kind: RecordKind, index: u64, payload: &[u8]) {
        let needed = record::record_bytes(payload.len()) as u64;
        let (end, size) = self.state.log.end;
        if end + needed + record::record_bytes(0) as u64 > size {
            self.start_segment(needed);
        }
        self.encode_record(kind, index, payload);
    }

    fn encode_record(&mut self, kind: RecordKind, index: u64, payload: &[u8]) {
        let WalState { log, last_durable_record, committed, .. } = &mut *self.state;
        let segment = log.segments.back().map_or(0, |segment| segment.number);
        if self.writes.last().is_none_or(|piece| piece.segment != segment) {
            self.writes.push(SegmentWrite {
                segment,
                offset: log.end.0,
                segment_bytes: log.end.1,
                bytes: Vec::new(),
            });
        }
        let info = RecordHeaderFields {
            kind,
            index,
            number: log.next_record,
            last_durable_record: last_durable_record.load(Ordering::Acquire),
            committed: *committed,
        };
        if let Some(piece) = self.writes.last_mut() {
            record::write(&mut piece.bytes, info, payload);
        }
        log.next_record += 1;
        log.end.0 += record::record_bytes(payload.len()) as u64;
    }

    /// Starts a new segment large enough for a record of `needed` bytes.
    fn start_segment(&mut self, needed: u64) {
        let log = &mut self.state.log;
        let number = log.segments.back().map_or(1, |segment| segment.number + 1);
        let next_entry = log.next_entry();
        if number > 1 {
            self.encode_record(RecordKind::SegmentEnd, next_entry, &[]);
        }
        let log = &mut self.state.log;
        let payload = recover::encode_segment_start(0, log.last_purged_id.as_deref(), log.vote.as_deref());
        let min_size = record::record_bytes(payload.len()) as u64 + needed + record::record_bytes(0) as u64;
        let size = self.segment_bytes.max(min_size.next_multiple_of(4096));
        log.segments.push_back(SegmentInfo { number, next_entry });
        log.end = (0, size);
        let payload = recover::encode_segment_start(size, log.last_purged_id.as_deref(), log.vote.as_deref());
        self.encode_record(RecordKind::SegmentStart, next_entry, &payload);
    }

    /// Queues the records for the flush thread. `next_entry` is the index of the last log entry in these records plus
    /// one, or 0 if they contain no log entry.
    fn send(self, next_entry: u64, on_durable: DurableCallback) -> io::Result<()> {
        let Self { state, writes, purged_segments, .. } = self;
        let job = WriteJob {
            writes,
            last_record: state.log.next_record - 1,
            next_entry,
            purged_segments,
            on_durable,
        };
        state.jobs.send(job).map_err(|_| flush_thread_exited_error())
    }
}

#[cfg(test)]
mod tests;
