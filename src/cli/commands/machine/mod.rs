//! `muster machine`.

mod monitor;
mod remove;
mod resources;
mod set;
mod show;

use std::collections::BTreeSet;

use clap::Subcommand;

use muster_base::ids::MachineId;
use muster_client::Client;
use muster_cluster::{ClusterView, MachineLookup};
use muster_config::ClientSettings;
use muster_model::records::machine::{self, MachineInfo};
use muster_setup::remote::access::RequiredAccess;
use muster_status::machines::{claimed_amounts, machine_note};
use muster_status::report::machines_to_json;

use crate::commands::cluster::remote::AddArgs;
use crate::terminal::consent::Consent;
use crate::terminal::table;
use crate::{Context, Failure, Format, block_on};
use resources::{MachineUsage, fetch_usage, format_amounts};

/// Inspect machines and control which units run on them.
#[derive(clap::Args, Debug)]
#[command(subcommand_required = true, arg_required_else_help = false)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: MachineSubcommand,
}

#[derive(Subcommand, Debug)]
enum MachineSubcommand {
    /// List the cluster's machines, including unreachable ones
    ///
    /// `-o wide` adds the CPUs and memory that units may claim (CAPACITY), that they have claimed, and that the whole
    /// machine uses now.
    #[command(visible_alias = "list")]
    Ls,
    Add(AddArgs),
    /// Show details of machines and their units
    Status(MachineNamesArgs),
    Monitor(monitor::Args),
    /// Place no new units on machines; existing units stay
    Cordon(MachineNamesArgs),
    /// Allow new units on cordoned machines again
    Uncordon(MachineNamesArgs),
    /// Move all units off a machine and place none there until `undrain`
    ///
    /// Each unit keeps running until it is healthy elsewhere. Global units, those that fit nowhere else and, without
    /// --with-data, sticky units stay. Ctrl-C stops waiting; the drain continues.
    Drain(set::DrainArgs),
    /// Allow units on drained machines again
    Undrain(MachineNamesArgs),
    /// Set placement metadata, overriding the machine's configuration
    Label {
        /// Host name, machine-id, or a prefix of either
        machine: String,
        /// KEY=VALUE sets a value, KEY= hides the configured value, KEY- restores it
        #[arg(required = true, value_name = "KEY=VALUE", allow_hyphen_values = true)]
        changes: Vec<String>,
    },
    /// Remove a lost, broken or stolen machine from the cluster
    ///
    /// Its certificates are revoked on every listener within a second, its store member is removed, and its units are
    /// placed elsewhere. If the machine still works, run `muster leave` on it instead: its units would keep running.
    /// The command asks first if the machine is up, or has data.
    Remove {
        /// Host name, machine-id, or a prefix of either
        machine: String,
        /// Revoke its certificates even if too few store members are running to remove its member
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        consent: Consent,
    },
}

#[derive(clap::Args, Debug)]
struct MachineNamesArgs {
    /// Host names, machine-ids, or prefixes of either
    #[arg(required = true, value_name = "MACHINE")]
    machines: Vec<String>,
}

/// Resolves machine names from the command line to IDs and display names. Offline machines match too.
async fn resolve_machines(client: &Client, names: &[String]) -> Result<Vec<(MachineId, String)>, Failure> {
    let machines = MachineLookup::load(client, []).await?;
    let found = names.iter().map(|text| {
        let id = machines.find(text)?;
        let name = machines.display_name(&id);
        Ok((id, name))
    });
    found.collect()
}

/// Returns root's settings. On a workstation, they depend neither on the certificate nor on the store member of `machine`.
fn settings_for_removal(context: &Context, machine: &str) -> Result<ClientSettings, Failure> {
    let mut settings = context.client_settings()?;
    if let Some(access) = context.cluster_access()? {
        let client = Client::new(&settings)?;
        // The removal reports a name that it cannot find.
        if let Ok(id) = block_on(async { Ok(MachineLookup::load(&client, []).await?.find(machine)?) }) {
            access.avoid_machine(id.as_str(), &mut settings);
        }
    }
    context.elevate(settings, RequiredAccess::Root)
}

pub(crate) fn run(args: Args, context: &Context) -> Result<(), Failure> {
    // Adding machines works over ssh, even with a certificate that has expired.
    if let MachineSubcommand::Add(args) = args.command {
        return args.run(context);
    }
    let settings = match &args.command {
        MachineSubcommand::Remove { machine, .. } => settings_for_removal(context, machine)?,
        _ => context.client_settings()?,
    };
    let client = Client::new(&settings)?;
    match args.command {
        MachineSubcommand::Add(_) => unreachable!("handled above"),
        MachineSubcommand::Ls => block_on(list_machines(&client, &settings, context.output)),
        MachineSubcommand::Status(names) => {
            block_on(show::print_machine_status(&client, &settings, &names.machines, context.output))
        }
        MachineSubcommand::Monitor(args) => block_on(monitor::run(&client, args, context.output)),
        MachineSubcommand::Cordon(names) => block_on(set::set_cordon(&client, &names.machines, true)),
        MachineSubcommand::Uncordon(names) => block_on(set::set_cordon(&client, &names.machines, false)),
        MachineSubcommand::Drain(args) => block_on(set::drain_machine(&client, &settings, &args)),
        MachineSubcommand::Undrain(names) => block_on(set::undrain(&client, &names.machines)),
        MachineSubcommand::Label { machine, changes } => {
            block_on(set::update_labels(&client, &machine, &changes))
        }
        MachineSubcommand::Remove { machine, force, consent } => {
            let id = block_on(remove::remove_machine(&client, &settings, &machine, force, consent))?;
            context
                .cluster_access()?
                .map_or(Ok(()), |access| Ok(access.directory().forget_machine(id.as_str())?))
        }
    }
}

async fn list_machines(client: &Client, settings: &ClientSettings, format: Format) -> Result<(), Failure> {
    let view = ClusterView::load_all(client).await?;
    match format {
        Format::Json => {
            jsonln!(serde_json::to_string_pretty(&machines_to_json(&view))?);
        }
        Format::Simple => out!("{}", render_machine_table(&view)),
        Format::Extended => {
            let header = [
                "MACHINE",
                "HOSTNAME",
                "ADDRESSES",
                "METADATA",
                "UNITS",
                "SINCE",
                "NOTE",
                "CPUS",
                "MEMORY",
                "VERSION",
                "BOOT",
                "CAPACITY",
                "CLAIMED",
                "USED",
            ];
            let usage = fetch_usage(settings, &view, view.machines.keys()).await;
            out!("{}", table::render_untruncated(&header, &wide_rows(&view, &usage)));
        }
    }
    Ok(())
}

/// Returns the rows of `muster machine ls -o wide`.
fn wide_rows(view: &ClusterView, usage: &MachineUsage) -> Vec<Vec<String>> {
    let claimed = claimed_amounts(view);
    let rows = machine_rows(view, true).into_iter().map(|(id, mut row)| {
        if let Some(info) = view.machine_info(id) {
            let used = usage.get(id).and_then(|usage| usage.as_ref().ok());
            row.extend([info.resources.allocatable.as_ref(), claimed.get(id), used].map(format_amounts));
        }
        row
    });
    rows.collect()
}

pub(crate) const COLUMNS: [&str; 7] =
    ["MACHINE", "HOSTNAME", "ADDRESSES", "METADATA", "UNITS", "SINCE", "NOTE"];

/// Adds a last column with the versions while they differ.
fn render_machine_table(view: &ClusterView) -> String {
    let is_mixed =
        view.machine_infos().map(|(_, info)| info).map(|info| &info.version).collect::<BTreeSet<_>>().len()
            > 1;
    let header = Vec::from_iter(COLUMNS.into_iter().chain(is_mixed.then_some("VERSION")));
    let rows = machine_rows(view, false).into_iter().map(|(id, mut row)| {
        row.extend(view.machine_info(id).filter(|_| is_mixed).map(|info| info.version.clone()));
        row
    });
    table::render(&header, &rows.collect::<Vec<_>>())
}

/// Returns the table rows of `muster machine ls`, one per machine. If `extended` is set, the rows also show resources,
/// version and boot ID.
pub(crate) fn machine_rows(view: &ClusterView, extended: bool) -> Vec<(&MachineId, Vec<String>)> {
    let present = view.machine_infos().map(|(id, info)| (id, present_machine_row(view, id, info, extended)));
    let absent = view
        .absent_machines
        .iter()
        .map(|(id, name)| (id, absent_machine_row(view, id, name.as_deref(), extended)));
    let mut rows: Vec<_> = present.chain(absent).collect();
    rows.sort_by_cached_key(|(id, row)| (row[1].clone(), *id));
    rows
}

fn absent_machine_row(
    view: &ClusterView,
    id: &MachineId,
    hostname: Option<&str>,
    extended: bool,
) -> Vec<String> {
    let note = machine_note(view, id);
    let [addresses, metadata, units, since] = Default::default();
    vec![id_cell(id, extended), hostname.unwrap_or_default().into(), addresses, metadata, units, since, note]
}

fn id_cell(id: &MachineId, extended: bool) -> String {
    if extended { id.to_string() } else { id.short().into() }
}

fn present_machine_row(
    view: &ClusterView,
    id: &MachineId,
    info: &MachineInfo,
    extended: bool,
) -> Vec<String> {
    let settings = view.settings.get(id).cloned().unwrap_or_default();
    let metadata = machine::effective_metadata(info, &settings);
    let metadata: Vec<String> = metadata.iter().map(|(key, value)| format!("{key}={value}")).collect();
    let mut row = vec![
        id_cell(id, extended),
        info.hostname.clone(),
        info.addresses.join(","),
        metadata.join(","),
        active_unit_count(view, id).to_string(),
        info.since.clone(),
        machine_note(view, id),
    ];
    if extended {
        row.push(info.resources.cpus.to_string());
        row.push(format!("{} MiB", info.resources.memory_bytes >> 20));
        row.push(info.version.clone());
        row.push(info.boot_id.clone());
    }
    row
}

fn active_unit_count(view: &ClusterView, id: &MachineId) -> usize {
    view.snapshot.active_unit_counts.get(id).copied().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn machine_with_a_duplicate_id_is_listed() {
        let info = r#"{"id":"abcd","hostname":"m1","boot_id":"one"}"#;
        let note =
            r#"{"hostname":"m2","addresses":["10.0.0.2"],"boot_id":"two","since":"2026-01-31T12:00:00Z"}"#;
        let mut view = ClusterView::default();
        view.write("machines/abcd/info", info);
        view.write("refused/abcd/two", note);
        assert!(render_machine_table(&view).ends_with(
            "m2 at 10.0.0.2 (boot two) has the same machine-id and was refused at 2026-01-31T12:00:00Z\n"
        ));
        assert_eq!(machines_to_json(&view)[0]["refused"][0]["boot_id"], "two");
    }

    #[test]
    fn a_machine_of_an_older_release_shows_claims_but_no_capacity() {
        let info =
            r#"{"id":"abcd","hostname":"m1","boot_id":"b","resources":{"cpus":2,"memory_bytes":1024}}"#;
        let options = r#"{"global":true,"resources":{"claim":{"cpu_millis":250}}}"#;
        let unit = format!(
            r#"{{"a.service":{{"hash":"h","options":{options},"desired":"launched","generation":1}}}}"#
        );
        let view = ClusterView::from_json(&format!("{{\"abcd\":{info}}}"), &unit, "{}", "{}");
        assert_eq!(wide_rows(&view, &MachineUsage::new())[0][11..], ["unknown", "0.25 CPU, 0B", "unknown"]);
    }

    #[test]
    fn absent_machine_is_listed() {
        let absent = [("abcd".parse().unwrap(), Some("m3".into()))].into();
        let view = ClusterView { absent_machines: absent, ..ClusterView::default() };
        for extended in [false, true] {
            assert_eq!(
                machine_rows(&view, extended)[0].1.join(" ").split_whitespace().collect::<Vec<_>>(),
                ["abcd", "m3", "unreachable"]
            );
        }
        assert_eq!(
            (&machines_to_json(&view)[0]["hostname"], &machines_to_json(&view)[0]["present"]),
            (&json!("m3"), &json!(false))
        );
    }
}
