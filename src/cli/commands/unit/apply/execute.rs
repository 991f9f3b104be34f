//! Carries out the plan of `muster apply` without exceeding the disruption budgets.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::Instant;

use super::plan::{
    ApplyAction, ApplyPlan, ApplyStep, replicas_or_self, running_replicas_or_self, should_be_running,
};
use crate::cli::Failure;
use crate::cli::commands::budget;
use crate::cli::commands::unit::progress::AwaitedUnitState;
use crate::cli::commands::unit::wait::{DEFAULT_TIMEOUT, wait_for_unit_states};
use crate::cli::commands::unit::{DryRunArgs, WaitArgs, change, combine_failures, lifecycle, scale};
use crate::cli::terminal::tree::read_tree;
use crate::client::Client;
use crate::clock::wall_time;
use crate::ids::UnitName;
use crate::model::RecordTime;
use crate::model::records::budget::{BUDGETS_DIR, Budget, BudgetSlot, DisruptionCause, parse_budget_key};
use crate::model::records::unit::DesiredUnitState;
use crate::ops::{self, RegistryError};
use crate::schedule::ClusterState;
use crate::schedule::budget::{BudgetError, budget_members};
use crate::status::ClusterView;

const BUDGET_RETRY_DELAY: Duration = Duration::from_millis(500);
const BUDGET_RESERVATION_REASON: &str = "muster apply";

/// Returns the running units that `step` restarts. Returns none for a rolling update, which the scheduler performs.
fn units_restarted_by_step(view: &ClusterView, step: &ApplyStep) -> Vec<UnitName> {
    match step.action {
        ApplyAction::Update if !step.has_update_policy => running_replicas_or_self(view, &step.unit),
        _ => Vec::new(),
    }
}

/// Fails if the plan would stop more units at once than a disruption budget allows even with all its slots free.
pub(super) async fn check_budgets(
    client: &Client,
    plan: &ApplyPlan,
    view: &ClusterView,
    cluster: &ClusterState,
) -> Result<(), Failure> {
    let pruned = plan.pruned_units().iter().flat_map(|unit| replicas_or_self(view, unit)).collect();
    let restarts =
        plan.changes().map(|step| (format!("update {}", step.unit), units_restarted_by_step(view, step)));
    let groups: Vec<(String, Vec<UnitName>)> = restarts.chain([("prune".into(), pruned)]).collect();
    let slot = |unit: &UnitName| BudgetSlot {
        unit_or_machine: unit.to_string(),
        cause: DisruptionCause::Stop,
        machine: None,
        since: RecordTime::new(wall_time()),
        reason: BUDGET_RESERVATION_REASON.into(),
    };
    for (key, file) in &read_tree(client, BUDGETS_DIR).await?.files {
        let Some(name) = parse_budget_key(key) else { continue };
        let budget: Budget = serde_json::from_str(&file.value)
            .map_err(|cause| BudgetError::Unreadable { name: name.into(), cause })?;
        let mut members = budget_members(cluster, name, &budget);
        let down = std::mem::take(&mut members.down);
        for (action, units) in &groups {
            let slots: Vec<BudgetSlot> =
                units.iter().filter(|it| !down.contains(it.as_str())).map(slot).collect();
            let mut unused = Budget { reserved_slots: Vec::new(), ..budget.clone() };
            if unused.reserve_slots(&members, &slots).is_err() {
                let count =
                    slots.iter().filter(|slot| members.members.contains(&slot.unit_or_machine)).count();
                let limit = budget.max_unavailable.to_count(members.members.len());
                let hint = if action == "prune" { "" } else { "add Update=rolling to [X-Muster], or " };
                return Err(Failure::new(format!(
                    "cannot {action}: {count} running unit(s) would stop at once, but budget {name} allows {limit}; \
                     {hint}use --force to override"
                )));
            }
        }
    }
    Ok(())
}

/// Executes the plan of `muster apply`. Destroys pruned units first, so that a renamed unit never runs under both
/// names. Then applies the other steps in rounds, as many per round as the disruption budgets allow. Waits for the
/// units after each round, and stops if a round fails.
pub(super) async fn execute(
    client: &Client,
    plan: &ApplyPlan,
    view: &ClusterView,
    wait_args: WaitArgs,
) -> Result<(), Failure> {
    let mut pending: Vec<&ApplyStep> =
        plan.changes().filter(|step| step.action != ApplyAction::Prune).collect();
    let outcome = async {
        let pruned: Vec<String> = plan.pruned_units().iter().map(UnitName::to_string).collect();
        if !pruned.is_empty() {
            // If more steps follow, wait despite `--no-block`, so that no new unit starts while a pruned one still
            // runs.
            let no_block = wait_args.no_block && pending.is_empty();
            change::destroy_units(client, &pruned, WaitArgs { no_block, ..wait_args }).await?;
        }
        while !pending.is_empty() {
            let round = reserve_slots_for_next_steps(client, &pending, view, wait_args).await?;
            // Units that should already run come last: they may be down because of a file that this round repairs.
            let (revived, changed): (Vec<&ApplyStep>, Vec<&ApplyStep>) = round
                .into_iter()
                .partition(|step| step.action == ApplyAction::Start && should_be_running(view, &step.unit));
            let round = if changed.is_empty() { revived } else { changed };
            pending.retain(|step| !round.contains(step));
            apply_steps(client, &round, wait_args).await?;
        }
        wait_for_interrupted_units(client, plan, view, wait_args).await
    }
    .await;
    let mut failures: Vec<Failure> = outcome.err().into_iter().collect();
    if !pending.is_empty() {
        let names: Vec<&str> = pending.iter().map(|step| step.unit.as_str()).collect();
        failures.push(Failure::new(format!("not applied: {}", names.join(" "))));
    }
    failures.extend(tag_units_with_folder(client, plan, view).await.err());
    combine_failures(failures)
}

/// Waits for the folder's units that ran `before` the plan and are down now, such as the dependents of an updated unit.
async fn wait_for_interrupted_units(
    client: &Client,
    plan: &ApplyPlan,
    before: &ClusterView,
    wait_args: WaitArgs,
) -> Result<(), Failure> {
    if wait_args.no_block || plan.changes().next().is_none() {
        return Ok(());
    }
    let view = ClusterView::load(client).await?;
    let is_interrupted = |unit: &UnitName| {
        let is_preempted = view.placements.get(unit).is_some_and(|placement| placement.preempted.is_some());
        should_be_running(&view, unit) && !is_preempted && view.machine_running_unit(unit).is_none()
    };
    let ran = plan.steps.iter().flat_map(|step| running_replicas_or_self(before, &step.unit));
    let goals = ran.filter(is_interrupted).map(|unit| (unit, AwaitedUnitState::Started(0))).collect();
    wait_for_unit_states(client, goals, wait_args).await
}

/// Returns the `pending` steps that the disruption budgets allow now, and reserves budget slots for them. If the
/// budgets allow no step, waits until they do.
async fn reserve_slots_for_next_steps<'a>(
    client: &Client,
    pending: &[&'a ApplyStep],
    view: &ClusterView,
    wait_args: WaitArgs,
) -> Result<Vec<&'a ApplyStep>, Failure> {
    let deadline = Instant::now() + wait_args.wait.unwrap_or(DEFAULT_TIMEOUT);
    let mut is_wait_reported = false;
    loop {
        let (mut round, mut refusal) = (Vec::new(), None);
        for step in pending {
            let units = units_restarted_by_step(view, step);
            match budget::reserve_slots(
                client,
                &units,
                BUDGET_RESERVATION_REASON,
                wait_args.force || units.is_empty(),
            )
            .await
            {
                Ok(()) => round.push(*step),
                Err(failure) => refusal = refusal.or(Some((&step.unit, failure))),
            }
        }
        let Some((unit, failure)) = refusal.filter(|_| round.is_empty()) else { return Ok(round) };
        let reason = failure.message.trim_start_matches("nothing was changed: ");
        if Instant::now() >= deadline {
            return Err(Failure::new(format!("{unit}: timed out: {reason}")));
        }
        if !std::mem::replace(&mut is_wait_reported, true) {
            errln!("{unit}: waiting for {}", reason.trim_end_matches("; use --force to override"));
        }
        tokio::time::sleep(BUDGET_RETRY_DELAY).await;
    }
}

async fn apply_steps(client: &Client, steps: &[&ApplyStep], wait_args: WaitArgs) -> Result<(), Failure> {
    let files = |is_selected: &dyn Fn(&ApplyStep) -> bool| -> Vec<String> {
        steps.iter().filter(|step| is_selected(step)).filter_map(|step| step.file.clone()).collect()
    };
    let has_new_text = |step: &ApplyStep| matches!(step.action, ApplyAction::Create | ApplyAction::Update);
    let stored = files(&|step| step.desired < DesiredUnitState::Launched && has_new_text(step));
    if !stored.is_empty() {
        change::submit_units(client, &stored, true).await?;
    }
    // Do not wait for socket- or path-activated units to load. They are placed together with their socket or path unit,
    // which is only started below.
    let loaded = files(&|step| step.desired == DesiredUnitState::Loaded);
    if !loaded.is_empty() {
        lifecycle::load_units(client, &loaded, WaitArgs { no_block: true, ..wait_args }).await?;
    }
    let started =
        files(&|step| step.desired == DesiredUnitState::Launched && step.action != ApplyAction::Scale);
    if !started.is_empty() {
        change::start_units(client, &started, true, wait_args).await?;
    }
    for step in steps {
        if let Some(count) = step.scale_to {
            scale::scale(client, step.unit.as_str(), count, &DryRunArgs::default(), wait_args).await?;
        }
    }
    Ok(())
}

/// Writes the folder's name into the records of its units, so that a later `muster apply --prune` can find them.
async fn tag_units_with_folder(client: &Client, plan: &ApplyPlan, view: &ClusterView) -> Result<(), Failure> {
    let is_marked = |step: &&ApplyStep| {
        let folder = view.units.get(&step.unit).and_then(|record| record.folder.as_ref());
        step.action != ApplyAction::Create && folder == Some(&plan.folder_name)
    };
    let units: BTreeSet<&UnitName> =
        plan.steps.iter().filter(|step| !is_marked(step)).map(|step| &step.unit).collect();
    let mark =
        async |unit: &&UnitName| match ops::set_unit_source_folder(client, unit, &plan.folder_name).await {
            // The unit was not created, because an earlier step failed.
            Err(RegistryError::UnknownUnit(_)) => Ok(()),
            outcome => outcome.map_err(Failure::from),
        };
    combine_failures(change::run_concurrently(&Vec::from_iter(units), mark).await.1)
}
