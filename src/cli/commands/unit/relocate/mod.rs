//! `muster unit move`.

pub(super) mod left_behind;
pub(super) mod transfer;

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use muster_base::ids::{MachineId, UnitName};
use muster_client::{Client, Mirror};
use muster_cluster::{ClusterView, HealthTimer, MachineLookup};
use muster_config::ClientSettings;
use muster_loader::unit_name;
use muster_model::REBALANCE_DIR;
use muster_model::groups::group_members;
use muster_model::options::UnitOptions;
use muster_model::options::update_policy::DEFAULT_HEALTHY_TIME;
use muster_ops::placement::UnitMove;
use muster_ops::placement::transfer::{GroupTransfer, dismiss_failed_move, open_order};
use muster_ops::preview::{PlanPreview, actions_caused_by_change};
use muster_schedule::placement::planner::homes::hostname;
use muster_status::progress::UnitOperationStatus;
use muster_status::unit_move::move_status;

use super::require_data::DataArgs;
use super::wait::{DEFAULT_TIMEOUT, no_scheduler_hint, wait_for_units};
use super::{DryRunArgs, WaitArgs};
use crate::Failure;
use crate::terminal::consent::Consent;
use transfer::{REFRESH_INTERVAL, Transfers};

/// Move a unit and its group to another machine
///
/// A sticky unit takes its data along, and the machine becomes its home. Ctrl-C only stops the wait; a move to the old
/// machine calls the move off. See `muster help groups`.
#[derive(clap::Args, Debug)]
pub(super) struct MoveArgs {
    /// Name of a unit or replica
    #[arg(value_name = "UNIT")]
    unit: String,

    /// Host name, machine-id, or a prefix of either
    #[arg(long, value_name = "MACHINE")]
    to: String,

    /// Stop the group, copy its podman volumes and state directories, and start it on the copy [default for a sticky unit]
    #[arg(long)]
    with_data: bool,
    /// Copy nothing: a sticky unit starts on whatever data the machine has, or empty
    #[arg(long, conflicts_with_all = ["with_data", "force", "require_data"])]
    without_data: bool,
    /// Set aside the data that already lies on the machine, and use the copy in its place
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    data: DataArgs,
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    caution: DryRunArgs,

    /// Do not wait for the result
    #[arg(long)]
    no_block: bool,

    /// How long to wait, such as 5m [default: 90s; with data, 5m for each step but the copy]
    #[arg(long, value_parser = humantime::parse_duration, value_name = "TIME", conflicts_with = "no_block")]
    wait: Option<Duration>,
}

pub(super) async fn move_unit(
    client: &Client,
    settings: &ClientSettings,
    args: &MoveArgs,
) -> Result<(), Failure> {
    let (unit, machines) = (unit_name(&args.unit)?, MachineLookup::load(client, []).await?);
    let target = machines.find(&args.to)?;
    let is_under_way = open_order(client, &unit).await?.is_some_and(|(_, order)| order.to == target);
    if args.with_data
        || !args.without_data
            && (is_under_way || UnitMove::check(client, &unit, &target, true).await?.leaves_data)
    {
        return move_with_data(client, settings, &unit, &target, args).await;
    }
    let (name, change) = (machines.display_name(&target), UnitMove::new(client, &unit, &target).await?);
    if change.units.is_empty() && !change.calls_off && !args.caution.needs_plan() {
        if !args.without_data {
            require_data_at_home(&ClusterView::load_for_planning(client).await?, &unit)?;
        }
        dismiss_failed_move(client, &unit, None).await?;
        outln!("{unit}: already on {name}");
        return Ok(());
    }
    for warning in change.warnings.iter().chain(change.questions.iter().filter(|_| args.caution.dry_run)) {
        errln!("muster: warning: {warning}");
    }
    let plan = async || {
        let cluster = &ClusterView::load_for_planning(client).await?;
        let mut plan =
            PlanPreview::new(cluster, &actions_caused_by_change(cluster, |it| change.simulate(it)));
        plan.lines.extend(change.calls_off.then(|| format!("{unit}: its move with data ends")));
        Ok(plan)
    };
    if !args.caution.print_or_verify_plan(plan).await? {
        return Ok(());
    }
    args.consent.confirm(&change.questions)?;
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
    let times =
        change.units.iter().filter_map(|unit| Some(configured_warm_up_time(&view.units.get(unit)?.options)));
    let wait = args
        .wait
        .or(times.max().filter(|time| !time.is_zero()).map(|time| DEFAULT_TIMEOUT.saturating_add(time)));
    wait_for_arrival(client, change.units, &target, wait).await
}

/// Returns the time that a unit's file grants a new copy for its start period and for staying healthy.
fn configured_warm_up_time(options: &UnitOptions) -> Duration {
    let healthy = options.update.as_ref().and_then(|policy| policy.configured_healthy_time());
    Duration::from_secs(options.start_period_seconds.unwrap_or(0)).saturating_add(healthy.unwrap_or_default())
}

/// Waits until `units` are healthy on `target`. A copy without a predecessor has no other judge, so this also waits until
/// each process has lasted [`DEFAULT_HEALTHY_TIME`].
async fn wait_for_arrival(
    client: &Client,
    units: Vec<UnitName>,
    target: &MachineId,
    wait: Option<Duration>,
) -> Result<(), Failure> {
    let (began, mut timers) = (Instant::now(), BTreeMap::<_, HealthTimer>::new());
    let status_of = |view: &ClusterView, unit: &UnitName| {
        let pid = view.state(unit, target).and_then(|state| state.main_pid);
        let has_process = pid.is_some() && view.copy(unit, target).health.is_serving();
        let time = timers.entry(unit.clone()).or_default().observe(has_process, pid, began.elapsed());
        let is_new_process = time.is_some_and(|time| time < DEFAULT_HEALTHY_TIME);
        match move_status(view, unit, target) {
            UnitOperationStatus::Reached(text) if is_new_process => {
                UnitOperationStatus::Pending(format!("{text}; its process has only just started"))
            }
            status => status,
        }
    };
    let wait_args = WaitArgs { no_block: false, wait, force: false };
    wait_for_units(client, units, wait_args, Some(REFRESH_INTERVAL), status_of).await
}

async fn move_with_data(
    client: &Client,
    settings: &ClientSettings,
    unit: &UnitName,
    target: &MachineId,
    args: &MoveArgs,
) -> Result<(), Failure> {
    let cluster = ClusterView::load_for_planning(client).await?;
    let transfers = match open_order(client, unit).await? {
        Some((first, order)) if order.to == *target => {
            let mut transfers = Transfers::default();
            transfers.join(client, &cluster, (first, order)).await?;
            transfers
        }
        Some((_, order)) => {
            let [from, to] = [&order.from, &order.to].map(|id| hostname(&cluster, id));
            return Err(Failure::new(format!(
                "{unit} is already moving to {to} with its data; wait until it is healthy there, or return to the data on \
                 {from} with `muster unit move {unit} --to {from} --without-data`"
            )));
        }
        None if UnitMove::check(client, unit, target, true).await?.units.is_empty() => {
            require_data_at_home(&cluster, unit)?;
            if !args.caution.needs_plan() {
                outln!("{unit}: already on {}", hostname(&cluster, target));
            }
            Transfers::default()
        }
        None => {
            let prepare = async {
                let transfer = GroupTransfer::new(client, &cluster, unit, target, args.force).await?;
                Transfers::of_group(client, settings, &cluster, transfer).await
            };
            prepare.await.map_err(|failure| Failure {
                message: format!(
                    "{}\nmuster: nothing was changed; with --without-data, it starts on whatever data {} has, or empty",
                    failure.message,
                    hostname(&cluster, target)
                ),
                ..failure
            })?
        }
    };
    transfers.confirm(&cluster, &args.caution, args.data, args.consent)?;
    if !args.caution.print_or_verify_plan(async || Ok(transfers.add_to_plan(PlanPreview::default()))).await? {
        return Ok(());
    }
    transfers.apply(client).await?;
    if args.no_block {
        return Ok(());
    }
    let (_, failures) =
        transfers.follow(client, args.wait.map(|wait| Instant::now() + wait), args.caution.format()).await;
    failures.into_iter().next().map_or(Ok(()), |failure| Err(Failure::new(failure)))
}

/// Fails if the group of `unit` has come to its home without its data.
fn require_data_at_home(cluster: &ClusterView, unit: &UnitName) -> Result<(), Failure> {
    let mut homes =
        group_members(&cluster.units, unit).into_iter().filter_map(|member| cluster.homes.get(member));
    match homes.find_map(|home| Some((&home.hostname, &home.home_of_uncopied_data()?.hostname))) {
        Some((now, before)) => Err(Failure::new(format!(
            "{unit} is already on {now}, but came without its data, which is still on {before}; to copy it, run \
             `muster unit move {unit} --to {before} --without-data` and repeat this command"
        ))),
        None => Ok(()),
    }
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
