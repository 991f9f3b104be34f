//! The store model: one real keyspace, served by members that can fail. Consensus is reduced to having a leader or not.

use std::time::Duration;

use serde::de::DeserializeOwned;
use tokio::sync::oneshot;

use muster_base::clock::LogEntryTimestamp;
use muster_keyspace::{AppliedCommand, Command, CommandError, Key, Keyspace};

use crate::process::Process;
use crate::world::{EventKind, Setup, World, after, millis, now, record, seconds, true_time};

const HISTORY_EVENTS: u64 = 1000;
/// The real leader expires keys within this time.
const EXPIRY_INTERVAL: Duration = millis(100);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberState {
    Up,
    /// The process is gone: connections are reset and refused.
    Down,
    /// The process is frozen: its kernel keeps connections open.
    Hung,
    /// Clients reach the member, but the member does not reach the leader.
    CutOff,
}

pub struct Member {
    pub state: MemberState,
    /// An injected state and the time at which it ends.
    pub fault: Option<(MemberState, Duration)>,
    /// Number of times that the process has ended.
    pub exits: u64,
    /// Store index of the last change that the member knows.
    pub applied: u64,
    /// When the member last stopped being [`MemberState::Up`].
    pub failed_at: Duration,
}

pub struct Store {
    pub keyspace: Keyspace,
    pub members: Vec<Member>,
    pub leader: Option<usize>,
    /// Index up to which a fault has cleared the history.
    pub cleared_index: u64,
    election_ends_at: Option<Duration>,
    /// The cluster clock, and the virtual time of that reading.
    clock: (Duration, Duration),
    /// Requests that wait for the network or a member to change. Those with a key also wait for writes around it.
    waiters: Vec<(Option<Key>, oneshot::Sender<()>)>,
}

impl Store {
    pub fn new(setup: &Setup) -> Self {
        let member = |_| Member {
            state: MemberState::Down,
            fault: None,
            exits: 0,
            applied: 0,
            failed_at: Duration::ZERO,
        };
        after(EXPIRY_INTERVAL, expire_keys);
        Self {
            keyspace: Keyspace::new(HISTORY_EVENTS),
            members: (0..setup.voters + setup.read_replicas).map(member).collect(),
            leader: None,
            cleared_index: 0,
            election_ends_at: None,
            clock: Default::default(),
            waiters: Vec::new(),
        }
    }

    /// Advances and returns the cluster clock, which stands still without a leader.
    pub fn clock_nanos(&mut self) -> i64 {
        let (reading, read_at) = self.clock;
        self.clock = (if self.leader.is_some() { reading + (now() - read_at) } else { reading }, now());
        self.clock.0.as_nanos() as i64
    }

    pub fn reaches_leader(&self, member: usize) -> bool {
        self.leader.is_some() && self.members[member].state == MemberState::Up
    }

    pub fn next_change(&mut self, key: Option<&Key>) -> oneshot::Receiver<()> {
        let (sender, receiver) = oneshot::channel();
        self.waiters.push((key.cloned(), sender));
        receiver
    }

    pub fn text(&self, key: &str) -> Option<&str> {
        std::str::from_utf8(self.keyspace.find(&Key::parse(key.as_bytes())?).ok()?.value()).ok()
    }

    pub fn read<T: DeserializeOwned>(&self, key: &str) -> Option<T> {
        self.text(key).map(|text| serde_json::from_str(text).expect("a valid record"))
    }

    /// Returns the keys of all values below `directory`.
    pub fn keys(&self, directory: &str) -> Vec<String> {
        let files = self.keyspace.descendants(directory.as_bytes()).filter(|node| !node.is_dir());
        files.map(|node| String::from_utf8_lossy(node.key.as_bytes()).into()).collect()
    }

    fn replicate(&mut self) {
        for member in
            self.members.iter_mut().filter(|it| it.state == MemberState::Up && self.leader.is_some())
        {
            member.applied = self.keyspace.index();
        }
    }
}

fn expire_keys(world: &mut World) {
    let clock = world.store.clock_nanos();
    if world.store.leader.is_some() && world.store.keyspace.next_expiry().is_some_and(|due| due <= clock) {
        world.commit(&Command::Expire, None).expect("expiry cannot fail");
    }
    world.check_timeline_delays();
    after(EXPIRY_INTERVAL, expire_keys);
}

impl World {
    pub fn commit(
        &mut self,
        command: &Command,
        writer: Option<&Process>,
    ) -> Result<AppliedCommand, CommandError> {
        let at =
            LogEntryTimestamp { clock: self.store.clock_nanos(), wall: true_time().as_nanosecond() as i64 };
        let mut changes = Vec::new();
        let result = self.store.keyspace.apply(command, at, &mut changes);
        self.store.replicate();
        for change in changes.iter().filter(|change| !change.event.is_ttl_refresh) {
            let event = &change.event;
            let path = event.key().as_bytes();
            let is_affected =
                |key: &Key| key.as_bytes().starts_with(path) || path.starts_with(key.as_bytes());
            self.store
                .waiters
                .retain(|(key, waiter)| !waiter.is_closed() && !key.as_ref().is_some_and(is_affected));
            let [key, value] = [path, event.node.node.value()].map(String::from_utf8_lossy);
            let (action, source) =
                (event.action.as_str(), writer.map_or("leader".into(), Process::to_string));
            record(
                EventKind::Change,
                format!("store {} {source} {action} {key} {}", event.index, value.replace('\n', " ")),
            );
            let before = event.prev.as_ref().map(|prev| String::from_utf8_lossy(prev.node.value()));
            self.check_write(&key, before.as_deref());
            self.check_timeline(change, writer);
        }
        result
    }

    /// Derives the members' states and the leader from the machines and the faults.
    pub fn update_topology(&mut self) {
        self.store.clock_nanos();
        for (member, machine) in self.store.members.iter_mut().zip(&self.machines) {
            let state = match member.fault.filter(|(_, until)| *until > now()) {
                _ if !machine.runs_store => MemberState::Down,
                Some((state, _)) => state,
                None if machine.is_partitioned() => MemberState::CutOff,
                None => MemberState::Up,
            };
            member.exits += u64::from(state == MemberState::Down && member.state != state);
            if std::mem::replace(&mut member.state, state) == MemberState::Up {
                member.failed_at = now();
            }
        }
        let before = self.store.leader;
        self.elect_leader();
        if self.store.leader != before {
            record(EventKind::Change, format!("store leader is {:?}", self.store.leader));
        }
        self.store.replicate();
        self.store.waiters.clear();
    }

    fn elect_leader(&mut self) {
        let store = &mut self.store;
        let voters: Vec<usize> =
            (0..self.setup.voters).filter(|it| store.members[*it].state == MemberState::Up).collect();
        if voters.len() <= self.setup.voters / 2 || self.faults.outage_ends_at > now() {
            (store.leader, store.election_ends_at) = (None, None);
        } else if store.election_ends_at.take_if(|end| *end <= now()).is_some() {
            store.leader = Some(*self.rng.pick(&voters));
        } else if store.election_ends_at.is_none() && store.leader.is_none_or(|it| !voters.contains(&it)) {
            let time = self.rng.between(millis(200), seconds(2));
            (store.leader, store.election_ends_at) = (None, Some(now() + time));
            after(time, Self::update_topology);
        }
    }

    /// Returns whether packets pass between a process and the machine `target`.
    pub fn has_route(&self, process: &Process, target: usize) -> bool {
        let is_connected =
            |number: usize| self.machines[number].is_on() && !self.machines[number].is_partitioned();
        process.machine == Some(target) || is_connected(target) && process.machine.is_none_or(is_connected)
    }
}
