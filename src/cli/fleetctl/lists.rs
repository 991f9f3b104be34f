//! Tables as fleetctl prints them, and a unit's text.

use std::collections::BTreeMap;

use super::fleet::{Fleet, Machine};
use super::line::Line;
use crate::agent::api::fleet::entity::{self, Unit};
use crate::cli::Failure;
use crate::cli::terminal::say;
use crate::cli::unit::unit_name;
use crate::model::unitfile;

/// So many characters of a machine's id are shown, and of a hash.
const SHORT_ID: usize = 8;
const SHORT_HASH: usize = 7;

/// Spaces between the stops of a tabulator.
const STOP: usize = 8;

/// A machine as units' lines name it: `11111111.../10.9.9.1`.
pub(super) fn place(id: &str, machines: &[Machine], full: bool) -> String {
    let machine = machines.iter().find(|machine| machine.id == id);
    let short = shown(id, full);
    match machine.map(|machine| machine.address.as_str()).filter(|address| !address.is_empty()) {
        Some(address) => format!("{short}/{address}"),
        None => short,
    }
}

fn shown(id: &str, full: bool) -> String {
    if full || id.is_empty() {
        id.into()
    } else {
        format!("{}...", id.chars().take(SHORT_ID).collect::<String>())
    }
}

fn hash(hash: &str, full: bool) -> String {
    hash.chars().take(if full { usize::MAX } else { SHORT_HASH }).collect()
}

/// Prints the columns that `--fields` names, of rows that know all.
fn table(line: &Line, usual: &str, known: &[&str], rows: &[BTreeMap<&str, String>]) -> Result<(), Failure> {
    let fields = line.flag("fields").unwrap_or_else(|| usual.into());
    let fields: Vec<&str> = fields.split(',').collect();
    if let Some(unknown) = fields.iter().find(|field| !known.contains(field)) {
        return Err(Failure::new(format!("Invalid key in output format: {unknown}")));
    }
    let mut lines = Vec::new();
    if !line.is_on("no-legend") {
        lines.push(fields.iter().map(|field| field.to_uppercase()).collect::<Vec<_>>());
    }
    let cell = |row: &BTreeMap<&str, String>, field: &&str| {
        row.get(field).filter(|text| !text.is_empty()).cloned().unwrap_or_else(|| "-".into())
    };
    lines.extend(rows.iter().map(|row| fields.iter().map(|field| cell(row, field)).collect()));
    out!("{}", tabulated(&lines));
    Ok(())
}

/// Columns with tabulators between them, as Go's text/tabwriter aligns them.
fn tabulated(lines: &[Vec<String>]) -> String {
    let count = lines.first().map_or(0, Vec::len);
    let length = |cell: &String| cell.chars().count();
    let widths: Vec<usize> = (0..count)
        .map(|column| {
            lines.iter().map(|line| length(&line[column])).max().unwrap_or_default() / STOP * STOP + STOP
        })
        .collect();
    let mut text = String::new();
    for line in lines {
        for (cell, width) in line.iter().zip(&widths).take(count.saturating_sub(1)) {
            text.push_str(cell);
            text.push_str(&"\t".repeat((width - length(cell)).div_ceil(STOP)));
        }
        text.push_str(line.last().map(String::as_str).unwrap_or_default());
        text.push('\n');
    }
    text
}

/// `list-units`: what machines say.
pub(super) async fn units(fleet: &Fleet, line: &Line) -> Result<(), Failure> {
    let told = |error: Failure| Failure::new(format!("Error retrieving list of units: {}", error.message));
    let full = line.is_on("full");
    let (states, machines) = (fleet.states().await.map_err(told)?, fleet.machines().await.map_err(told)?);
    let row = |state: &super::fleet::State| {
        BTreeMap::from([
            ("unit", state.name.clone()),
            ("machine", place(&state.machine, &machines, full)),
            ("load", state.load.clone()),
            ("active", state.active.clone()),
            ("sub", state.sub.clone()),
            ("hash", hash(&state.hash, full)),
        ])
    };
    let known = ["unit", "machine", "load", "active", "sub", "hash"];
    table(line, "unit,machine,active,sub", &known, &states.iter().map(row).collect::<Vec<_>>())
}

/// `list-unit-files`: what is wanted, and where.
pub(super) async fn files(fleet: &Fleet, line: &Line) -> Result<(), Failure> {
    let told = |error: Failure| {
        Failure::new(format!("Error retrieving list of repository units: {}", error.message))
    };
    let full = line.is_on("full");
    let (units, machines) = (fleet.units().await.map_err(told)?, fleet.machines().await.map_err(told)?);
    let row = |unit: &Unit| {
        let options = unit.options.clone().unwrap_or_default();
        let global = is_global(unit);
        let target =
            unit.machine_id.as_ref().map(|id| place(id.as_str(), &machines, full)).unwrap_or_default();
        let description =
            options.iter().rfind(|option| option.section == "Unit" && option.name == "Description");
        let text = entity::text(&options).unwrap_or_default();
        BTreeMap::from([
            ("unit", unit.name.clone().unwrap_or_default()),
            ("hash", hash(&unitfile::hash(&text), full)),
            ("dstate", unit.desired_state.clone().unwrap_or_default()),
            ("state", unit.current_state.clone().unwrap_or_default()),
            ("target", if global { "global".into() } else { target.clone() }),
            ("tmachine", target),
            ("global", global.to_string()),
            ("desc", description.map(|option| option.value.clone()).unwrap_or_default()),
        ])
    };
    let known = ["unit", "hash", "dstate", "state", "target", "tmachine", "global", "desc"];
    table(line, "unit,hash,dstate,state,target", &known, &units.iter().map(row).collect::<Vec<_>>())
}

/// Whether a unit runs on every machine that may run it: that has no state of its own.
pub(super) fn is_global(unit: &Unit) -> bool {
    unit.current_state.is_none()
}

/// `list-machines`.
pub(super) async fn machines(fleet: &Fleet, line: &Line) -> Result<(), Failure> {
    let told =
        |error: Failure| Failure::new(format!("Error retrieving list of active machines: {}", error.message));
    let machines = fleet.machines().await.map_err(told)?;
    let row = |machine: &Machine| {
        let metadata = machine.metadata.iter().map(|(key, value)| format!("{key}={value}"));
        BTreeMap::from([
            ("machine", shown(&machine.id, line.is_on("full"))),
            ("ip", machine.address.clone()),
            ("metadata", metadata.collect::<Vec<_>>().join(",")),
        ])
    };
    table(
        line,
        "machine,ip,metadata",
        &["machine", "ip", "metadata"],
        &machines.iter().map(row).collect::<Vec<_>>(),
    )
}

/// `cat`.
pub(super) async fn cat(fleet: &Fleet, names: &[String]) -> Result<(), Failure> {
    let [name] = names else { return Err(Failure::new("One unit file must be provided")) };
    let name = unit_name(name).map_err(|error| Failure::new(error.message))?;
    let unit = fleet.unit(&name).await?.ok_or_else(|| Failure::new(format!("Unit {name} not found")))?;
    let text = entity::text(&unit.options.unwrap_or_default()).map_err(Failure::new)?;
    say::data(&text)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_end_at_the_stops_of_a_tabulator() {
        let lines = [["UNIT", "MACHINE", "SUB"], ["hello.service", "11111111.../10.9.9.1", "running"]];
        let lines = lines.map(|line| line.map(str::to_string).to_vec());
        assert_eq!(
            tabulated(&lines),
            "UNIT\t\tMACHINE\t\t\tSUB\nhello.service\t11111111.../10.9.9.1\trunning\n"
        );
    }

    #[test]
    fn machines_are_shown_by_the_beginning_of_their_id() {
        let machines =
            [Machine { id: "1".repeat(32), address: "10.9.9.1".into(), metadata: BTreeMap::new() }];
        assert_eq!(place(&"1".repeat(32), &machines, false), "11111111.../10.9.9.1");
        assert_eq!(place(&"2".repeat(32), &machines, false), "22222222...");
    }
}
