//! Waits for the agents' reports on the hosts' own units, and lists what has failed.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use muster_base::ids::MachineId;
use muster_base::util::collect::CollectMap;
use muster_client::Client;
use muster_cluster::ClusterView;
use muster_model::records::machine::MachineInfo;
use muster_status::problems::host_unit_problems;

use crate::Failure;

/// Time for the agents to confirm the settings.
const REPORT_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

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

pub(crate) async fn wait_for_reports(client: &Client) -> Result<ClusterView, Failure> {
    let deadline = Instant::now() + REPORT_TIMEOUT;
    loop {
        let view = ClusterView::load_all(client).await?;
        let is_awaited = |info: &MachineInfo| !info.agent_stopped;
        if Instant::now() >= deadline
            || !unreported_machines(&view).keys().any(|id| view.machine_info(id).is_some_and(is_awaited))
        {
            return Ok(view);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns the machines that have not reported with the present settings, each with the reason.
pub(crate) fn unreported_machines(view: &ClusterView) -> BTreeMap<MachineId, &'static str> {
    if !view.snapshot.monitor_settings().enabled {
        return BTreeMap::new();
    }
    let index = view.snapshot.host_monitor.stored(&()).map_or(0, |stored| stored.index);
    let present = view.machine_infos().filter_map(|(id, info)| {
        let reason = match &info.host_units {
            _ if info.agent_stopped => "the agent is stopped",
            Some(report) if report.settings_index == index => return None,
            _ => "the agent has not answered; see `journalctl -u muster-agent` there",
        };
        Some((id.clone(), reason))
    });
    present.chain(view.absent_machines.keys().map(|id| (id.clone(), "unreachable"))).collect_map()
}
