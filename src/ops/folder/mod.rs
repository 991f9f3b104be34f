//! Makes the cluster match a folder of unit files. `plan` compares the two; this file checks the plan and orders its steps.

mod plan;

use std::collections::BTreeSet;

use muster_base::ids::UnitName;
use muster_base::util::concurrent::run_concurrently;
use muster_base::util::text::strip_bom;
use muster_client::Client;
use muster_cluster::ClusterView;
use muster_cluster::view::placement_notes::placement_notes;
use muster_cluster::view::secrets::changed_versions;
use muster_model::records::unit::DesiredUnitState;
use muster_schedule::disruption::{budget_slots_for_stop, read_budgets, reserve_slots};
use muster_schedule::{self as schedule, PlacementAction};

use self::plan::{replicas_or_self, running_replicas_or_self, should_be_running, stored_record};
use super::adoption::require_not_adopted;
use super::budget::budget_excess;
use super::conditions::dependency_depths;
use super::unit::admission::{ChangeOrigin, FORMER_JOB_NOTE, require_allowed_names, require_one_schedule};
use super::unit::plan::Plan;
use super::unit::records::edit_record;
use super::{ChangeRequest, OpsError, read_stored_unit_file, text_with_stored_versions};

pub use plan::{ApplyAction, ApplyPlan, ApplyStep, FolderFile, UnitFolder};

/// Compares `folder`, whose units are marked with `name`, with the cluster.
pub async fn plan_folder(
    client: &Client,
    folder: &UnitFolder,
    name: &str,
    view: &ClusterView,
    prune: bool,
) -> Result<ApplyPlan, OpsError> {
    let units: Vec<UnitName> = folder.files.keys().cloned().collect();
    require_not_adopted(client, &units).await?;
    require_allowed_names(&units)?;
    for (unit, file) in &folder.files {
        if let Some(error) =
            view.name_conflict(unit).or_else(|| view.snapshot.unit_error(unit).map(ToString::to_string))
        {
            return Err(OpsError::Refused(error));
        }
        if let Some(service) = &file.parsed.record.options.job.service {
            require_one_schedule(
                unit.as_str(),
                service,
                folder.files.get(service).map(|it| &it.parsed.record),
            )?;
        }
    }
    let same_text = units_equal_after_normalizing(client, folder, view).await?;
    let plan = ApplyPlan::new(folder, name, view, &same_text, prune);
    match plan.find_pruned_trigger_target(folder) {
        Some((target, trigger)) => Err(OpsError::Refused(format!(
            "cannot prune {target}, because {trigger} starts it; remove both files or neither"
        ))),
        None => Ok(plan),
    }
}

/// Applies the rules about units to all steps, and adds notes about placements. Fails if a step would stop more units at
/// once than a disruption budget allows even with all its slots free. `companions` submit services from outside the folder.
pub async fn check_folder_plan(
    client: &Client,
    plan: &mut ApplyPlan,
    folder: &UnitFolder,
    view: &mut ClusterView,
    companions: Vec<ChangeRequest>,
    caller: ChangeOrigin,
) -> Result<(), OpsError> {
    let budgets = if caller.ignores_budgets { Vec::new() } else { read_budgets(client).await? };
    let caller = ChangeOrigin { retired: plan.orphans.clone(), ..caller };
    let changes = plan.changes().map(|step| step.change(folder)).chain(companions).collect();
    let mut checked = Plan::all_or_nothing(client, changes, caller.clone()).await?;
    // A plan has one change for each unit.
    let scales = plan.changes().filter(|step| step.action != ApplyAction::Scale).filter_map(ApplyStep::scale);
    let mut scaled = Plan::all_or_nothing(client, scales.collect(), caller).await?;
    let refuse_excess = |action: &str, units: &[UnitName]| {
        let refusal = |excess| format!("cannot {action}: {excess}; use --force to override");
        budget_excess(view, &budgets, units).map(refusal).map(OpsError::Refused).map_or(Ok(()), Err)
    };
    let steps = plan.steps.iter_mut().filter(|step| step.action != ApplyAction::Unchanged);
    for (step, effect) in steps.zip(&checked.effects).filter(|_| !budgets.is_empty()) {
        step.interrupted = effect.interrupted_copies().to_vec();
        step.interrupted.retain(|unit| view.machine_running_unit(unit).is_some());
        refuse_excess(&format!("update {}", step.unit), &step.interrupted)?;
    }
    let pruned: Vec<UnitName> =
        plan.pruned_units().iter().flat_map(|unit| replicas_or_self(view, unit)).collect();
    refuse_excess("prune", &pruned)?;
    checked.check_global_stops(client).await?;
    add_consequences(plan, &mut checked);
    add_consequences(plan, &mut scaled);
    checked.warnings.append(&mut scaled.warnings);
    // The simulation changes only the units, and a copy of the whole view costs as much as the forecast.
    let units = view.units.clone();
    checked.simulate(view);
    add_placement_notes(plan, view);
    view.units = units;
    let notes = checked.condition_notes(client).await?;
    let depths =
        dependency_depths(&checked.effects.iter().filter_map(|it| it.new_record()).collect::<Vec<_>>());
    for step in &mut plan.steps {
        step.notes.extend(notes.iter().filter(|(unit, _)| *unit == step.unit).map(|(_, note)| note.clone()));
        let effect = checked.effects.iter().find(|it| it.change.unit == step.unit);
        step.notes.extend(effect.filter(|it| it.starts_former_job()).map(|_| FORMER_JOB_NOTE.into()));
        if let Some((before, after)) = effect.and_then(|it| it.before.as_ref().zip(it.after.as_ref())) {
            let changed = changed_versions(&before.options, &after.options);
            step.notes
                .extend(changed.map(|(name, from, to)| format!("secret {name}: version {from} -> {to}")));
        }
        // A new unit that is only stored runs nothing, and a timer or socket may need it.
        let runs_nothing = step.action == ApplyAction::Create && step.desired == DesiredUnitState::Inactive;
        step.depth = depths.get(&step.unit).copied().filter(|_| !runs_nothing).unwrap_or_default();
    }
    plan.checked = checked;
    Ok(())
}

/// Returns the `pending` steps that come next, and reserves their budget slots. Fails with the first step's unit and
/// refusal if the budgets allow none now.
pub async fn reserve_next_round<'a>(
    client: &Client,
    pending: &[&'a ApplyStep],
    view: &ClusterView,
) -> Result<Vec<&'a ApplyStep>, Box<(&'a UnitName, OpsError)>> {
    let (mut changed, mut revived, mut refusal) = (Vec::new(), Vec::new(), None);
    let depth = pending.iter().map(|step| step.depth).min();
    for step in pending {
        if Some(step.depth) > depth {
            continue;
        }
        match reserve_slots(client, &budget_slots_for_stop(&step.interrupted, "muster apply")).await {
            // Units that should already run come last: they may be down because of a file that this round repairs.
            Ok(()) if step.action == ApplyAction::Start && should_be_running(view, &step.unit) => {
                revived.push(*step)
            }
            Ok(()) => changed.push(*step),
            Err(error) => refusal = refusal.or(Some(Box::new((&step.unit, error.into())))),
        }
    }
    let round = if changed.is_empty() { revived } else { changed };
    refusal.filter(|_| round.is_empty()).map_or(Ok(round), Err)
}

/// Returns the folder's units that ran `before` the plan and are down `now`, such as the dependents of an updated unit.
pub fn units_left_down(plan: &ApplyPlan, before: &ClusterView, now: &ClusterView) -> Vec<UnitName> {
    let is_down = |unit: &UnitName| {
        let is_preempted = now.placements.get(unit).is_some_and(|placement| placement.preempted.is_some());
        should_be_running(now, unit) && !is_preempted && now.machine_running_unit(unit).is_none()
    };
    plan.steps.iter().flat_map(|step| running_replicas_or_self(before, &step.unit)).filter(is_down).collect()
}

/// Writes the folder's name into the records of its units, so that a later `muster apply --prune` can find them. Skips
/// the steps that have not run. Returns the units for which that failed.
pub async fn mark_folder_units(
    client: &Client,
    plan: &ApplyPlan,
    not_run: &[&ApplyStep],
    view: &ClusterView,
) -> Vec<(UnitName, OpsError)> {
    let name = Some(&plan.folder_name);
    let is_unmarked =
        |unit: &&UnitName| stored_record(view, unit).is_none_or(|it| it.folder.as_ref() != name);
    let mark = async |unit: &UnitName| match edit_record(client, unit, |it| it.folder = name.cloned()).await {
        // The unit was not created, because an earlier step failed.
        Ok(()) | Err(OpsError::UnknownUnit(_)) => None,
        Err(error) => Some((unit.clone(), error)),
    };
    let marks = plan
        .steps
        .iter()
        .filter(|step| !not_run.contains(step))
        .map(|step| &step.unit)
        .filter(is_unmarked)
        .map(&mark)
        .collect();
    run_concurrently(marks).await.into_iter().flatten().collect()
}

/// Returns the units whose local file differs from the stored one only in line endings or a byte order mark. Version
/// control can introduce such differences, and they must not restart a unit. Neither must a newer version of a secret.
async fn units_equal_after_normalizing(
    client: &Client,
    folder: &UnitFolder,
    view: &ClusterView,
) -> Result<BTreeSet<UnitName>, OpsError> {
    let mut same = BTreeSet::new();
    for (unit, file) in &folder.files {
        let stored = stored_record(view, unit).filter(|stored| stored.hash != file.parsed.record.hash);
        let Some(stored) = stored else { continue };
        let local = text_with_stored_versions(&file.parsed, stored);
        let text = match read_stored_unit_file(client, unit, &stored.hash).await {
            // Treat the unit as changed if its stored file is missing, so that the update writes the file again.
            Err(OpsError::Corrupt(_)) => continue,
            text => text?,
        };
        let [stored, local] = [&text, &local].map(|text| strip_bom(text).lines());
        if stored.eq(local) {
            same.insert(unit.clone());
        }
    }
    Ok(same)
}

/// Shows each consequence beside its unit. It stays a warning if the unit is not in the folder.
fn add_consequences(plan: &mut ApplyPlan, checked: &mut Plan) {
    plan.questions.extend_from_slice(&checked.questions);
    for ((unit, text), warning) in checked.consequences.notes.iter().zip(checked.consequences.warnings()) {
        let is_its_step =
            |step: &&mut ApplyStep| step.unit == *unit || Some(&step.unit) == unit.template().as_ref();
        let Some(step) = plan.steps.iter_mut().find(is_its_step) else { continue };
        checked.warnings.retain(|it| *it != warning);
        step.notes.push(if step.unit == *unit { text.clone() } else { warning });
    }
}

/// Adds notes about groups, and about units that could not be placed or would be preempted. `cluster` has the changes.
fn add_placement_notes(plan: &mut ApplyPlan, cluster: &ClusterView) {
    let actions = schedule::forecast(cluster);
    for step in plan.steps.iter_mut().filter(|step| step.action != ApplyAction::Unchanged) {
        let note = actions.iter().find_map(|action| match action {
            PlacementAction::Wait { unit, reason, .. } if *unit == step.unit => {
                Some(format!("pending: {reason}"))
            }
            PlacementAction::Wait { unit, reason, .. } if unit.template().as_ref() == Some(&step.unit) => {
                Some(format!("{unit} pending: {reason}"))
            }
            _ => None,
        });
        step.notes.extend(note);
        step.notes.extend(placement_notes(&cluster.units, &cluster.homes, &step.unit));
        for action in &actions {
            if let PlacementAction::Preempt { unit, preemption, .. } = action
                && (preemption.by == step.unit || preemption.by.template().as_ref() == Some(&step.unit))
            {
                step.notes.push(format!("preempts {unit}"));
            }
        }
    }
}
