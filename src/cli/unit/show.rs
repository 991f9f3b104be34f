//! `muster unit cat` and `muster unit status`.

use std::collections::BTreeMap;

use futures_util::{StreamExt, stream};
use serde::Deserialize;
use serde_json::json;

use super::view::View;
use super::{names, source, summary};
use crate::cli::terminal::say::{self, printable};
use crate::cli::terminal::this_machine;
use crate::cli::{Failure, Format};
use crate::client::{Agents, Client};
use crate::config::ClientSettings;
use crate::ids::{MachineId, UnitName};
use crate::model::failure::Failures;
use crate::model::replicas;
use crate::model::unit::{Desired, Partition, ScheduleRecord, UnitRecord, UnitState};
use crate::registry;

pub(super) async fn cat(client: &Client, arguments: &[String]) -> Result<(), Failure> {
    let units = names::known(client, arguments).await?;
    let several = units.len() > 1;
    for unit in units {
        let stored = registry::stored(client, &unit).await?;
        let record = stored.ok_or_else(|| source::not_known(&unit))?.record;
        let text = registry::text(client, &unit, &record.hash).await?;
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

/// How many machines are asked at a time.
const AT_A_TIME: usize = 32;

/// Exit status of `muster unit status` when not all of the units run, as systemctl(1) has it.
const NOT_ACTIVE: u8 = 3;

pub(super) async fn status(
    client: &Client,
    settings: &ClientSettings,
    arguments: &[String],
    format: Format,
) -> Result<(), Failure> {
    let units = names::known(client, arguments).await?;
    let view = View::load(client).await?;
    let (units, unknown): (Vec<UnitName>, Vec<UnitName>) =
        units.into_iter().partition(|unit| is_known(&view, unit));
    let unknown = unknown.iter().map(source::not_known).collect();
    // With a template all that it stands for.
    let with_replicas = |unit: UnitName| {
        let instances = replicas::names(&unit, count(&view, &unit).unwrap_or_default()).collect::<Vec<_>>();
        std::iter::once(unit).chain(instances)
    };
    let units: Vec<UnitName> = units.into_iter().flat_map(with_replicas).collect();
    if units.is_empty() {
        return summary(unknown);
    }
    if format == Format::Json {
        let all: Vec<_> = units.iter().map(|unit| document(&view, unit)).collect();
        jsonln!(serde_json::to_string_pretty(&all).map_err(Failure::new)?);
    } else {
        let told = told(settings, &view, &units).await?;
        let blocks: Vec<String> = units.iter().map(|unit| block(&view, unit, &told)).collect();
        out!("{}", blocks.join("\n"));
    }
    summary(unknown)?;
    if units.iter().all(|unit| count(&view, unit).is_some() || is_active(&view, unit)) {
        Ok(())
    } else {
        Err(Failure::with_code(NOT_ACTIVE, ""))
    }
}

/// What the systemd of a unit's machine says of it, for people.
type Told = BTreeMap<(UnitName, MachineId), String>;

/// Asks the machines where the units are, as far as they can be asked from here.
async fn told(settings: &ClientSettings, view: &View, units: &[UnitName]) -> Result<Told, Failure> {
    let here = this_machine::or_this(None).ok();
    let agents = Agents::new(settings, &view.machines, here).map_err(Failure::new)?;
    let homes = |unit: &UnitName| {
        let machines = view.states.get(unit).into_iter().flat_map(|states| states.keys().cloned());
        machines.map(|machine| (unit.clone(), machine)).collect::<Vec<_>>()
    };
    let homes = units.iter().flat_map(homes).filter(|(_, machine)| agents.can_ask(machine));
    let ask = async |(unit, machine): (UnitName, MachineId)| {
        let ask = async {
            let answer = agents.get(&machine, "status", &[("unit", unit.to_string())]).await?.rest().await?;
            serde_json::from_str::<Status>(&answer).map_err(|error| error.to_string())
        };
        let text = match ask.await {
            Ok(status) => status.text.lines().map(|line| printable(line) + "\n").collect(),
            // What the store knows is told all the same.
            Err(why) => printable(&format!("{} does not say more: {why}", view.name(&machine))) + "\n",
        };
        ((unit, machine), text)
    };
    Ok(stream::iter(homes).map(ask).buffer_unordered(AT_A_TIME).collect().await)
}

/// An agent's answer.
#[derive(Deserialize)]
struct Status {
    text: String,
}

/// How many replicas a template stands for.
fn count(view: &View, unit: &UnitName) -> Option<u32> {
    replicas::count(unit, view.units.get(unit)?)
}

/// Whether a unit runs somewhere, and has failed nowhere.
fn is_active(view: &View, unit: &UnitName) -> bool {
    let states = || view.states.get(unit).into_iter().flat_map(|states| states.values());
    states().any(|state| matches!(state.active.as_str(), "active" | "reloading"))
        && states().all(|state| state.active != "failed")
}

fn is_known(view: &View, unit: &UnitName) -> bool {
    view.units.contains_key(unit) || view.states.contains_key(unit) || view.unreadable.contains_key(unit)
}

fn document(view: &View, unit: &UnitName) -> serde_json::Value {
    json!({
        "unit": unit,
        "record": view.units.get(unit),
        "schedule": view.schedule.get(unit),
        "states": view.states.get(unit),
        "error": view.unreadable.get(unit),
    })
}

fn block(view: &View, unit: &UnitName, told: &Told) -> String {
    let mut lines = vec![unit.to_string()];
    let mut say = |name: &str, text: String| lines.push(format!("  {name:<10}{}", printable(&text)));
    if let Some(error) = view.unreadable.get(unit) {
        say("Error:", error.clone());
    }
    match view.units.get(unit) {
        Some(record) => {
            say("Desired:", format!("{} (request {})", record.desired, record.generation));
            say("Text:", record.hash.chars().take(7).collect());
            let partition = (record.partition == Partition::Stop).then(|| "OnPartition=stop".to_string());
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
                        say("Failures:", counted(view, &failures));
                    }
                }
                None if unit.is_template() => {
                    if let Some(count) = replicas::count(unit, record) {
                        say("Replicas:", count.to_string());
                    }
                }
                None if record.desired > Desired::Inactive => say("Placed:", "not yet".into()),
                None => {}
            }
        }
        None => say("Desired:", "nothing: it was destroyed".into()),
    }
    let mut more = Vec::new();
    for (id, state) in view.states.get(unit).into_iter().flatten() {
        say("Machine:", format!("{}: {}", view.name(id), sentence(state)));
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

/// How often a unit has failed in a row. The schedule knows of those failures after which it was started again.
fn failures(view: &View, unit: &UnitName, record: &UnitRecord, placement: &ScheduleRecord) -> Failures {
    let known = placement.failures.clone();
    let state = |id: &MachineId| view.states.get(unit)?.get(id);
    let is_last = |state: &UnitState| state.active == "failed" && state.generation == placement.generation;
    match placement.machine.as_ref().filter(|id| state(id).is_some_and(is_last)) {
        Some(id) => known.and(record.generation, id),
        None => known,
    }
}

fn counted(view: &View, failures: &Failures) -> String {
    let on: Vec<String> = failures.on.iter().map(|id| view.name(id)).collect();
    format!("{} in a row, on {}", failures.count, on.join(", "))
}

fn sentence(state: &UnitState) -> String {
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
