//! `muster unit cat` and `muster unit status`.

use std::collections::BTreeMap;

use futures_util::{StreamExt, stream};
use serde::Deserialize;
use serde_json::json;

use super::view::ClusterView;
use super::{combine_failures, names, source};
use crate::cli::terminal::say::{self, printable};
use crate::cli::terminal::this_machine;
use crate::cli::{Failure, Format};
use crate::client::{AgentClient, Client};
use crate::config::ClientSettings;
use crate::ids::{MachineId, UnitName};
use crate::model::failure::FailureHistory;
use crate::model::replicas;
use crate::model::unit::{DesiredUnitState, PartitionPolicy, ScheduleRecord, UnitRecord, UnitState};
use crate::registry;

pub(super) async fn cat(client: &Client, arguments: &[String]) -> Result<(), Failure> {
    let units = names::resolve(client, arguments).await?;
    let several = units.len() > 1;
    for unit in units {
        let stored = registry::read_record(client, &unit).await?;
        let record = stored.ok_or_else(|| source::unknown_unit_error(&unit))?.record;
        let text = registry::read_text(client, &unit, &record.hash).await?;
        if several {
            outln!("# {unit}");
        }
        say::data(&text)?;
        if !text.ends_with('\n') {
            outln!();
        }
    }
    Ok(())
}

const MAX_CONCURRENT_REQUESTS: usize = 32;

/// Exit status of `muster unit status` if a unit is not active, as in systemctl(1).
const NOT_ACTIVE_STATUS: u8 = 3;

pub(super) async fn status(
    client: &Client,
    settings: &ClientSettings,
    arguments: &[String],
    format: Format,
) -> Result<(), Failure> {
    let units = names::resolve(client, arguments).await?;
    let view = ClusterView::load(client).await?;
    let (units, unknown): (Vec<UnitName>, Vec<UnitName>) =
        units.into_iter().partition(|unit| is_known(&view, unit));
    let unknown = unknown.iter().map(source::unknown_unit_error).collect();
    // Show a template together with its replicas.
    let with_replicas = |unit: UnitName| {
        let instances =
            replicas::names(&unit, replica_count(&view, &unit).unwrap_or_default()).collect::<Vec<_>>();
        std::iter::once(unit).chain(instances)
    };
    let units: Vec<UnitName> = units.into_iter().flat_map(with_replicas).collect();
    if units.is_empty() {
        return combine_failures(unknown);
    }
    if format == Format::Json {
        let all: Vec<_> = units.iter().map(|unit| document(&view, unit)).collect();
        jsonln!(serde_json::to_string_pretty(&all).map_err(Failure::new)?);
    } else {
        let told = fetch_systemd_status(settings, &view, &units).await?;
        let blocks: Vec<String> = units.iter().map(|unit| format_status(&view, unit, &told)).collect();
        out!("{}", blocks.join("\n"));
    }
    combine_failures(unknown)?;
    if units.iter().all(|unit| replica_count(&view, unit).is_some() || is_active(&view, unit)) {
        Ok(())
    } else {
        Err(Failure::with_code(NOT_ACTIVE_STATUS, ""))
    }
}

/// systemd's status text per unit and machine.
type SystemdStatusTexts = BTreeMap<(UnitName, MachineId), String>;

/// Fetches systemd's status text from the agents that host the units and have an address.
async fn fetch_systemd_status(
    settings: &ClientSettings,
    view: &ClusterView,
    units: &[UnitName],
) -> Result<SystemdStatusTexts, Failure> {
    let here = this_machine::or_local_id(None).ok();
    let agents = AgentClient::new(settings, &view.machines, here).map_err(Failure::new)?;
    let homes = |unit: &UnitName| {
        let machines = view.states.get(unit).into_iter().flat_map(|states| states.keys().cloned());
        machines.map(|machine| (unit.clone(), machine)).collect::<Vec<_>>()
    };
    let homes = units.iter().flat_map(homes).filter(|(_, machine)| agents.has_address(machine));
    let ask = async |(unit, machine): (UnitName, MachineId)| {
        let ask = async {
            let answer =
                agents.get(&machine, "status", &[("unit", unit.to_string())]).await?.read_to_end().await?;
            serde_json::from_str::<AgentStatusText>(&answer).map_err(|error| error.to_string())
        };
        let text = match ask.await {
            Ok(status) => status.text.lines().map(|line| printable(line) + "\n").collect(),
            // Not fatal: the state from the store is still printed.
            Err(why) => printable(&format!("{} does not say more: {why}", view.name(&machine))) + "\n",
        };
        ((unit, machine), text)
    };
    Ok(stream::iter(homes).map(ask).buffer_unordered(MAX_CONCURRENT_REQUESTS).collect().await)
}

/// Response of an agent's `status` route.
#[derive(Deserialize)]
struct AgentStatusText {
    text: String,
}

fn replica_count(view: &ClusterView, unit: &UnitName) -> Option<u32> {
    replicas::count(unit, view.units.get(unit)?)
}

/// Whether a unit runs somewhere, and has failed nowhere.
fn is_active(view: &ClusterView, unit: &UnitName) -> bool {
    let states = || view.states.get(unit).into_iter().flat_map(|states| states.values());
    states().any(|state| matches!(state.active.as_str(), "active" | "reloading"))
        && states().all(|state| state.active != "failed")
}

fn is_known(view: &ClusterView, unit: &UnitName) -> bool {
    view.units.contains_key(unit) || view.states.contains_key(unit) || view.unreadable.contains_key(unit)
}

fn document(view: &ClusterView, unit: &UnitName) -> serde_json::Value {
    json!({
        "unit": unit,
        "record": view.units.get(unit),
        "schedule": view.schedule.get(unit),
        "states": view.states.get(unit),
        "error": view.unreadable.get(unit),
    })
}

fn format_status(view: &ClusterView, unit: &UnitName, told: &SystemdStatusTexts) -> String {
    let mut lines = vec![unit.to_string()];
    let mut say = |name: &str, text: String| lines.push(format!("  {name:<10}{}", printable(&text)));
    if let Some(error) = view.unreadable.get(unit) {
        say("Error:", error.clone());
    }
    match view.units.get(unit) {
        Some(record) => {
            say("Desired:", format!("{} (request {})", record.desired, record.generation));
            say("Text:", record.hash.chars().take(7).collect());
            let partition =
                (record.partition == PartitionPolicy::Stop).then(|| "OnPartition=stop".to_string());
            for (line, option) in record.options.lines().into_iter().chain(partition).enumerate() {
                say(if line == 0 { "Options:" } else { "" }, option);
            }
            match view.schedule.get(unit) {
                _ if record.options.global => say("Placed:", "on every machine that may run it".into()),
                Some(placement) => {
                    let at = placement.machine.as_ref().map_or("nowhere".into(), |id| view.name(id));
                    let (since, generation) = (&placement.since, placement.generation);
                    say("Placed:", format!("{at} since {since} (generation {generation})"));
                    say("Reason:", placement.reason.clone());
                    let failures = failures(view, unit, record, placement);
                    if failures.count > 1 || !placement.failures.is_none() {
                        say("Failures:", format_failures(view, &failures));
                    }
                }
                None if unit.is_template() => {
                    if let Some(count) = replicas::count(unit, record) {
                        say("Replicas:", count.to_string());
                    }
                }
                None if record.desired > DesiredUnitState::Inactive => say("Placed:", "not yet".into()),
                None => {}
            }
        }
        None => say("Desired:", "nothing: it was destroyed".into()),
    }
    let mut more = Vec::new();
    for (id, state) in view.states.get(unit).into_iter().flatten() {
        say("Machine:", format!("{}: {}", view.name(id), format_state(state)));
        state.drift.iter().for_each(|drift| say("Drift:", drift.clone()));
        if !state.problem.is_empty() {
            say("Problem:", state.problem.clone());
        }
        match told.get(&(unit.clone(), id.clone())) {
            Some(text) => more.push(text.trim_end().to_string()),
            None => state.log.iter().for_each(|line| say("", line.clone())),
        }
    }
    for text in more {
        lines.extend([String::new(), text]);
    }
    lines.push(String::new());
    lines.join("\n")
}

/// Returns a unit's consecutive failures. The placement records only retried failures, so a current failure is added.
fn failures(
    view: &ClusterView,
    unit: &UnitName,
    record: &UnitRecord,
    placement: &ScheduleRecord,
) -> FailureHistory {
    let known = placement.failures.clone();
    let state = |id: &MachineId| view.states.get(unit)?.get(id);
    let is_last = |state: &UnitState| state.active == "failed" && state.generation == placement.generation;
    match placement.machine.as_ref().filter(|id| state(id).is_some_and(is_last)) {
        Some(id) => known.with_failure_on(record.generation, id),
        None => known,
    }
}

fn format_failures(view: &ClusterView, failures: &FailureHistory) -> String {
    let on: Vec<String> = failures.on.iter().map(|id| view.name(id)).collect();
    format!("{} in a row, on {}", failures.count, on.join(", "))
}

fn format_state(state: &UnitState) -> String {
    let mut text = format!("{} ({})", state.active, state.sub);
    if !state.since.is_empty() {
        text.push_str(&format!(" since {}", state.since));
    }
    if let Some(pid) = state.main_pid {
        text.push_str(&format!(", main PID {pid}"));
    }
    if state.active == "failed" && !state.result.is_empty() {
        text.push_str(&format!(", result: {}", state.result));
    }
    text
}
