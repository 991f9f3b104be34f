//! Follows the journals of a changing set of machines.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use super::{JournalEntry, JournalReadError, JournalResponse, LogQuery};
use crate::client::AgentClient;
use crate::ids::MachineId;

/// Entries buffered for printing. A slow reader applies backpressure to the agents.
const CHANNEL_CAPACITY: usize = 256;

/// Time for which a machine's journal is still followed after the machine is no longer selected. A unit's last lines can
/// arrive after the unit has moved away.
const UNFOLLOW_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// Bounds of the reconnect backoff.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(250);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(5);

/// Merges the live journal streams of several machines.
pub(in crate::cli) struct JournalFollowers {
    query: LogQuery,
    shared: Arc<FollowState>,
    following: BTreeMap<MachineId, FollowTask>,
    sender: mpsc::Sender<FollowEvent>,
    receiver: mpsc::Receiver<FollowEvent>,
}

pub(in crate::cli) enum FollowEvent {
    Entry(JournalEntry),
    /// The connection to a machine failed with this error. Its task keeps reconnecting.
    Disconnected(MachineId, String),
    /// An agent rejected the query; retrying will not help.
    Refused(String),
}

struct FollowTask {
    /// Time at which to stop following the machine. It is set when the machine is no longer selected.
    until: Option<Instant>,
    _task: AbortOnDropHandle<()>,
}

struct FollowState {
    agents: Mutex<AgentClient>,
    /// Last cursor received from each machine.
    positions: Mutex<BTreeMap<MachineId, Option<String>>>,
    /// Whether to read only the current boot's journal from machines that have no cursor in `positions`.
    this_boot: bool,
}

impl JournalFollowers {
    /// Creates the journal follower, initially without machines. A machine that is added later resumes from its cursor
    /// in `positions`. Without a cursor, it starts at the beginning of its journal, or of its current boot if
    /// `this_boot` is set.
    pub fn new(
        agents: AgentClient,
        query: LogQuery,
        positions: BTreeMap<MachineId, Option<String>>,
        this_boot: bool,
    ) -> Self {
        let (sender, receiver) = mpsc::channel(CHANNEL_CAPACITY);
        // These limits apply only to the history, which is read separately.
        let query = LogQuery { lines: None, since: None, until: None, ..query };
        let shared =
            Arc::new(FollowState { agents: Mutex::new(agents), positions: Mutex::new(positions), this_boot });
        Self { query, shared, following: BTreeMap::new(), sender, receiver }
    }

    /// Replaces the client used for future connections.
    pub fn set_agents(&self, agents: AgentClient) {
        *self.shared.agents.lock().expect("mutex is not poisoned") = agents;
    }

    /// Follows `machines`. Previously followed machines are dropped after a grace period.
    pub fn set_machines(&mut self, machines: &BTreeSet<MachineId>) {
        for (machine, follower) in &mut self.following {
            match machines.contains(machine) {
                true => follower.until = None,
                false => {
                    follower.until.get_or_insert_with(|| Instant::now() + UNFOLLOW_GRACE_PERIOD);
                }
            }
        }
        for machine in
            machines.iter().filter(|machine| !self.following.contains_key(*machine)).collect::<Vec<_>>()
        {
            let task =
                follow_machine(self.shared.clone(), machine.clone(), self.query.clone(), self.sender.clone());
            let task = AbortOnDropHandle::new(tokio::spawn(task));
            self.following.insert(machine.clone(), FollowTask { until: None, _task: task });
        }
    }

    /// Stops following a machine. Returns all buffered events, followed by that machine's remaining entries.
    pub async fn stop_and_drain(&mut self, machine: &MachineId) -> Vec<FollowEvent> {
        self.following.remove(machine);
        let mut rest = Vec::new();
        while let Ok(event) = self.receiver.try_recv() {
            rest.push(event);
        }
        let agents = self.shared.agents.lock().expect("mutex is not poisoned").clone();
        let position = self.shared.positions.lock().expect("mutex is not poisoned").remove(machine).flatten();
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
            self.following.retain(|_, follower| follower.until.is_none_or(|until| until > now));
            let until = self.following.values().filter_map(|follower| follower.until).min();
            tokio::select! {
                // The channel never closes, because `self` holds a sender.
                Some(event) = self.receiver.recv() => return event,
                () = tokio::time::sleep_until(until.unwrap_or(now)), if until.is_some() => {}
            }
        }
    }
}

/// Follows one machine, reconnecting until the receiver is dropped or the agent rejects the query.
async fn follow_machine(
    shared: Arc<FollowState>,
    machine: MachineId,
    query: LogQuery,
    sender: mpsc::Sender<FollowEvent>,
) {
    let (mut delay, mut last_error) = (MIN_RETRY_DELAY, String::new());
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
        delay = if has_entries { MIN_RETRY_DELAY } else { (delay * 2).min(MAX_RETRY_DELAY) };
        sleep(delay).await;
    }
}

/// Streams entries over one connection. Sets `has_entries` once an entry arrives.
async fn stream_entries(
    shared: &FollowState,
    machine: &MachineId,
    query: &LogQuery,
    sender: &mpsc::Sender<FollowEvent>,
    has_entries: &mut bool,
) -> Result<(), JournalReadError> {
    let agents = shared.agents.lock().expect("mutex is not poisoned").clone();
    let known = shared.positions.lock().expect("mutex is not poisoned").get(machine).cloned();
    let mut parameters = query.parameters();
    parameters.push(("follow", "true".into()));
    match known {
        Some(position) => parameters.extend(position.map(|position| ("after", position))),
        None if shared.this_boot => parameters.push(("boot", "true".into())),
        None => {}
    }
    let mut response = JournalResponse::open(&agents, machine.clone(), &parameters).await?;
    while let Some(entry) = response.next().await? {
        *has_entries = true;
        if sender.send(FollowEvent::Entry(entry)).await.is_err() {
            break;
        }
        let position = response.position.clone();
        shared.positions.lock().expect("mutex is not poisoned").insert(machine.clone(), position);
    }
    Ok(())
}
