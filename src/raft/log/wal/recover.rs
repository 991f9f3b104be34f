//! Reads the log segments at startup, without changing them. Fails if data that may have been acknowledged is
//! unreadable.
//!
//! A crash can leave two kinds of segments that are not part of the log:
//!
//! - **Orphans** follow the end. A segment is created before its predecessor gets a `SegmentEnd` record, so without that
//!   record nothing in it was acknowledged.
//! - **Obsolete segments** precede the start. They were purged but not yet deleted.

use std::cmp::Ordering;
use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};

use muster_format::FileFormatError;

use super::record;
use super::record::{LocatedRecord, RecordKind, SegmentTail};
use super::segment::{LOG_DIR, base_name, file_name};
use crate::data_version::CORRUPTION_RECOVERY_HINT;
use crate::log::filesystem;
use crate::log::filesystem::Filesystem;
use crate::log::watermark::FlushWatermark;

/// Version of the segment file format, stored at the start of the first record's payload. Segments written before the
/// format had a version are read as version 0.
const FORMAT_VERSION: u16 = 1;

const FORMAT_VERSION_BYTES: usize = 2;

/// Log indexes and record sequence numbers read from disk must be below this value, so that arithmetic on them cannot
/// overflow.
const LOG_INDEX_UPPER_BOUND: u64 = 1 << 62;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct EntryLocation {
    pub segment: u64,
    /// Offset of the entry's record in the segment.
    pub offset: u64,
    /// Payload length in bytes.
    pub length: u32,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SegmentInfo {
    pub number: u64,
    /// Index after the segment's last entry.
    pub next_entry: u64,
}

/// In-memory index of the log, rebuilt from the segments.
#[derive(Debug, Default)]
pub(crate) struct RecoveredLog {
    /// Segments of the log, oldest first.
    pub segments: VecDeque<SegmentInfo>,
    /// Index of the first entry.
    pub first_index: u64,
    /// Disk location of each log entry, in index order and without gaps.
    pub entries: VecDeque<EntryLocation>,
    /// Encoded id of the last purged log entry; `None` if the log was never purged.
    pub last_purged_id: Option<Vec<u8>>,
    /// The latest Raft vote, in encoded form.
    pub vote: Option<Vec<u8>>,
    /// Highest recorded commit index.
    pub committed: u64,
    /// Sequence number of the next record.
    pub next_record: u64,
    /// End of the log as `(next write offset, segment size)`. Both are in bytes and refer to the last segment.
    pub end: (u64, u64),
    /// Path of the segment that ends in a torn write, if any.
    pub torn_segment: Option<PathBuf>,
    /// Numbers of segment files that were created just before a crash and never became part of the log.
    pub orphan_segments: Vec<u64>,
    /// Segments whose entries are all purged.
    pub obsolete: Vec<u64>,
    /// Index of the first log entry that the oldest replayed segment can hold.
    replay_start_index: u64,
    purged_upto: Option<u64>,
}

/// Builds a corruption error with the path and recovery advice.
fn corruption_error(path: &Path, message: impl std::fmt::Display) -> io::Error {
    let message = format!("damaged log {}: {message}; {CORRUPTION_RECOVERY_HINT}", path.display());
    io::Error::new(io::ErrorKind::InvalidData, message)
}

/// Builds the error for a log that ends before the last flushed record, as recorded in `watermark`.
pub(crate) fn truncated_log_error(
    fs: &dyn Filesystem,
    log: &RecoveredLog,
    watermark: &FlushWatermark,
) -> io::Error {
    let newest = log.segments.back().map_or_else(|| LOG_DIR.to_string(), |s| file_name(s.number));
    let newest = fs.path(&newest);
    let (last, flushed, file) = (log.next_record - 1, watermark.last_flushed(), watermark.path().display());
    corruption_error(
        &newest,
        format!("it ends with record {last}, but {file} shows that record {flushed} was flushed"),
    )
}

pub(crate) fn missing_log_error(fs: &dyn Filesystem) -> io::Error {
    corruption_error(&fs.path(LOG_DIR), "all segments are missing, although this member has run before")
}

#[derive(Debug, Default)]
pub(crate) struct SegmentListing {
    /// Segment numbers in ascending order.
    pub segments: Vec<u64>,
    /// Names of leftover `.part` files.
    pub partial_files: Vec<String>,
}

/// Lists the log directory. Fails if it contains an unexpected file.
pub(crate) fn list_segments(fs: &dyn Filesystem) -> io::Result<SegmentListing> {
    let mut listing = SegmentListing::default();
    for file in fs.list(LOG_DIR)? {
        let name = format!("{LOG_DIR}/{file}");
        if file.ends_with(".part") {
            listing.partial_files.push(name);
        } else if let Some(number) = file.strip_suffix(".log").and_then(|stem| stem.parse().ok()) {
            listing.segments.push(number);
        } else {
            return Err(corruption_error(&fs.path(&name), "the file is not a log segment"));
        }
    }
    listing.segments.sort_unstable();
    Ok(listing)
}

struct RecoveryError {
    /// Position of the unreadable segment in the list of segments. Recovery is retried without that segment and all
    /// older ones, which succeeds if their entries were all purged.
    position: usize,
    error: io::Error,
}

/// Recovers the log from the segments `numbers`, which must be ascending.
///
/// # Errors
/// A required segment is unreadable, missing or corrupt.
pub(crate) fn recover(fs: &dyn Filesystem, numbers: &[u64]) -> io::Result<RecoveredLog> {
    let mut first_error = None;
    let mut start = 0;
    while start < numbers.len() {
        match replay_segments(fs, &numbers[start..]) {
            Ok(mut log) if start == 0 || log.are_earlier_entries_purged() => {
                log.obsolete = numbers[..start].to_vec();
                log.mark_obsolete_segments();
                return Ok(log);
            }
            Ok(_) => break,
            Err(RecoveryError { position, error }) => {
                start += position + 1;
                first_error.get_or_insert(error);
            }
        }
    }
    match first_error {
        Some(error) => Err(error),
        None => Ok(RecoveredLog { next_record: 1, ..RecoveredLog::default() }),
    }
}

/// Replays the segments, assuming that the log starts at `numbers[0]`.
fn replay_segments(fs: &dyn Filesystem, numbers: &[u64]) -> Result<RecoveredLog, RecoveryError> {
    let mut log = RecoveredLog { next_record: 1, ..RecoveredLog::default() };
    let mut end = None;
    for (position, number) in numbers.iter().copied().enumerate() {
        if let Some(missing) = log.segments.back().map(|s| s.number + 1).filter(|next| *next != number) {
            return Err(RecoveryError { position: position - 1, error: missing_segment_error(fs, missing) });
        }
        let name = file_name(number);
        let replayed =
            filesystem::read(fs, &name).and_then(|bytes| log.replay_segment(&fs.path(&name), number, &bytes));
        if !replayed.map_err(|error| RecoveryError { position, error })? {
            end = Some(position);
            break;
        }
    }
    let Some(end) = end else {
        let position = numbers.len() - 1;
        return Err(RecoveryError { position, error: missing_segment_error(fs, numbers[position] + 1) });
    };
    for number in numbers[end + 1..].iter().copied() {
        let name = file_name(number);
        let bytes = filesystem::read(fs, &name);
        let checked = bytes.and_then(|bytes| log.check_orphan_segment(&fs.path(&name), &bytes));
        checked.map_err(|error| RecoveryError { position: end, error })?;
        log.orphan_segments.push(number);
    }
    Ok(log)
}

fn missing_segment_error(fs: &dyn Filesystem, number: u64) -> io::Error {
    corruption_error(&fs.path(&file_name(number)), "it is missing")
}

impl RecoveredLog {
    /// Replays the records of one segment. Returns whether the log continues in the next segment.
    fn replay_segment(&mut self, path: &Path, number: u64, bytes: &[u8]) -> io::Result<bool> {
        let header = parse_segment_header(path, bytes)?;
        let first = if self.segments.is_empty() { header.first_record } else { self.next_record };
        if header.size != bytes.len() as u64 {
            let message = format!("it has {} bytes instead of {}", bytes.len(), header.size);
            return Err(corruption_error(path, message));
        }
        let scan = record::scan(bytes, first);
        if let SegmentTail::Damaged(reason) = scan.tail {
            return Err(corruption_error(
                path,
                format!("record {} at byte {}: {reason}", self.next_record_number_after(&scan), scan.end),
            ));
        }
        if self.segments.is_empty() {
            (self.first_index, self.replay_start_index) = (header.next_entry, header.next_entry);
        }
        self.segments.push_back(SegmentInfo { number, next_entry: 0 });
        let mut continues = false;
        for located in &scan.records {
            self.next_record = located.header.number + 1;
            self.committed = self.committed.max(located.header.committed);
            continues = located.header.kind == RecordKind::SegmentEnd;
            self.apply_record(path, number, bytes, located)?;
        }
        let next_entry = self.next_entry();
        if let Some(segment) = self.segments.back_mut() {
            segment.next_entry = next_entry;
        }
        self.torn_segment = (scan.tail == SegmentTail::Torn).then(|| path.to_path_buf());
        self.end = (scan.end as u64, header.size);
        Ok(continues)
    }

    /// Checks that an orphan segment is safe to delete. An orphan is a segment file that was created just before a crash
    /// and never became part of the log.
    ///
    /// # Errors
    /// The orphan's records show that the previous segment has lost flushed data.
    fn check_orphan_segment(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        let header = parse_segment_header(path, bytes)?;
        let scan = record::scan(bytes, header.first_record);
        let was_durable =
            scan.records.iter().any(|located| located.header.last_durable_record >= self.next_record);
        match self.segments.back() {
            Some(before) if was_durable => {
                let before = path.with_file_name(base_name(before.number));
                Err(corruption_error(
                    &before,
                    format!("flushed records are missing, starting at byte {}", self.end.0),
                ))
            }
            _ => Ok(()),
        }
    }

    /// Returns whether every entry before the oldest replayed segment was purged. If so, older segment files are not
    /// needed.
    fn are_earlier_entries_purged(&self) -> bool {
        self.purged_upto.is_some_and(|upto| upto + 1 >= self.replay_start_index)
    }

    /// Moves fully purged segments to `obsolete`, always keeping the last segment.
    fn mark_obsolete_segments(&mut self) {
        let Some(upto) = self.purged_upto else { return };
        while self.segments.len() > 1
            && self.segments.front().is_some_and(|first| first.next_entry <= upto + 1)
        {
            self.obsolete.extend(self.segments.pop_front().map(|segment| segment.number));
        }
    }

    fn next_record_number_after(&self, scan: &record::SegmentScan) -> u64 {
        scan.records.last().map_or(self.next_record, |located| located.header.number + 1)
    }

    /// Returns the index of the next entry to append.
    pub(crate) fn next_entry(&self) -> u64 {
        self.first_index + self.entries.len() as u64
    }

    fn apply_record(
        &mut self,
        path: &Path,
        segment: u64,
        bytes: &[u8],
        located: &LocatedRecord,
    ) -> io::Result<()> {
        let index = located.header.index;
        if index >= LOG_INDEX_UPPER_BOUND {
            return Err(corruption_error(path, format!("entry index {index} is out of range")));
        }
        let payload = record::payload(bytes, located);
        match located.header.kind {
            RecordKind::SegmentStart if index != self.next_entry() => {
                let message =
                    format!("the segment starts at entry {index}, expected entry {}", self.next_entry());
                return Err(corruption_error(path, message));
            }
            RecordKind::Entry if index != self.next_entry() => {
                let message = format!("found entry {index}, expected entry {}", self.next_entry());
                return Err(corruption_error(path, message));
            }
            RecordKind::Entry => {
                let location =
                    EntryLocation { segment, offset: located.offset as u64, length: located.header.length };
                self.entries.push_back(location);
            }
            RecordKind::Truncate => truncate(&mut self.entries, self.first_index, index),
            RecordKind::Purge => {
                self.last_purged_id = Some(payload.to_vec());
                self.purged_upto = self.purged_upto.max(Some(index));
                self.first_index = purge(&mut self.entries, self.first_index, index);
            }
            RecordKind::Vote => self.vote = Some(payload.to_vec()),
            RecordKind::SegmentStart => {
                let (purged, vote) = decode_segment_start(payload)
                    .ok_or_else(|| corruption_error(path, "cannot decode the segment header"))?;
                self.last_purged_id = purged.or(self.last_purged_id.take());
                self.vote = vote.or(self.vote.take());
            }
            RecordKind::SegmentEnd => {}
        }
        Ok(())
    }
}

/// Removes entry `from` and all later ones. `first` is the index of `entries[0]`.
pub(crate) fn truncate(entries: &mut VecDeque<EntryLocation>, first: u64, from: u64) {
    let keep = from.saturating_sub(first);
    entries.truncate(usize::try_from(keep).unwrap_or(usize::MAX));
}

/// Removes entries up to and including `upto`, and returns the new first index.
pub(crate) fn purge(entries: &mut VecDeque<EntryLocation>, first: u64, upto: u64) -> u64 {
    let purge_count = (upto + 1).saturating_sub(first);
    let purge_count = usize::try_from(purge_count).unwrap_or(usize::MAX).min(entries.len());
    entries.drain(..purge_count);
    if entries.is_empty() { first.max(upto + 1) } else { first + purge_count as u64 }
}

struct SegmentHeader {
    size: u64,
    first_record: u64,
    next_entry: u64,
}

fn parse_segment_header(path: &Path, bytes: &[u8]) -> io::Result<SegmentHeader> {
    let number = bytes.get(16..24).and_then(|bytes| bytes.try_into().ok()).map(u64::from_le_bytes);
    let head = number
        .and_then(|number| record::parse_intact_record(bytes, number))
        .filter(|head| head.kind == RecordKind::SegmentStart);
    let head = head.filter(|head| head.number < LOG_INDEX_UPPER_BOUND);
    let Some(head) = head else { return Err(corruption_error(path, "invalid segment header")) };
    let short = || corruption_error(path, "the segment header is truncated");
    let (version, rest) = bytes[record::HEADER_BYTES..].split_first_chunk().ok_or_else(short)?;
    check_format_version(u16::from_le_bytes(*version)).map_err(|error| {
        io::Error::new(io::ErrorKind::InvalidData, format!("log {}: {error}", path.display()))
    })?;
    let size = u64::from_le_bytes(*rest.first_chunk().ok_or_else(short)?);
    Ok(SegmentHeader { size, first_record: head.number, next_entry: head.index })
}

fn check_format_version(version: u16) -> Result<(), FileFormatError> {
    match version.cmp(&FORMAT_VERSION) {
        Ordering::Less => Err(FileFormatError::OldFormat { form: version, read: FORMAT_VERSION }),
        Ordering::Greater => Err(FileFormatError::NewFormat { form: version, read: FORMAT_VERSION }),
        Ordering::Equal => Ok(()),
    }
}

/// Encodes the payload of a `SegmentStart` record: the format version, the segment size, the id of the last purged
/// entry, and the vote.
pub(crate) fn encode_segment_start(size: u64, purged: Option<&[u8]>, vote: Option<&[u8]>) -> Vec<u8> {
    let mut out = FORMAT_VERSION.to_le_bytes().to_vec();
    out.extend_from_slice(&size.to_le_bytes());
    for part in [purged, vote] {
        let part = part.unwrap_or_default();
        // Cannot overflow: the purged id and the vote are only a few bytes long.
        out.extend_from_slice(&u32::try_from(part.len()).unwrap_or(u32::MAX).to_le_bytes());
        out.extend_from_slice(part);
    }
    out
}

type EncodedPurgeIdAndVote = (Option<Vec<u8>>, Option<Vec<u8>>);

fn decode_segment_start(payload: &[u8]) -> Option<EncodedPurgeIdAndVote> {
    let mut rest = payload.get(FORMAT_VERSION_BYTES + 8..)?;
    let mut part = || {
        let (length, after) = rest.split_at_checked(4)?;
        let length = u32::from_le_bytes(length.try_into().ok()?) as usize;
        let (part, after) = after.split_at_checked(length)?;
        rest = after;
        Some((length > 0).then(|| part.to_vec()))
    };
    Some((part()?, part()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn start_record_of_an_unsupported_format_is_rejected() {
        let payload = encode_segment_start(4096, Some(b"purged"), None);
        assert_eq!(decode_segment_start(&payload), Some((Some(b"purged".to_vec()), None)));
        let info = record::RecordHeaderFields {
            kind: RecordKind::SegmentStart,
            index: 0,
            number: 1,
            last_durable_record: 0,
            committed: 0,
        };
        let read = |payload: &[u8]| {
            let mut bytes = Vec::new();
            record::write(&mut bytes, info, payload);
            parse_segment_header(Path::new("x.log"), &bytes)
                .map(|header| header.size)
                .map_err(|error| error.to_string())
        };
        assert_eq!(read(&payload), Ok(4096));
        let old_format = [&(16u64 << 20).to_le_bytes()[..], &payload[FORMAT_VERSION_BYTES + 8..]].concat();
        let older = read(&old_format).unwrap_err();
        assert!(older.contains("x.log") && older.contains("an earlier version"), "{older}");
        let newer =
            read(&[&(FORMAT_VERSION + 1).to_le_bytes()[..], &payload[FORMAT_VERSION_BYTES..]].concat())
                .unwrap_err();
        assert!(newer.contains("a later version of Muster"), "{newer}");
    }
}
