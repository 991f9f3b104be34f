//! `muster reboot plan`.

use std::time::Duration;

use serde_json::json;

use super::forecast::RebootForecast;
use super::load_lookup;
use super::render::{self, local_time};
use crate::cli::terminal::table;
use crate::cli::{Failure, Format};
use crate::client::Client;
use crate::clock::wall_time;
use crate::ids::MachineId;
use crate::model::RecordTime;
use crate::model::reboot::RebootGroup;
use crate::reboot::forecast::PlannedReboot;
use crate::schedule::{ClusterState, PlacementAction, budget, plan};

/// Forecast when each machine will reboot and where its units will move.
#[derive(clap::Args, Debug)]
pub(super) struct Args {
    /// How far to look ahead, such as 3days
    #[arg(long, value_parser = humantime::parse_duration, value_name = "TIME", default_value = "7days")]
    until: Duration,

    /// Assume that every machine of the group is requested to reboot now
    #[arg(long)]
    all: bool,
}

const NO_REBOOTS_MESSAGE: &str =
    "nobody wants a reboot: --all shows what would happen if every machine were asked";

pub(super) async fn print_plan(
    args: Args,
    client: Client,
    group: RebootGroup,
    output: Format,
) -> Result<(), Failure> {
    let until = wall_time().checked_add(args.until).map_err(Failure::usage)?;
    let RebootForecast { overview, members, reboots: turns, blocked, absent } =
        RebootForecast::read(&client, &group, args.all, until).await.map_err(Failure::new)?;
    let mut cluster = budget::read_cluster(&client).await.map_err(Failure::new)?;
    cluster.may_declare_dead = true;
    let moves: Vec<_> = turns.iter().map(|turn| simulate_drain(&mut cluster, turn)).collect();
    let known = load_lookup(&client, &overview).await?;
    let name = |id: &MachineId| {
        let hostname = members.get(id).map(|(member, _)| format!("{}/{}", member.hostname, id.short()));
        hostname.unwrap_or_else(|| known.name(id))
    };
    if output == Format::Json {
        let documents: Vec<_> = turns
            .iter()
            .zip(&moves)
            .map(|(turn, moves)| {
                let (from, to) = turn.downtime.map(|(from, to)| (RecordTime::new(from), RecordTime::new(to))).unzip();
                json!({ "machine": turn.id, "from": from, "to": to, "moves": moves, "blocked_by": blocked.get(&turn.id) })
            })
            .collect();
        let (paused, pauses) = (&overview.paused, &overview.pauses);
        let group = group.as_str();
        jsonln!(json!({ "group": group, "paused": paused, "pauses": pauses, "turns": documents }));
        return Ok(());
    }
    if let Some(why) = &overview.paused {
        let assumption = if overview.paused_until.is_some() { "" } else { " If that ended now:" };
        outln!("Paused: {why}{}.{assumption}", render::pause_end(overview.paused_until));
    }
    out!("{}", render::pauses(&overview, &known));
    if turns.is_empty() {
        match args.all {
            _ if !overview.pauses.is_empty() => {}
            true => outln!("no machine of group {group} has a coordinator that could reboot it"),
            false => outln!("{NO_REBOOTS_MESSAGE}"),
        }
        return Ok(());
    }
    let rows = turns.iter().zip(&moves).map(|(turn, moves)| {
        let moves: Vec<String> = moves.iter().map(|(unit, to)| format!("{unit} to {}", name(to))).collect();
        let away = turn.downtime.map(|(from, to)| [local_time(from), local_time(to)]);
        let no_time = if blocked.contains_key(&turn.id) { "blocked" } else { "not before the end" };
        let [from, to] = away.unwrap_or([no_time.into(), String::new()]);
        vec![name(&turn.id), from, to, moves.join(", ")]
    });
    out!(
        "{}",
        table::render(&["MACHINE", "GOES", "BACK ABOUT", "UNITS THAT MOVE"], &rows.collect::<Vec<_>>())
    );
    for (id, why) in &blocked {
        outln!("{} is blocked: {}", name(id), known.with_host_names(why));
    }
    for id in absent.iter().filter(|id| !blocked.contains_key(*id)) {
        if members.get(id).is_some_and(|(member, _)| !member.has_agent) {
            outln!("{} reports no agent; these times hold only if the machine is up", name(id));
        } else {
            outln!("{} is absent; these times hold only if it returns from its reboot", name(id));
        }
    }
    Ok(())
}

/// Simulates draining one machine and returns the unit moves. Applies them to `cluster` for later reboots.
fn simulate_drain(cluster: &mut ClusterState, turn: &PlannedReboot) -> Vec<(String, MachineId)> {
    let Some(machine) = cluster.machines.get_mut(&turn.id).filter(|_| turn.downtime.is_some()) else {
        return Vec::new();
    };
    machine.reboots = true;
    let mut moves = Vec::new();
    for action in plan(cluster) {
        let PlacementAction::Place { unit, machine, .. } = action else { continue };
        if let Some(placement) = cluster.schedule.get_mut(&unit)
            && placement.machine.as_ref() == Some(&turn.id)
        {
            placement.machine = Some(machine.clone());
            cluster.running.insert(unit.clone(), [machine.clone()].into());
            moves.push((unit.to_string(), machine));
        }
    }
    if let Some(machine) = cluster.machines.get_mut(&turn.id) {
        machine.reboots = false;
    }
    moves
}
