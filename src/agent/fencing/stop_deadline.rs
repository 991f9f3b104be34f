//! Kills `OnPartition=stop` units that do not stop in time after this machine has lost its lease.
//!
//! Before another machine starts such a unit, it waits only for the stop timeout in the unit file. A local drop-in or
//! `EXTEND_TIMEOUT_USEC=` (sd_notify(3)) can prolong the stop, so the unit could run twice. To prevent that, systemd
//! runs this check whenever the service that holds the lease (the lease guard) exits.

use std::collections::BTreeMap;
use std::time::Duration;

use muster_base::ids::UnitName;
use muster_base::util::collect::CollectMap;
use muster_model::options::partition;
use muster_systemd::systemctl::{self, UnitInvocation};

use crate::units::files::{AgentFileError, AgentFiles};

/// Timeout of a systemctl query. It allows for a daemon-reload, during which systemd does not respond.
const SYSTEMCTL_TIMEOUT: Duration = Duration::from_secs(5);

/// Interval at which stopping units are checked. Once a unit has exceeded its stop timeout, the shorter
/// [`KILL_INTERVAL`] is used.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const KILL_INTERVAL: Duration = Duration::from_millis(100);

/// A running invocation of an `OnPartition=stop` unit that must stop because this machine has lost its lease.
#[derive(Clone, Debug, PartialEq, Eq)]
struct InvocationToStop {
    invocation: String,
    cgroup: String,
    /// Time at which the processes are killed, on systemd's monotonic clock.
    deadline_us: u64,
}

impl InvocationToStop {
    fn time_left(&self) -> Duration {
        Duration::from_micros(self.deadline_us.saturating_sub(systemctl::monotonic_us()))
    }
}

/// Kills `OnPartition=stop` units that do not stop in time after this machine has lost its lease. Each unit's stop
/// timeout counts from the exit of the lease guard service. Returns once all affected units have stopped.
///
/// # Errors
/// The agent's directories cannot be read.
pub async fn run(files: &AgentFiles) -> Result<(), AgentFileError> {
    let mut orphans: BTreeMap<UnitName, InvocationToStop> = BTreeMap::new();
    loop {
        // End the systemctl query at the next kill deadline, so that a slow systemd cannot delay a kill.
        let timeout = orphans
            .values()
            .map(InvocationToStop::time_left)
            .min()
            .unwrap_or(SYSTEMCTL_TIMEOUT)
            .min(SYSTEMCTL_TIMEOUT);
        let query_succeeded =
            !timeout.is_zero() && try_collect_units_to_stop(files, timeout, &mut orphans).await?;
        orphans.retain(|unit, orphan| {
            // Do not kill a newer invocation of the unit, which runs under a new lease guard.
            systemctl::invocation_id(unit).is_none_or(|invocation| invocation == orphan.invocation)
                && !systemctl::cgroup_processes(&orphan.cgroup).is_empty()
        });
        if query_succeeded && orphans.is_empty() {
            return Ok(());
        }
        for (unit, orphan) in orphans.iter().filter(|(_, orphan)| orphan.time_left().is_zero()) {
            tracing::warn!(%unit, "killing a unit that did not stop within its stop deadline (the unit has OnPartition=stop)");
            systemctl::kill_cgroup(&orphan.cgroup);
        }
        let next = orphans.values().map(InvocationToStop::time_left).min().unwrap_or(POLL_INTERVAL);
        tokio::time::sleep(next.clamp(KILL_INTERVAL, POLL_INTERVAL)).await;
    }
}

/// Finds the `OnPartition=stop` units that are still running after this machine has lost its lease, and adds them to
/// `orphans`. Returns false if systemd does not respond.
async fn try_collect_units_to_stop(
    files: &AgentFiles,
    timeout: Duration,
    orphans: &mut BTreeMap<UnitName, InvocationToStop>,
) -> Result<bool, AgentFileError> {
    let stop_timeouts =
        files.scan_units()?.into_iter().filter_map(|(unit, installed)| Some((unit, installed.stop_within?)));
    let stop_timeouts: BTreeMap<UnitName, u64> = stop_timeouts.collect_map();
    let mut units: Vec<UnitName> = stop_timeouts.keys().cloned().collect();
    units.extend(partition::LEASE_GUARD_SERVICE.parse());
    let Some(invocations) = systemctl::show_invocations(&units, timeout).await else { return Ok(false) };
    for (unit, orphan) in invocations_to_stop(&invocations, &stop_timeouts) {
        // An invocation keeps its deadline, even if another guard has started and ended since.
        if orphans.get(&unit).is_none_or(|known| known.invocation != orphan.invocation) {
            orphans.insert(unit, orphan);
        }
    }
    Ok(true)
}

/// Returns the running `OnPartition=stop` units that have lost their lease, each with its kill deadline. A unit has lost
/// its lease if the service that holds the lease (the lease guard) exited after the unit started. `stop_timeouts` has
/// each unit's stop timeout in seconds.
fn invocations_to_stop(
    invocations: &[UnitInvocation],
    stop_timeouts: &BTreeMap<UnitName, u64>,
) -> Vec<(UnitName, InvocationToStop)> {
    let guard_ended_us = invocations
        .iter()
        .find(|unit| unit.name == partition::LEASE_GUARD_SERVICE)
        .map_or(0, |guard_ended_us| guard_ended_us.ended_us);
    let orphan = |unit: &UnitInvocation| {
        let name: UnitName = unit.name.parse().ok()?;
        let stop_timeout = Duration::from_secs(*stop_timeouts.get(&name)?);
        let deadline_us =
            guard_ended_us.saturating_add(u64::try_from(stop_timeout.as_micros()).unwrap_or(u64::MAX));
        let (invocation, cgroup) = (unit.invocation_id.clone(), unit.cgroup.clone());
        (unit.began_us < guard_ended_us && !cgroup.is_empty())
            .then_some((name, InvocationToStop { invocation, cgroup, deadline_us }))
    };
    invocations.iter().filter_map(orphan).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_units_started_before_the_guard_ended_get_a_deadline() {
        let unit = |name: &str, began_us: u64, ended_us: u64| UnitInvocation {
            name: name.into(),
            invocation_id: "1f".into(),
            cgroup: format!("/system.slice/{name}"),
            began_us,
            ended_us,
        };
        let stop_timeouts = ["old.service", "new.service"].map(|name| (name.parse().unwrap(), 4)).into();
        let guard = |ended_us: u64| unit(partition::LEASE_GUARD_SERVICE, 1, ended_us);
        let invocations =
            [unit("old.service", 5, 0), unit("new.service", 11, 0), unit("other.service", 5, 0)];
        let found = invocations_to_stop(&[&invocations[..], &[guard(10)]].concat(), &stop_timeouts);
        assert_eq!(found.len(), 1, "{found:?}");
        assert_eq!((found[0].0.as_str(), found[0].1.deadline_us), ("old.service", 4_000_010));
        assert_eq!(
            invocations_to_stop(&[&invocations[..], &[guard(0)]].concat(), &stop_timeouts),
            [],
            "it has never ended"
        );
    }
}
