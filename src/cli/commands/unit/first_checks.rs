//! Waits until the units that have a new file pass their health checks, or have at least survived their start.

use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};

use muster_base::ids::{MachineId, UnitName};
use muster_client::{AgentClient, Client};
use muster_cluster::{ALL_RECORDS, ClusterView, Health, LiveClusterView, PortState};
use muster_config::ClientSettings;
use muster_model::records::unit::UnitRecord;
use muster_model::replicas;
use muster_ops::is_updated_in_steps;
use muster_status::logs::read_last_lines;
use muster_status::readiness::{Readiness, new_copies};

use crate::Failure;
use crate::commands::unit::wait::{DEFAULT_TIMEOUT, interrupted};
use crate::commands::unit::{WaitArgs, combine_failures};
use crate::terminal::status_lines::StatusLines;
use crate::terminal::this_machine;

/// Time for which a process must go on after its first passing check. Another program that holds the unit's port can
/// pass that check too, while the unit is about to fail.
const MIN_HEALTHY_TIME: Duration = Duration::from_secs(3);

/// Time after which a service without a check has had its chance to fail.
const EARLY_EXIT_TIME: Duration = Duration::from_secs(1);

/// Number of failed copies whose last lines are shown.
const MAX_LOG_EXCERPTS: usize = 3;

const NO_BLOCK_ADVICE: &str = "the files are applied; if a check needs a later step, such as a migration, pass --no-block to skip this wait";

type ReadinessByCopy = Vec<((UnitName, MachineId), Readiness)>;

/// Fails unless the new copies of the `changed` units work. A unit whose file was replaced in steps has been judged already,
/// but such an update accepts copies that do not serve if the replaced ones did not either.
pub(super) async fn wait_for_new_copies(
    client: &Client,
    settings: &ClientSettings,
    changed: &[(&UnitName, &UnitRecord)],
    before: &ClusterView,
    wait_args: WaitArgs,
) -> Result<(), Failure> {
    // The view is empty for a user who may read only some units.
    if before.machines.is_empty() {
        return Ok(());
    }
    let is_judged = |(unit, new): &&(&UnitName, &UnitRecord)| {
        let accepts_clients = |copy: &UnitName| {
            let mut machines = before.states_of(copy).map(|(id, _)| id);
            machines.all(|id| {
                let status = before.snapshot.copy_status(copy, id, before.units.get(copy));
                status.port == PortState::Open && status.health.is_serving()
            })
        };
        let stored = before.snapshot.units.valid(*unit).filter(|stored| stored.hash != new.hash);
        stored.is_some_and(|stored| is_updated_in_steps(unit, stored, new))
            && replicas::copies(unit, before.units.get(*unit), |_| false).iter().all(accepts_clients)
    };
    let [checked, unchecked] = [true, false].map(|has_check| {
        let units = changed.iter().filter(|it| it.1.options.has_health_check == has_check && !is_judged(it));
        Vec::from_iter(units.map(|(unit, _)| (*unit).clone()))
    });
    wait_for_first_checks(client, settings, checked, before, wait_args).await?;
    require_no_early_exit(client, settings, &unchecked, before, wait_args).await
}

/// Fails if a new process of `units` fails at once. systemd calls a simple service active before it runs its program.
async fn require_no_early_exit(
    client: &Client,
    settings: &ClientSettings,
    units: &[UnitName],
    before: &ClusterView,
    wait_args: WaitArgs,
) -> Result<(), Failure> {
    if wait_args.no_block || units.is_empty() {
        return Ok(());
    }
    let copies =
        |view: &ClusterView| Vec::from_iter(units.iter().flat_map(|unit| new_copies(before, view, unit)));
    if copies(&ClusterView::load(client).await?).is_empty() {
        return Ok(());
    }
    sleep(EARLY_EXIT_TIME).await;
    let view = ClusterView::load(client).await?;
    let failed = copies(&view).into_iter().filter_map(|(copy, _)| {
        let state = view.state(&copy.0, &copy.1)?;
        let restarts_before = before.state(&copy.0, &copy.1).map(|old| old.restarts);
        let has_crashed = state.restarts > 0 && restarts_before != Some(state.restarts);
        let text = format!("has exited right after its start on {}", view.machine_name(&copy.1));
        (has_crashed || Health::of_report(state).has_failed()).then_some((copy, Readiness::Failed(text)))
    });
    report_failures(settings, &view, failed.collect(), None).await
}

/// Does nothing with `--no-block`. Without `--wait`, a longer start period extends the default timeout.
async fn wait_for_first_checks(
    client: &Client,
    settings: &ClientSettings,
    units: Vec<UnitName>,
    before: &ClusterView,
    wait_args: WaitArgs,
) -> Result<(), Failure> {
    if wait_args.no_block || units.is_empty() {
        return Ok(());
    }
    let (mut live, mut lines) = (LiveClusterView::with_directories(client, ALL_RECORDS), StatusLines::new());
    let deadline = Instant::now() + wait_args.wait.unwrap_or(DEFAULT_TIMEOUT);
    let (mut copies, mut changed_at) = (ReadinessByCopy::new(), Instant::now());
    let view = loop {
        let (view, now) = (live.view(), Instant::now());
        let mut wake = Some(deadline).filter(|deadline| *deadline > now);
        if let Some(view) = view {
            let judged: ReadinessByCopy =
                units.iter().flat_map(|unit| new_copies(before, &view, unit)).collect();
            if judged != copies {
                (copies, changed_at) = (judged, now);
            }
            let any =
                |is_such: fn(&Readiness) -> bool| copies.iter().any(|(_, readiness)| is_such(readiness));
            let is_undecided = any(|copy| matches!(copy, Readiness::WarmingUp(_) | Readiness::Pending(_)));
            let may_overrun = wait_args.wait.is_none() && any(|copy| matches!(copy, Readiness::WarmingUp(_)));
            if !is_undecided
                && any(|copy| matches!(copy, Readiness::Ready { .. }))
                && now < changed_at + MIN_HEALTHY_TIME
            {
                wake = Some(changed_at + MIN_HEALTHY_TIME);
            } else if !is_undecided || wake.is_none() && !may_overrun {
                break view;
            }
            lines.show(
                copies.iter().filter_map(|((unit, _), copy)| Some(format!("{unit} {}", unready_text(copy)?))),
            );
        } else if wake.is_none() {
            return Err(Failure::new("timed out waiting for the health checks: no response from the store"));
        }
        tokio::select! {
            () = live.changed() => {}
            () = sleep_until(wake.unwrap_or(now)), if wake.is_some() => {}
            _ = tokio::signal::ctrl_c() => return Err(interrupted(units.iter())),
        }
    };
    lines.clear();
    for unit in &units {
        let own = new_copies(before, &view, unit);
        if !own.is_empty() && own.iter().all(|(_, copy)| unready_text(copy).is_none()) {
            outln!("{unit}: healthy");
        }
    }
    let fails_check = |((unit, id), readiness): &((UnitName, MachineId), Readiness)| {
        let state = view.state(unit, id);
        unready_text(readiness).is_some() && state.is_some_and(|state| state.failing_check.is_some())
    };
    let advice = copies.iter().any(fails_check).then_some(NO_BLOCK_ADVICE);
    report_failures(settings, &view, copies, advice).await
}

fn unready_text(readiness: &Readiness) -> Option<&str> {
    match readiness {
        Readiness::Ready { .. } => None,
        Readiness::WarmingUp(text) | Readiness::Pending(text) | Readiness::Failed(text) => Some(text),
    }
}

async fn report_failures(
    settings: &ClientSettings,
    view: &ClusterView,
    copies: ReadinessByCopy,
    advice: Option<&str>,
) -> Result<(), Failure> {
    let mut failures = Vec::new();
    for (copy, readiness) in copies {
        let Some(text) = unready_text(&readiness) else { continue };
        let label = if matches!(readiness, Readiness::Failed(_)) { "" } else { "timed out: " };
        let mut message = format!("{label}{} {text}", copy.0);
        if failures.len() < MAX_LOG_EXCERPTS {
            let agents = AgentClient::new(
                settings,
                view.machine_infos(),
                this_machine::machine_id_or_local(None).ok(),
            )?;
            message += &format!("; {}", read_last_lines(&agents, view, copy, None).await);
        }
        failures.push(Failure::new(message));
    }
    failures.extend(advice.map(Failure::new));
    combine_failures(failures)
}
