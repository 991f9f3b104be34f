//! Decides the next steps of updates.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::replica::{Replica, ReplicaHealth, ReplicaReport, ReplicaTimers};
use super::step::UpdateStep;
use crate::ids::{MachineId, UnitName};
use crate::model::options::update_policy::{UpdatePolicy, UpdateStrategy};
use crate::model::records::conditions::WaitKind;
use crate::model::records::unit::{DesiredUnitState, UnitRecord, UpdateRequest};
use crate::model::records::update::{self, UpdatePhase, UpdateProgress};
use crate::model::replicas;
use crate::schedule::cluster::ClusterState;
use crate::schedule::plan::PlacementAction;

#[derive(Debug, Default)]
pub(in crate::schedule) struct UpdatePlan {
    /// Changed progress records by template; `None` deletes one.
    pub progress: BTreeMap<UnitName, Option<UpdateProgress>>,
    steps: Vec<(UnitName, UpdateStep)>,
    /// At least one update is neither finished nor waiting for a user.
    pub is_advancing: bool,
    /// A template whose update this plan fails while one of its replicas has exceeded a time limit.
    pub timed_out: Option<UnitName>,
}

impl UpdatePlan {
    /// Appends this plan's update steps to `actions`. Skips a replica if `actions` already has an action for it.
    pub fn add_steps_to(&self, actions: &mut Vec<PlacementAction>) {
        if self.steps.is_empty() {
            return;
        }
        let planned: BTreeSet<UnitName> = actions.iter().cloned().map(PlacementAction::into_unit).collect();
        let steps = self.steps.iter().filter(|(unit, _)| !planned.contains(unit)).cloned();
        actions.extend(steps.map(|(unit, step)| PlacementAction::Update { unit, step }));
    }
}

/// Returns the templates whose latest update still needs the scheduler.
pub(in crate::schedule) fn unfinished_updates(cluster: &ClusterState) -> Vec<&UnitName> {
    let is_unfinished = |template: &UnitName, record: &UnitRecord| {
        let (request, count) = record.update.as_ref().zip(replicas::count(template, record))?;
        let Some(progress) = cluster.updates.get(template).filter(|it| it.target == request.id) else {
            return Some(true);
        };
        let mut names = replicas::instance_names(template, count + progress.surge);
        let has_other_version = |name: &UnitName| {
            cluster.units.get(name).and_then(UnitRecord::version_id).is_some_and(|id| id != progress.stable)
        };
        Some(match progress.phase {
            UpdatePhase::Running | UpdatePhase::Canary | UpdatePhase::Reverting => true,
            UpdatePhase::Failed => names.any(|name| cluster.replaced_file_hash(&name).is_some()),
            UpdatePhase::Done | UpdatePhase::Reverted => {
                progress.surge > 0
                    || !progress.waiting_for.is_empty()
                    || names.any(|name| has_other_version(&name) || cluster.is_withdrawn(&name))
            }
        })
    };
    let unfinished = cluster.units.iter().filter(|(unit, record)| is_unfinished(unit, record) == Some(true));
    unfinished.map(|(unit, _)| unit).filter(|unit| !cluster.unreadable_units.contains(*unit)).collect()
}

/// Plans the next steps of all updates. `report` returns what the store holds about a unit on a machine.
pub(in crate::schedule) fn plan_updates(
    cluster: &ClusterState,
    timers: &mut BTreeMap<(UnitName, u64), ReplicaTimers>,
    report: impl Fn(&UnitName, &MachineId) -> ReplicaReport,
    now: Duration,
) -> UpdatePlan {
    let mut plan = UpdatePlan::default();
    let is_obsolete = |template: &&UnitName| {
        cluster.units.get(*template).is_none_or(|record| record.update.is_none())
            && !cluster.unreadable_units.contains(*template)
    };
    plan.progress.extend(cluster.updates.keys().filter(is_obsolete).map(|template| (template.clone(), None)));
    let mut earlier_timers = std::mem::take(timers);
    for template in unfinished_updates(cluster) {
        let record = &cluster.units[template];
        let (Some(request), Some(count)) = (&record.update, replicas::count(template, record)) else {
            continue;
        };
        let stored = cluster.updates.get(template);
        let Some(progress) = stored.filter(|progress| progress.target == request.id) else {
            plan.progress.insert(template.clone(), Some(initial_update_progress(record, request, stored)));
            plan.is_advancing = true;
            continue;
        };
        let report_of = |unit: UnitName| {
            let machine = cluster.placements.get(&unit).and_then(|placement| placement.machine.as_ref());
            let report = machine.map(|id| report(&unit, id)).unwrap_or_default();
            (unit, report)
        };
        let reports: Vec<_> =
            replicas::instance_names(template, count + progress.surge).map(report_of).collect();
        // Each request, such as a start after a stop, restarts the timers.
        let key = (template.clone(), record.generation);
        let mut own_timers = earlier_timers.remove(&key).unwrap_or_default();
        let observed = own_timers.evaluate_replicas(cluster, &request.policy, &reports, now);
        timers.insert(key, own_timers);
        let has_exceeded_limit = observed.iter().any(|replica| replica.exceeded_limit.is_some());
        let (extra, regular): (Vec<_>, Vec<_>) =
            observed.into_iter().partition(|replica| update::is_surge_replica(&cluster.units, &replica.name));
        let update = TemplateUpdate { record, request, progress, regular, extra };
        let (next, steps) = update.plan_next_steps();
        if has_exceeded_limit && progress.failure.is_empty() && !next.failure.is_empty() {
            plan.timed_out = Some(template.clone());
        }
        plan.is_advancing |= next.phase != UpdatePhase::Canary
            && !next.blocked
            && !request.paused
            && record.desired == DesiredUnitState::Launched;
        // Take no steps in a round that changes the phase: the new phase must be stored first.
        if (next.phase, next.surge) == (progress.phase, progress.surge) {
            plan.steps.extend(steps);
        }
        if next != *progress {
            plan.progress.insert(template.clone(), Some(next));
        }
    }
    plan
}

/// Returns the initial progress record of a newly requested update. `before` is the previous update's record.
fn initial_update_progress(
    record: &UnitRecord,
    request: &UpdateRequest,
    before: Option<&UpdateProgress>,
) -> UpdateProgress {
    let stable = update::stable_version(request, before);
    // An update back to the last healthy unit file needs no health verification.
    let is_stable =
        request.previous.iter().any(|version| version.id == stable && version.hash == record.hash);
    UpdateProgress {
        target: request.id,
        stable: if is_stable { request.id } else { stable },
        phase: if is_stable { UpdatePhase::Done } else { UpdatePhase::Running },
        surge: update::surge_count(request, before),
        waiting_for: "the scheduler".into(),
        blocked: false,
        failure: String::new(),
    }
}

type ReplicaSteps = Vec<(UnitName, UpdateStep)>;

/// One template's update and the state of its replicas.
struct TemplateUpdate<'a> {
    record: &'a UnitRecord,
    request: &'a UpdateRequest,
    progress: &'a UpdateProgress,
    regular: Vec<Replica>,
    /// The temporary replicas that `MaxSurge=` adds.
    extra: Vec<Replica>,
}

/// Limits on how many replicas may begin to change their version now.
struct VersionSwitchLimits {
    /// Number of replicas that must remain available.
    min_available: usize,
    max_new_steps: usize,
}

impl TemplateUpdate<'_> {
    fn policy(&self) -> &UpdatePolicy {
        &self.request.policy
    }

    fn all_replicas(&self) -> impl Iterator<Item = &Replica> {
        self.regular.iter().chain(&self.extra)
    }

    fn replica_count(&self) -> u32 {
        u32::try_from(self.regular.len()).unwrap_or(u32::MAX)
    }

    fn plan_next_steps(&self) -> (UpdateProgress, ReplicaSteps) {
        let mut next = UpdateProgress { waiting_for: String::new(), blocked: false, ..self.progress.clone() };
        let steps = match next.phase {
            UpdatePhase::Failed => self.plan_restore_steps(),
            UpdatePhase::Running | UpdatePhase::Canary
                if self.record.desired != DesiredUnitState::Launched =>
            {
                next.waiting_for = "the replicas to be started".into();
                self.plan_restore_steps()
            }
            UpdatePhase::Running | UpdatePhase::Canary => self.plan_rollout_steps(&mut next),
            UpdatePhase::Done | UpdatePhase::Reverting | UpdatePhase::Reverted => {
                self.converge_to_stable_version(&mut next)
            }
        };
        let is_rolling_out = next.phase == UpdatePhase::Running && !self.request.paused;
        let blocker = self.all_replicas().find_map(|it| {
            if it.version == self.request.id { it.wait.as_ref() } else { it.update_blocker.as_ref() }
        });
        if let Some((kind, reason)) = blocker.filter(|_| is_rolling_out && steps.is_empty()) {
            (next.waiting_for, next.blocked) =
                (format!("a condition: {reason}"), *kind != WaitKind::Transient);
        }
        (next, steps)
    }

    fn plan_restore_steps(&self) -> ReplicaSteps {
        self.all_replicas()
            .filter(|it| it.replaced_file_hash.is_some())
            .map(|it| (it.name.clone(), UpdateStep::Restore))
            .collect()
    }

    /// Moves the replicas to the target version, and ends the update once they are verified or one fails.
    fn plan_rollout_steps(&self, next: &mut UpdateProgress) -> ReplicaSteps {
        let (target, policy, count) = (self.request.id, self.policy(), self.replica_count());
        let updated = || self.all_replicas().filter(|replica| replica.version == target);
        if let Some(failure) =
            updated().find_map(Replica::failure_reason).or_else(|| self.surge_blocked_reason())
        {
            next.failure = failure;
            (next.phase, next.waiting_for) = match policy.reverts_on_failure() {
                true => (UpdatePhase::Reverting, "the scheduler".into()),
                false => (UpdatePhase::Failed, String::new()),
            };
            return ReplicaSteps::new();
        }
        if self.regular.iter().all(|replica| replica.version == target && replica.is_verified) {
            (next.phase, next.stable, next.waiting_for) = (UpdatePhase::Done, target, "the scheduler".into());
            return ReplicaSteps::new();
        }
        let is_canary = policy.strategy == UpdateStrategy::Canary && !self.request.promoted;
        let surge = if is_canary { policy.max_surge(count).min(1) } else { policy.max_surge(count) };
        next.surge = next.surge.max(surge);
        let is_canary_healthy = is_canary && updated().any(|replica| replica.is_verified);
        let keeps_waiting = is_canary && self.progress.phase == UpdatePhase::Canary;
        next.phase =
            if is_canary_healthy || keeps_waiting { UpdatePhase::Canary } else { UpdatePhase::Running };

        let is_changing = |it: &&Replica| it.is_withdrawn || it.version == target && !it.is_verified;
        let step_size = (policy.max_unavailable(count) + policy.max_surge(count)).max(1) as usize;
        let max_new_steps = match (self.request.paused, is_canary) {
            (true, _) => 0,
            (_, true) => usize::from(!self.all_replicas().any(|it| it.is_withdrawn || it.version == target)),
            _ => step_size.saturating_sub(self.all_replicas().filter(is_changing).count()),
        };
        let min_available = count.saturating_sub(policy.max_unavailable(count)) as usize;
        let steps = self.plan_version_switches(
            target,
            self.all_replicas(),
            VersionSwitchLimits { min_available, max_new_steps },
        );
        next.waiting_for = match next.phase {
            UpdatePhase::Canary => "muster unit resume".into(),
            _ if self.request.paused => "muster unit resume".into(),
            _ => self.describe_wait_reason(target, &steps),
        };
        steps
    }

    /// Returns an error message if the update needs the extra replicas of `MaxSurge=`, but they cannot be created.
    fn surge_blocked_reason(&self) -> Option<String> {
        let needs_surge = self.policy().max_unavailable(self.replica_count()) == 0 && self.progress.surge > 0;
        (needs_surge && self.extra.is_empty()).then(|| {
            format!(
                "MaxSurge= needs instance {}, which was started by name; destroy it or set MaxUnavailable=1",
                self.replica_count() + 1
            )
        })
    }

    /// Plans the steps that switch all replicas to the template's stable version and then remove the `MaxSurge=`
    /// replicas.
    fn converge_to_stable_version(&self, next: &mut UpdateProgress) -> ReplicaSteps {
        let (stable, count) = (self.progress.stable, self.replica_count());
        let is_launched = self.record.desired == DesiredUnitState::Launched;
        let is_settled = |it: &Replica| it.version == stable && !it.is_withdrawn;
        if !self.regular.iter().all(is_settled) {
            let max_unavailable = self.policy().max_unavailable(count).max(1) as usize;
            // Do not wait for replicas that fail even with the stable version, because they may never recover.
            let broken = self
                .regular
                .iter()
                .filter(|it| it.version == stable && it.failure_reason().is_some())
                .count();
            let is_paused = self.request.paused && next.phase == UpdatePhase::Done;
            let limits = VersionSwitchLimits {
                min_available: self.regular.len().saturating_sub(max_unavailable + broken),
                max_new_steps: if is_paused { 0 } else { usize::MAX },
            };
            let steps = self.plan_version_switches(stable, self.regular.iter(), limits);
            next.waiting_for = self.describe_wait_reason(stable, &steps);
            return steps;
        }
        let is_awaited = |it: &&Replica| {
            it.health != ReplicaHealth::Healthy && it.wait.is_none() && it.failure_reason().is_none()
        };
        if is_launched && self.regular.iter().any(|it| is_awaited(&it)) {
            next.waiting_for = self.describe_wait_reason(stable, &ReplicaSteps::new());
            return ReplicaSteps::new();
        }
        let in_service = || self.extra.iter().filter(|it| it.has_heartbeat || it.is_withdrawn);
        if in_service().any(|replica| !replica.is_drained) {
            next.waiting_for = "the extra replicas to leave service discovery".into();
            let listed = in_service().filter(|replica| !replica.is_withdrawn);
            return listed.map(|replica| (replica.name.clone(), UpdateStep::Withdraw)).collect();
        }
        next.surge = 0;
        if next.phase == UpdatePhase::Reverting {
            next.phase = UpdatePhase::Reverted;
        }
        ReplicaSteps::new()
    }

    /// Returns whether a replica counts as available. A replica with the new version counts only after it has been
    /// healthy for `UpdateHealthy=`.
    fn is_available(&self, replica: &Replica) -> bool {
        let needs_verification = replica.version == self.request.id
            && matches!(self.progress.phase, UpdatePhase::Running | UpdatePhase::Canary);
        replica.health == ReplicaHealth::Healthy
            && !replica.is_withdrawn
            && (replica.is_verified || !needs_verification)
    }

    /// Returns the steps that move `replicas` towards `version`. Unavailable replicas go first.
    fn plan_version_switches<'a>(
        &self,
        version: u64,
        replicas: impl Iterator<Item = &'a Replica>,
        mut limits: VersionSwitchLimits,
    ) -> ReplicaSteps {
        let previous = self.request.previous.iter().find(|previous| previous.id == version);
        let hash = previous.map_or(&self.record.hash, |previous| &previous.hash);
        let mut available = self.all_replicas().filter(|replica| self.is_available(replica)).count();
        let mut replicas: Vec<&Replica> = replicas.filter(|replica| replica.is_placed).collect();
        replicas.sort_by_key(|replica| self.is_available(replica));
        let awaits_user =
            self.request.paused || self.policy().strategy == UpdateStrategy::Canary && !self.request.promoted;
        let mut step_for = |replica: &Replica| {
            if replica.version == version {
                return replica.is_withdrawn.then_some(UpdateStep::Restore);
            }
            // While its machine pulls the next image, the replica may still run a unit file that an earlier step took
            // out of service discovery. That file must stay out.
            let keeps_withdrawn =
                replica.runs_withdrawn_copy && replica.replaced_file_hash.as_ref() != Some(hash);
            let restart = UpdateStep::Switch { version, restarts: true, keeps_withdrawn };
            if replica.hash == *hash {
                return Some(UpdateStep::Switch { version, restarts: false, keeps_withdrawn });
            }
            // A stopped replica needs no turn. Otherwise it would start with the old file when its wait ends.
            if replica.is_stopped_by_condition && !awaits_user {
                return Some(restart);
            }
            if version == self.request.id && replica.update_blocker.is_some() && replica.wait.is_none() {
                return replica.is_withdrawn.then_some(UpdateStep::Restore);
            }
            if replica.is_withdrawn {
                return replica.is_drained.then_some(restart);
            }
            let is_available = self.is_available(replica);
            // Do not stop a replica before its machine has handled the latest request. Until then, disruption budgets
            // count the replica as already unavailable and would not protect it.
            let is_unprotected = is_available && !replica.has_latest_request;
            if limits.max_new_steps == 0
                || is_unprotected
                || is_available && available <= limits.min_available
            {
                return None;
            }
            limits.max_new_steps -= 1;
            available -= usize::from(is_available);
            Some(if replica.has_heartbeat { UpdateStep::Withdraw } else { restart })
        };
        replicas.into_iter().filter_map(|replica| Some((replica.name.clone(), step_for(replica)?))).collect()
    }

    /// Describes what an update to `version` is waiting for, such as "web@1.service to leave service discovery".
    fn describe_wait_reason(&self, version: u64, steps: &ReplicaSteps) -> String {
        if let Some(replica) = self.all_replicas().find(|replica| replica.is_withdrawn) {
            return format!("{} to leave service discovery", replica.name);
        }
        let mut unavailable: Vec<&Replica> =
            self.all_replicas().filter(|it| !self.is_available(it)).collect();
        unavailable.sort_by_key(|replica| replica.version != version);
        match (steps.first(), unavailable.first()) {
            (Some((unit, _)), _) => format!("the update of {unit} to begin, if budgets allow"),
            (_, Some(Replica { name, health: ReplicaHealth::Healthy, .. })) => {
                format!(
                    "{name} to stay healthy for {}",
                    humantime::format_duration(self.policy().min_healthy_time())
                )
            }
            (_, Some(Replica { name, health, .. })) => format!("{name}, which {}", health.description()),
            (None, None) => "the scheduler".into(),
        }
    }
}
