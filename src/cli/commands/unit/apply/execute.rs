//! Carries out the plan of `muster apply` without exceeding the disruption budgets.

use muster_base::util::collect::CollectMap;
use muster_client::Client;
use muster_cluster::{AwaitedUnitState, ClusterView};
use muster_ops::budget::wait_for_budgets;
use muster_ops::folder::{ApplyAction, ApplyPlan, mark_folder_units, reserve_next_round, units_left_down};
use muster_ops::{ChangeRequest, UnitCommand};

use crate::Failure;
use crate::commands::unit::change::apply_and_wait;
use crate::commands::unit::failures::{append_unprocessed_units, label_failures_by_unit};
use crate::commands::unit::wait::{DEFAULT_TIMEOUT, wait_for_unit_states};
use crate::commands::unit::{WaitArgs, combine_failures};

/// Executes the plan of `muster apply`. Destroys pruned units first, so that a renamed unit never runs under both
/// names. Then applies the other steps in rounds, as many per round as the disruption budgets allow. Waits for the
/// units after each round, and stops if a round fails.
pub(super) async fn execute(
    client: &Client,
    plan: &ApplyPlan,
    view: &ClusterView,
    wait_args: WaitArgs,
) -> Result<(), Failure> {
    let (pruned, mut pending): (Vec<_>, Vec<_>) =
        plan.changes().partition(|step| step.action == ApplyAction::Prune);
    let outcome = async {
        // If more steps follow, wait despite `--no-block`, so that no new unit starts while a pruned one still runs.
        let no_block = wait_args.no_block && pending.is_empty();
        apply_batches(client, plan, &plan.batches(&pruned), WaitArgs { no_block, ..wait_args }).await?;
        let companions = plan.checked.effects.iter().skip(plan.changes().count()).map(|it| it.change.clone());
        let companions = plan.checked.part(client, &Vec::from_iter(companions)).await?;
        apply_and_wait(client, companions, UnitCommand::Submit, &[], wait_args).await?;
        let patience = wait_args.wait.unwrap_or(DEFAULT_TIMEOUT);
        while !pending.is_empty() {
            let reserve = async || reserve_next_round(client, &pending, view).await;
            let round = wait_for_budgets(patience, |notice| errln!("{notice}"), reserve).await?;
            pending.retain(|step| !round.contains(step));
            apply_batches(client, plan, &plan.batches(&round), wait_args).await?;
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

async fn apply_batches(
    client: &Client,
    plan: &ApplyPlan,
    batches: &[Vec<ChangeRequest>],
    wait_args: WaitArgs,
) -> Result<(), Failure> {
    for changes in batches.iter().filter(|changes| !changes.is_empty()) {
        let (request, units) = (changes[0].request, Vec::from_iter(changes.iter().map(|it| it.unit.clone())));
        let abort = append_unprocessed_units(request.words().1, &units);
        let part = plan.checked.part(client, changes).await.map_err(|error| abort(error.into()))?;
        // Socket- and path-activated units are placed together with their socket or path unit, which is started later.
        let no_block = wait_args.no_block || request == UnitCommand::Load;
        apply_and_wait(client, part, request, &units, WaitArgs { no_block, ..wait_args }).await?;
    }
    Ok(())
}
