//! The thread that writes the journal, and that replaces it if it is damaged.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::errno::Errno;
use tokio::sync::watch;

use muster_config::JournalLimits;
use muster_model::journal::{JournalChange, JournalPosition};
use muster_raft::lower_thread_priority;

use super::entry::{StoredChange, StoredEntry, StoredEntryBody, corruption_error};
use super::erase::is_omitted;
use super::parts::JournalParts;
use super::recorder::{JournalRecorder, QueuedEntry, QueuedEntryBody, WriterInput, now_millis};
use super::segment::{Segment, SegmentSummary, is_muster_or_locksmith_key};
use super::view::{JournalState, JournalView};

/// Nice value of the journal's writer thread, so that client requests get the CPU first. With a much higher value,
/// other processes could starve the writer, and the journal would lose changes.
const WRITER_NICENESS: i32 = 3;

/// Delay before the journal is tried again after a temporary error or repeated corruption.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// Returns whether `error` is a temporary lack of resources, such as a full disk, rather than journal corruption.
pub(crate) fn is_resource_exhaustion(error: &io::Error) -> bool {
    use io::ErrorKind::{OutOfMemory, QuotaExceeded, StorageFull, WouldBlock};
    matches!(error.kind(), StorageFull | QuotaExceeded | OutOfMemory | WouldBlock)
        || matches!(error.raw_os_error().map(Errno::from_raw), Some(Errno::EMFILE | Errno::ENFILE))
}

pub(crate) struct JournalWriter {
    directory: PathBuf,
    owner: u64,
    limits: JournalLimits,
    omitted_prefixes: Vec<String>,
    last_erasure: Option<u64>,
    recorder: Arc<JournalRecorder>,
    state: watch::Sender<JournalState>,
    parts: Option<JournalParts>,
    generation: u64,
    last_entry_with_topic: JournalPosition,
    /// Reason to put in the gap entry if the writer finds that changes are missing from the journal.
    gap_reason: String,
    /// Whether a corrupt journal was deleted. If so, the new journal must start with a gap entry.
    was_damaged: bool,
    /// Message of the last failure and the time of the next attempt. Cleared when a write succeeds.
    failure: Option<(String, Instant)>,
}

impl JournalWriter {
    pub(crate) fn new(
        directory: PathBuf,
        owner: u64,
        limits: JournalLimits,
        omitted_prefixes: Vec<String>,
        recorder: Arc<JournalRecorder>,
        state: watch::Sender<JournalState>,
    ) -> Self {
        Self {
            directory,
            owner,
            limits,
            omitted_prefixes,
            last_erasure: None,
            recorder,
            state,
            parts: None,
            generation: 0,
            last_entry_with_topic: JournalPosition::default(),
            gap_reason: "this member ran without its journal, or crashed before writing it".into(),
            was_damaged: false,
            failure: None,
        }
    }

    pub(crate) fn run(mut self) {
        lower_thread_priority(WRITER_NICENESS);
        let mut timeout = None;
        while let Some(input) = self.recorder.take(timeout) {
            let view = self.process(&input);
            let is_written = view.is_ok();
            // Publish before flushing, so that readers do not wait for the disk.
            self.state.send_replace(JournalState { served_request: input.request, view });
            let (entry_count, is_closed) = (input.entries.len(), input.is_closed);
            drop(input);
            if is_written
                && let Err(error) = self.catch_panic(|writer| writer.flush(entry_count > 0, is_closed))
            {
                self.handle_failure(&error);
            }
            if is_closed {
                return;
            }
            let expiry = self.parts.as_ref().and_then(|parts| parts.time_until_age_limit(now_millis()));
            timeout = expiry.map(|expiry| if is_written { expiry } else { expiry.max(RETRY_DELAY) });
        }
    }

    /// Runs `work` and converts a panic into an error, because sled panics on some kinds of corruption.
    fn catch_panic<T>(&mut self, work: impl FnOnce(&mut Self) -> io::Result<T>) -> io::Result<T> {
        catch_unwind(AssertUnwindSafe(|| work(self)))
            .unwrap_or_else(|_| Err(corruption_error("using it panicked")))
    }

    fn process(&mut self, input: &WriterInput) -> Result<Arc<JournalView>, String> {
        if let Some((_, problem)) =
            input.damage.as_ref().filter(|(it, _)| *it == self.generation && self.parts.is_some())
        {
            self.handle_failure(&corruption_error(problem));
        }
        loop {
            if let Some((problem, _)) =
                self.failure.as_ref().filter(|(_, retry_at)| Instant::now() < *retry_at)
            {
                return Err(problem.clone());
            }
            match self.catch_panic(|writer| writer.write(input)) {
                Ok(view) => {
                    if self.failure.take().is_some() {
                        tracing::info!("writes to the store's change journal succeed again");
                    }
                    return Ok(Arc::new(view));
                }
                Err(error) => self.handle_failure(&error),
            }
        }
    }

    /// Handles a journal error. A corrupt journal is deleted and recreated at once. After a temporary or repeated
    /// error, writing pauses for [`RETRY_DELAY`].
    fn handle_failure(&mut self, error: &io::Error) {
        let (problem, directory) = (error.to_string(), self.directory.display().to_string());
        let is_repeat = self.failure.is_some();
        let is_damage = !is_resource_exhaustion(error);
        // Close the databases, because sled refuses all writes after one has failed. Keep them open if only the free
        // space check failed, which has no OS error code.
        if is_damage || error.raw_os_error().is_some() {
            let parts = self.parts.take();
            let _ = catch_unwind(AssertUnwindSafe(|| drop(parts)));
        }
        if is_damage {
            if !is_repeat {
                tracing::error!(
                    directory,
                    error = problem,
                    "the journal is damaged; starting a new journal (current keys are unaffected)"
                );
            }
            let removed =
                std::fs::remove_dir_all(&self.directory).or_else(|_| std::fs::remove_file(&self.directory));
            if let Some(error) =
                removed.err().filter(|error| error.kind() != io::ErrorKind::NotFound && !is_repeat)
            {
                tracing::error!(directory, %error, "cannot delete the damaged journal; delete it by hand");
            }
            self.was_damaged = true;
            self.gap_reason = format!("the journal was damaged and started anew ({problem})");
        } else {
            if !is_repeat {
                tracing::warn!(
                    directory,
                    error = problem,
                    "cannot write the store's change journal; some changes will be missing from it"
                );
            }
            if !self.was_damaged {
                self.gap_reason = format!("the journal could not be written ({problem})");
            }
        }
        let delay = if is_damage && !is_repeat { Duration::ZERO } else { RETRY_DELAY };
        self.failure = Some((problem, Instant::now() + delay));
    }

    fn flush(&mut self, has_new_entries: bool, is_closed: bool) -> io::Result<()> {
        match &self.parts {
            Some(parts) if is_closed => parts.seal(),
            Some(parts) if has_new_entries => parts.newest.flush(),
            _ => Ok(()),
        }
    }

    fn write(&mut self, input: &WriterInput) -> io::Result<JournalView> {
        let (baseline, now) = (input.baseline, now_millis());
        let parts = match &mut self.parts {
            Some(parts) => parts,
            empty => {
                let last = JournalPosition::at(baseline.index);
                let start = SegmentSummary { last, complete_after: baseline.index, ..Default::default() };
                let parts = JournalParts::open(&self.directory, self.owner, self.limits, start)?;
                (self.generation, self.last_entry_with_topic) =
                    (self.generation + 1, parts.newest.newest.last);
                empty.insert(parts)
            }
        };
        parts.enforce_limits(now)?;
        let mut segment = Segment::after(parts.newest.newest);
        if self.was_damaged || baseline.last_change > segment.summary.last.index {
            let after_index = if self.was_damaged { 0 } else { segment.summary.last.index };
            let known_time = Some(baseline.time).filter(|time| *time > 0);
            let time = known_time.or(input.entries.first().map(|first| first.time)).unwrap_or(now);
            let gap = JournalChange::Gap { after_index, reason: self.gap_reason.clone() };
            push_non_key_entry(&mut segment, JournalPosition::at(baseline.index), time, b"", &gap)?;
        }
        let mut entries = input.entries.iter().peekable();
        while entries.peek().is_some() || !segment.is_empty() {
            while !segment.is_full()
                && let Some(entry) = entries.next()
            {
                push_entry(&mut segment, entry, parts.newest.begins_after, &self.omitted_prefixes)?;
            }
            if !segment.topics.is_empty() {
                self.last_entry_with_topic = segment.summary.last;
            }
            if !segment.is_empty() {
                parts.append(segment, now)?;
                self.was_damaged = false;
            }
            segment = Segment::after(parts.newest.newest);
        }
        if let Some(index) = input.erasures.last_index() {
            if let Err(error) = parts.erase(&input.erasures) {
                self.parts = None;
                return Err(error);
            }
            self.last_erasure = Some(index);
        }
        let SegmentSummary { last, complete_after, .. } = parts.newest.newest;
        Ok(JournalView {
            generation: self.generation,
            parts: parts.all_parts(),
            head: last.max(JournalPosition::at(input.index)),
            last_entry: last,
            last_entry_with_topic: self.last_entry_with_topic,
            complete_after,
            last_erasure: self.last_erasure,
            short_reach: parts.reach_if_limited_by_size(now),
        })
    }
}

/// Adds `entry` to `segment`. Skips entries that the journal already has, because Raft reapplies its log after a
/// restart. `part_begins_after` is the store index after which the current journal part begins.
fn push_entry(
    segment: &mut Segment,
    entry: &QueuedEntry,
    part_begins_after: u64,
    omitted_prefixes: &[String],
) -> io::Result<()> {
    let SegmentSummary { last, complete_after, term: known_term, .. } = segment.summary;
    let (position, time) = (JournalPosition::at(entry.index), entry.time);
    let user = entry.user.as_deref().unwrap_or_default().as_bytes();
    match &entry.body {
        QueuedEntryBody::Note(note) => match **note {
            JournalChange::Leader { term, .. } if term <= known_term => Ok(()),
            _ if note.is_local() => {
                let term = if let JournalChange::Leader { term, .. } = **note { term } else { 0 };
                segment.summary.term = known_term.max(term);
                let after = position.max(last);
                let position = JournalPosition { term: term.max(after.term + 1), ..after };
                push_non_key_entry(segment, position, time, user, note)
            }
            _ if position > last => push_non_key_entry(segment, position, time, user, note),
            _ => Ok(()),
        },
        _ if position <= last => Ok(()),
        QueuedEntryBody::Gap(reason) => {
            let gap = JournalChange::Gap { after_index: last.index, reason: (*reason).into() };
            push_non_key_entry(segment, position, time, user, &gap)
        }
        QueuedEntryBody::Change { event, removed, removed_more } => {
            // For Muster's keys, always store the previous value inline, because the timeline needs it for every
            // change.
            let is_compared = is_muster_or_locksmith_key(event.key().as_bytes());
            let stored_after = if is_compared { u64::MAX } else { part_begins_after.max(complete_after) };
            let mut change = StoredChange::new(event, removed, *removed_more, stored_after);
            if is_omitted(omitted_prefixes, change.key) {
                change.withhold_values();
            }
            let body = StoredEntryBody::Change(change);
            segment.push(&StoredEntry { position, time, user, body }, false);
            Ok(())
        }
    }
}

fn push_non_key_entry(
    segment: &mut Segment,
    position: JournalPosition,
    time: i64,
    user: &[u8],
    note: &JournalChange,
) -> io::Result<()> {
    let json = serde_json::to_vec(note)?;
    let entry = StoredEntry { position, time, user, body: StoredEntryBody::Note(&json) };
    segment.push(&entry, matches!(note, JournalChange::Gap { .. }));
    Ok(())
}
