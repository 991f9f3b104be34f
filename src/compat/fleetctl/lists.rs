//! fleetctl's `list-*` and `cat` commands.

use std::collections::BTreeMap;

use muster_agent::api::fleet::entity::{self, FleetApiUnit};
use muster_base::util::collect::CollectMap;
use muster_cli::Failure;
use muster_cli::terminal::say;
use muster_loader::unit_name;
use muster_model::unitfile;

use super::args::FleetctlArgs;
use super::fleet::{FleetClient, ListedMachine};

const SHORT_ID_LEN: usize = 8;
const SHORT_HASH_LEN: usize = 7;

const TAB_WIDTH: usize = 8;

/// Formats a machine as `11111111.../10.9.9.1`.
pub(super) fn machine_label(id: &str, machines: &[ListedMachine], full: bool) -> String {
    let machine = machines.iter().find(|machine| machine.id == id);
    let short = format_id(id, full);
    match machine.map(|machine| machine.address.as_str()).filter(|address| !address.is_empty()) {
        Some(address) => format!("{short}/{address}"),
        None => short,
    }
}

fn format_id(id: &str, full: bool) -> String {
    if full || id.is_empty() {
        id.into()
    } else {
        format!("{}...", id.chars().take(SHORT_ID_LEN).collect::<String>())
    }
}

fn format_hash(hash: &str, full: bool) -> String {
    hash.chars().take(if full { usize::MAX } else { SHORT_HASH_LEN }).collect()
}

/// Prints `rows` as a table with the columns named in `--fields`, or in `default_fields` if that flag is absent.
fn print_table(
    args: &FleetctlArgs,
    default_fields: &str,
    valid_fields: &[&str],
    rows: &[BTreeMap<&str, String>],
) -> Result<(), Failure> {
    let fields = args.flag("fields").unwrap_or_else(|| default_fields.into());
    let fields: Vec<&str> = fields.split(',').collect();
    if let Some(unknown) = fields.iter().find(|field| !valid_fields.contains(field)) {
        return Err(Failure::new(format!("Invalid key in output format: {unknown}")));
    }
    let mut lines = Vec::new();
    if !args.is_flag_set("no-legend") {
        lines.push(fields.iter().map(|field| field.to_uppercase()).collect::<Vec<_>>());
    }
    let cell = |row: &BTreeMap<&str, String>, field: &&str| {
        row.get(field).filter(|text| !text.is_empty()).cloned().unwrap_or_else(|| "-".into())
    };
    lines.extend(rows.iter().map(|row| fields.iter().map(|field| cell(row, field)).collect()));
    out!("{}", align_with_tabs(&lines));
    Ok(())
}

/// Aligns columns with tabs, like Go's text/tabwriter.
fn align_with_tabs(lines: &[Vec<String>]) -> String {
    let count = lines.first().map_or(0, Vec::len);
    let length = |cell: &String| cell.chars().count();
    let widths: Vec<usize> = (0..count)
        .map(|column| {
            lines.iter().map(|row| length(&row[column])).max().unwrap_or_default() / TAB_WIDTH * TAB_WIDTH
                + TAB_WIDTH
        })
        .collect();
    let mut text = String::new();
    for row in lines {
        for (cell, width) in row.iter().zip(&widths).take(count.saturating_sub(1)) {
            text.push_str(cell);
            text.push_str(&"\t".repeat((width - length(cell)).div_ceil(TAB_WIDTH)));
        }
        text.push_str(row.last().map(String::as_str).unwrap_or_default());
        text.push('\n');
    }
    text
}

/// Runs `fleetctl list-units`, which prints the unit states that machines report.
pub(super) async fn list_units(fleet: &FleetClient, args: &FleetctlArgs) -> Result<(), Failure> {
    let add_context =
        |error: Failure| Failure::new(format!("Error retrieving list of units: {}", error.message));
    let full = args.is_flag_set("full");
    let (states, machines) = (
        fleet.fetch_all_unit_states().await.map_err(add_context)?,
        fleet.fetch_machines().await.map_err(add_context)?,
    );
    let row = |state: &super::fleet::ListedUnitState| {
        [
            ("unit", state.name.clone()),
            ("machine", machine_label(&state.machine, &machines, full)),
            ("load", state.load.clone()),
            ("active", state.active.to_string()),
            ("sub", state.sub.clone()),
            ("hash", format_hash(&state.hash, full)),
        ]
        .collect_map()
    };
    let valid_fields = ["unit", "machine", "load", "active", "sub", "hash"];
    print_table(args, "unit,machine,active,sub", &valid_fields, &states.iter().map(row).collect::<Vec<_>>())
}

/// Runs `fleetctl list-unit-files`, which prints each unit's desired state and machine.
pub(super) async fn list_unit_files(fleet: &FleetClient, args: &FleetctlArgs) -> Result<(), Failure> {
    let add_context = |error: Failure| {
        Failure::new(format!("Error retrieving list of repository units: {}", error.message))
    };
    let full = args.is_flag_set("full");
    let (units, machines) =
        (fleet.fetch_units().await.map_err(add_context)?, fleet.fetch_machines().await.map_err(add_context)?);
    let row = |unit: &FleetApiUnit| {
        let options = unit.options.clone().unwrap_or_default();
        let global = is_global(unit);
        let target = unit
            .machine_id
            .as_ref()
            .map(|id| machine_label(id.as_str(), &machines, full))
            .unwrap_or_default();
        let description =
            options.iter().rfind(|option| option.section == "Unit" && option.name == "Description");
        let text = entity::format_options(&options).unwrap_or_default();
        [
            ("unit", unit.name.clone().unwrap_or_default()),
            ("hash", format_hash(&unitfile::hash(&text), full)),
            ("dstate", unit.desired_state.clone().unwrap_or_default()),
            ("state", unit.current_state.clone().unwrap_or_default()),
            ("target", if global { "global".into() } else { target.clone() }),
            ("tmachine", target),
            ("global", global.to_string()),
            ("desc", description.map(|option| option.value.clone()).unwrap_or_default()),
        ]
        .collect_map()
    };
    let valid_fields = ["unit", "hash", "dstate", "state", "target", "tmachine", "global", "desc"];
    print_table(
        args,
        "unit,hash,dstate,state,target",
        &valid_fields,
        &units.iter().map(row).collect::<Vec<_>>(),
    )
}

/// Returns whether `unit` is global, that is, runs on every eligible machine. In fleet's API, a unit is global if and
/// only if it has no current state.
pub(super) fn is_global(unit: &FleetApiUnit) -> bool {
    unit.current_state.is_none()
}

pub(super) async fn list_machines(fleet: &FleetClient, args: &FleetctlArgs) -> Result<(), Failure> {
    let add_context =
        |error: Failure| Failure::new(format!("Error retrieving list of active machines: {}", error.message));
    let machines = fleet.fetch_machines().await.map_err(add_context)?;
    let row = |machine: &ListedMachine| {
        let metadata = machine.metadata.iter().map(|(key, value)| format!("{key}={value}"));
        [
            ("machine", format_id(&machine.id, args.is_flag_set("full"))),
            ("ip", machine.address.clone()),
            ("metadata", metadata.collect::<Vec<_>>().join(",")),
        ]
        .collect_map()
    };
    print_table(
        args,
        "machine,ip,metadata",
        &["machine", "ip", "metadata"],
        &machines.iter().map(row).collect::<Vec<_>>(),
    )
}

pub(super) async fn print_unit_file(fleet: &FleetClient, names: &[String]) -> Result<(), Failure> {
    let [name] = names else { return Err(Failure::new("One unit file must be provided")) };
    let name = unit_name(name).map_err(Failure::new)?;
    let unit =
        fleet.fetch_unit(&name).await?.ok_or_else(|| Failure::new(format!("Unit {name} not found")))?;
    let text = entity::format_options(&unit.options.unwrap_or_default())?;
    say::print_data(&text)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_align_to_tab_stops() {
        let lines = [["UNIT", "MACHINE", "SUB"], ["hello.service", "11111111.../10.9.9.1", "running"]];
        let lines = lines.map(|args| args.map(str::to_string).to_vec());
        assert_eq!(
            align_with_tabs(&lines),
            "UNIT\t\tMACHINE\t\t\tSUB\nhello.service\t11111111.../10.9.9.1\trunning\n"
        );
    }

    #[test]
    fn machine_label_uses_the_short_id() {
        let machines =
            [ListedMachine { id: "1".repeat(32), address: "10.9.9.1".into(), metadata: BTreeMap::new() }];
        assert_eq!(machine_label(&"1".repeat(32), &machines, false), "11111111.../10.9.9.1");
        assert_eq!(machine_label(&"2".repeat(32), &machines, false), "22222222...");
    }
}
