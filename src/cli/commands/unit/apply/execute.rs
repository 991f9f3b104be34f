//! Carries out the plan of `muster apply` without exceeding the disruption budgets.

use std::mem::discriminant;
use std::time::Duration;

use tokio::time::Instant;

use muster_base::util::collect::CollectMap;
use muster_client::Client;
use muster_cluster::{AwaitedUnitState, ClusterView};
use muster_ops::ChangeRequest;
use muster_ops::folder::{
    ApplyAction, ApplyPlan, ApplyStep, UnitFolder, mark_folder_units, reserve_next_round, units_left_down,
};

use crate::Failure;
use crate::commands::unit::change::Changes;
use crate::commands::unit::failures::label_failures_by_unit;
use crate::commands::unit::wait::{DEFAULT_TIMEOUT, wait_for_unit_states};
use crate::commands::unit::{DryRunArgs, WaitArgs, combine_failures};

const BUDGET_RETRY_DELAY: Duration = Duration::from_millis(500);

/// Executes the plan of `muster apply`. Destroys pruned units first, so that a renamed unit never runs under both
/// names. Then applies the other steps in rounds, as many per round as the disruption budgets allow. Waits for the
/// units after each round, and stops if a round fails.
pub(super) async fn execute(
    client: &Client,
    plan: &ApplyPlan,
    folder: &UnitFolder,
    view: &ClusterView,
    wait_args: WaitArgs,
) -> Result<(), Failure> {
    let (pruned, mut pending): (Vec<_>, Vec<_>) =
        plan.changes().partition(|step| step.action == ApplyAction::Prune);
    let outcome = async {
        // If more steps follow, wait despite `--no-block`, so that no new unit starts while a pruned one still runs.
        let no_block = wait_args.no_block && pending.is_empty();
        apply_steps(client, plan, &pruned, folder, WaitArgs { no_block, ..wait_args }).await?;
        while !pending.is_empty() {
            let round = reserve_slots_for_next_steps(client, &pending, view, wait_args).await?;
            pending.retain(|step| !round.contains(step));
            apply_steps(client, plan, &round, folder, wait_args).await?;
        }
        if wait_args.no_block || plan.changes().next().is_none() {
            return Ok(());
        }
        let down = units_left_down(plan, view, &ClusterView::load(client).await?);
        let goals = down.into_iter().map(|unit| (unit, AwaitedUnitState::Started(0))).collect_map();
        wait_for_unit_states(client, goals, wait_args).await
    }
    .await;
    let mut failures: Vec<Failure> = outcome.err().into_iter().collect();
    if !pending.is_empty() {
        let names: Vec<&str> = pending.iter().map(|step| step.unit.as_str()).collect();
        failures.push(Failure::new(format!("not applied: {}", names.join(" "))));
    }
    let unmarked = mark_folder_units(client, plan, &pending, view).await.into_iter();
    failures
        .extend(label_failures_by_unit(unmarked.map(|(unit, it)| (unit.to_string(), it.into())).collect()));
    combine_failures(failures)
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
        let (unit, reason) = match reserve_next_round(client, pending, view).await {
            Ok(round) => return Ok(round),
            Err(refusal) => refusal,
        };
        if Instant::now() >= deadline {
            return Err(Failure::new(format!("{unit}: timed out: {reason}; use --force to override")));
        }
        if !std::mem::replace(&mut is_wait_reported, true) {
            errln!("{unit}: waiting for {reason}");
        }
        tokio::time::sleep(BUDGET_RETRY_DELAY).await;
    }
}

async fn apply_steps(
    client: &Client,
    plan: &ApplyPlan,
    steps: &[&ApplyStep],
    folder: &UnitFolder,
    wait_args: WaitArgs,
) -> Result<(), Failure> {
    use muster_ops::UnitCommand::{Destroy, Load, Scale, Start, Submit};
    for kind in [Destroy, Submit, Load, Start, Scale(0)] {
        let mut changes = Changes::part_of(plan);
        for step in steps {
            let is_of_kind = |it: &ChangeRequest| discriminant(&it.request) == discriminant(&kind);
            if let Some(change) = step.unit_changes(folder).into_iter().find(is_of_kind) {
                changes.add(client, step.file.as_deref().unwrap_or(step.unit.as_str()), Ok(change)).await;
            }
        }
        // Socket- and path-activated units are placed together with their socket or path unit, which is started later.
        let no_block = wait_args.no_block || kind == Load;
        changes.run(client, &DryRunArgs::default(), WaitArgs { no_block, ..wait_args }).await?;
    }
    Ok(())
}
