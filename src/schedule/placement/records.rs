//! Converts planned actions into placement records.

use std::time::Duration;

use jiff::Timestamp;

use muster_base::ids::{MachineId, UnitName};
use muster_cluster::ClusterView;
use muster_model::options::resources::ResourceAmounts;
use muster_model::records::conditions::ConditionState;
use muster_model::records::unit::{PlacementCause, PlacementRecord, Preemption};

use crate::disruption::has_move_request;
use crate::finished::has_unfinished_dependent;
use crate::placement::PlacementAction;
use crate::round::Round;
use crate::workloads::{jobs, move_trials, updates};
use crate::{balance, conditions};

/// Appends the next steps of scheduled jobs to `actions`. Call this before `actions` is written to the store. Returns
/// the time after which the jobs must be planned again.
pub(crate) fn add_job_steps(
    cluster: &ClusterView,
    round: &Round,
    actions: &mut Vec<PlacementAction>,
    now: Timestamp,
) -> Option<Duration> {
    let replanned = actions.iter().map(PlacementAction::unit).cloned().collect();
    let plan = jobs::plan_jobs(cluster, round, &replanned, now);
    actions.extend(plan.steps.into_iter().map(|(unit, step)| PlacementAction::Job { unit, step }));
    plan.recheck_after
}

/// Returns the placement record that results from `action`; `None` deletes the placement.
pub(crate) fn placement_record(
    action: PlacementAction,
    cluster: &ClusterView,
    generation: u64,
    since: &str,
) -> (UnitName, Option<PlacementRecord>) {
    let (mut failures, mut preempted, mut cordoned) = (None, None, Vec::new());
    let (unit, machine, reason, cause) = match action {
        PlacementAction::Place { unit, machine, reason, cause } => (unit, Some(machine), reason, cause),
        PlacementAction::Retry { unit, machine, reason, cause, failures: previous } => {
            failures = Some(previous);
            (unit, Some(machine), reason, cause)
        }
        PlacementAction::Wait { unit, reason, cause, cordoned: machines } => {
            cordoned = machines;
            (unit, None, reason, cause)
        }
        PlacementAction::Preempt { unit, preemption, reason } => {
            preempted = Some(preemption);
            (unit, None, reason, PlacementCause::Other)
        }
        PlacementAction::Resize { unit, claim } => return amended(cluster, unit, |it| it.claim = claim),
        PlacementAction::EndTrial { unit } => return amended(cluster, unit, |it| it.trial = None),
        PlacementAction::Forget { unit } => return (unit, None),
        PlacementAction::Update { unit, step } => {
            let record = updates::apply_step(cluster, &unit, step, generation, since);
            return (unit, record);
        }
        PlacementAction::Job { unit, step } => {
            let record = cluster.placements.get(&unit).map(|it| jobs::apply_step(it, step, generation));
            return (unit, record);
        }
        PlacementAction::Restart { unit, step } => {
            let record = cluster.placements.get(&unit).map(|it| conditions::apply_step(it, *step, since));
            return (unit, record);
        }
        PlacementAction::Finish { unit } => {
            let generation = cluster.units.get(&unit).map(|record| record.generation);
            return amended(cluster, unit, |it| it.finished_generation = generation);
        }
    };
    let unit_generation = cluster.units.get(&unit).map_or(0, |record| record.generation);
    let is_restart = failures.is_some() && !cluster.refused.contains_key(&unit);
    let is_finished = stays_finished(cluster, &unit, machine.as_ref(), is_restart);
    let (previous, since) = (cluster.placements.get(&unit), since.into());
    let record = PlacementRecord {
        generation,
        reason,
        cause: Some(cause),
        cordoned,
        since,
        unit_generation,
        finished_generation: is_finished.then_some(unit_generation),
        // The failure history survives every move.
        failures: failures.or_else(|| previous.map(|it| it.failures.clone())).unwrap_or_default(),
        is_ordered: has_move_request(cluster, &unit),
        returns_to: balance::machine_to_return_to(cluster, &unit, machine.as_ref(), cause),
        trial: machine.as_ref().and_then(|id| move_trials::next_trial(cluster, &unit, id)),
        is_retry: is_restart,
        claim: claim_for_placement(cluster, &unit, machine.as_ref()).unwrap_or_default(),
        preempted: preempted.or_else(|| ongoing_preemption(cluster, &unit, machine.as_ref())),
        version: updates::current_version(cluster, &unit),
        job: previous.and_then(|it| it.job.clone()),
        conditions: previous.and_then(|it| it.conditions.clone()),
        machine,
    };
    (unit, Some(record))
}

/// Returns the present placement of a unit after a `change` that restarts nothing.
fn amended(
    cluster: &ClusterView,
    unit: UnitName,
    change: impl FnOnce(&mut PlacementRecord),
) -> (UnitName, Option<PlacementRecord>) {
    let mut record = cluster.placements.get(&unit).cloned();
    if let Some(record) = &mut record {
        change(record);
    }
    (unit, record)
}

/// A finished unit starts again only after a failure, or to prepare a new machine for units that name it in `MachineOf=`.
fn stays_finished(
    cluster: &ClusterView,
    unit: &UnitName,
    machine: Option<&MachineId>,
    is_restart: bool,
) -> bool {
    let moves = cluster.placements.get(unit).is_some_and(|previous| previous.machine.as_ref() != machine);
    cluster.is_finished(unit) && !is_restart && !(moves && has_unfinished_dependent(cluster, unit))
}

/// Returns the CPU and memory claim to record when the unit is placed on `machine`.
fn claim_for_placement(
    cluster: &ClusterView,
    unit: &UnitName,
    machine: Option<&MachineId>,
) -> Option<ResourceAmounts> {
    match machine {
        Some(_) => cluster.units.get(unit).map(|record| record.options.resources.claim),
        // The unit has no new machine. Keep its previous claim, because it may still run on the old one.
        None => cluster.placements.get(unit).map(|previous| previous.claim),
    }
}

/// Returns the unit's stored preemption record if that record must be copied into the new placement. This is the case
/// while the preempted unit is still pending, or may still be running on its old machine.
fn ongoing_preemption(
    cluster: &ClusterView,
    unit: &UnitName,
    machine: Option<&MachineId>,
) -> Option<Preemption> {
    let previous = cluster.placements.get(unit)?;
    let preemption = previous.preempted.as_ref().filter(|preemption| machine != Some(&preemption.machine))?;
    let may_run =
        cluster.reported_by.get(unit).is_some_and(|machines| machines.contains(&preemption.machine))
            || cluster.assignments.get(&preemption.machine).is_some_and(|units| units.contains_key(unit));
    (may_run || machine.is_none() && previous.machine.is_none()).then(|| preemption.clone())
}

pub(crate) fn log_placement(
    unit: &UnitName,
    previous: Option<&PlacementRecord>,
    record: Option<&PlacementRecord>,
) {
    if let Some((previous, job)) = previous.zip(record.and_then(|record| record.job.as_ref()))
        && previous.job.as_ref() != Some(job)
    {
        return jobs::log_job_change(unit, previous, job);
    }
    let stays = previous.map(|it| &it.machine) == record.map(|it| &it.machine);
    let was_placed = previous.is_some_and(|previous| previous.machine.is_some());
    match record {
        Some(PlacementRecord { machine: None, preempted: Some(Preemption { machine, by }), .. })
            if was_placed =>
        {
            tracing::info!(%unit, %machine, %by, "preempted unit");
        }
        Some(PlacementRecord { machine: Some(_), claim, .. })
            if stays && previous.is_some_and(|it| it.claim != *claim) =>
        {
            tracing::info!(%unit, %claim, "recorded the unit's new CPU and memory claim");
        }
        Some(PlacementRecord { version: Some(version), .. })
            if stays && previous.is_some_and(|it| it.version.as_ref() != Some(version)) =>
        {
            tracing::info!(%unit, version = version.id, "advanced a replica to the next step of its update");
        }
        Some(PlacementRecord { conditions, .. })
            if previous.is_some_and(|it| it.conditions != *conditions) =>
        {
            tracing::info!(%unit, "restarting a unit whose keys have changed");
        }
        Some(PlacementRecord { finished_generation: Some(_), .. }) if stays => {
            tracing::info!(%unit, "oneshot unit finished")
        }
        Some(PlacementRecord { machine: Some(machine), reason, .. }) => {
            tracing::info!(%unit, %machine, %reason, "placed unit");
        }
        Some(PlacementRecord { reason, .. }) => tracing::info!(%unit, %reason, "no machine can run the unit"),
        None => tracing::info!(%unit, "removed the unit's placement"),
    }
}

pub(crate) fn log_condition_change(
    unit: &UnitName,
    machine: Option<&MachineId>,
    state: Option<&ConditionState>,
) {
    if let Some(state) = state.filter(|it| it.permit.is_some() || it.waits_for.is_some()) {
        tracing::info!(%unit, machine = machine.map(MachineId::as_str), %state, "evaluated the unit's conditions");
    }
}
