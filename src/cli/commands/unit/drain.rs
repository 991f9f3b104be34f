//! Moves units off a machine before maintenance or before it leaves the cluster.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use muster_base::ids::{MachineId, UnitName};
use muster_base::util::collect::CollectMap;
use muster_client::Client;
use muster_cluster::{ClusterView, LiveClusterView};
use muster_status::drain::{DrainState, drain_state, units_to_drain, unplaced_reasons};

use crate::Failure;
use crate::terminal::brief::ManyReplicas;
use crate::terminal::say;

/// Timeout for the initial read of the cluster state.
const FIRST_READ_TIMEOUT: Duration = Duration::from_secs(10);

/// Time between two explanations of a long wait. Each may read the whole cluster.
const EXPLANATION_INTERVAL: Duration = Duration::from_secs(15);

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
    // The status of each unit that has not arrived; `None` while it is not placed elsewhere.
    let mut open: BTreeMap<UnitName, Option<String>> =
        units.into_iter().map(|unit| (unit, None)).collect_map();
    let mut many = ManyReplicas::for_units(open.keys(), say::shows_progress());
    if !open.is_empty() {
        errln!("waiting for units to move to other machines: {}", many.list(open.keys()));
    }
    ask().await?;
    let mut drained = DrainResult::default();
    let mut explained = BTreeMap::new();
    loop {
        let until = (began + patience).min(Instant::now() + EXPLANATION_INTERVAL);
        if live
            .wait_until(until, |view| note_arrivals(view, machine, &mut open, &mut drained, &mut many))
            .await
            .is_some()
        {
            return Ok(drained);
        }
        let unplaced = open.iter().filter(|(_, status)| status.is_none()).map(|(unit, _)| unit.clone());
        let mut statuses = unplaced_reasons(client, unplaced.collect()).await;
        statuses.extend(open.iter().filter_map(|(unit, status)| Some((unit.clone(), status.clone()?))));
        if until == began + patience {
            statuses.iter().for_each(|(unit, status)| errln!("{unit}: timed out: {status}"));
            drained.remaining.extend(statuses);
            return Ok(drained);
        }
        let mut news =
            Vec::from_iter(statuses.iter().filter(|(unit, status)| explained.get(*unit) != Some(*status)));
        let more = many.abridge(&mut news);
        news.iter().for_each(|(unit, status)| errln!("{unit}: still waiting: {status}"));
        if more > 0 {
            errln!("… and {more} more replicas");
        }
        explained = statuses;
    }
}

/// Moves the units that have arrived, or never will, from `open` to `drained`. Returns `Some` when none is left.
fn note_arrivals(
    view: &ClusterView,
    machine: &MachineId,
    open: &mut BTreeMap<UnitName, Option<String>>,
    drained: &mut DrainResult,
    many: &mut ManyReplicas,
) -> Option<()> {
    open.retain(|unit, at| match drain_state(view, unit, machine) {
        DrainState::Moved(how) => {
            many.line_for_done(unit, &how, "moved").inspect(|line| errln!("{line}"));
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
        DrainState::NotPlaced => {
            *at = None;
            true
        }
        DrainState::Pending(status) => {
            *at = Some(status);
            true
        }
    });
    open.is_empty().then_some(())
}
