//! `muster machine`.

mod remove;
mod set;
mod show;

use std::time::Duration;

use clap::Subcommand;
use serde_json::json;

use crate::cli::terminal::machines::Machines as Known;
use crate::cli::terminal::table;
use crate::cli::unit::{Caution, View};
use crate::cli::{Context, Failure, Format, block_on};
use crate::client::Client;
use crate::ids::MachineId;
use crate::model::machine::{self, MachineInfo, MachineSettings, Refusal};

/// Notes on machines that somebody must see to.
const ABSENT: &str = "absent";
const AGENT_STOPPED: &str = "its agent is stopped";
const REFUSED: &str = "has the same machine-id and was refused";

/// Look at the cluster's machines, and say what may run there.
#[derive(clap::Args, Debug)]
#[command(subcommand_required = true, arg_required_else_help = false)]
pub struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// List the machines of the cluster, those that are absent as well
    #[command(visible_alias = "list")]
    Ls,
    /// Say all that is known of machines, and what runs there
    Status(Machines),
    /// Place no new units on machines; those there stay
    Cordon(Machines),
    /// Let new units come again
    Uncordon(Machines),
    /// Have all that runs on a machine run elsewhere, and place nothing there until `undrain`
    ///
    /// Each unit runs there until it runs elsewhere. Those that fit nowhere else stay, and units that run everywhere do. Ctrl-C
    /// ends the waiting, not the draining.
    Drain {
        /// Its host name, its machine-id or the beginning of either
        machine: String,
        /// How long to wait until everything is gone, such as 10m
        #[arg(long, value_parser = humantime::parse_duration, value_name = "TIME", default_value = "5m")]
        wait: Duration,
        /// Do not wait
        #[arg(long, conflicts_with = "wait")]
        no_block: bool,
        #[command(flatten)]
        caution: Caution,
    },
    /// Let units come again to machines that were drained
    Undrain(Machines),
    /// Set metadata by which units choose machines, over what the machine's configuration says
    Label {
        /// Its host name, its machine-id or the beginning of either
        machine: String,
        /// KEY=VALUE; KEY= hides what is configured, KEY- goes back to that
        #[arg(required = true, value_name = "KEY=VALUE", allow_hyphen_values = true)]
        changes: Vec<String>,
    },
    /// Take a machine out of the cluster that is lost, broken or stolen
    ///
    /// Its certificates are barred on every listener within a second, its node leaves the store, and its units are placed
    /// elsewhere. A machine that still runs is better taken out by `muster leave` on it.
    Remove {
        /// Its host name, its machine-id or the beginning of either
        machine: String,
        /// Bar its certificates even if its node cannot leave the store now, because too few others run
        #[arg(long)]
        force: bool,
    },
}

#[derive(clap::Args, Debug)]
struct Machines {
    /// Host names, machine-ids or the beginnings of either
    #[arg(required = true, value_name = "MACHINE")]
    machines: Vec<String>,
}

/// The machines that are named, present or not, with their names for people.
async fn find(client: &Client, named: &[String]) -> Result<Vec<(MachineId, String)>, Failure> {
    let machines = Known::load(client, []).await?;
    let found = named.iter().map(|text| {
        let id = machines.find(text)?;
        let name = machines.name(&id);
        Ok((id, name))
    });
    found.collect()
}

pub(super) fn run(args: Args, context: &Context) -> Result<(), Failure> {
    let client = Client::new(&context.client_settings()?).map_err(Failure::new)?;
    match args.command {
        Command::Ls => block_on(ls(&client, context.output)),
        Command::Status(named) => block_on(show::status(&client, &named.machines, context.output)),
        Command::Cordon(named) => block_on(set::cordon(&client, &named.machines, true)),
        Command::Uncordon(named) => block_on(set::cordon(&client, &named.machines, false)),
        Command::Drain { machine, wait, no_block, caution } => {
            block_on(set::drain_one(&client, &machine, (!no_block).then_some(wait), &caution))
        }
        Command::Undrain(named) => block_on(set::undrain(&client, &named.machines)),
        Command::Label { machine, changes } => block_on(set::label(&client, &machine, &changes)),
        Command::Remove { machine, force } => block_on(remove::remove(&client, &machine, force)),
    }
}

async fn ls(client: &Client, format: Format) -> Result<(), Failure> {
    let view = View::load(client).await?;
    match format {
        Format::Json => {
            jsonln!(serde_json::to_string_pretty(&documents(&view)).map_err(Failure::new)?);
        }
        Format::Simple => out!("{}", simple(&view)),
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
            ];
            out!("{}", table::whole(&header, &rows(&view, true)));
        }
    }
    Ok(())
}

/// What people see of a machine.
pub(super) const COLUMNS: [&str; 7] =
    ["MACHINE", "HOSTNAME", "ADDRESSES", "METADATA", "UNITS", "SINCE", "NOTE"];

/// The machines as people see them.
fn simple(view: &View) -> String {
    table::render(&COLUMNS, &rows(view, false))
}

/// Whether somebody must see to a machine, by its line in [`COLUMNS`]: it is away, its agent does not run, or another has its id.
pub(super) fn is_amiss(row: &[String]) -> bool {
    row.last().is_some_and(|note| [ABSENT, AGENT_STOPPED, REFUSED].iter().any(|what| note.contains(what)))
}

/// The machines as programs see them.
pub(super) fn documents(view: &View) -> Vec<serde_json::Value> {
    let present = view.machines.iter().map(|(id, info)| document(view, id, info));
    present.chain(view.absent.keys().map(|id| absent_document(view, id))).collect()
}

/// A machine of which nothing is known but what users set.
fn absent_document(view: &View, id: &MachineId) -> serde_json::Value {
    let hostname = view.absent.get(id).cloned().flatten();
    json!({ "id": id, "hostname": hostname, "present": false, "settings": view.settings.get(id) })
}

/// One line for each machine, in [`COLUMNS`] and with more if it is `extended`.
pub(super) fn rows(view: &View, extended: bool) -> Vec<Vec<String>> {
    let mut rows: Vec<_> = view.machines.iter().map(|(id, info)| row(view, id, info, extended)).collect();
    rows.extend(view.absent.iter().map(|(id, hostname)| absent_row(view, id, hostname.as_deref(), extended)));
    rows.sort_by(|a, b| (&a[1], &a[0]).cmp(&(&b[1], &b[0])));
    rows
}

fn absent_row(view: &View, id: &MachineId, hostname: Option<&str>, extended: bool) -> Vec<String> {
    let settings = view.settings.get(id).cloned().unwrap_or_default();
    let note = [ABSENT].into_iter().chain(set(&settings)).collect::<Vec<_>>().join(", ");
    let [addresses, metadata, units, since] = Default::default();
    vec![shown(id, extended), hostname.unwrap_or_default().into(), addresses, metadata, units, since, note]
}

fn shown(id: &MachineId, extended: bool) -> String {
    if extended { id.to_string() } else { id.short().into() }
}

/// What users set on a machine, in a word each.
fn set(settings: &MachineSettings) -> impl Iterator<Item = &'static str> {
    [(settings.cordon, "cordoned"), (settings.drain, "drained")]
        .into_iter()
        .filter_map(|(is_set, word)| is_set.then_some(word))
}

fn row(view: &View, id: &MachineId, info: &MachineInfo, extended: bool) -> Vec<String> {
    let settings = view.settings.get(id).cloned().unwrap_or_default();
    let metadata = machine::metadata(info, &settings);
    let metadata: Vec<String> = metadata.iter().map(|(key, value)| format!("{key}={value}")).collect();
    let mut notes: Vec<String> = set(&settings).map(Into::into).collect();
    if info.leaving {
        notes.push("leaves the cluster".into());
    }
    if info.agent_stopped {
        notes.push(AGENT_STOPPED.into());
    }
    if info.registering {
        notes.push("its agent is starting".into());
    }
    notes.extend(refused(view, id).iter().map(refusal));
    let mut row = vec![
        shown(id, extended),
        info.hostname.clone(),
        info.addresses.join(","),
        metadata.join(","),
        units(view, id).to_string(),
        info.since.clone(),
        notes.join(", "),
    ];
    if extended {
        row.push(info.resources.cpus.to_string());
        row.push(format!("{} MiB", info.resources.memory_bytes >> 20));
        row.push(info.version.clone());
        row.push(info.boot_id.clone());
    }
    row
}

/// The other machines that were refused with a machine's id.
fn refused<'a>(view: &'a View, id: &MachineId) -> &'a [Refusal] {
    view.duplicates.get(id).map(Vec::as_slice).unwrap_or_default()
}

fn refusal(other: &Refusal) -> String {
    let Refusal { hostname, addresses, boot_id, since } = other;
    let place = if addresses.is_empty() { String::new() } else { format!(" at {}", addresses.join(",")) };
    format!("{hostname}{place} (boot {boot_id}) {REFUSED} at {since}")
}

/// How many units a machine runs.
fn units(view: &View, id: &MachineId) -> usize {
    view.states.values().filter(|states| states.get(id).is_some_and(|state| state.active == "active")).count()
}

fn document(view: &View, id: &MachineId, info: &MachineInfo) -> serde_json::Value {
    let settings = view.settings.get(id).cloned().unwrap_or_default();
    let mut document = json!(info);
    document["present"] = json!(true);
    document["metadata"] = json!(machine::metadata(info, &settings));
    document["settings"] = json!(settings);
    document["units"] = json!(units(view, id));
    document["refused"] = json!(refused(view, id));
    document
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_machine_that_was_refused_is_named_beside_the_one_that_has_its_id() {
        let info = r#"{"id":"abcd","hostname":"m1","boot_id":"one"}"#;
        let note =
            r#"{"hostname":"m2","addresses":["10.0.0.2"],"boot_id":"two","since":"2026-01-31T12:00:00Z"}"#;
        let view = View {
            machines: serde_json::from_str(&format!("{{\"abcd\":{info}}}")).unwrap(),
            duplicates: serde_json::from_str(&format!("{{\"abcd\":[{note}]}}")).unwrap(),
            ..View::default()
        };
        assert!(simple(&view).ends_with(
            "m2 at 10.0.0.2 (boot two) has the same machine-id and was refused at 2026-01-31T12:00:00Z\n"
        ));
        assert_eq!(documents(&view)[0]["refused"][0]["boot_id"], "two");
    }

    #[test]
    fn a_machine_that_is_away_stays_in_the_list() {
        let absent = [("abcd".parse().unwrap(), Some("m3".into()))].into();
        let view = View { absent, ..View::default() };
        for extended in [false, true] {
            assert_eq!(
                rows(&view, extended)[0].join(" ").split_whitespace().collect::<Vec<_>>(),
                ["abcd", "m3", "absent"]
            );
        }
        assert_eq!(
            (&documents(&view)[0]["hostname"], &documents(&view)[0]["present"]),
            (&json!("m3"), &json!(false))
        );
    }
}
