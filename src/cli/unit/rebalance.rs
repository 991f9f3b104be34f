//! `muster unit rebalance`.

use std::collections::BTreeMap;

use tokio::time::{Instant, sleep_until};

use super::preview::load_cluster;
use super::view::{ClusterView, LiveClusterView};
use super::wait::DEFAULT_TIMEOUT;
use super::{DryRunArgs, WaitArgs};
use crate::cli::Failure;
use crate::client::{Client, Mirror, PutOptions};
use crate::clock::wall_time;
use crate::ids::{MachineId, UnitName};
use crate::model::{BALANCE, BALANCE_REQUEST, RecordTime};
use crate::schedule::balance::{all_moves, units_in_transition};

/// Requests a rebalance and prints each move.
pub(super) async fn rebalance(client: &Client, caution: &DryRunArgs, how: WaitArgs) -> Result<(), Failure> {
    if !caution.confirm_plan(client, all_moves).await? {
        return Ok(());
    }
    let before = placements(&ClusterView::load(client).await?);
    let value = serde_json::json!({ "since": RecordTime::new(wall_time()) }).to_string();
    let asked = client.put(BALANCE_REQUEST, &PutOptions { value: Some(value), ..Default::default() }).await;
    let asked = asked.map_err(Failure::new)?.node.modified_index;
    if how.no_block {
        return Ok(());
    }
    let (mut live, mut request) = (LiveClusterView::open(client), Mirror::open(client, BALANCE));
    let deadline = Instant::now() + how.wait.unwrap_or(DEFAULT_TIMEOUT);
    let mut told = before.clone();
    loop {
        // Check the request before the placements: the moves are written before the request is deleted.
        let is_done = request.read(|tree| tree.index >= asked && !tree.files.contains_key(BALANCE_REQUEST));
        if let Some(view) = live.view() {
            for (unit, id) in placements(&view) {
                if told.insert(unit.clone(), id.clone()).is_some_and(|from| from != id) {
                    outln!("{unit}: to {}", view.name(&id));
                }
            }
            if is_done == Some(true) {
                let moved =
                    told.iter().filter(|(unit, id)| before.get(*unit).is_some_and(|from| from != *id));
                outln!("{} units were moved", moved.count());
                return Ok(());
            }
        }
        tokio::select! {
            () = live.changed() => {}
            () = request.changed() => {}
            () = sleep_until(deadline) => {
                let waits = units_in_transition(&load_cluster(client).await?);
                let waits: Vec<&str> = waits.iter().map(UnitName::as_str).collect();
                let waits = if waits.is_empty() { "its next move".into() } else { waits.join(", ") };
                return Err(Failure::new(format!(
                    "time is up, and the cluster goes on moving units: it waits for {waits} (muster unit ls)"
                )));
            }
        }
    }
}

fn placements(view: &ClusterView) -> BTreeMap<UnitName, MachineId> {
    view.schedule
        .iter()
        .filter_map(|(unit, placement)| Some((unit.clone(), placement.machine.clone()?)))
        .collect()
}
