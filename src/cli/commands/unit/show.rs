//! `muster unit cat` and `muster unit status`.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt, stream};
use serde_json::json;

use muster_base::clock::wall_time;
use muster_base::ids::{MachineId, UnitName};
use muster_client::{AgentClient, Client};
use muster_cluster::view::conditions::condition_state;
use muster_cluster::view::placement_notes::{describe_group, describe_transfer};
use muster_cluster::view::{job_status, update_status};
use muster_cluster::{ALL_RECORDS, ClusterView, Scope};
use muster_config::ClientSettings;
use muster_model::options::failure::FailureHistory;
use muster_model::records::unit::{
    DesiredUnitState, PartitionPolicy, PlacementRecord, UnitRecord, UnitState,
};
use muster_model::replicas;
use muster_ops as ops;
use muster_ops::OpsError;
use muster_status::problems::{ProblemKind, unit_problems};

use super::{adopt, combine_failures, names};
use crate::terminal::brief::MAX_LISTED_REPLICAS;
use crate::terminal::say::{self, strip_controls};
use crate::terminal::{screen, this_machine};
use crate::{Failure, Format};

pub(super) async fn print_unit_files(client: &Client, arguments: &[String]) -> Result<(), Failure> {
    let units = names::resolve_units(client, arguments).await?;
    let several = units.len() > 1;
    for unit in units {
        let stored = ops::read_record(client, &unit).await?;
        let record = stored.ok_or_else(|| OpsError::UnknownUnit(unit.clone()))?.record;
        let text = ops::read_stored_unit_file(client, &unit, &record.hash).await?;
        if several {
            outln!("# {unit}");
        }
        say::print_data(&text)?;
        if !text.ends_with('\n') {
            outln!();
        }
    }
    Ok(())
}

const MAX_CONCURRENT_REQUESTS: usize = 32;

/// Number of replicas in trouble that a summary shows in full.
const MAX_DETAILED_REPLICAS: usize = 3;

/// Exit status of `muster unit status` if a unit is not active, as in systemctl(1).
const NOT_ACTIVE_EXIT_STATUS: u8 = 3;

pub(super) async fn print_unit_status(
    client: &Client,
    settings: &ClientSettings,
    arguments: &[String],
    shows_all: bool,
    format: Format,
) -> Result<(), Failure> {
    let units = names::resolve_units(client, arguments).await?;
    let view = ClusterView::load_from(client, ALL_RECORDS, Scope::units(&units)).await?;
    let (named, unknown): (Vec<UnitName>, Vec<UnitName>) =
        units.into_iter().partition(|unit| view.is_cluster_unit(unit) || is_adopted_only(&view, unit));
    let unknown = unknown.iter().map(|unit| OpsError::UnknownUnit(unit.clone()).into()).collect();
    // Show a template together with its replicas.
    let with_replicas = |unit: UnitName| {
        let instances = replicas::instance_names(&unit, replica_count(&view, &unit).unwrap_or_default())
            .collect::<Vec<_>>();
        std::iter::once(unit).chain(instances)
    };
    let units: Vec<UnitName> = named.iter().cloned().flat_map(with_replicas).collect();
    if units.is_empty() {
        return combine_failures(unknown);
    }
    if format == Format::Json {
        let all: Vec<_> = units.iter().map(|unit| unit_status_json(&view, unit)).collect();
        jsonln!(serde_json::to_string_pretty(&all)?);
    } else {
        let (mut shown, is_brief) = (units.clone(), !shows_all && screen::usable_width().is_some());
        let summaries =
            if is_brief { summarize_replicas(&view, &mut shown, &named) } else { BTreeMap::new() };
        let systemd_texts = fetch_systemd_status(settings, &view, &shown).await?;
        let block = |unit| {
            format_status(&view, unit, &systemd_texts) + summaries.get(unit).map_or("", String::as_str)
        };
        let blocks: Vec<String> = shown.iter().map(block).collect();
        out!("{}", blocks.join("\n"));
    }
    combine_failures(unknown)?;
    if units.iter().all(|unit| {
        replica_count(&view, unit).is_some()
            || unit.is_template() && units.iter().any(|instance| instance.template().as_ref() == Some(unit))
            || is_active(&view, unit)
            || job_status::is_healthy_job(&view, unit)
    }) {
        Ok(())
    } else {
        Err(Failure::with_code(NOT_ACTIVE_EXIT_STATUS, ""))
    }
}

/// systemd's status text per unit and machine.
type SystemdStatusTexts = BTreeMap<(UnitName, MachineId), String>;

/// Fetches systemd's status text for each unit from the agents on its machines. Skips agents without a known API
/// address.
async fn fetch_systemd_status(
    settings: &ClientSettings,
    view: &ClusterView,
    units: &[UnitName],
) -> Result<SystemdStatusTexts, Failure> {
    let local_id = this_machine::machine_id_or_local(None).ok();
    let agents = AgentClient::new(settings, view.machine_infos(), local_id)?;
    let mut units_by_machine: BTreeMap<&MachineId, Vec<UnitName>> = BTreeMap::new();
    for unit in units {
        let machines = view.states_of(unit).map(|(id, _)| id);
        let machines = machines.chain(view.adoptions_of(unit).map(|adopted| &adopted.machine));
        for machine in machines.filter(|machine| agents.has_address(machine)) {
            units_by_machine.entry(machine).or_default().push(unit.clone());
        }
    }
    let fetch = async |(machine, units): (&MachineId, Vec<UnitName>)| {
        let printable = |(unit, text): (UnitName, Result<String, String>)| {
            // An error is not fatal: the state from the store is still printed.
            let text = text.unwrap_or_else(|reason| {
                format!(
                    "cannot get the systemd status from {}: {}",
                    view.machine_name(machine),
                    strip_controls(&reason)
                )
            });
            ((unit, machine.clone()), text.lines().map(|line| strip_controls(line) + "\n").collect())
        };
        stream::iter(Vec::from_iter(agents.status_texts(machine, &units).await.into_iter().map(printable)))
    };
    Ok(stream::iter(units_by_machine)
        .map(fetch)
        .buffer_unordered(MAX_CONCURRENT_REQUESTS)
        .flatten()
        .collect()
        .await)
}

/// Removes from `units` the replicas of large templates, but for a few that are in trouble. Returns a summary for each
/// such template. Replicas that were `named` stay.
fn summarize_replicas(
    view: &ClusterView,
    units: &mut Vec<UnitName>,
    named: &[UnitName],
) -> BTreeMap<UnitName, String> {
    let mut summaries = BTreeMap::new();
    for template in named {
        let Some(count) = replica_count(view, template).filter(|count| *count as usize > MAX_LISTED_REPLICAS)
        else {
            continue;
        };
        let is_launched =
            view.units.get(template).is_some_and(|record| record.desired == DesiredUnitState::Launched);
        let mut counts: BTreeMap<String, usize> = BTreeMap::new();
        let (mut hidden, mut troubled) = (BTreeSet::new(), 0);
        for replica in replicas::instance_names(template, count) {
            let (machine, is_fine) = (view.machine_running_unit(&replica), is_active(view, &replica));
            if let Some(machine) = machine.filter(|_| is_fine) {
                *counts.entry(view.machine_name(machine)).or_default() += 1;
            }
            let is_troubled =
                !is_fine && (is_launched || !unit_problems(view, &replica, wall_time()).is_empty());
            troubled += usize::from(is_troubled);
            if !is_troubled || troubled > MAX_DETAILED_REPLICAS {
                hidden.insert(replica);
            }
        }
        units.retain(|unit| !hidden.contains(unit) || named.contains(unit));
        let mut text = format!("  Running:  {} of {count}", counts.values().sum::<usize>());
        if counts.len() > MAX_LISTED_REPLICAS {
            text += &format!(", on {} machines", counts.len());
        } else if !counts.is_empty() {
            let counts =
                Vec::from_iter(counts.iter().map(|(machine, count)| format!("{count} on {machine}")));
            text += &format!(": {}", strip_controls(&counts.join(", ")));
        }
        let shown = match troubled {
            0 => String::new(),
            1..=MAX_DETAILED_REPLICAS => format!("{troubled} in trouble, see below; "),
            _ => format!("{troubled} in trouble, see the first {MAX_DETAILED_REPLICAS} below; "),
        };
        summaries.insert(
            template.clone(),
            format!("{text}\n  Details:  {shown}`muster unit status --all {template}` shows all\n"),
        );
    }
    summaries
}

fn replica_count(view: &ClusterView, unit: &UnitName) -> Option<u32> {
    replicas::count(unit, view.units.get(unit)?)
}

/// Returns whether the unit is running on at least one machine and is not failed, unhealthy or restarting on any.
/// An adopted unit must be healthy on all its machines.
fn is_active(view: &ClusterView, unit: &UnitName) -> bool {
    if is_adopted_only(view, unit) {
        return view.adoptions_of(unit).all(|adopted| adopted.is_healthy());
    }
    let states = || view.states_of(unit).map(|(_, state)| state);
    let is_down = |kind| matches!(kind, ProblemKind::UnitUnhealthy | ProblemKind::UnitRestarting);
    !unit_problems(view, unit, wall_time()).iter().any(|problem| is_down(problem.kind))
        && states().any(|state| state.active.is_running())
        && states().all(|state| !state.active.is_failed())
}

fn is_adopted_only(view: &ClusterView, unit: &UnitName) -> bool {
    !view.is_cluster_unit(unit) && view.adoptions_of(unit).next().is_some()
}

fn format_adopted_status(view: &ClusterView, unit: &UnitName, systemd_texts: &SystemdStatusTexts) -> String {
    let (mut text, mut details) = (format!("{unit}\n  Desired:  none (adopted)\n"), String::new());
    let mut add_line = |name: &str, value: &str| text += &format!("  {name:<10}{}\n", strip_controls(value));
    for adopted in view.adoptions_of(unit) {
        let state = adopted.report.as_ref().map_or("unknown".into(), |report| format_state(&report.state));
        add_line("Machine:", &format!("{}: {state}", view.machine_name(&adopted.machine)));
        if let Some(options) = adopted.record.as_ref().map(adopt::format_options).filter(|it| !it.is_empty())
        {
            add_line("Options:", &options);
        }
        if let Some(status) = systemd_texts.get(&(unit.clone(), adopted.machine.clone())) {
            details += &format!("\nOn {}:\n{}\n", view.machine_name(&adopted.machine), status.trim_end());
        }
    }
    problem_lines(view, unit).into_iter().for_each(|(name, text)| add_line(name, &text));
    text + &details
}

fn problem_lines(view: &ClusterView, unit: &UnitName) -> Vec<(&'static str, String)> {
    let problems = unit_problems(view, unit, wall_time());
    let next = problems
        .first()
        .map(|problem| ("Next:", problem.command.clone()))
        .filter(|(_, command)| !command.is_empty());
    problems.iter().map(|problem| ("Problem:", problem.text_with_time())).chain(next).collect()
}

fn unit_status_json(view: &ClusterView, unit: &UnitName) -> serde_json::Value {
    json!({
        "unit": unit,
        "record": view.units.get(unit),
        "schedule": view.placements.get(unit),
        "home": view.snapshot.homes.valid(unit),
        "move": view.snapshot.transfer_of(unit),
        "states": Some(BTreeMap::from_iter(view.states_of(unit))).filter(|states| !states.is_empty()),
        "error": view.snapshot.unit_error(unit).map(ToString::to_string),
        "problems": unit_problems(view, unit, wall_time()),
        "adopted": view.adoptions_of(unit).map(adopt::to_json).collect::<Vec<_>>(),
    })
}

fn format_status(view: &ClusterView, unit: &UnitName, systemd_texts: &SystemdStatusTexts) -> String {
    if is_adopted_only(view, unit) {
        return format_adopted_status(view, unit, systemd_texts);
    }
    let mut lines = vec![unit.to_string()];
    let mut add_line =
        |name: &str, text: String| lines.push(format!("  {name:<10}{}", strip_controls(&text)));
    if let Some(error) = view.snapshot.unit_error(unit) {
        add_line("Error:", error.to_string());
    }
    let problems = problem_lines(view, unit);
    problems.iter().for_each(|(name, text)| add_line(name, text.clone()));
    match view.units.get(unit) {
        Some(record) => {
            add_line("Desired:", format!("{} (request {})", record.desired, record.generation));
            add_line("Hash:", record.hash.chars().take(7).collect());
            let mut options = record.options.to_unit_file_lines();
            options.extend((record.on_partition == PartitionPolicy::Stop).then(|| "OnPartition=stop".into()));
            for (line, option) in options.into_iter().enumerate() {
                add_line(if line == 0 { "Options:" } else { "" }, option);
            }
            describe_group(&view.units, unit).into_iter().for_each(|names| add_line("Group:", names));
            if let Some(home) = view.snapshot.homes.valid(unit) {
                add_line("Home:", format!("{}/{}", home.hostname, home.machine.short()));
            }
            describe_transfer(view, unit).into_iter().for_each(|text| add_line("Move:", text));
            match view.placements.get(unit) {
                _ if record.options.global => add_line("Placed:", "on every eligible machine".into()),
                Some(placement) => {
                    let location =
                        placement.machine.as_ref().map_or("nowhere".into(), |id| view.machine_name(id));
                    let (since, generation) = (&placement.since, placement.generation);
                    add_line("Placed:", format!("{location} since {since} (generation {generation})"));
                    add_line("Reason:", placement.reason.clone());
                    let failures = failure_history(view, unit, record, placement);
                    if failures.count > 1 || !placement.failures.is_none() {
                        add_line("Failures:", format_failures(view, &failures));
                    }
                }
                None if unit.is_template() => {
                    if let Some(count) = replicas::count(unit, record) {
                        add_line("Replicas:", count.to_string());
                    }
                }
                None if record.desired > DesiredUnitState::Inactive => add_line("Placed:", "not yet".into()),
                None => {}
            }
        }
        None => add_line("Desired:", "none (destroyed)".into()),
    }
    update_status::status_lines(view, unit).into_iter().for_each(|(name, text)| add_line(name, text));
    job_status::status_lines(view, unit).into_iter().for_each(|(name, text)| add_line(name, text));
    let mut status_texts = Vec::new();
    for (id, state) in view.states_of(unit) {
        add_line("Machine:", format!("{}: {}", view.machine_name(id), format_state(state)));
        condition_state(view, unit, id).into_iter().for_each(|it| add_line("Follows:", it.to_string()));
        state.drift.iter().for_each(|drift| add_line("Drift:", drift.clone()));
        if !state.error.is_empty() && !problems.iter().any(|(_, text)| text.contains(&state.error)) {
            add_line("Problem:", state.error.clone());
        }
        match systemd_texts.get(&(unit.clone(), id.clone())) {
            Some(text) => status_texts.push(text.trim_end().to_string()),
            None => state.log.iter().for_each(|line| add_line("", line.clone())),
        }
    }
    lines.extend(status_texts.into_iter().flat_map(|text| [String::new(), text]));
    lines.push(String::new());
    lines.join("\n")
}

/// Returns a unit's consecutive failures. The placement record lists only the failures that the scheduler has already
/// retried, so the latest failure is added from the state that the machine reports.
fn failure_history(
    view: &ClusterView,
    unit: &UnitName,
    record: &UnitRecord,
    placement: &PlacementRecord,
) -> FailureHistory {
    let recorded = placement.failures.clone();
    let state = |id: &MachineId| view.state(unit, id);
    let is_last = |state: &UnitState| state.active.is_failed() && state.generation == placement.generation;
    match placement.machine.as_ref().filter(|id| state(id).is_some_and(is_last)) {
        Some(id) => recorded.with_failure_on(record.generation, id),
        None => recorded,
    }
}

fn format_failures(view: &ClusterView, failures: &FailureHistory) -> String {
    let machines: Vec<String> = failures.machines.iter().map(|id| view.machine_name(id)).collect();
    format!("{} in a row, on {}", failures.count, machines.join(", "))
}

fn format_state(state: &UnitState) -> String {
    let mut text = format!("{} ({})", state.active, state.sub);
    if !state.since.is_empty() {
        text.push_str(&format!(" since {}", state.since));
    }
    if let Some(pid) = state.main_pid {
        text.push_str(&format!(", main PID {pid}"));
    }
    if let Some(check) = state.failing_check.as_ref().filter(|check| check.starting) {
        text.push_str(&format!(", starting: check {}", check.error));
    }
    if state.active.is_failed() && !state.result.is_empty() {
        text.push_str(&format!(", result: {}", state.result));
    }
    text
}
