//! `muster reboot plan`.

use std::time::Duration;

use serde_json::json;

use super::known;
use super::outlook::Outlook;
use super::render::{self, local};
use crate::cli::terminal::table;
use crate::cli::{Failure, Format};
use crate::client::Client;
use crate::clock::wall_time;
use crate::ids::MachineId;
use crate::model::Moment;
use crate::model::reboot::Group;
use crate::reboot::forecast::Turn;
use crate::schedule::{Action, Cluster, budget, plan};

/// Say when which machine will reboot, and where its units will go.
#[derive(clap::Args, Debug)]
pub(super) struct Args {
    /// How far to look ahead, such as 3days
    #[arg(long, value_parser = humantime::parse_duration, value_name = "TIME", default_value = "7days")]
    until: Duration,

    /// As if every machine of the group were asked to reboot now
    #[arg(long)]
    all: bool,
}

/// Why machines are never asked.
const NOBODY: &str = "nobody wants a reboot: --all shows what would happen if every machine were asked";

pub(super) async fn plan_ahead(
    args: Args,
    client: Client,
    group: Group,
    output: Format,
) -> Result<(), Failure> {
    let until = wall_time().checked_add(args.until).map_err(Failure::usage)?;
    let Outlook { overview, members, turns, blocked, absent } =
        Outlook::read(&client, &group, args.all, until).await.map_err(Failure::new)?;
    let mut cluster = budget::survey(&client).await.map_err(Failure::new)?;
    cluster.may_bury = true;
    let moves: Vec<_> = turns.iter().map(|turn| moves(&mut cluster, turn)).collect();
    let known = known(&client, &overview).await?;
    let name = |id: &MachineId| {
        let hostname = members.get(id).map(|(member, _)| format!("{}/{}", member.hostname, id.short()));
        hostname.unwrap_or_else(|| known.name(id))
    };
    if output == Format::Json {
        let documents: Vec<_> = turns
            .iter()
            .zip(&moves)
            .map(|(turn, moves)| {
                let (from, to) = turn.away.map(|(from, to)| (Moment::new(from), Moment::new(to))).unzip();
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
            false => outln!("{NOBODY}"),
        }
        return Ok(());
    }
    let rows = turns.iter().zip(&moves).map(|(turn, moves)| {
        let moves: Vec<String> = moves.iter().map(|(unit, to)| format!("{unit} to {}", name(to))).collect();
        let away = turn.away.map(|(from, to)| [local(from), local(to)]);
        let no_time = if blocked.contains_key(&turn.id) { "blocked" } else { "not before the end" };
        let [from, to] = away.unwrap_or([no_time.into(), String::new()]);
        vec![name(&turn.id), from, to, moves.join(", ")]
    });
    out!(
        "{}",
        table::render(&["MACHINE", "GOES", "BACK ABOUT", "UNITS THAT MOVE"], &rows.collect::<Vec<_>>())
    );
    for (id, why) in &blocked {
        outln!("{} is blocked: {}", name(id), known.told(why));
    }
    for id in absent.iter().filter(|id| !blocked.contains_key(*id)) {
        outln!("{} is absent; these times hold only if it returns from its reboot", name(id));
    }
    Ok(())
}

/// Where a machine's units go before it does, after all that has happened until then.
fn moves(cluster: &mut Cluster, turn: &Turn) -> Vec<(String, MachineId)> {
    let Some(machine) = cluster.machines.get_mut(&turn.id).filter(|_| turn.away.is_some()) else {
        return Vec::new();
    };
    machine.reboots = true;
    let mut moves = Vec::new();
    for action in plan(cluster) {
        let Action::Place { unit, machine, .. } = action else { continue };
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
