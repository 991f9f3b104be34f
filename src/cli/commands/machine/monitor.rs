//! `muster machine monitor`.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::json;
use tokio::time::{Instant, sleep};

use muster_base::ids::MachineId;
use muster_base::util::collect::CollectMap;
use muster_base::util::text::abridged_list;
use muster_client::Client;
use muster_cluster::ClusterView;
use muster_model::records::machine::MachineInfo;
use muster_ops::host_monitor::{MonitorChange, change_monitoring};
use muster_status::problems::{host_unit_problems, sort_problems};

use crate::{Failure, Format};

/// Time for the agents to confirm the settings.
const REPORT_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Choose which units and containers of the hosts count, and list those that have failed
///
/// By default, `muster status` and the notifications report each unit or container of a host that has failed or keeps restarting,
/// and each failed run of its timers. No reboot loses one that runs, or ends a run, unless it is ignored.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Without flags, the command switches monitoring on. --ignore and --unignore alone leave it on or off.\n\n\
    Examples:\n  muster machine monitor\n  muster machine monitor --ignore 'fwupd*,motd-news.timer'"
)]
pub(super) struct Args {
    /// Switch monitoring on; needed only together with --ignore or --unignore
    #[arg(long, conflicts_with = "off")]
    on: bool,
    /// Switch monitoring off; the ignored patterns stay
    #[arg(long)]
    off: bool,
    /// Add patterns of units and containers that are never a problem and hold up no reboot, such as 'fwupd*'; a timer stands for its service
    #[arg(long, value_name = "PATTERN", value_delimiter = ',')]
    ignore: Vec<String>,
    /// Remove patterns that --ignore has added
    #[arg(long, value_name = "PATTERN", value_delimiter = ',')]
    unignore: Vec<String>,
    /// Change nothing; only show the settings and the failed units
    #[arg(long, conflicts_with_all = ["on", "off", "ignore", "unignore"])]
    show: bool,
}

pub(super) async fn run(client: &Client, args: Args, output: Format) -> Result<(), Failure> {
    let Args { on, off, ignore, unignore, show } = args;
    if !show {
        let changes_only_patterns = !(on || off || ignore.is_empty() && unignore.is_empty());
        let enabled = (!changes_only_patterns).then_some(!off);
        change_monitoring(client, &MonitorChange { enabled, ignore, unignore }).await?;
    }
    let view = wait_for_reports(client).await?;
    if let Some(invalid) = view.snapshot.host_monitor.invalid(&()) {
        return Err(Failure::new(invalid));
    }
    let settings = view.snapshot.monitor_settings();
    let (mut problems, unreported) = (host_unit_problems(&view), unreported_machines(&view));
    sort_problems(&mut problems);
    if output == Format::Json {
        let (enabled, ignore) = (settings.enabled, settings.ignore);
        jsonln!(
            json!({ "enabled": enabled, "ignore": ignore, "problems": problems, "unreported": unreported })
        );
        return Ok(());
    }
    match settings.enabled {
        true => outln!("monitoring of host units is on, also for machines that join later"),
        false => outln!("monitoring of host units is off; `muster machine monitor` switches it on"),
    }
    if !settings.ignore.is_empty() {
        outln!("ignored: {}", Vec::from_iter(settings.ignore).join(", "));
    }
    for problem in &problems {
        outln!("  {problem}");
    }
    match (problems.is_empty(), settings.enabled) {
        (true, true) if unreported.is_empty() => outln!("no unit has failed"),
        (true, true) => outln!("no unit has failed on the machines that have reported"),
        (_, false) => {}
        (false, true) => errln!("Next: repair each unit, or run `muster machine monitor --ignore PATTERN`"),
    }
    let mut by_reason = BTreeMap::<_, Vec<_>>::new();
    unreported
        .iter()
        .for_each(|(id, reason)| by_reason.entry(reason).or_default().push(view.machine_name(id)));
    for (reason, names) in by_reason {
        errln!(
            "muster: warning: no report from {}: {reason}",
            abridged_list(names.iter().map(String::as_str))
        );
    }
    Ok(())
}

/// Lists what has failed on the hosts, after a command that has succeeded in spite of that.
pub(crate) async fn report_host_problems(client: &Client) {
    match wait_for_reports(client).await {
        Ok(view) => {
            print_host_problems(&Vec::from_iter(host_unit_problems(&view).into_iter().map(|it| it.text)))
        }
        Err(failure) => {
            errln!("muster: warning: cannot list the failed units of the hosts: {}", failure.message)
        }
    }
}

pub(crate) fn print_host_problems(texts: &[String]) {
    if !texts.is_empty() {
        errln!("`muster status` reports what has failed on the hosts:\n  {}", texts.join("\n  "));
        errln!("Repair each, or run `muster machine monitor --ignore PATTERN`");
    }
}

async fn wait_for_reports(client: &Client) -> Result<ClusterView, Failure> {
    let deadline = Instant::now() + REPORT_TIMEOUT;
    loop {
        let view = ClusterView::load_all(client).await?;
        let is_awaited = |info: &MachineInfo| !info.agent_stopped;
        if Instant::now() >= deadline
            || !unreported_machines(&view).keys().any(|id| view.machines.get(id).is_some_and(is_awaited))
        {
            return Ok(view);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns the machines that have not reported with the present settings, each with the reason.
fn unreported_machines(view: &ClusterView) -> BTreeMap<MachineId, &'static str> {
    if !view.snapshot.monitor_settings().enabled {
        return BTreeMap::new();
    }
    let index = view.snapshot.host_monitor.stored(&()).map_or(0, |stored| stored.index);
    let present = view.machines.iter().filter_map(|(id, info)| {
        let reason = match &info.host_units {
            _ if info.agent_stopped => "the agent is stopped",
            Some(report) if report.settings_index == index => return None,
            _ => "the agent has not answered; see `journalctl -u muster-agent` there",
        };
        Some((id.clone(), reason))
    });
    present.chain(view.absent_machines.keys().map(|id| (id.clone(), "unreachable"))).collect_map()
}
