//! Moves units off a machine before maintenance or before it leaves the cluster.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use muster_base::ids::{MachineId, UnitName};
use muster_client::Client;
use muster_status::LiveClusterView;
use muster_status::drain::{DrainState, NOT_PLACED, drain_state, units_to_drain, with_blocking_budgets};

use crate::Failure;

/// Timeout for the initial read of the cluster state.
const FIRST_READ_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct DrainResult {
    /// Units that now run on other machines.
    pub moved: Vec<UnitName>,
    /// Units that moved but failed to start, with the reason.
    pub failed: Vec<(UnitName, String)>,
    /// Units still on the machine, with the reason.
    pub remaining: Vec<(UnitName, String)>,
}

/// Calls `ask` to request a drain of `machine`, then waits up to `patience` for the machine's units to move. Prints
/// each unit's result to standard error.
///
/// # Errors
/// Fails if the store does not respond or `ask` fails.
pub(crate) async fn drain(
    client: &Client,
    machine: &MachineId,
    patience: Duration,
    ask: impl AsyncFn() -> Result<(), Failure>,
) -> Result<DrainResult, Failure> {
    let began = Instant::now();
    let mut live = LiveClusterView::open(client);
    let units = live.wait_until(began + FIRST_READ_TIMEOUT, |view| Some(units_to_drain(view, machine))).await;
    let units = units.ok_or_else(|| Failure::new("timed out waiting for the store"))?;
    let mut open: BTreeMap<UnitName, String> =
        units.into_iter().map(|unit| (unit, NOT_PLACED.into())).collect();
    if !open.is_empty() {
        let names: Vec<&str> = open.keys().map(UnitName::as_str).collect();
        errln!("waiting for units to move to other machines: {}", names.join(", "));
    }
    ask().await?;
    let mut drained = DrainResult::default();
    let moves = live.wait_until(began + patience, |view| {
        open.retain(|unit, at| match drain_state(view, unit, machine) {
            DrainState::Moved(how) => {
                errln!("{unit}: {how}");
                drained.moved.push(unit.clone());
                false
            }
            DrainState::Finished => {
                errln!("{unit}: finished");
                false
            }
            DrainState::Failed(why) => {
                errln!("{unit}: failed to start elsewhere: {why}");
                drained.failed.push((unit.clone(), why));
                false
            }
            DrainState::Unplaceable(why) => {
                errln!("{unit}: cannot be moved: {why}");
                drained.remaining.push((unit.clone(), why));
                false
            }
            DrainState::Pending(where_it_is) => {
                *at = where_it_is;
                true
            }
        });
        open.is_empty().then_some(())
    });
    if moves.await.is_some() {
        return Ok(drained);
    }
    for (unit, at) in with_blocking_budgets(client, open).await {
        errln!("{unit}: timed out: {at}");
        drained.remaining.push((unit, at));
    }
    Ok(drained)
}
