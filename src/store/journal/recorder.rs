//! Queue that passes applied changes from Raft's task to the journal's writer thread. Events are not copied; the queue
//! shares them with the in-memory event history.

use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use muster_base::clock::{LogEntryTimestamp, wall_nanos};
use muster_keyspace::auth::AuthCommand;
use muster_keyspace::{
    AppliedChange, AppliedCommand, Command, CommandError, CommandOutput, Key, Keyspace, KeyspaceEvent,
    RestoreStep,
};
use muster_model::erasure::Erasures;
use muster_model::journal::JournalChange;
use muster_raft::AppliedBatch;

use super::segment::is_muster_or_locksmith_key;

/// Approximate size limit of the journal's write queue. Further events are dropped and recorded as a gap.
const MAX_QUEUED_BYTES: u64 = 64 << 20;

/// Queue size at which the writer stops waiting for more events.
const IMMEDIATE_WRITE_THRESHOLD_BYTES: u64 = 4 << 20;

/// Maximum time that an event stays queued, so that several events can be written to the journal together.
const WRITE_DELAY: Duration = Duration::from_millis(500);

/// Maximum time that a cluster event stays queued, or a change to Muster's own keys while a reader follows the journal.
/// Shorter than [`WRITE_DELAY`], because the timeline shows these live.
const TIMELINE_EVENT_WRITE_DELAY: Duration = Duration::from_millis(50);

/// Maximum time that a change to Muster's own keys stays queued while no reader follows the journal. Each write has an
/// index of its own, and changes compress well only together. After a crash, they are recovered from the Raft log;
/// a snapshot has them written first.
const UNFOLLOWED_WRITE_DELAY: Duration = Duration::from_secs(60);

/// Time after a command without a journal entry, such as a v3 write, until the writer checks the free disk space.
const DISK_CHECK_DELAY: Duration = Duration::from_secs(1);

/// The journal entry for a directory's removal lists the removed keys, up to this total length.
const MAX_REMOVED_KEY_LIST_BYTES: usize = 256 << 10;

/// Approximate size of a queued journal entry other than a key change, such as a leader election.
const APPROX_NON_KEY_ENTRY_BYTES: u64 = 256;

const NANOS_PER_MILLI: i64 = 1_000_000;

pub(crate) fn now_millis() -> i64 {
    wall_nanos() / NANOS_PER_MILLI
}

#[derive(Debug)]
pub(crate) struct QueuedEntry {
    pub index: u64,
    /// Time of the change, in milliseconds since 1970.
    pub time: i64,
    pub user: Option<Arc<str>>,
    pub body: QueuedEntryBody,
}

#[derive(Debug)]
pub(crate) enum QueuedEntryBody {
    Change {
        event: Arc<KeyspaceEvent>,
        removed: Vec<Key>,
        removed_more: bool,
    },
    Note(Box<JournalChange>),
    /// Marks that changes up to this entry's index are missing from the journal. Holds the reason.
    Gap(&'static str),
}

/// State of the keyspace just before a batch of queued journal entries. The writer uses it to detect missing changes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct KeyspaceBaseline {
    pub index: u64,
    /// Store index of the last change that should already be in the journal. If the journal ends earlier, it has a gap.
    pub last_change: u64,
    /// Time of the last change, in milliseconds since 1970; 0 for an empty keyspace.
    pub time: i64,
}

/// One batch of work for the journal's writer thread: everything queued since the previous batch.
#[derive(Debug, Default)]
pub(crate) struct WriterInput {
    pub baseline: KeyspaceBaseline,
    pub entries: Vec<QueuedEntry>,
    /// Store index at the end of this batch. It can exceed the last entry's index, because TTL refreshes have no entry.
    pub index: u64,
    /// Sequence number of the latest [`JournalRecorder::request_write`] call.
    pub request: u64,
    /// Corruption reported by a reader: the `generation` of the damaged journal, and the error message.
    pub damage: Option<(u64, String)>,
    /// Values to erase after the entries have been written.
    pub erasures: Erasures,
    pub is_closed: bool,
}

#[derive(Debug, Default)]
struct RecorderQueue {
    input: WriterInput,
    bytes: u64,
    /// Time at which the writer thread should process the queue; `None` while there is nothing to do.
    due: Option<Instant>,
    /// Time at which the writer thread should check the free disk space, without writing the queued entries.
    disk_check_due: Option<Instant>,
    /// Number of readers that wait for new entries.
    followers: usize,
    /// Whether the node has loaded its keyspace at startup. Until then `input.baseline` is not valid.
    is_loaded: bool,
}

impl RecorderQueue {
    fn push(&mut self, entry: QueuedEntry, bytes: u64) {
        if self.input.is_closed {
            return;
        }
        if self.bytes < MAX_QUEUED_BYTES {
            self.bytes += bytes;
            return self.input.entries.push(entry);
        }
        self.input.entries.pop_if(|last| matches!(last.body, QueuedEntryBody::Gap(_)));
        let body = QueuedEntryBody::Gap("changes arrived faster than the journal was written");
        self.input.entries.push(QueuedEntry { user: None, body, ..entry });
    }

    fn push_change(&mut self, change: &AppliedChange, time: i64, user: Option<&Arc<str>>) {
        let mut key_bytes = 0;
        let fits = |key: &&Key| {
            key_bytes += key.as_bytes().len();
            key_bytes <= MAX_REMOVED_KEY_LIST_BYTES
        };
        let removed: Vec<Key> = change.removed_descendants.iter().take_while(fits).cloned().collect();
        let removed_more = removed.len() < change.removed_descendants.len();
        let body = QueuedEntryBody::Change { event: change.event.clone(), removed, removed_more };
        let entry = QueuedEntry { index: change.event.index, time, user: user.cloned(), body };
        self.push(entry, change.event.approx_bytes() + key_bytes as u64);
    }
}

#[derive(Debug, Default)]
pub(crate) struct JournalRecorder {
    queue: Mutex<RecorderQueue>,
    wakeup: Condvar,
}

/// See [`JournalRecorder::follow`].
pub(crate) struct FollowGuard<'a>(&'a JournalRecorder);

impl Drop for FollowGuard<'_> {
    fn drop(&mut self) {
        // Skip a poisoned lock: panicking during an unwind would abort the process.
        if let Ok(mut queue) = self.0.queue.lock() {
            queue.followers -= 1;
        }
    }
}

impl JournalRecorder {
    fn queue(&self) -> MutexGuard<'_, RecorderQueue> {
        self.queue.lock().expect("journal queue lock poisoned")
    }

    /// Schedules the journal's writer thread to wake after `delay`, unless it is due to wake sooner.
    fn schedule_write(&self, queue: &mut RecorderQueue, delay: Duration) {
        let now = Instant::now();
        if queue.due.is_none_or(|due| now + delay < due) {
            queue.due = Some(now + delay);
            self.wakeup.notify_one();
        }
    }

    /// Records the store index and time of the keyspace loaded at startup, and lets the journal writer begin.
    pub(crate) fn record_initial_keyspace(&self, keyspace: &Keyspace) {
        let (history, mut queue) = (keyspace.history(), self.queue());
        let last_change = history.newest_index().max(history.last_dropped_index());
        let time = keyspace.now().wall / NANOS_PER_MILLI;
        queue.input.baseline = KeyspaceBaseline { index: keyspace.index(), last_change, time };
        (queue.input.index, queue.is_loaded) = (keyspace.index(), true);
        self.schedule_write(&mut queue, Duration::ZERO);
    }

    pub(crate) fn record_batch(&self, batch: &AppliedBatch) {
        self.record_commands(batch.proposed_at, batch.commands.iter().zip(&batch.results), &batch.changes);
    }

    pub(super) fn record_commands<'a>(
        &self,
        at: LogEntryTimestamp,
        results: impl Iterator<Item = (&'a Command, &'a Result<AppliedCommand, CommandError>)>,
        changes: &[AppliedChange],
    ) {
        let time = at.wall / NANOS_PER_MILLI;
        let mut changes = changes.iter().peekable();
        let (mut user, mut delay) = (None, Duration::MAX);
        let mut queue = self.queue();
        let record_delay =
            if queue.followers > 0 { TIMELINE_EVENT_WRITE_DELAY } else { UNFOLLOWED_WRITE_DELAY };
        for (command, result) in results {
            if let Command::Author { user: name } = command {
                user = name.as_deref().map(Arc::<str>::from);
            }
            let index = result.as_ref().map_or_else(|refusal| refusal.index, |applied| applied.index);
            let own_event = result.as_ref().ok().and_then(|applied| applied.output.event());
            // Besides the command's own change, this takes the expiries that were applied just before it.
            while let Some(change) = changes.next_if(|change| change.event.index <= index) {
                queue.input.index = change.event.index;
                if !change.event.is_ttl_refresh {
                    let is_own = own_event.is_some() && change.event.index == index;
                    let is_record = is_muster_or_locksmith_key(change.event.key().as_bytes());
                    delay = delay.min(if is_record { record_delay } else { WRITE_DELAY });
                    queue.push_change(change, time, user.as_ref().filter(|_| is_own));
                }
            }
            if index > queue.input.index
                && let Some(body) =
                    result.as_ref().ok().and_then(|applied| describe_non_key_command(command, applied))
            {
                delay = TIMELINE_EVENT_WRITE_DELAY;
                queue.push(QueuedEntry { index, time, user: user.clone(), body }, APPROX_NON_KEY_ENTRY_BYTES);
            }
            queue.input.index = index;
        }
        if queue.bytes >= IMMEDIATE_WRITE_THRESHOLD_BYTES {
            self.schedule_write(&mut queue, Duration::ZERO);
        } else if delay < Duration::MAX {
            self.schedule_write(&mut queue, delay);
        }
        if queue.disk_check_due.is_none() {
            queue.disk_check_due = Some(Instant::now() + DISK_CHECK_DELAY);
            self.wakeup.notify_one();
        }
    }

    /// Has new entries written promptly until the guard is dropped.
    pub(crate) fn follow(&self) -> FollowGuard<'_> {
        let mut queue = self.queue();
        queue.followers += 1;
        if !queue.input.entries.is_empty() {
            self.schedule_write(&mut queue, TIMELINE_EVENT_WRITE_DELAY);
        }
        FollowGuard(self)
    }

    fn queue_non_key_entry(&self, index: Option<u64>, body: QueuedEntryBody) {
        let mut queue = self.queue();
        queue.input.index = index.unwrap_or(queue.input.index);
        let entry = QueuedEntry { index: queue.input.index, time: now_millis(), user: None, body };
        queue.push(entry, APPROX_NON_KEY_ENTRY_BYTES);
        self.schedule_write(&mut queue, TIMELINE_EVENT_WRITE_DELAY);
    }

    pub(crate) fn record_snapshot(&self, index: u64) {
        self.queue_non_key_entry(Some(index), QueuedEntryBody::Gap("this member caught up from a snapshot"));
    }

    pub(crate) fn record_leader(&self, member: String, term: u64) {
        self.record_local_change(JournalChange::Leader { member, term });
    }

    pub(super) fn record_local_change(&self, change: JournalChange) {
        self.queue_non_key_entry(None, QueuedEntryBody::Note(Box::new(change)));
    }

    /// Asks the writer thread to write all queued entries now. Returns the sequence number of this request, which the
    /// writer publishes when it is done.
    pub(crate) fn request_write(&self) -> u64 {
        let mut queue = self.queue();
        queue.input.request += 1;
        self.schedule_write(&mut queue, Duration::ZERO);
        queue.input.request
    }

    /// Like [`Self::request_write`], but the writer thread also erases values.
    pub(crate) fn request_erasure(&self, erasures: Erasures) -> u64 {
        self.queue().input.erasures.0.extend(erasures.0);
        self.request_write()
    }

    pub(crate) fn report_corruption(&self, generation: u64, problem: String) {
        let mut queue = self.queue();
        queue.input.damage = Some((generation, problem));
        self.schedule_write(&mut queue, Duration::ZERO);
    }

    /// Closes the queue. The writer thread writes the remaining entries and exits.
    pub(crate) fn close(&self) {
        let mut queue = self.queue();
        queue.input.is_closed = true;
        self.schedule_write(&mut queue, Duration::ZERO);
    }

    /// Takes the queued work that is due. Blocks until some is, or until `timeout` has passed. Returns
    /// `None` if the node stopped before loading its keyspace.
    pub(crate) fn take(&self, timeout: Option<Duration>) -> Option<WriterInput> {
        let deadline = timeout.and_then(|timeout| Instant::now().checked_add(timeout));
        let mut queue = self.queue();
        while !queue.input.is_closed {
            let due = [queue.due, queue.disk_check_due, deadline]
                .into_iter()
                .flatten()
                .min()
                .filter(|_| queue.is_loaded);
            queue = match due.map(|due| due.saturating_duration_since(Instant::now())) {
                Some(Duration::ZERO) => break,
                Some(left) => self.wakeup.wait_timeout(queue, left).expect("journal queue lock poisoned").0,
                None => self.wakeup.wait(queue).expect("journal queue lock poisoned"),
            };
        }
        let WriterInput { baseline, index, request, is_closed, .. } = queue.input;
        queue.disk_check_due = None;
        if !is_closed && queue.due.is_some_and(|due| due > Instant::now()) {
            return Some(WriterInput { baseline, index: baseline.index, request, ..Default::default() });
        }
        // Ignore elections when finding the last change. The writer skips known elections, which would look like a gap.
        let is_change =
            |it: &&QueuedEntry| !matches!(&it.body, QueuedEntryBody::Note(note) if note.is_local());
        let last = queue
            .input
            .entries
            .iter()
            .rfind(is_change)
            .map_or((baseline.last_change, baseline.time), |it| (it.index, it.time));
        let baseline = KeyspaceBaseline { index, last_change: last.0, time: last.1 };
        (queue.bytes, queue.due) = (0, None);
        let next = WriterInput { baseline, index, request, is_closed, ..Default::default() };
        let input = std::mem::replace(&mut queue.input, next);
        queue.is_loaded.then_some(input)
    }
}

/// Describes a command that has advanced the store index without changing a key. Password hashes are left out.
fn describe_non_key_command(command: &Command, applied: &AppliedCommand) -> Option<QueuedEntryBody> {
    let member = |text: String| JournalChange::Member { text, observation: None, problem: None };
    let change = match command {
        Command::Restore(RestoreStep::Commit { .. }) => {
            return Some(QueuedEntryBody::Gap("a backup was restored"));
        }
        Command::Publish { id, name, .. } => member(format!("store member {name} ({id:x}) started")),
        Command::AddMember { id, peer_urls, replica } => {
            let role = if *replica { "read replica" } else { "store member" };
            member(format!("{role} {id:x} was added at {}", peer_urls.join(", ")))
        }
        Command::UpdateMember { id, peer_urls } => {
            member(format!("store member {id:x} moved to {}", peer_urls.join(", ")))
        }
        Command::RemoveMember { id, .. } => member(format!("store member {id:x} was removed")),
        Command::PromoteMember { id } => member(format!("read replica {id:x} became a voter")),
        Command::KeepOnlyMember { id, .. } => member(format!("store member {id:x} forced a new cluster")),
        Command::RaiseIndex { past } => member(format!("a copy raised the store index above {past}")),
        Command::Auth(command) if matches!(&applied.output, CommandOutput::Auth(result) if result.is_ok()) => {
            JournalChange::Access { text: describe_auth_command(command) }
        }
        _ => return None,
    };
    Some(QueuedEntryBody::Note(Box::new(change)))
}

fn describe_auth_command(command: &AuthCommand) -> String {
    match command {
        AuthCommand::CreateUser { name, .. } => format!("user {name} was created"),
        AuthCommand::PutUser { name, .. } => format!("user {name} was created or got a new password"),
        AuthCommand::UpdateUser { name, .. } => format!("user {name} was changed"),
        AuthCommand::DeleteUser { name } => format!("user {} was removed", String::from_utf8_lossy(name)),
        AuthCommand::CreateRole { name, .. } => format!("role {name} was created"),
        AuthCommand::UpdateRole { name, .. } => format!("role {name} was changed"),
        AuthCommand::DeleteRole { name } => format!("role {} was removed", String::from_utf8_lossy(name)),
        AuthCommand::Enable => "access control was enabled".into(),
        AuthCommand::Disable => "access control was disabled".into(),
    }
}
