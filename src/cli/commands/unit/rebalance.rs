//! `muster unit rebalance`.

use std::collections::BTreeMap;

use tokio::time::{Instant, sleep_until};

use muster_base::ids::{MachineId, UnitName};
use muster_base::util::collect::CollectMap;
use muster_client::{Client, Mirror};
use muster_cluster::{ClusterView, LiveClusterView};
use muster_model::{REBALANCE_DIR, REBALANCE_REQUEST_KEY};
use muster_ops::machine::request_rebalance;
use muster_ops::preview::PlanPreview;
use muster_schedule::balance::{plan_all_moves, units_in_transition};

use super::wait::DEFAULT_TIMEOUT;
use super::{DryRunArgs, WaitArgs};
use crate::Failure;

/// Requests a rebalance and prints each move.
pub(super) async fn rebalance(
    client: &Client,
    dry_run: &DryRunArgs,
    wait_args: WaitArgs,
) -> Result<(), Failure> {
    let preview = async || {
        let cluster = ClusterView::load_for_planning(client).await?;
        Ok(PlanPreview::new(&cluster, &plan_all_moves(&cluster)))
    };
    if !dry_run.print_or_verify_plan(preview).await? {
        return Ok(());
    }
    let before = machine_by_unit(&ClusterView::load(client).await?);
    let request_index = request_rebalance(client).await?;
    if wait_args.no_block {
        return Ok(());
    }
    let (mut live, mut request) = (LiveClusterView::open(client), Mirror::open(client, REBALANCE_DIR));
    let mut deadline = Instant::now() + wait_args.wait.unwrap_or(DEFAULT_TIMEOUT);
    let mut reported = before.clone();
    loop {
        // Read the rebalance request before the placements. The scheduler deletes the request only after it has written
        // the moves.
        let is_done = request
            .read(|tree| tree.index >= request_index && !tree.files.contains_key(REBALANCE_REQUEST_KEY));
        if let Some(view) = live.view() {
            for (unit, id) in machine_by_unit(&view) {
                if reported.insert(unit.clone(), id.clone()).is_some_and(|from| from != id) {
                    outln!("{unit}: moving to {}", view.machine_name(&id));
                    // Each move waits for health, so the default timeout applies to one move.
                    if wait_args.wait.is_none() {
                        deadline = Instant::now() + DEFAULT_TIMEOUT;
                    }
                }
            }
            if is_done == Some(true) {
                let moved =
                    reported.iter().filter(|(unit, id)| before.get(*unit).is_some_and(|from| from != *id));
                outln!("{} unit(s) moved", moved.count());
                return Ok(());
            }
        }
        tokio::select! {
            () = live.changed() => {}
            () = request.changed() => {}
            () = sleep_until(deadline) => {
                let pending = units_in_transition(&ClusterView::load_for_planning(client).await?);
                let pending: Vec<&str> = pending.iter().map(UnitName::as_str).collect();
                let pending = if pending.is_empty() { "the next move".into() } else { pending.join(", ") };
                return Err(Failure::new(format!(
                    "timed out waiting for {pending}; rebalancing continues; run `muster unit ls` to check it"
                )));
            }
        }
    }
}

fn machine_by_unit(view: &ClusterView) -> BTreeMap<UnitName, MachineId> {
    view.placements
        .iter()
        .filter_map(|(unit, placement)| Some((unit.clone(), placement.machine.clone()?)))
        .collect_map()
}
