//! `muster unit data` and `muster unit forget`.

use std::collections::BTreeSet;

use muster_client::Client;
use muster_cluster::ClusterView;
use muster_loader::unit_name;
use muster_ops::left_behind::{self, LeftData, ListedData, MachinePresence};
use muster_schedule::placement::planner::homes::distinct_name;

use super::super::wait::{DEFAULT_TIMEOUT, no_scheduler_hint};
use crate::terminal::table;
use crate::{Failure, Format};

/// Forget the data that a unit has left behind; deletes none
///
/// A new unit of that name may then start on any machine, even on an old copy of its data. `muster unit data` lists what Muster remembers.
#[derive(clap::Args, Debug)]
pub(in super::super) struct ForgetArgs {
    /// Name of a unit, replica or template
    #[arg(value_name = "UNIT")]
    unit: String,
}

pub(in super::super) async fn list(client: &Client, format: Format) -> Result<(), Failure> {
    let all = left_behind::read(client).await?;
    if format == Format::Json {
        jsonln!(serde_json::to_string_pretty(&all)?);
        return Ok(());
    }
    let row = |ListedData { left, machine_state }: &ListedData| {
        let data = Vec::from_iter(left.data.iter().map(String::as_str)).join(" ");
        let note = match left {
            LeftData { is_home: true, .. } => "a unit of this name returns to it",
            LeftData { is_set_aside: true, .. } => "a move with --force has set it aside",
            LeftData { is_unused: true, .. } => "the unit's file no longer names it",
            LeftData { is_uncopied: true, .. } => "the unit has moved without it",
            _ if left
                .data
                .iter()
                .any(|location| location.starts_with('/') && !location.starts_with("/var/lib/")) =>
            {
                "the unit's home is elsewhere, but no move copies a path of the host"
            }
            _ => "the unit's home is elsewhere",
        };
        let (note, state) = match machine_state {
            MachinePresence::Present => (note, ""),
            MachinePresence::Unreachable => (note, " (unreachable)"),
            MachinePresence::Left if left.is_home => {
                ("a unit of this name waits for it; `muster unit forget` ends that", " (has left)")
            }
            MachinePresence::Left => (note, " (has left)"),
        };
        vec![
            left.unit.to_string(),
            format!("{}/{}{state}", left.hostname, left.machine.short()),
            data,
            note.into(),
        ]
    };
    out!(
        "{}",
        table::render_untruncated(&["UNIT", "MACHINE", "DATA", "NOTE"], &Vec::from_iter(all.iter().map(row)))
    );
    Ok(())
}

pub(in super::super) async fn forget(client: &Client, args: &ForgetArgs) -> Result<(), Failure> {
    let unit = unit_name(&args.unit)?;
    let select = |cluster: &ClusterView| {
        let mut all = left_behind::list(cluster);
        all.retain(|left| left.unit == unit || left.unit.template().as_ref() == Some(&unit));
        all
    };
    let cluster = ClusterView::load_for_planning(client).await?;
    let wanted = select(&cluster);
    if wanted.is_empty() {
        return Err(Failure::new(format!("{unit} has left no data behind; see `muster unit data`")));
    }
    for left in &wanted {
        let (key, index) = left_behind::forget(client, &left.unit, &left.machine).await?;
        if !super::wait_until_handled(client, &key, index, DEFAULT_TIMEOUT).await {
            return Err(Failure::new(format!("{}: timed out{}", left.unit, no_scheduler_hint(client).await)));
        }
    }
    if !select(&ClusterView::load_for_planning(client).await?).is_empty() {
        return Err(Failure::new(format!("the scheduler has not forgotten the data of {unit}")));
    }
    let places = wanted.iter().map(|left| (&left.unit, distinct_name(&cluster, &left.machine)));
    for (unit, hostname) in BTreeSet::from_iter(places) {
        outln!("{unit}: forgot its data on {hostname}, which is not deleted");
    }
    Ok(())
}
