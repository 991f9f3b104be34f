//! Waits until the units that have a new file pass their health checks, or have at least survived their start.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use muster_base::ids::{MachineId, UnitName};
use muster_client::{AgentClient, Client};
use muster_cluster::{ALL_RECORDS, ClusterView, HealthTimer, LiveClusterView, PortState};
use muster_config::ClientSettings;
use muster_model::options::update_policy::DEFAULT_HEALTHY_TIME;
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
    let units = changed.iter().filter(|it| !is_judged(it)).map(|(unit, _)| (*unit).clone());
    wait_for_first_checks(client, settings, units.collect(), before, wait_args).await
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
    let (began, mut timers) = (Instant::now(), BTreeMap::<_, HealthTimer>::new());
    let has_check = |view: &ClusterView, unit: &UnitName| {
        view.units.get(unit).is_some_and(|it| it.options.has_health_check)
    };
    let (view, copies) = loop {
        let (view, now) = (live.view(), Instant::now());
        let mut wake = Some(deadline).filter(|deadline| *deadline > now);
        if let Some(view) = view {
            let copies =
                ReadinessByCopy::from_iter(units.iter().flat_map(|unit| new_copies(before, &view, unit)));
            // Another program that holds the unit's port can pass its check too, while the unit is about to fail.
            let time_left = copies.iter().filter_map(|(copy, readiness)| {
                let pid = if let Readiness::Ready { pid } = readiness { Some(*pid) } else { None };
                let timer = timers.entry(copy.clone()).or_default();
                let time = timer.observe(pid.is_some(), pid.flatten(), now - began)?;
                let needed = if has_check(&view, &copy.0) { DEFAULT_HEALTHY_TIME } else { EARLY_EXIT_TIME };
                Some(needed.saturating_sub(time))
            });
            let time_left = time_left.max().unwrap_or_default();
            let any =
                |is_such: fn(&Readiness) -> bool| copies.iter().any(|(_, readiness)| is_such(readiness));
            let is_undecided = any(|copy| matches!(copy, Readiness::WarmingUp(_) | Readiness::Pending(_)));
            let may_overrun = wait_args.wait.is_none() && any(|copy| matches!(copy, Readiness::WarmingUp(_)));
            if !is_undecided && !time_left.is_zero() {
                wake = Some(now + time_left);
            } else if !is_undecided || wake.is_none() && !may_overrun {
                break (view, copies);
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
    for unit in units.iter().filter(|unit| has_check(&view, unit)) {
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
