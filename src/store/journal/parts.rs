//! Manages the journal's directory. The journal is split into numbered sled databases, called parts. New entries go to
//! the newest part, and the oldest parts are deleted.
//!
//! Deleting whole databases is the only way to bound disk use, because sled barely shrinks a file when keys are
//! removed.

use std::fs;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::statvfs::statvfs;

use muster_config::JournalLimits;
use muster_model::erasure::Erasures;
use muster_model::journal::JournalReach;

use super::entry::corruption_error;
use super::erase::{erase_in_chunk, has_values_to_erase};
use super::part::JournalPart;
use super::segment::{Segment, SegmentSummary};

/// Number of parts in a full journal. A new part starts when the current part reaches the journal's size or age limit
/// divided by this number.
const TARGET_JOURNAL_PART_COUNT: u32 = 8;

/// Disk space that the journal leaves to Raft's log and snapshots.
const MIN_FREE_BYTES: u64 = 512 << 20;

/// Margin added to the journal's measured size. It covers data still in sled's write buffers and sled's file growth
/// steps.
const DISK_SIZE_MARGIN_BYTES: u64 = 2 << 20;

/// Estimated disk growth per byte stored. sled writes a value on insertion and again when its page is merged or split.
const WRITE_AMPLIFICATION_FACTOR: u64 = 4;

/// Size from which a journal segment is flushed as soon as it is stored. This keeps the unflushed data, which the
/// measured file size omits, below [`DISK_SIZE_MARGIN_BYTES`].
const SEGMENT_FLUSH_THRESHOLD_BYTES: usize = 320 << 10;

/// Age from which the journal's growth says how far it will reach.
const MIN_SPAN_FOR_ESTIMATE: Duration = Duration::from_mins(15);

pub(crate) struct JournalParts {
    directory: PathBuf,
    owner: u64,
    limits: JournalLimits,
    /// Closed parts with their sizes on disk, oldest first.
    closed: Vec<(JournalPart, u64)>,
    pub newest: JournalPart,
    newest_number: u64,
    /// Size of the newest part on disk, as [`Self::enforce_limits`] last measured it.
    newest_bytes: u64,
}

/// Fails with `StorageFull` if the disk has less than [`MIN_FREE_BYTES`] free.
fn require_free_space(directory: &Path) -> io::Result<()> {
    let disk = statvfs(directory)?;
    // Some file systems report no size.
    if disk.blocks() > 0 && disk.blocks_available().saturating_mul(disk.fragment_size()) < MIN_FREE_BYTES {
        let message = format!("the disk has less than {} MiB free", MIN_FREE_BYTES >> 20);
        return Err(io::Error::new(io::ErrorKind::StorageFull, message));
    }
    Ok(())
}

fn part_directory(directory: &Path, number: u64) -> PathBuf {
    directory.join(format!("{number:08}"))
}

fn duration_to_millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}

impl JournalParts {
    /// Opens the journal in `directory`. If no journal exists, creates an empty one that begins after the position
    /// `start.last`.
    pub(crate) fn open(
        directory: &Path,
        owner: u64,
        limits: JournalLimits,
        start: SegmentSummary,
    ) -> io::Result<Self> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
        let mut numbers = Vec::new();
        for entry in fs::read_dir(directory)? {
            numbers.extend(entry?.path().file_stem().and_then(|name| name.to_str()?.parse::<u64>().ok()));
        }
        numbers.sort_unstable();
        numbers.dedup();
        let (mut closed, mut newest_number) = (Vec::<(JournalPart, u64)>::new(), 1);
        for number in numbers {
            let path = part_directory(directory, number);
            JournalPart::finish_rewrite(&path)?;
            if !path.try_exists()? {
                continue;
            }
            // A crash has interrupted the part's creation or deletion.
            if !JournalPart::has_seal_file(&path)? {
                tracing::warn!(directory = %path.display(), "deleting a part of the store's change journal that a crash left incomplete");
                fs::remove_dir_all(path)?;
                continue;
            }
            let part = JournalPart::open(path, owner)?;
            if closed.last().is_some_and(|(previous, _)| previous.newest.last.index != part.begins_after) {
                return Err(corruption_error("a part is missing"));
            }
            let size = part.size_on_disk()?;
            closed.push((part, size));
            newest_number = number;
        }
        let newest = match closed.pop() {
            Some((part, _)) => part,
            None => {
                require_free_space(directory)?;
                JournalPart::create(part_directory(directory, newest_number), owner, start)?
            }
        };
        let newest_bytes = newest.size_on_disk()?;
        Ok(Self { directory: directory.into(), owner, limits, closed, newest, newest_number, newest_bytes })
    }

    pub(crate) fn all_parts(&self) -> Vec<JournalPart> {
        self.closed.iter().map(|(part, _)| part).chain([&self.newest]).cloned().collect()
    }

    pub(crate) fn seal(&self) -> io::Result<()> {
        self.newest.seal(self.owner)
    }

    /// Erases values durably. After an error, the journal must be opened again.
    pub(crate) fn erase(&mut self, erasures: &Erasures) -> io::Result<()> {
        let owner = self.owner;
        let erase_in = |part: &mut JournalPart| {
            if has_values_to_erase(part, erasures)? {
                part.rewrite(owner, |chunk| erase_in_chunk(chunk, erasures))?;
            }
            part.size_on_disk()
        };
        for (part, size) in &mut self.closed {
            *size = erase_in(part)?;
            part.trim_cache();
        }
        self.newest_bytes = erase_in(&mut self.newest)?;
        self.seal()
    }

    /// Makes room for a segment and stores it. `now` is in milliseconds since 1970.
    pub(crate) fn append(&mut self, mut segment: Segment, now: i64) -> io::Result<()> {
        segment.close_chunk();
        let bytes = segment.bytes;
        // Only delete old parts here. Do not start a new one yet: the segment may refer to values in the current part.
        self.delete_oldest_parts(WRITE_AMPLIFICATION_FACTOR * bytes as u64, now)?;
        self.newest.append(segment)?;
        if bytes >= SEGMENT_FLUSH_THRESHOLD_BYTES {
            self.newest.flush()?;
        }
        self.enforce_limits(now)
    }

    /// Enforces the journal's size and age limits. Starts a new part if the current part is too large or too old, and
    /// deletes the oldest parts as needed.
    ///
    /// # Errors
    /// `StorageFull` if too little disk space is free even after all older parts have been deleted.
    pub(crate) fn enforce_limits(&mut self, now: i64) -> io::Result<()> {
        self.newest_bytes = self.newest.size_on_disk()?;
        let max_age = duration_to_millis(self.limits.max_age);
        let is_due = |begin: i64| {
            self.newest_bytes >= self.limits.max_bytes / u64::from(TARGET_JOURNAL_PART_COUNT)
                || now.saturating_sub(begin) >= max_age / i64::from(TARGET_JOURNAL_PART_COUNT)
        };
        if self.newest.begins_at.is_some_and(is_due) {
            self.seal()?;
            let sealed_size = self.newest.size_on_disk()?;
            let path = part_directory(&self.directory, self.newest_number + 1);
            let next = JournalPart::create(path, self.owner, self.newest.newest)?;
            self.newest.trim_cache();
            self.closed.push((std::mem::replace(&mut self.newest, next), sealed_size));
            self.newest_number += 1;
            self.newest_bytes = self.newest.size_on_disk()?;
        }
        self.delete_oldest_parts(0, now)
    }

    /// Deletes closed parts until none is too old and the journal can grow by `incoming_bytes`.
    fn delete_oldest_parts(&mut self, incoming_bytes: u64, now: i64) -> io::Result<()> {
        let (max_age, closed) =
            (duration_to_millis(self.limits.max_age), self.closed.iter().map(|(_, size)| size));
        let mut total = closed.sum::<u64>() + self.newest_bytes + incoming_bytes + DISK_SIZE_MARGIN_BYTES;
        while let Some((oldest, size)) = self.closed.first()
            && (total > self.limits.max_bytes
                || now.saturating_sub(oldest.newest.max_time) >= max_age
                || require_free_space(&self.directory).is_err())
        {
            total -= size;
            self.closed.remove(0).0.delete()?;
        }
        require_free_space(&self.directory)
    }

    /// Returns how far back the journal will reach at its present rate, if its size limit makes that less than its age
    /// limit. Returns `None` while it is too young to tell.
    pub(crate) fn reach_if_limited_by_size(&self, now: i64) -> Option<JournalReach> {
        let begins_at = self.closed.first().map_or(&self.newest, |(part, _)| part).begins_at?;
        let span = Duration::from_millis(now.saturating_sub(begins_at).max(0).cast_unsigned());
        let bytes = self.closed.iter().map(|(_, size)| size).sum::<u64>() + self.newest_bytes;
        // A part is deleted whole, so one part's room cannot be counted on.
        let usable = self.limits.max_bytes - self.limits.max_bytes / u64::from(TARGET_JOURNAL_PART_COUNT);
        let grown = bytes.saturating_sub(DISK_SIZE_MARGIN_BYTES / 2).max(1).min(usable);
        let (seconds, configured_seconds) =
            (span.as_secs().saturating_mul(usable) / grown, self.limits.max_age.as_secs());
        let is_known = span >= MIN_SPAN_FOR_ESTIMATE || !self.closed.is_empty();
        (is_known && seconds < configured_seconds).then_some(JournalReach { seconds, configured_seconds })
    }

    /// Returns the time until [`Self::enforce_limits`] must next close or delete a journal part because of its age.
    /// Returns `None` if the journal is empty.
    pub(crate) fn time_until_age_limit(&self, now: i64) -> Option<Duration> {
        let max_age = duration_to_millis(self.limits.max_age);
        let close_at = self
            .newest
            .begins_at
            .map(|begin| begin.saturating_add(max_age / i64::from(TARGET_JOURNAL_PART_COUNT)));
        let delete_at = self.closed.first().map(|(oldest, _)| oldest.newest.max_time.saturating_add(max_age));
        let due = close_at.into_iter().chain(delete_at).min()?;
        Some(Duration::from_millis(due.saturating_sub(now).max(1).cast_unsigned()))
    }
}
