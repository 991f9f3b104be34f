//! The state of each replica during an update, and for how long it has been in that state.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::ids::{MachineId, UnitName};
use crate::model;
use crate::model::ActiveState;
use crate::model::options::update_policy::UpdatePolicy;
use crate::model::records::conditions::WaitKind;
use crate::model::records::heartbeat::{HeartbeatRecord, heartbeat_key, machine_heartbeat_key};
use crate::model::records::unit::{PlacementRecord, UnitRecord, UnitState};
use crate::model::tree::DirectoryTree;
use crate::schedule::cluster::ClusterState;
use crate::schedule::first_seen::FirstSeenTracker;

/// Maximum time to wait for an agent to delete the heartbeat of a replica that is leaving service discovery. The limit
/// is needed because agents of version 0.1 never delete it.
const HEARTBEAT_REMOVAL_TIMEOUT: Duration = Duration::from_secs(15);

/// The stored state and heartbeat of a replica on the machine where it is placed.
#[derive(Clone, Debug, Default)]
pub(crate) struct ReplicaReport {
    pub state: Option<UnitState>,
    /// Whether the store has a heartbeat from the replica's current main process.
    pub has_heartbeat: bool,
}

impl ReplicaReport {
    /// Looks up the state and heartbeat of `unit` on machine `id`. The heartbeat may be in either `machines`
    /// (`/muster/machines`) or `heartbeats` (`/muster/heartbeats`).
    pub fn read(
        machines: &DirectoryTree,
        heartbeats: &DirectoryTree,
        unit: &UnitName,
        id: &MachineId,
    ) -> Self {
        let state = machines.files.get(&model::unit_state_key(id, unit));
        let state = state.and_then(|file| serde_json::from_str::<UnitState>(&file.value).ok());
        let heartbeat = unit.as_str().parse().ok().and_then(|name| {
            let own_ttl = || heartbeats.files.get(&heartbeat_key(&name, id));
            let file = machines.files.get(&machine_heartbeat_key(id, &name)).or_else(own_ttl)?;
            serde_json::from_str::<HeartbeatRecord>(&file.value).ok()
        });
        let has_heartbeat =
            heartbeat.zip(state.as_ref()).is_some_and(|(beat, state)| beat.pid == state.main_pid);
        Self { state, has_heartbeat }
    }
}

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
    pub fn description(&self) -> &str {
        match self {
            Self::Healthy => "is healthy",
            Self::Pending(cause) | Self::Unhealthy(cause) | Self::Failed(cause) => cause,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Replica {
    pub name: UnitName,
    pub version: u64,
    pub hash: String,
    pub is_placed: bool,
    pub is_stopped_by_condition: bool,
    /// The condition that the replica waits for. Its deadline does not run meanwhile.
    pub wait: Option<(WaitKind, String)>,
    /// The condition that would keep the replica from starting with the update's file.
    pub update_blocker: Option<(WaitKind, String)>,
    pub health: ReplicaHealth,
    pub has_heartbeat: bool,
    /// Whether the update has taken the replica's current version out of service discovery.
    pub is_withdrawn: bool,
    /// Hash of the old unit file that the update is replacing, if any. The replica is hidden from service discovery
    /// while it runs the old file.
    pub replaced_file_hash: Option<String>,
    /// Whether the replica still runs the old unit file that the update is replacing, as reported by its machine.
    pub runs_withdrawn_copy: bool,
    /// Whether the replica's machine has handled the latest user request for the template. Also true if the machine
    /// reports no state.
    pub has_latest_request: bool,
    /// Whether the replica has been out of service discovery for `UpdateDrain=`, so that it may be stopped.
    pub is_drained: bool,
    /// Whether the replica has stayed healthy for the time set in `UpdateHealthy=`.
    pub is_verified: bool,
    /// The replica has exceeded a time limit for becoming healthy; the value is that limit.
    pub exceeded_limit: Option<Duration>,
}

/// A replica condition whose duration the scheduler measures during an update.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum TimedReplicaCondition {
    Healthy { main_pid: Option<u32> },
    Unhealthy,
    Unverified,
    Withdrawn,
    Draining,
}

/// A replica, the generation of its placement, and one of its conditions.
type TimerKey = (UnitName, u64, TimedReplicaCondition);

/// The timers of one template's replicas.
#[derive(Debug, Default)]
pub(in crate::schedule) struct ReplicaTimers {
    conditions: FirstSeenTracker<TimerKey>,
    deadlines: FirstSeenTracker<TimerKey>,
}

impl ReplicaTimers {
    /// Returns the state of the replicas in `reports`, in the same order. `now` is monotonic.
    pub(super) fn evaluate_replicas(
        &mut self,
        cluster: &ClusterState,
        policy: &UpdatePolicy,
        reports: &[(UnitName, ReplicaReport)],
        now: Duration,
    ) -> Vec<Replica> {
        let key = |unit: &UnitName, condition| {
            (
                unit.clone(),
                cluster.placements.get(unit).map_or(0, |placement| placement.generation),
                condition,
            )
        };
        let mut replicas = Vec::new();
        let mut conditions = BTreeSet::new();
        for (unit, report) in reports {
            let Some(replica) = Replica::new(cluster, unit, report) else { continue };
            let healthy = TimedReplicaCondition::Healthy {
                main_pid: report.state.as_ref().and_then(|state| state.main_pid),
            };
            let current = [
                (healthy, replica.health == ReplicaHealth::Healthy),
                (TimedReplicaCondition::Unhealthy, matches!(replica.health, ReplicaHealth::Unhealthy(_))),
                (TimedReplicaCondition::Withdrawn, replica.is_withdrawn),
                (TimedReplicaCondition::Draining, replica.is_withdrawn && !replica.has_heartbeat),
            ];
            conditions.extend(current.into_iter().filter(|(_, holds)| *holds).map(|(it, _)| key(unit, it)));
            replicas.push((replica, healthy));
        }
        let has_lasted = |ages: &BTreeMap<TimerKey, Duration>, unit: &UnitName, condition, time| {
            ages.get(&key(unit, condition)).is_some_and(|age| *age >= time)
        };
        let ages = self.conditions.update(conditions, now);
        for (replica, healthy) in &mut replicas {
            let lasted = |condition, time| has_lasted(&ages, &replica.name, condition, time);
            let is_drained = lasted(TimedReplicaCondition::Draining, policy.drain_time())
                || lasted(TimedReplicaCondition::Withdrawn, policy.drain_time() + HEARTBEAT_REMOVAL_TIMEOUT);
            let exceeded =
                Some(policy.unhealthy_timeout()).filter(|it| lasted(TimedReplicaCondition::Unhealthy, *it));
            replica.is_verified = lasted(*healthy, policy.min_healthy_time());
            (replica.is_drained, replica.exceeded_limit) = (is_drained, exceeded);
        }
        let unverified =
            replicas.iter().filter(|(replica, _)| !replica.is_verified && replica.wait.is_none());
        let unverified = unverified.map(|(replica, _)| key(&replica.name, TimedReplicaCondition::Unverified));
        let ages = self.deadlines.update(unverified.collect(), now);
        let check_deadline = |(mut replica, _): (Replica, _)| {
            if has_lasted(
                &ages,
                &replica.name,
                TimedReplicaCondition::Unverified,
                policy.replica_update_timeout(),
            ) {
                replica.exceeded_limit = Some(policy.replica_update_timeout());
            }
            replica
        };
        replicas.into_iter().map(check_deadline).collect()
    }
}

impl Replica {
    /// Determines a replica's state. Returns `None` if the record of `unit` is missing, invalid or not derived from a
    /// template.
    fn new(cluster: &ClusterState, unit: &UnitName, report: &ReplicaReport) -> Option<Self> {
        let record = cluster.units.get(unit).filter(|_| !cluster.unreadable_units.contains(unit))?;
        let placement = cluster.placements.get(unit);
        let wait = placement.and_then(|it| it.conditions.as_ref()?.waits_for.as_ref());
        let health = match placement {
            _ if wait.is_some() => ReplicaHealth::Pending("waits for a condition".into()),
            _ if cluster.is_finished(unit) => ReplicaHealth::Healthy,
            Some(placement) if placement.machine.is_some() => {
                health_of_placed_replica(record, placement, report)
            }
            Some(placement) => ReplicaHealth::Pending(format!("is pending: {}", placement.reason)),
            None => ReplicaHealth::Pending("is not placed yet".into()),
        };
        let (state, replaced_file_hash) = (report.state.as_ref(), cluster.replaced_file_hash(unit));
        Some(Self {
            name: unit.clone(),
            version: record.version_id()?,
            hash: record.hash.clone(),
            is_placed: placement.is_some(),
            is_stopped_by_condition: cluster.is_stopped_by_condition(unit),
            wait: wait.map(|it| (it.kind, it.reason.clone())),
            update_blocker: cluster.blocked_starts.get(unit).cloned(),
            health,
            has_heartbeat: report.has_heartbeat,
            is_withdrawn: cluster.is_withdrawn(unit),
            replaced_file_hash: replaced_file_hash.cloned(),
            runs_withdrawn_copy: state.is_some_and(|state| replaced_file_hash == Some(&state.hash)),
            has_latest_request: state.is_none_or(|state| state.unit_generation >= record.generation),
            is_drained: false,
            is_verified: false,
            exceeded_limit: None,
        })
    }

    /// Returns an error message if the replica has failed or has not become healthy in time. Such a replica makes the
    /// update fail.
    pub fn failure_reason(&self) -> Option<String> {
        let name = &self.name;
        let limit = self.exceeded_limit.map(humantime::format_duration);
        match (&self.health, limit) {
            (ReplicaHealth::Failed(cause), _) => Some(format!("{name} {cause}")),
            (ReplicaHealth::Healthy, Some(limit)) => {
                Some(format!("{name} was not healthy for UpdateHealthy= before the deadline of {limit}"))
            }
            (ReplicaHealth::Pending(cause) | ReplicaHealth::Unhealthy(cause), Some(limit)) => {
                Some(format!("{name} is not healthy after {limit}: it {cause}"))
            }
            (_, None) => None,
        }
    }
}

fn health_of_placed_replica(
    record: &UnitRecord,
    placement: &PlacementRecord,
    report: &ReplicaReport,
) -> ReplicaHealth {
    let Some(state) = &report.state else {
        return ReplicaHealth::Pending("has not been reported by its machine".into());
    };
    let is_current = state.hash == record.hash && state.generation >= placement.generation;
    let needs_heartbeat = record.options.has_heartbeat;
    // A stopped unit is not a failure until its machine has handled the latest start request.
    let is_started = is_current && state.unit_generation >= record.generation && !state.refused;
    let exit = || state.exit_status.map(|status| format!(", status {status}")).unwrap_or_default();
    match state.active {
        _ if state.active.is_running() && is_current && (report.has_heartbeat || !needs_heartbeat) => {
            ReplicaHealth::Healthy
        }
        _ if state.active.is_running() && is_current => {
            ReplicaHealth::Unhealthy("has not passed its health check".into())
        }
        ActiveState::Failed if is_started => {
            ReplicaHealth::Failed(format!("failed ({}{})", state.result, exit()))
        }
        _ if is_started && state.sub.starts_with("auto-restart") => {
            ReplicaHealth::Failed("exited and is being restarted by systemd".into())
        }
        _ if !state.error.is_empty() => ReplicaHealth::Unhealthy(format!("cannot start: {}", state.error)),
        ActiveState::Inactive if is_started => ReplicaHealth::Unhealthy("has exited".into()),
        _ => ReplicaHealth::Pending("is starting".into()),
    }
}
