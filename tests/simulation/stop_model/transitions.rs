//! The states and steps of the model. The agent's steps are those of its driver and its heartbeat loop, one await apart.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use muster_agent::stops::{ObservedCopy, RequestWrite, StopProtocol, StopVerdict, WantedStop};
use muster_base::ids::UnitName;
use muster_model::stops::{StopPermit, StopReason, StopRequest};

use super::Precaution::*;
use super::scheduler::Scheduler;
use super::{Cluster, Copies, Precaution};
use crate::systemd::name;

const DRAIN_TIME: Duration = Duration::from_secs(1);

/// The keys of one machine.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Keys {
    /// Whether the store has the heartbeats of the machine's copies, which are written together.
    pub is_listed: bool,
    pub request: Option<(u64, StopRequest)>,
    pub permit: Option<StopPermit>,
}

/// The memory of an agent process.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Agent {
    protocol: StopProtocol,
    now: Duration,
    has_loaded: bool,
    /// Whether the heartbeats are in the store; `None` after a write with an unknown outcome.
    believes_listed: Option<bool>,
    /// A write of the heartbeats is under way; `false` deletes them.
    sending: Option<bool>,
    seen_permit: Option<StopPermit>,
    drained_at: Option<Duration>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Machine {
    agent: Agent,
    has_stopped: bool,
    /// The heartbeats have been in the store within the last drain time.
    has_clients: bool,
    last_index: u64,
    has_late_heartbeat: bool,
    late_request: Option<RequestWrite>,
    late_permit: Option<StopPermit>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct State {
    store: Vec<Keys>,
    machines: Vec<Machine>,
    scheduler: Scheduler,
    faults: u8,
    pub has_lost_request: bool,
}

/// A step, with the number of its machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    TryStop(usize),
    Drain(usize),
    SendHeartbeats(usize),
    ApplyHeartbeats(usize),
    WriteRequest(usize),
    SeePermit(usize),
    ReadLease(usize),
    SchedulerSeesRequest(usize),
    SchedulerSeesHeartbeats(usize),
    WritePermit(usize),
    RevokePermit(usize),
    LateHeartbeatLands(usize),
    LateRequestLands(usize),
    LatePermitLands(usize),
    Fault(Fault),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    Cancel(usize),
    KillAgent(usize),
    HeartbeatTimesOut(usize),
    RequestTimesOut(usize),
    NewScheduler,
}

pub fn unit(number: usize, service: &str) -> UnitName {
    name(&format!("{service}{number}.service"))
}

impl Cluster {
    pub(super) fn has(&self, precaution: Precaution) -> bool {
        self.omitted != Some(precaution)
    }

    fn units(&self, number: usize) -> impl Iterator<Item = UnitName> {
        self.machines[number].iter().map(move |service| unit(number, service))
    }

    fn root(&self, number: usize) -> UnitName {
        unit(number, self.machines[number][0])
    }
}

impl State {
    pub(super) fn new(cluster: &Cluster) -> Self {
        let store = vec![Keys { is_listed: true, ..Keys::default() }; cluster.machines.len()];
        let machines = vec![Machine { has_clients: true, ..Machine::default() }; store.len()];
        let mut state = Self {
            scheduler: Scheduler::new(0, &store),
            store,
            machines,
            faults: 0,
            has_lost_request: false,
        };
        (0..state.store.len()).for_each(|number| state.load(cluster, number));
        state
    }

    pub(super) fn running(&self, cluster: &Cluster) -> impl Iterator<Item = Copies> {
        let all = self.machines.iter().zip(cluster.machines);
        all.filter(|(machine, _)| !machine.has_stopped).map(|(_, copies)| *copies)
    }

    pub(super) fn add_actions(&self, cluster: &Cluster, actions: &mut Vec<Action>) {
        use Action::*;
        let mut faults = Vec::from_iter(cluster.asks.then_some(self::Fault::NewScheduler));
        for (number, machine) in self.machines.iter().enumerate() {
            let (agent, keys) = (&machine.agent, &self.store[number]);
            // The heartbeat loop makes one call at a time.
            let is_idle = agent.has_loaded && agent.sending.is_none();
            let has_request_write = is_idle && !agent.protocol.request_writes().is_empty();
            let steps = [
                (TryStop(number), !machine.has_stopped),
                (Drain(number), agent.drained_at.is_some()),
                (SendHeartbeats(number), agent.sending.is_none()),
                (ApplyHeartbeats(number), agent.sending.is_some()),
                (WriteRequest(number), is_idle),
                (SeePermit(number), is_idle && agent.seen_permit != keys.permit),
                (ReadLease(number), is_idle && agent.seen_permit.is_some()),
                (SchedulerSeesRequest(number), cluster.asks),
                (SchedulerSeesHeartbeats(number), cluster.asks),
                (WritePermit(number), cluster.asks),
                (RevokePermit(number), !cluster.has(NeverRevoke) && keys.permit.is_some()),
                (LateHeartbeatLands(number), machine.has_late_heartbeat && !machine.has_stopped),
                (LateRequestLands(number), machine.late_request.is_some()),
                (LatePermitLands(number), machine.late_permit.is_some()),
            ];
            actions.extend(steps.into_iter().filter(|(_, is_enabled)| *is_enabled).map(|(step, _)| step));
            let possible = [
                (self::Fault::Cancel(number), agent.protocol.has_stops()),
                (self::Fault::KillAgent(number), agent.has_loaded),
                (self::Fault::HeartbeatTimesOut(number), agent.sending == Some(true)),
                (self::Fault::RequestTimesOut(number), has_request_write),
            ];
            faults.extend(
                possible
                    .into_iter()
                    .filter(|(_, is_possible)| *is_possible && !machine.has_stopped)
                    .map(|(fault, _)| fault),
            );
        }
        actions.extend(faults.into_iter().filter(|_| self.faults < cluster.max_faults).map(Action::Fault));
    }

    pub(super) fn apply(&mut self, cluster: &Cluster, action: Action) {
        match action {
            Action::TryStop(number) => self.try_stop(cluster, number),
            Action::Drain(number) => {
                let machine = &mut self.machines[number];
                machine.agent.now = machine.agent.drained_at.take().expect("a drain");
                machine.has_clients = self.store[number].is_listed;
            }
            Action::SendHeartbeats(number) if !self.machines[number].agent.has_loaded => {
                self.load(cluster, number)
            }
            Action::SendHeartbeats(number) => self.send_heartbeats(cluster, number),
            Action::ApplyHeartbeats(number) => {
                let is_listed = self.machines[number].agent.sending.take().expect("a write");
                self.set_listed(number, is_listed);
                self.believe(cluster, number, Some(is_listed));
            }
            Action::WriteRequest(number) => self.write_request(cluster, number),
            Action::SeePermit(number) => {
                self.machines[number].agent.seen_permit = self.store[number].permit.clone()
            }
            Action::ReadLease(number) => self.read_lease(cluster, number),
            Action::SchedulerSeesRequest(number) => self.scheduler.see_request(cluster, number, &self.store),
            Action::SchedulerSeesHeartbeats(number) => {
                self.scheduler.see_heartbeats(cluster, number, &self.store)
            }
            Action::WritePermit(number) => self.scheduler.write_permit(number, &mut self.store),
            Action::RevokePermit(number) => {
                self.store[number].permit = None;
                self.scheduler = Scheduler::new(self.scheduler.term, &self.store);
            }
            Action::LateHeartbeatLands(number) => {
                self.machines[number].has_late_heartbeat = false;
                self.set_listed(number, true);
                match cluster.has(ResetTimerAfterLateWrite) {
                    true if self.machines[number].agent.has_loaded => self.believe(cluster, number, None),
                    _ => self.machines[number].agent.believes_listed = None,
                }
            }
            Action::LateRequestLands(number) => {
                let write = self.machines[number].late_request.take().expect("a late write");
                self.store_request(number, &write, cluster.has(WriteRequestsConditionally));
            }
            Action::LatePermitLands(number) => {
                let permit = self.machines[number].late_permit.take();
                self.store[number].permit = self.store[number].permit.take().or(permit);
            }
            Action::Fault(fault) => self.inject(cluster, fault),
        }
    }

    fn inject(&mut self, cluster: &Cluster, fault: Fault) {
        self.faults += 1;
        match fault {
            Fault::Cancel(number) => {
                let agent = &mut self.machines[number].agent;
                agent.protocol.cancel_stops(|_| true);
                agent.drained_at = None;
            }
            Fault::KillAgent(number) => {
                let agent = std::mem::take(&mut self.machines[number].agent);
                self.machines[number].has_late_heartbeat |= agent.sending == Some(true);
            }
            Fault::HeartbeatTimesOut(number) => {
                (self.machines[number].agent.sending, self.machines[number].has_late_heartbeat) =
                    (None, true);
                self.believe(cluster, number, None);
            }
            Fault::RequestTimesOut(number) => {
                let machine = &mut self.machines[number];
                let write = machine.agent.protocol.request_writes().remove(0);
                machine.agent.protocol.record_request_write(write.clone(), None);
                machine.late_request = Some(write);
            }
            Fault::NewScheduler => {
                let successor = Scheduler::new(self.scheduler.term + 1, &self.store);
                let deposed = std::mem::replace(&mut self.scheduler, successor);
                for (machine, permit) in self.machines.iter_mut().zip(deposed.unwritten) {
                    machine.late_permit = permit.or(machine.late_permit.take());
                }
                if !cluster.has(CountEarlierPermits) {
                    self.scheduler.forget_stored_permits();
                }
            }
        }
    }

    fn try_stop(&mut self, cluster: &Cluster, number: usize) {
        let machine = &mut self.machines[number];
        let drain_time = if cluster.has(WaitForDrainTime) { DRAIN_TIME } else { Duration::ZERO };
        let wanted = WantedStop {
            reason: StopReason::NewFile,
            needs_permit: cluster.asks && cluster.has(AskForPermit),
            copies: cluster.units(number).map(|unit| (unit, drain_time)).collect(),
        };
        let agent = &mut machine.agent;
        agent.drained_at = None;
        match agent.protocol.advance(&cluster.root(number), wanted, agent.now) {
            StopVerdict::Now => {
                agent.protocol.end_stops(|_, _| true);
                machine.has_stopped = true;
                self.has_lost_request |= machine.has_clients;
            }
            StopVerdict::At(time) => agent.drained_at = Some(time),
            StopVerdict::Later => {}
        }
    }

    fn load(&mut self, cluster: &Cluster, number: usize) {
        let (agent, is_restart) = (&mut self.machines[number].agent, self.faults > 0);
        agent.has_loaded = true;
        if is_restart && !cluster.has(RestartTimersAtStart) {
            agent.protocol.observe_listings(&BTreeSet::new(), agent.now);
        }
        let copy = |service: &&str| {
            (unit(number, service), ObservedCopy { service: service.to_string(), pid: None, may_serve: true })
        };
        agent.protocol.observe_copies(cluster.machines[number].iter().map(copy).collect());
        let is_listed = self.store[number].is_listed && (!is_restart || cluster.has(ReadHeartbeatsAtStart));
        self.believe(cluster, number, Some(is_listed));
    }

    fn believe(&mut self, cluster: &Cluster, number: usize, is_listed: Option<bool>) {
        let agent = &mut self.machines[number].agent;
        agent.believes_listed = is_listed;
        let may_be_listed = is_listed != Some(false) || agent.sending == Some(true);
        agent
            .protocol
            .observe_listings(&cluster.units(number).filter(|_| may_be_listed).collect(), agent.now);
    }

    fn send_heartbeats(&mut self, cluster: &Cluster, number: usize) {
        let machine = &mut self.machines[number];
        let is_wanted = !machine.has_stopped && machine.agent.protocol.withheld_copies().is_empty();
        let believed = machine.agent.believes_listed;
        machine.agent.sending = Some(is_wanted).filter(|wanted| believed != Some(*wanted));
        let is_late_write_hidden = !cluster.has(ResetTimerAfterLateWrite) && !is_wanted;
        if cluster.has(CountWritesUnderWay) && !is_late_write_hidden {
            self.believe(cluster, number, believed);
        }
    }

    fn set_listed(&mut self, number: usize, is_listed: bool) {
        self.store[number].is_listed = is_listed;
        self.machines[number].has_clients |= is_listed;
        // A stop of the copy has gone ahead while this write was under way.
        self.has_lost_request |= is_listed && self.machines[number].has_stopped;
    }

    /// Makes the next write of a request. Without one, or after a conflict, the agent's mirror catches up.
    fn write_request(&mut self, cluster: &Cluster, number: usize) {
        if let Some(write) = self.machines[number].agent.protocol.request_writes().pop() {
            let index = self.store_request(number, &write, true);
            self.machines[number].agent.protocol.record_request_write(write, index);
        }
        let stored = self.store[number].request.iter().map(|(index, _)| (cluster.root(number), *index));
        self.machines[number].agent.protocol.observe_requests(stored.collect());
    }

    fn store_request(&mut self, number: usize, write: &RequestWrite, is_conditional: bool) -> Option<u64> {
        let (stored, last_index) = (&mut self.store[number].request, &mut self.machines[number].last_index);
        if is_conditional && stored.as_ref().map(|(index, _)| *index) != write.prev_index {
            return None;
        }
        *last_index += 1;
        *stored = write.request.clone().map(|request| (*last_index, request));
        Some(*last_index)
    }

    fn read_lease(&mut self, cluster: &Cluster, number: usize) {
        let (agent, root) = (&mut self.machines[number].agent, cluster.root(number));
        let mut permit = agent.seen_permit.clone().expect("a permit");
        if !cluster.has(MatchRequestIndex) {
            permit.request = agent.protocol.open_requests().get(&root).copied().unwrap_or_default();
        }
        let term = if cluster.has(CheckTerm) { self.scheduler.term } else { permit.term };
        agent.protocol.receive_permits(&BTreeMap::from([(root, permit)]), term);
        if !cluster.has(KeepRequest) && !agent.protocol.withheld_copies().is_empty() {
            self.store[number].request = None;
        }
    }
}
