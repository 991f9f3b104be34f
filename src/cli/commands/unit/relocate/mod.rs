//! `muster unit move`.

pub(super) mod left_behind;

use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use muster_client::{Client, Mirror};
use muster_cluster::MachineLookup;
use muster_model::REBALANCE_DIR;
use muster_model::records::unit::DesiredUnitState;
use muster_ops::placement::UnitMove;
use muster_status::ClusterView;
use muster_status::progress::AwaitedUnitState;

use super::wait::{DEFAULT_TIMEOUT, no_scheduler_hint, wait_for_unit_states};
use super::{DryRunArgs, WaitArgs};
use crate::Failure;
use crate::arguments::unit_name;

/// Move a unit and its group to another machine
///
/// The machine becomes the new home of a unit with Sticky=yes. No data is copied: stop the unit, copy its data, move it
/// and start it again. See `muster help groups`.
#[derive(clap::Args, Debug)]
pub(super) struct MoveArgs {
    /// Name of a unit or replica
    #[arg(value_name = "UNIT")]
    unit: String,

    /// Host name, machine-id, or a prefix of either
    #[arg(long, value_name = "MACHINE")]
    to: String,

    #[command(flatten)]
    caution: DryRunArgs,

    /// Do not wait for the result
    #[arg(long)]
    no_block: bool,

    /// How long to wait, such as 5m [default: 90s]
    #[arg(long, value_parser = humantime::parse_duration, value_name = "TIME", conflicts_with = "no_block")]
    wait: Option<Duration>,
}

pub(super) async fn move_unit(client: &Client, args: &MoveArgs) -> Result<(), Failure> {
    let (unit, machines) = (unit_name(&args.unit)?, MachineLookup::load(client, []).await?);
    let target = machines.find(&args.to)?;
    let (name, change) = (machines.display_name(&target), UnitMove::new(client, &unit, &target).await?);
    if change.units.is_empty() && !args.caution.needs_plan() {
        outln!("{unit}: already on {name}");
        return Ok(());
    }
    for warning in &change.warnings {
        errln!("muster: warning: {warning}");
    }
    if !args.caution.should_apply_change(client, |cluster| change.simulate(cluster)).await? {
        return Ok(());
    }
    let (key, index) = change.apply(client).await?;
    if args.no_block {
        return Ok(());
    }
    if !wait_until_handled(client, &key, index, args.wait.unwrap_or(DEFAULT_TIMEOUT)).await {
        let hint = no_scheduler_hint(client).await;
        return Err(Failure::new(format!("{unit}: timed out; it moves as soon as the budgets allow{hint}")));
    }
    let view = ClusterView::load(client).await?;
    if change.units.iter().any(|unit| view.placed_on(unit) != Some(&target)) {
        return Err(Failure::new(format!("{unit} has not moved: {name} can no longer run it")));
    }
    let goal = |unit| match view.units.get(&unit).map(|record| record.desired) {
        Some(DesiredUnitState::Launched) => (unit, AwaitedUnitState::Started(0)),
        _ => (unit, AwaitedUnitState::Loaded(0)),
    };
    let wait_args = WaitArgs { no_block: false, wait: args.wait, force: false };
    wait_for_unit_states(client, change.units.into_iter().map(goal).collect(), wait_args).await
}

/// Waits until the scheduler has deleted the request that was written at `index`. Returns false after `timeout`.
async fn wait_until_handled(client: &Client, key: &str, index: u64, timeout: Duration) -> bool {
    let (deadline, mut requests) = (Instant::now() + timeout, Mirror::open(client, REBALANCE_DIR));
    while requests.read(|tree| tree.index >= index && !tree.files.contains_key(key)) != Some(true) {
        if timeout_at(deadline, requests.changed()).await.is_err() {
            return false;
        }
    }
    true
}
