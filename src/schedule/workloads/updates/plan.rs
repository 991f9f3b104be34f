//! Finds the unfinished updates and restarts, and collects their next steps.

use std::collections::BTreeMap;
use std::time::Duration;

use muster_base::ids::UnitName;
use muster_cluster::{ClusterView, CopyKey};
use muster_model::records::unit::{AssignmentRecord, DesiredUnitState, UnitRecord, UpdateRequest};
use muster_model::records::update::{self, ReplicaCounts, RestartProgress, UpdatePhase, UpdateProgress};
use muster_model::replicas;

use super::copy::{CopyId, StoredCopy};
use super::replica::{Replica, ReplicaSteps, ReplicaTimers};
use super::restart::plan_restart;
use super::rollout::UnitUpdate;
use super::step::{UpdateStep, apply_global_step};
use crate::disruption::{budget_slot_for_copy, budget_slots_for_stop, check_slots_in};
use crate::placement::PlacementAction;
use crate::placement::planner::constraints::unmet_machine_constraint;
use crate::round::Round;

#[derive(Debug, Default)]
pub(crate) struct UpdatePlan {
    /// Changed progress records by unit; `None` deletes one.
    pub progress: BTreeMap<UnitName, Option<UpdateProgress>>,
    pub steps: Vec<PlacementAction>,
    pub global_steps: Vec<GlobalStep>,
    /// At least one update is neither finished nor waiting for a user.
    pub is_advancing: bool,
    /// A unit whose update or restart this plan fails while one of its replicas has exceeded a time limit.
    pub timed_out: Option<UnitName>,
}

/// A step of one copy of a global unit, which has no placement to record it in.
#[derive(Debug)]
pub(crate) struct GlobalStep {
    pub copy: CopyKey,
    pub step: UpdateStep,
    /// The copy's assignment after the step.
    pub assignment: AssignmentRecord,
}

impl UpdatePlan {
    fn record_steps(&mut self, cluster: &ClusterView, steps: ReplicaSteps) {
        for (CopyId { unit, global_on }, step) in steps {
            match global_on {
                None => self.steps.push(PlacementAction::Update { unit, step }),
                Some(id) => {
                    let assignment = apply_global_step(cluster, &unit, &id, step);
                    self.global_steps.extend(assignment.map(|assignment| GlobalStep {
                        copy: (unit, id),
                        step,
                        assignment,
                    }))
                }
            }
        }
    }
}

/// Returns the units and templates whose latest update or restart still needs the scheduler.
pub(crate) fn unfinished_updates(cluster: &ClusterView) -> Vec<&UnitName> {
    let is_unfinished = |unit: &UnitName, record: &UnitRecord| {
        let Some(request) = &record.latest().update else { return false };
        if update::is_updated_replica(unit, record) || cluster.unreadable_units.contains(unit) {
            return false;
        }
        let Some(progress) = cluster.updates.get(unit).filter(|it| it.target == request.id) else {
            return true;
        };
        let copies = || StoredCopy::all(cluster, unit).into_iter();
        progress.has_pending_restart(request)
            || match progress.phase {
                UpdatePhase::Running | UpdatePhase::Canary | UpdatePhase::Reverting => true,
                UpdatePhase::Failed => false,
                UpdatePhase::Done | UpdatePhase::Reverted => {
                    progress.surge > 0
                        || !progress.waiting_for.is_empty()
                        || copies().any(|it| it.version.id != progress.stable)
                }
            }
    };
    cluster.units.iter().filter(|(unit, record)| is_unfinished(unit, record)).map(|(unit, _)| unit).collect()
}

/// Plans the next steps of all updates.
pub(crate) fn plan_updates(
    cluster: &ClusterView,
    round: &Round,
    timers: &mut BTreeMap<(UnitName, u64), ReplicaTimers>,
    now: Duration,
) -> UpdatePlan {
    let mut plan = UpdatePlan::default();
    let is_obsolete = |unit: &&UnitName| {
        cluster.units.get(*unit).is_none_or(|it| it.update.is_none() || update::is_updated_replica(unit, it))
            && !cluster.unreadable_units.contains(*unit)
    };
    plan.progress.extend(cluster.updates.keys().filter(is_obsolete).map(|unit| (unit.clone(), None)));
    let mut earlier_timers = std::mem::take(timers);
    for unit in unfinished_updates(cluster) {
        let (record, stored) = (cluster.units[unit].latest(), cluster.updates.get(unit));
        let Some(request) = record.update.as_deref() else { continue };
        let Some(progress) = stored.filter(|progress| progress.target == request.id) else {
            plan.progress.insert(unit.clone(), Some(initial_update_progress(cluster, unit, request, stored)));
            plan.is_advancing = true;
            continue;
        };
        let mut reports = Vec::new();
        for copy in StoredCopy::all(cluster, unit) {
            let state = copy.machine.and_then(|id| cluster.state(&copy.id.unit, id));
            reports.push((copy, state));
        }
        // Each request, such as a start after a stop, restarts the timers.
        let key = (unit.clone(), record.generation);
        let mut own_timers = earlier_timers.remove(&key).unwrap_or_default();
        let mut replicas = own_timers.evaluate_replicas(cluster, &request.policy, progress, &reports, now);
        replicas.iter_mut().for_each(|it| it.update_blocker = round.blocked_starts.get(&it.id.unit).cloned());
        timers.insert(key, own_timers);
        let (mut next, steps) = plan_unit(cluster, unit, request, progress, &replicas);
        if let Some(reason) = describe_refusal(cluster, &replicas, &steps) {
            match next.restart.as_mut().filter(|_| next.waiting_for.is_empty()) {
                Some(restart) => restart.waiting_for = reason,
                None => next.waiting_for = reason,
            }
        }
        let has_new_failure =
            failures(&next).iter().any(|it| !it.is_empty() && !failures(progress).contains(it));
        if has_new_failure && replicas.iter().any(|replica| replica.exceeded_limit.is_some()) {
            plan.timed_out = Some(unit.clone());
        }
        plan.is_advancing |= next.has_pending_restart(request)
            || next.phase != UpdatePhase::Canary
                && !next.blocked
                && !request.paused
                && record.desired == DesiredUnitState::Launched;
        // Take no steps in a round that changes the phase: the new phase must be stored first.
        if (next.phase, next.surge) == (progress.phase, progress.surge) {
            plan.record_steps(cluster, steps);
        }
        if next != *progress {
            plan.progress.insert(unit.clone(), Some(next));
        }
    }
    plan
}

/// Describes the copy or the budget for which `steps` must wait.
fn describe_refusal(cluster: &ClusterView, replicas: &[Replica], steps: &ReplicaSteps) -> Option<String> {
    if let Some(reason) = replicas.iter().find_map(|replica| replica.awaited_stand_in.clone()) {
        return Some(reason);
    }
    // A replica that leaves service discovery has its slot.
    let (CopyId { unit, global_on }, _) = steps
        .first()
        .filter(|(_, step)| step.restarts() && !replicas.iter().any(|replica| replica.is_stopping))?;
    let slots = global_on.as_ref().map_or_else(
        || budget_slots_for_stop([unit], ""),
        |id| vec![budget_slot_for_copy(cluster, unit, id, "")],
    );
    let refusal = check_slots_in(cluster, cluster.budgets.clone()?, &slots).err()?;
    Some(format!("room in {refusal}"))
}

fn failures(progress: &UpdateProgress) -> [&str; 2] {
    [progress.failure.as_str(), progress.restart.as_ref().map_or("", |it| it.failure.as_str())]
}

/// Plans the next steps of a unit's update, or of its restart while the update has ended or waits for a user.
fn plan_unit(
    cluster: &ClusterView,
    unit: &UnitName,
    request: &UpdateRequest,
    progress: &UpdateProgress,
    replicas: &[Replica],
) -> (UpdateProgress, ReplicaSteps) {
    let record = cluster.units[unit].latest();
    let is_at_rest = match progress.phase {
        _ if record.desired != DesiredUnitState::Launched => true,
        UpdatePhase::Running => request.paused || progress.blocked,
        UpdatePhase::Canary => request.paused || !request.promoted,
        UpdatePhase::Done | UpdatePhase::Reverted => request.paused || progress.waiting_for.is_empty(),
        UpdatePhase::Reverting => false,
        UpdatePhase::Failed => true,
    };
    if progress.has_pending_restart(request) && is_at_rest {
        let (restart, steps) = plan_restart(record, request, progress.restart.as_ref(), replicas);
        return (UpdateProgress { restart: Some(restart), ..progress.clone() }, steps);
    }
    let counts = ReplicaCounts::new(unit, record, Some(progress));
    let number = |it: &Replica| it.id.unit.instance().and_then(|it| it.parse().ok()).unwrap_or(0_u32);
    let up_to =
        |limit: Option<u32>| replicas.partition_point(|it| limit.is_none_or(|limit| number(it) <= limit));
    let (regular, lasting) =
        (up_to(counts.map(|it| it.regular)), up_to(counts.map(|it| it.total() - it.surge)));
    let is_excluded = |(id, machine)| unmet_machine_constraint(&record.options, id, machine).is_some();
    let update = UnitUpdate {
        record,
        request,
        progress,
        counts,
        excludes_all_machines: replicas.iter().any(|replica| record.options.global || replica.has_machine)
            && cluster.machines.iter().all(is_excluded),
        missing_for_surge: counts.and_then(|counts| missing_for_surge(cluster, record, request, counts)),
        absent_versions: cluster
            .global_assignments(unit)
            .filter(|(id, _)| record.options.global && !cluster.machines.contains_key(*id))
            .filter_map(|(id, _)| Some(StoredCopy::global(cluster, unit, id)?.version.id))
            .collect(),
        regular: &replicas[..regular],
        outgoing: &replicas[regular..lasting],
        extra: &replicas[lasting..],
        has_leaving_replica: counts.is_some() && has_leaving_replica(cluster, unit),
    };
    let (mut next, steps) = update.plan_next_steps();
    if progress.has_pending_restart(request) {
        let (id, waiting_for) = (request.restart, "the update to end".into());
        next.restart =
            Some(RestartProgress { id, copies: regular, waiting_for, ..RestartProgress::default() });
    }
    (next, steps)
}

fn has_leaving_replica(cluster: &ClusterView, template: &UnitName) -> bool {
    let instances =
        cluster.copies.range(template..).take_while(|(unit, _)| unit.prefix() == template.prefix());
    let mut removed = instances
        .filter(|(unit, _)| unit.suffix() == template.suffix() && !cluster.units.contains_key(*unit));
    removed.any(|(_, copies)| copies.values().any(|status| status.health.is_active()))
}

/// See [`UnitUpdate::missing_for_surge`]. A sidecar without `Replicas=` follows the extra replicas.
fn missing_for_surge(
    cluster: &ClusterView,
    record: &UnitRecord,
    request: &UpdateRequest,
    counts: ReplicaCounts,
) -> Option<UnitName> {
    let surge = Some(request.policy.max_surge(counts.regular)).filter(|surge| *surge > 0)?;
    let last = counts.regular + counts.outgoing + surge;
    let has_too_few = |template: &&UnitName| {
        let own = cluster.units.get(*template).filter(|required| required.options.replicas.is_some());
        own.and_then(|required| replicas::count(template, required)).is_some_and(|count| count < last)
    };
    replicas::instance_names(record.options.ties.requires.iter().find(has_too_few)?, last).last()
}

/// Returns the initial progress record of a newly requested update. `before` is the previous update's record.
fn initial_update_progress(
    cluster: &ClusterView,
    unit: &UnitName,
    request: &UpdateRequest,
    before: Option<&UpdateProgress>,
) -> UpdateProgress {
    let record = cluster.units[unit].latest();
    let accepts_clients = StoredCopy::all(cluster, unit)
        .iter()
        .any(|copy| copy.machine.is_some_and(|id| cluster.copy(&copy.id.unit, id).accepts_clients()));
    let stable = update::stable_version(request, before);
    let has_one_version = request.previous.is_empty();
    // An update back to the last healthy unit file is a return: it neither waits for `UpdateHealthy=` nor is reverted.
    let is_stable = has_one_version
        || request.previous.iter().any(|version| version.id == stable && version.hash == record.hash);
    UpdateProgress {
        target: request.id,
        stable: if is_stable { request.id } else { stable },
        phase: if is_stable { UpdatePhase::Done } else { UpdatePhase::Running },
        surge: update::surge_count(request, before),
        waiting_for: if has_one_version { String::new() } else { "the scheduler".into() },
        blocked: false,
        // The update that this one interrupts may have replaced the last such copy.
        accepted_clients: accepts_clients
            || before.is_some_and(|earlier| {
                earlier.accepted_clients
                    && !matches!(earlier.phase, UpdatePhase::Done | UpdatePhase::Reverted)
            }),
        failure: String::new(),
        failed_copy: None,
        unproven: (is_stable && !has_one_version).then(Default::default),
        restart: before.and_then(|it| it.restart.clone()),
    }
}
