//! The state of each replica during an update, and for how long it has been in that state.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use muster_base::ids::{MachineId, UnitName};
use muster_cluster::{ClusterView, CopyStatus, DownCause, Health, HealthTimer, PortState, StartStage};
use muster_model::options::UnitOptions;
use muster_model::options::update_policy::UpdatePolicy;
use muster_model::records::conditions::WaitKind;
use muster_model::records::unit::UnitState;
use muster_model::records::update::{UpdatePhase, UpdateProgress};

use super::copy::{CopyId, StoredCopy};
use super::step::UpdateStep;
use crate::disruption::{Availability, pace::Pace};
use crate::first_seen::FirstSeenTracker;
use crate::placement::planner::constraints::{unmet_machine_constraint, unschedulable_reason};

/// Time for which a reverted replica must stay healthy, unless `UpdateHealthy=` is shorter.
const REVERT_HEALTHY_TIME: Duration = Duration::from_secs(5);

/// Time after which an update or restart goes on without a replica that has no machine.
const STRANDED_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) type ReplicaSteps = Vec<(CopyId, UpdateStep)>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ReplicaHealth {
    Healthy,
    /// The replica is not placed or has not finished starting.
    Pending(String),
    /// The replica has a problem that may be temporary.
    Unhealthy(String),
    Failed(String),
}

impl ReplicaHealth {
    /// Returns the text that follows the replica's name in a message, such as "is starting".
    pub(crate) fn description(&self) -> &str {
        match self {
            Self::Healthy => "is healthy",
            Self::Pending(cause) | Self::Unhealthy(cause) | Self::Failed(cause) => cause,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Replica {
    pub id: CopyId,
    /// The unit's name, followed by its machine if it is global.
    pub name: String,
    pub machine: Option<MachineId>,
    pub version: u64,
    /// The latest restart in which the replica has had its turn.
    pub restart: u64,
    pub hash: String,
    /// Whether the replica has a record in which a step can be stored.
    pub is_placed: bool,
    /// Whether the replica is on a machine whose agent runs.
    pub has_machine: bool,
    /// Whether the replica has had no such machine for [`STRANDED_TIMEOUT`].
    pub is_stranded: bool,
    /// Whether the replica is pending, and the newest file admits a machine that its own excludes.
    pub gains_machine: bool,
    /// Whether the replica's data is on a machine that is gone.
    pub has_lost_home: bool,
    /// Whether a planned reboot keeps the replica's machine away.
    pub is_rebooting: bool,
    /// Whether the replica's port is closed. That is no fault of its health, unless the newest file is to blame.
    pub refuses_clients: bool,
    /// Whether the replica is a copy of a global unit that a condition keeps from running on its machine.
    pub is_idle: bool,
    /// Whether the replica is a copy of a global unit whose newest file excludes its machine.
    pub is_excluded: bool,
    /// Whether the replica's machine has carried out its last step.
    pub is_confirmed: bool,
    pub is_stopped_by_condition: bool,
    /// The condition that the replica waits for. Its deadline does not run meanwhile.
    pub wait: Option<(WaitKind, String)>,
    /// The condition that would keep the replica from starting with the update's file.
    pub update_blocker: Option<(WaitKind, String)>,
    pub health: ReplicaHealth,
    /// Whether the replica fails its check within its start period.
    pub is_warming_up: bool,
    /// The check that the replica fails, and its last result.
    pub failing_check: Option<String>,
    /// Whether the replica's old process asks for a permit to stop, or drains. Its deadline does not run meanwhile.
    pub is_stopping: bool,
    /// Whether the replica's old process has yet to get that permit.
    pub awaits_permit: bool,
    /// The words that follow "waiting for", if the replica's step has no permit for lack of another serving copy.
    pub awaited_stand_in: Option<String>,
    /// Whether the replica's machine has handled the latest user request for the template. Also true if the machine
    /// reports no state.
    pub has_latest_request: bool,
    /// Time for which the replica must stay healthy.
    pub healthy_time: Duration,
    /// Whether it has done so.
    pub is_verified: bool,
    /// Whether the replica has stayed healthy for long enough to end a revert.
    pub has_stayed_up: bool,
    /// The replica has exceeded a time limit for becoming healthy; the value is that limit.
    pub exceeded_limit: Option<Duration>,
    /// Whether systemd has restarted the replica since its last step. That may be over before its machine reports a state.
    pub has_crashed: bool,
}

/// A replica condition whose duration the scheduler measures during an update.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum TimedReplicaCondition {
    Unhealthy,
    Unverified,
    WithoutMachine,
}

/// A replica, the generation of its placement, and one of its conditions.
type TimerKey = (CopyId, u64, TimedReplicaCondition);

/// The timers of one unit's replicas.
#[derive(Debug, Default)]
pub(crate) struct ReplicaTimers {
    /// By replica and the generation of its placement.
    health: BTreeMap<(CopyId, u64), HealthTimer>,
    conditions: FirstSeenTracker<TimerKey>,
    deadlines: FirstSeenTracker<TimerKey>,
    /// The count of restarts that each replica first reported for its placement.
    first_restart_counts: BTreeMap<(CopyId, u64), u64>,
    /// Whether one replica has stayed healthy with the update's file for as long as the first one must.
    is_file_proven: bool,
}

impl ReplicaTimers {
    /// Returns whether systemd has restarted a replica since its first report for its placement.
    fn has_crashed(&mut self, replica: &Replica, state: &UnitState) -> bool {
        if !replica.is_confirmed || state.hash != replica.hash {
            return false;
        }
        let key = (replica.id.clone(), state.generation);
        let first = self.first_restart_counts.entry(key).or_insert(state.restarts);
        *first = state.restarts.min(*first);
        state.restarts > *first
    }

    /// Returns the state of the replicas in `reports`, in the same order. `now` is monotonic.
    pub(super) fn evaluate_replicas(
        &mut self,
        cluster: &ClusterView,
        policy: &UpdatePolicy,
        progress: &UpdateProgress,
        reports: &[(StoredCopy<'_>, Option<&UnitState>)],
        now: Duration,
    ) -> Vec<Replica> {
        use TimedReplicaCondition::{Unhealthy, Unverified, WithoutMachine};
        // A new reason for being pending raises the generation, and must not restart the timers.
        let key = |copy: &StoredCopy<'_>, condition| {
            let generation = if copy.machine.is_some() { copy.generation } else { copy.version.id };
            (copy.id.clone(), generation, condition)
        };
        let mut replicas = Vec::new();
        let mut conditions = BTreeSet::new();
        for (copy, state) in reports {
            let mut replica = Replica::new(cluster, copy, *state);
            if replica.health == ReplicaHealth::Healthy
                && let Some(state) = state
            {
                replica.health = health_of_port(cluster, progress, (copy, state), reports);
            }
            replica.has_crashed = state.is_some_and(|state| self.has_crashed(&replica, state));
            let timer = self.health.entry((copy.id.clone(), copy.generation)).or_default();
            let is_healthy = replica.health == ReplicaHealth::Healthy;
            let healthy_for = timer.observe(is_healthy, state.and_then(|state| state.main_pid), now);
            let current = [
                (Unhealthy, matches!(replica.health, ReplicaHealth::Unhealthy(_))),
                (WithoutMachine, !replica.has_machine),
            ];
            conditions.extend(current.into_iter().filter(|(_, holds)| *holds).map(|(it, _)| key(copy, it)));
            replicas.push((replica, copy, healthy_for));
        }
        let ages = self.conditions.update(conditions, now);
        let limits =
            |copy: &StoredCopy<'_>| policy.with_start_period(copy.record.options.start_period_seconds);
        self.is_file_proven |= replicas.iter().any(|(replica, _, healthy_for)| {
            replica.version == progress.target && *healthy_for >= Some(policy.min_healthy_time())
        });
        let is_first =
            !self.is_file_proven && matches!(progress.phase, UpdatePhase::Running | UpdatePhase::Canary);
        let healthy_time = if is_first { policy.min_healthy_time() } else { policy.later_healthy_time() };
        for (replica, copy, healthy_for) in &mut replicas {
            let lasted = |condition, time| ages.get(&key(copy, condition)).is_some_and(|age| *age >= time);
            replica.exceeded_limit =
                Some(limits(copy).unhealthy_timeout()).filter(|it| lasted(Unhealthy, *it));
            (replica.healthy_time, replica.is_verified) = (healthy_time, *healthy_for >= Some(healthy_time));
            replica.has_stayed_up = *healthy_for >= Some(policy.min_healthy_time().min(REVERT_HEALTHY_TIME));
            replica.is_stranded = lasted(WithoutMachine, STRANDED_TIMEOUT);
        }
        let unverified = replicas.iter().filter(|(replica, copy, _)| {
            // A reboot can keep a replica out of service discovery for as long as an installation takes.
            let status = copy.machine.map(|id| cluster.copy(&copy.id.unit, id));
            !replica.is_verified
                && replica.wait.is_none()
                && !replica.is_stopping
                && status.is_none_or(|it| !it.is_withdrawn || it.lag.any())
        });
        let ages = self.deadlines.update(unverified.map(|(_, copy, _)| key(copy, Unverified)).collect(), now);
        for (replica, copy, _) in &mut replicas {
            let deadline = limits(copy).replica_update_timeout();
            if ages.get(&key(copy, Unverified)).is_some_and(|age| *age >= deadline) {
                replica.exceeded_limit = Some(deadline);
            }
        }
        replicas.into_iter().map(|(replica, ..)| replica).collect()
    }
}

/// Returns how many of `count` replicas must stay available. The `stranded` ones do not count as unavailable, so that a fix
/// can be rolled out while a machine is down, unless that only reboots. They never justify stopping the last replica.
pub(super) fn min_available(count: usize, stranded: &[&Replica], max_unavailable: usize) -> usize {
    let lost = stranded.iter().filter(|it| !it.is_rebooting).count();
    count.saturating_sub(lost + max_unavailable).max(usize::from(count > max_unavailable))
}

impl Replica {
    fn new(cluster: &ClusterView, copy: &StoredCopy<'_>, state: Option<&UnitState>) -> Self {
        let (CopyId { unit, global_on }, record) = (&copy.id, copy.record);
        let status = copy.machine.map_or(CopyStatus::UNKNOWN, |id| cluster.copy(unit, id));
        let wait = copy.conditions.and_then(|it| it.waits_for.as_ref());
        let health = match (copy.machine, copy.placement) {
            _ if wait.is_some() => ReplicaHealth::Pending("waits for a condition".into()),
            _ if cluster.is_finished(unit) => ReplicaHealth::Healthy,
            (Some(_), _) => health_of_placed_replica(status, state),
            (None, Some(placement)) => ReplicaHealth::Unhealthy(format!("is pending: {}", placement.reason)),
            (None, None) => ReplicaHealth::Pending("is not placed yet".into()),
        };
        let machine = copy.machine.and_then(|id| cluster.machines.get(id));
        let global_on = global_on.as_ref().zip(machine);
        let is_stopped_by_condition = copy.conditions.is_some_and(|it| it.stopped);
        let is_asking = |id: &MachineId| cluster.asking.contains(&(unit.clone(), id.clone()));
        let is_stopping =
            status.health.is_active() && status.lag.any() && copy.machine.is_some_and(is_asking);
        let newest = &cluster.units[unit].latest().options;
        Self {
            id: copy.id.clone(),
            name: global_on.map_or_else(|| unit.to_string(), |(_, it)| format!("{unit} on {}", it.hostname)),
            machine: copy.machine.cloned(),
            version: copy.version.id,
            restart: copy.version.restart,
            hash: record.hash.clone(),
            is_placed: copy.placement.is_some() || global_on.is_some(),
            has_machine: machine.is_some_and(|it| !it.agent_stopped) || cluster.is_finished(unit),
            is_stranded: false,
            gains_machine: copy.machine.is_none() && gains_machine(cluster, unit, &record.options),
            has_lost_home: record.options.is_sticky()
                && cluster.homes.get(unit).is_some_and(|home| !cluster.machines.contains_key(&home.machine)),
            is_rebooting: cluster.rebooting.iter().any(|id| {
                copy.machine.is_none_or(|it| it == id)
                    && cluster.assignments.get(id).is_some_and(|it| it.contains_key(unit))
            }),
            refuses_clients: status.port != PortState::Open,
            is_idle: global_on.is_some() && (is_stopped_by_condition || status.is_skipped),
            is_excluded: global_on.is_some_and(|(id, it)| unmet_machine_constraint(newest, id, it).is_some()),
            is_confirmed: state.is_some() && !status.lag.placement,
            is_stopped_by_condition,
            wait: wait.map(|it| (it.kind, it.reason.clone())),
            update_blocker: None,
            health,
            is_warming_up: status.health == Health::Starting(StartStage::WarmingUp),
            failing_check: state
                .filter(|_| !status.lag.file)
                .and_then(|state| Some(state.failing_check.as_ref()?.error.clone())),
            is_stopping,
            awaits_permit: is_stopping
                && copy.machine.is_some_and(|id| !cluster.permitted.contains(&(unit.clone(), id.clone()))),
            awaited_stand_in: copy
                .machine
                .filter(|_| is_stopping)
                .and_then(|id| awaited_stand_in(cluster, unit, id)),
            has_latest_request: !status.lag.request,
            healthy_time: Duration::ZERO,
            is_verified: false,
            has_stayed_up: false,
            exceeded_limit: None,
            has_crashed: false,
        }
    }

    /// Returns whether the replica's step counts against the pace. One that waits for a sibling must not keep the sibling
    /// from getting its turn, which may repair it.
    pub(crate) fn uses_turn(&self) -> bool {
        !self.is_verified && !self.awaits_permit
    }

    /// Budgets count a replica as down until its machine has handled the latest request, and would not protect it.
    pub(crate) fn take_turn(&self, pace: &mut Pace, is_available: bool) -> bool {
        match is_available {
            true => self.has_latest_request && pace.take_turn(Availability::Available),
            false => pace.take_turn(Availability::Down),
        }
    }

    /// Describes the wait for a replica that is not available, such as "web@1.service, which is starting".
    pub(crate) fn describe_wait(&self) -> String {
        let name = &self.name;
        match &self.health {
            _ if self.is_stopping => format!("{name} to leave service discovery"),
            ReplicaHealth::Healthy => {
                format!("{name} to stay healthy for {}", humantime::format_duration(self.healthy_time))
            }
            health => format!("{name}, which {}", health.description()),
        }
    }

    /// Like [`Self::failure_reason`], but also for a replica that has recovered from a crash.
    pub(crate) fn failure_or_crash(&self) -> Option<String> {
        let crash = || format!("{} has exited, and was restarted by systemd", self.name);
        self.failure_reason().or_else(|| self.has_crashed.then(crash))
    }

    /// Returns an error message if the replica has failed or has not become healthy in time. Such a replica makes the
    /// update fail.
    pub(crate) fn failure_reason(&self) -> Option<String> {
        let name = &self.name;
        let limit = self.exceeded_limit.map(humantime::format_duration);
        match (&self.health, limit) {
            (ReplicaHealth::Failed(cause), _) => Some(format!("{name} {cause}")),
            (ReplicaHealth::Healthy, Some(limit)) => {
                Some(format!("{name} was not healthy for UpdateHealthy= before the deadline of {limit}"))
            }
            (ReplicaHealth::Pending(cause) | ReplicaHealth::Unhealthy(cause), Some(limit)) => {
                let hint = match () {
                    () if self.is_warming_up => " (UpdateDeadline= allows a slower start)",
                    () if self.refuses_clients => " (HealthCheckStartPeriod= allows a slower start)",
                    () => "",
                };
                let check = self.failing_check.as_ref().map(|check| format!(": {check}")).unwrap_or_default();
                Some(format!("{name} is not healthy after {limit}: it {cause}{check}{hint}"))
            }
            (_, None) => None,
        }
    }
}

fn awaited_stand_in(cluster: &ClusterView, unit: &UnitName, id: &MachineId) -> Option<String> {
    let (_, request) = cluster.stop_requests.get(&(unit.clone(), id.clone()))?;
    let mut waiting =
        request.copies.keys().filter(|copy| !cluster.permitted.contains(&((*copy).clone(), id.clone())));
    Some(waiting.find_map(|copy| cluster.last_copy_waits.get(copy))?.reason())
}

fn gains_machine(cluster: &ClusterView, unit: &UnitName, present: &UnitOptions) -> bool {
    let template = unit.template().and_then(|template| cluster.units.get(&template));
    template.is_some_and(|template| {
        cluster.machines.iter().any(|(id, machine)| {
            let admits = |options| unmet_machine_constraint(options, id, machine).is_none();
            unschedulable_reason(machine).is_none() && admits(&template.latest().options) && !admits(present)
        })
    })
}

/// Returns the health of a copy that passes its checks. A closed port counts only if the newest file is to blame for it.
fn health_of_port(
    cluster: &ClusterView,
    progress: &UpdateProgress,
    (copy, state): (&StoredCopy<'_>, &UnitState),
    reports: &[(StoredCopy<'_>, Option<&UnitState>)],
) -> ReplicaHealth {
    let port = copy.machine.map_or(PortState::Open, |id| cluster.copy(&copy.id.unit, id).port);
    let is_rolling_out = matches!(progress.phase, UpdatePhase::Running | UpdatePhase::Canary);
    let is_to_blame = port != PortState::Open
        && copy.version.id == progress.target
        && (is_rolling_out && progress.accepted_clients
            || other_file_accepts(state, reports.iter().filter_map(|(_, other)| *other)));
    match state.refusing_address {
        _ if !is_to_blame => ReplicaHealth::Healthy,
        Some(address) => ReplicaHealth::Unhealthy(format!("{} at {address}", port.description())),
        None => ReplicaHealth::Pending(port.description().into()),
    }
}

/// Returns whether one of `copies` accepts clients with another file than that of `state`.
fn other_file_accepts<'a>(state: &UnitState, mut copies: impl Iterator<Item = &'a UnitState>) -> bool {
    copies.any(|other| {
        other.hash != state.hash && other.active.is_running() && other.refusing_address.is_none()
    })
}

fn health_of_placed_replica(status: CopyStatus, state: Option<&UnitState>) -> ReplicaHealth {
    let Some(state) = state.filter(|_| status.health != Health::Unknown) else {
        return ReplicaHealth::Pending(Health::Unknown.description().into());
    };
    let is_current = !status.lag.file && !status.lag.placement;
    // A stopped unit is not a failure until its machine has handled the latest start request.
    let is_started = !status.lag.any();
    let exit = || state.exit_status.map(|status| format!(", status {status}")).unwrap_or_default();
    match status.health {
        health if health.is_active() && is_current && status.is_withdrawn => {
            ReplicaHealth::Pending("is out of service discovery".into())
        }
        Health::Serving { .. } if is_current => ReplicaHealth::Healthy,
        Health::Starting(StartStage::Unchecked | StartStage::WarmingUp) | Health::Unhealthy if is_current => {
            ReplicaHealth::Unhealthy("has not passed its health check".into())
        }
        Health::Down(DownCause::Failed) if is_started => {
            ReplicaHealth::Failed(format!("failed ({}{})", state.result, exit()))
        }
        Health::Down(DownCause::Restarting) if is_started => {
            ReplicaHealth::Failed(status.health.description().into())
        }
        _ if status.has_error => ReplicaHealth::Unhealthy(format!("cannot start: {}", state.error)),
        Health::Down(DownCause::Inactive) | Health::Finished if is_started => {
            ReplicaHealth::Unhealthy("has exited".into())
        }
        Health::Serving { .. } => ReplicaHealth::Pending("is about to restart".into()),
        _ => ReplicaHealth::Pending("is starting".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_accepting_copy_of_another_file_puts_the_blame_on_the_new_one() {
        let state = |hash: &str, refuses: bool| {
            let state = serde_json::json!({"load": "loaded", "active": "active", "sub": "", "hash": hash, "generation": 1, "request": 1});
            UnitState {
                refusing_address: refuses.then(|| ([127, 0, 0, 1], 80).into()),
                ..serde_json::from_value(state).unwrap()
            }
        };
        let others = [state("old", false), state("old", true), state("new", false)];
        let counts =
            others.each_ref().map(|other| other_file_accepts(&state("new", true), [other].into_iter()));
        assert_eq!(counts, [true, false, false]);
    }
}
