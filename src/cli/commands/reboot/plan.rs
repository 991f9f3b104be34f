//! `muster reboot plan`.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::json;

use muster_base::clock::wall_time;
use muster_base::ids::{MachineId, UnitName};
use muster_base::util::collect::CollectMap;
use muster_client::Client;
use muster_cluster::ClusterView;
use muster_model::records::host::HostFindings;
use muster_model::records::reboot::{RebootGroup, RebootdInfo};
use muster_reboot::overview::RebootGroupStatus;
use muster_reboot::records::RebootRecords;
use muster_reboot::rollout::{RebootForecast, simulate_drains};

use super::load_machine_lookup;
use super::render::{self, format_local_time};
use crate::terminal::table;
use crate::{Failure, Format};

/// Forecast when each machine will reboot, and which of its units will move or stop.
#[derive(clap::Args, Debug)]
pub(super) struct Args {
    /// How far to look ahead, such as 3days
    #[arg(long, value_parser = humantime::parse_duration, value_name = "TIME", default_value = "7days")]
    until: Duration,

    /// Simulate an immediate reboot request for every machine in the group
    #[arg(long)]
    all: bool,
}

const NO_REBOOTS_MESSAGE: &str = "no reboots are pending; use --all to simulate a reboot of every machine";

pub(super) async fn print_plan(
    args: Args,
    client: Client,
    group: RebootGroup,
    output: Format,
) -> Result<(), Failure> {
    let until = wall_time().checked_add(args.until).map_err(Failure::usage)?;
    let records = RebootRecords::new(client.clone(), group.clone());
    let RebootForecast { group_status: overview, rebootd_infos, reboots, blocked, absent_machines, cluster } =
        RebootForecast::read(&client, &records, args.all, until).await?;
    let losing = losing_hosts(&client, &rebootd_infos).await?;
    let drains = match cluster {
        _ if reboots.is_empty() => Vec::new(),
        Some(cluster) => simulate_drains(cluster, &reboots),
        None => simulate_drains(ClusterView::load_for_planning(&client).await?, &reboots),
    };
    let lookup = load_machine_lookup(&client, &overview).await?;
    let name = |id: &MachineId| {
        let hostname = rebootd_infos.get(id).map(|(info, _)| format!("{}/{}", info.hostname, id.short()));
        hostname.unwrap_or_else(|| lookup.display_name(id))
    };
    if output == Format::Json {
        let documents = reboots.iter().zip(&drains).map(|(reboot, drain)| reboot.to_json(drain, &blocked));
        let unenabled = losing.iter().map(|(id, host)| (id, &host.unenabled_services)).collect_map();
        jsonln!(json!({
            "group": group.as_str(),
            "paused": overview.pause_reason,
            "pauses": overview.machine_pause_reasons,
            "turns": Vec::from_iter(documents),
            "unenabled_services": unenabled,
        }));
        return Ok(());
    }
    out!("{}{}", format_pause(&overview), render::format_machine_pauses(&overview, &lookup));
    if reboots.is_empty() {
        match args.all {
            _ if !overview.machine_pause_reasons.is_empty() => {}
            true => outln!("no machine of group {group} has a reboot coordinator (muster-rebootd)"),
            false => outln!("{NO_REBOOTS_MESSAGE}"),
        }
        return print_unenabled_services(&losing, name);
    }
    let rows = reboots.iter().zip(&drains).map(|(reboot, drain)| {
        let moves: Vec<String> =
            drain.moves.iter().map(|(unit, to)| format!("{unit} to {}", name(to))).collect();
        let downtime = reboot.downtime.map(|(from, to)| [format_local_time(from), format_local_time(to)]);
        let no_time = if blocked.contains_key(&reboot.id) { "blocked" } else { "beyond --until" };
        let [from, to] = downtime.unwrap_or([no_time.into(), String::new()]);
        vec![name(&reboot.id), from, to, moves.join(", ")]
    });
    out!(
        "{}",
        table::render(&["MACHINE", "START", "EXPECTED END", "UNITS THAT MOVE"], &rows.collect::<Vec<_>>())
    );
    for (reboot, drain) in reboots.iter().zip(&drains).filter(|(_, drain)| !drain.stops.is_empty()) {
        let units = Vec::from_iter(drain.stops.iter().map(UnitName::as_str)).join(", ");
        outln!("down while {} reboots: {units}", name(&reboot.id));
    }
    for (id, reason) in &blocked {
        outln!("{} is blocked: {}", name(id), lookup.replace_ids_with_names(reason));
    }
    for id in absent_machines.iter().filter(|id| !blocked.contains_key(*id)) {
        outln!("{} {}", name(id), describe_absence(rebootd_infos.get(id).map(|(info, _)| info)));
    }
    print_unenabled_services(&losing, name)
}

/// Returns the machines with services that a reboot would lose, even if none is pending yet.
async fn losing_hosts(
    client: &Client,
    infos: &BTreeMap<MachineId, (RebootdInfo, u64)>,
) -> Result<BTreeMap<MachineId, HostFindings>, Failure> {
    let ignored = muster_cluster::read_ignored_units(client).await?;
    let mut hosts = infos.iter().map(|(id, (info, _))| (id.clone(), info.host.clone())).collect_map();
    hosts.values_mut().for_each(|host| host.leave_out(&ignored));
    hosts.retain(|_, host| host.describe_unenabled_services().is_some());
    Ok(hosts)
}

fn print_unenabled_services(
    hosts: &BTreeMap<MachineId, HostFindings>,
    name: impl Fn(&MachineId) -> String,
) -> Result<(), Failure> {
    for (id, host) in hosts {
        outln!("{}: {}", name(id), host.describe_unenabled_services().unwrap_or_default());
    }
    Ok(())
}

/// Says why a machine has no registered agent, and what the forecast assumes about it.
fn describe_absence(rebootd: Option<&RebootdInfo>) -> &'static str {
    match rebootd {
        Some(info) if !info.has_agent => "has no agent; the forecast assumes that the machine is up",
        _ => "is unreachable; the forecast assumes that it returns from its reboot",
    }
}

fn format_pause(overview: &RebootGroupStatus) -> String {
    let Some(reason) = &overview.pause_reason else { return String::new() };
    let assumption = if overview.paused_until.is_some() { "" } else { " Forecast if reboots resumed now:" };
    format!("Paused: {reason}{}.{assumption}\n", render::format_pause_end(overview.paused_until))
}
