//! Follows the journals of a changing set of machines.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use muster_base::ids::MachineId;
use muster_base::process;
use muster_base::util::backoff::Backoff;
use muster_client::AgentClient;

use super::{JournalEntry, JournalReadError, JournalResponse, LogQuery};

/// Maximum number of journal entries waiting to be printed. Reading from the agents pauses while the buffer is full.
const CHANNEL_CAPACITY: usize = 256;

/// Time for which a machine's journal is still read after the machine is removed from the followed set. When a unit
/// moves, this delay catches its last log lines on the old machine.
const UNFOLLOW_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// Delays before reconnecting to an agent.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(250);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(5);

/// Merges the live journal streams of several machines.
pub struct JournalFollowers {
    query: LogQuery,
    shared: Arc<SharedFollowState>,
    tasks_by_machine: BTreeMap<MachineId, FollowTask>,
    sender: mpsc::Sender<FollowEvent>,
    receiver: mpsc::Receiver<FollowEvent>,
}

pub enum FollowEvent {
    Entry(JournalEntry),
    /// The connection to a machine's agent failed with this error message. The reader reconnects automatically.
    Disconnected(MachineId, String),
    /// An agent rejected the query; retrying will not help.
    Refused(String),
}

struct FollowTask {
    /// Time at which to stop reading the machine's journal. `None` while the machine is in the followed set.
    stop_at: Option<Instant>,
    _task: AbortOnDropHandle<()>,
}

struct SharedFollowState {
    agents: Mutex<AgentClient>,
    /// Journal cursor of the last entry received from each machine.
    cursors: Mutex<BTreeMap<MachineId, Option<String>>>,
    /// Whether to start at the current boot if no journal cursor is saved for a machine.
    current_boot_only: bool,
}

impl JournalFollowers {
    /// Creates a journal reader that follows no machines until `set_machines` is called.
    ///
    /// `positions` maps machines to the journal cursors at which reading resumes. Without a cursor, reading starts at
    /// the beginning of the journal, or at the current boot if `this_boot` is set.
    pub fn new(
        agents: AgentClient,
        query: LogQuery,
        positions: BTreeMap<MachineId, Option<String>>,
        this_boot: bool,
    ) -> Self {
        let (sender, receiver) = mpsc::channel(CHANNEL_CAPACITY);
        // Drop the line and time limits. They apply only to past entries, which are read separately.
        let query = LogQuery { lines: None, since: None, until: None, ..query };
        let shared = Arc::new(SharedFollowState {
            agents: Mutex::new(agents),
            cursors: Mutex::new(positions),
            current_boot_only: this_boot,
        });
        Self { query, shared, tasks_by_machine: BTreeMap::new(), sender, receiver }
    }

    /// Replaces the client used for future connections.
    pub fn set_agent_client(&self, agents: AgentClient) {
        *self.shared.agents.lock().expect("mutex is not poisoned") = agents;
    }

    /// Sets the machines whose journals are followed. A machine that is no longer in the set is still followed for a
    /// grace period.
    pub fn set_machines(&mut self, machines: &BTreeSet<MachineId>) {
        for (machine, follower) in &mut self.tasks_by_machine {
            match machines.contains(machine) {
                true => follower.stop_at = None,
                false => {
                    follower.stop_at.get_or_insert_with(|| Instant::now() + UNFOLLOW_GRACE_PERIOD);
                }
            }
        }
        for machine in machines
            .iter()
            .filter(|machine| !self.tasks_by_machine.contains_key(*machine))
            .collect::<Vec<_>>()
        {
            let task =
                follow_machine(self.shared.clone(), machine.clone(), self.query.clone(), self.sender.clone());
            let task = AbortOnDropHandle::new(process::spawn(task));
            self.tasks_by_machine.insert(machine.clone(), FollowTask { stop_at: None, _task: task });
        }
    }

    /// Stops following the journal of `machine` and fetches its unread entries. Returns the events already queued from
    /// any machine, then the fetched entries.
    pub async fn stop_and_drain_events(&mut self, machine: &MachineId) -> Vec<FollowEvent> {
        self.tasks_by_machine.remove(machine);
        let mut rest = Vec::new();
        while let Ok(event) = self.receiver.try_recv() {
            rest.push(event);
        }
        let agents = self.shared.agents.lock().expect("mutex is not poisoned").clone();
        let position = self.shared.cursors.lock().expect("mutex is not poisoned").remove(machine).flatten();
        let mut parameters = self.query.parameters();
        parameters.extend(position.map(|position| ("after", position)));
        let mut drain = async || -> Result<(), JournalReadError> {
            let mut response = JournalResponse::open(&agents, machine.clone(), &parameters).await?;
            while let Some(entry) = response.next().await? {
                rest.push(FollowEvent::Entry(entry));
            }
            Ok(())
        };
        if let Err(JournalReadError::Refused(reason) | JournalReadError::Unreachable(reason)) = drain().await
        {
            rest.push(FollowEvent::Disconnected(machine.clone(), reason));
        }
        rest
    }

    /// Returns the next event from any machine. Cancel-safe.
    pub async fn next(&mut self) -> FollowEvent {
        loop {
            let now = Instant::now();
            self.tasks_by_machine.retain(|_, follower| follower.stop_at.is_none_or(|until| until > now));
            let until = self.tasks_by_machine.values().filter_map(|follower| follower.stop_at).min();
            tokio::select! {
                // The channel never closes, because `self` holds a sender.
                Some(event) = self.receiver.recv() => return event,
                () = tokio::time::sleep_until(until.unwrap_or(now)), if until.is_some() => {}
            }
        }
    }
}

/// Sends one machine's new journal entries to `sender`, and reconnects to the machine's agent after a disconnect.
/// Returns when the channel closes or the agent rejects the query.
async fn follow_machine(
    shared: Arc<SharedFollowState>,
    machine: MachineId,
    query: LogQuery,
    sender: mpsc::Sender<FollowEvent>,
) {
    let (mut backoff, mut last_error) = (Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY), String::new());
    loop {
        let mut has_entries = false;
        let result = match stream_entries(&shared, &machine, &query, &sender, &mut has_entries).await {
            // The agent closed the stream, or the receiver was dropped.
            Ok(()) => Ok(()),
            Err(JournalReadError::Refused(reason)) => {
                let _ = sender.send(FollowEvent::Refused(reason)).await;
                return;
            }
            Err(JournalReadError::Unreachable(reason)) if reason == last_error && !has_entries => Ok(()),
            Err(JournalReadError::Unreachable(reason)) => {
                last_error.clone_from(&reason);
                sender.send(FollowEvent::Disconnected(machine.clone(), reason)).await
            }
        };
        if result.is_err() || sender.is_closed() {
            return;
        }
        if has_entries {
            backoff.reset();
        }
        backoff.wait().await;
    }
}

/// Connects to a machine's agent and forwards its journal entries to `sender` until the connection ends. Sets
/// `has_entries` if any entry arrives.
async fn stream_entries(
    shared: &SharedFollowState,
    machine: &MachineId,
    query: &LogQuery,
    sender: &mpsc::Sender<FollowEvent>,
    has_entries: &mut bool,
) -> Result<(), JournalReadError> {
    let agents = shared.agents.lock().expect("mutex is not poisoned").clone();
    let known = shared.cursors.lock().expect("mutex is not poisoned").get(machine).cloned();
    let mut parameters = query.parameters();
    parameters.push(("follow", "true".into()));
    match known {
        Some(position) => parameters.extend(position.map(|position| ("after", position))),
        None if shared.current_boot_only => parameters.push(("boot", "true".into())),
        None => {}
    }
    let mut response = JournalResponse::open(&agents, machine.clone(), &parameters).await?;
    while let Some(entry) = response.next().await? {
        *has_entries = true;
        if sender.send(FollowEvent::Entry(entry)).await.is_err() {
            break;
        }
        let position = response.cursor.clone();
        shared.cursors.lock().expect("mutex is not poisoned").insert(machine.clone(), position);
    }
    Ok(())
}
