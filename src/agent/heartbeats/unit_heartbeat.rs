//! The heartbeat of one unit: its options, its checks and their history.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use muster_base::ids::MachineId;
use muster_client::Mirror;
use muster_heartbeat::address_probe::AnnouncedAddress;
use muster_heartbeat::probe::HealthMonitor;
use muster_heartbeat::statistics::HeartbeatStatistics;
use muster_model::options::failure::OnHeartbeatLost;
use muster_model::options::heartbeat::HeartbeatOptions;
use muster_model::records::machine::MachineInfo;
use muster_model::records::unit::UnitState;
use muster_model::{ActiveState, machine_info_key};

use super::health_history::{HealthHistory, InvocationKey};

pub(super) struct UnitHeartbeat {
    pub options: HeartbeatOptions,
    pub on_lost: OnHeartbeatLost,
    /// Whether the unit has `OnFailure=give-up`, which means that the scheduler does not restart it after a failure.
    pub gives_up_on_failure: bool,
    pub history: HealthHistory,
    pub statistics: HeartbeatStatistics,
    /// The service's last `STATUS=` text, unless it has secrets.
    pub status_text: Option<String>,
    pub health: Option<HealthMonitor>,
    /// The invocation that `health` has checked.
    pub checked_run: Option<InvocationKey>,
}

impl UnitHeartbeat {
    /// Returns true if the health checks pass or there are none.
    pub(crate) fn is_healthy(&self) -> bool {
        self.health.as_ref().is_none_or(HealthMonitor::is_healthy)
    }

    /// Returns whether the unit may be running, and no check has told yet whether it serves.
    pub(crate) fn is_unchecked(&self, state: &UnitState) -> bool {
        let has_failed_check = self.history.failing_check.is_some();
        (state.active.is_running() || state.active == ActiveState::unknown()) && !has_failed_check
    }

    /// Returns whether the history must be saved, and the rest of the start period if the checks have not passed yet.
    pub(crate) fn record_checks(&mut self, state: &UnitState, now: Duration) -> (bool, Option<Duration>) {
        let (before, is_healthy) = (self.history.failing_check.clone(), self.is_healthy());
        let (mut is_first_pass, mut start_period_left) = (false, None);
        // A recovery action also stops the unit, which does not end its failure.
        if state.active.is_stopped() && !self.history.is_lost || is_healthy {
            self.history.failing_check = None;
        }
        if let Some(monitor) = self.health.as_ref().filter(|_| state.active.is_running()) {
            is_first_pass = self.history.record_health(current_invocation(state), is_healthy, now);
            start_period_left = monitor
                .failure()
                .and_then(|it| self.history.record_failure(it, self.options.start_period, now));
        }
        (is_first_pass || self.history.failing_check != before, start_period_left)
    }

    /// Returns how long the unit may stay in `state` before its heartbeat is lost, or `None` for no limit.
    pub(crate) fn max_unhealthy_duration(
        &self,
        state: &UnitState,
        presence_ttl: Duration,
    ) -> Option<Duration> {
        let ttl = self.options.ttl.map_or(presence_ttl, Duration::from_secs);
        match state.active {
            // A failed unit counts as a lost heartbeat only if its `OnFailure=` policy does not already restart or move
            // it.
            ActiveState::Failed => self.gives_up_on_failure.then_some(ttl),
            _ if state.active.is_running() && !self.is_healthy() => {
                // A slow start must not reboot the machine unless the unit sets its own limit.
                let start_period = self
                    .options
                    .start_period
                    .or((self.on_lost == OnHeartbeatLost::Reboot).then_some(Duration::MAX));
                let limit = self.history.max_unhealthy_duration(current_invocation(state), ttl, start_period);
                // A first check that is allowed to take longer than the limit must end before the unit is judged.
                self.health.as_ref()?.failure().map(|_| limit)
            }
            // systemd's own timeouts cover starting and stopping.
            _ => None,
        }
    }
}

pub(super) fn current_invocation(state: &UnitState) -> InvocationKey {
    (state.main_pid, if state.main_pid.is_some() { 0 } else { state.generation })
}

/// Returns the address at which clients look for a service, if it is to be probed. `directory` mirrors the directory of the
/// machine `me`.
pub(super) fn announced_address(
    directory: &Mirror,
    me: &MachineId,
    options: &HeartbeatOptions,
) -> Option<AnnouncedAddress> {
    let (port, directory, key) = (options.probed_port()?, directory.clone(), machine_info_key(me));
    Some(Arc::new(move || {
        let info: MachineInfo =
            directory.read(|tree| serde_json::from_str(&tree.files.get(&key)?.value).ok())??;
        Some(SocketAddr::new(info.addresses.first()?.parse().ok()?, port))
    }))
}
