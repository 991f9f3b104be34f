//! Sends heartbeats on behalf of a systemd unit or a command.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use muster_base::ids::UnitName;
use muster_base::util::log_throttle::LogThrottle;
use muster_model::ActiveState;
use muster_systemd::{BusError, Systemd, UnitStatus};

use super::probe::HealthMonitor;
use super::rounds::{HeartbeatLoop, run_heartbeat_loop};
use super::sender::{HeartbeatOutcome, HeartbeatSender};
use super::statistics::HeartbeatStatistics;

/// Timeout for the last heartbeat update before the process exits. It must be long enough for two store requests,
/// because creating a heartbeat key takes two.
pub const FINAL_HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(4);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnitHealth {
    /// The unit is healthy, so its heartbeat is refreshed.
    Healthy,
    /// The unit stopped on purpose: delete the heartbeat.
    Stopped,
    /// The unit has failed, or is starting or stopping. Its heartbeat is not refreshed and will expire.
    Unhealthy,
}

impl UnitHealth {
    /// Turns `Healthy` into `Unhealthy` if the unit's health checks fail. Other values are returned unchanged.
    pub fn with_check_result(self, checks_pass: bool) -> Self {
        if self == Self::Healthy && !checks_pass { Self::Unhealthy } else { self }
    }
}

/// Maps a unit's systemd `ActiveState` to its health. The state `failed` maps to `Unhealthy`, not to `Stopped`.
pub fn unit_health(active: &ActiveState) -> UnitHealth {
    match active {
        _ if active.is_running() => UnitHealth::Healthy,
        ActiveState::Inactive => UnitHealth::Stopped,
        _ => UnitHealth::Unhealthy,
    }
}

/// The health of a wrapped command at one heartbeat interval.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Pulse {
    Healthy,
    /// The command has failed its checks for this long.
    Unhealthy(Duration),
    Suspended,
}

/// Sends heartbeats and logs outages and recoveries.
#[derive(Debug)]
pub struct LoggingHeartbeatSender {
    sender: HeartbeatSender,
    outage_log: LogThrottle,
    has_started: bool,
    /// Whether the heartbeat key's TTL was already shortened because the service is unhealthy. The next heartbeat resets
    /// this flag.
    is_ttl_shortened: bool,
}

impl LoggingHeartbeatSender {
    pub fn new(sender: HeartbeatSender) -> Self {
        Self {
            sender,
            outage_log: LogThrottle::log_once_until_reset(),
            has_started: false,
            is_ttl_shortened: false,
        }
    }

    pub(crate) async fn send_pulse(&mut self, pulse: Pulse) {
        match pulse {
            Pulse::Healthy => self.beat().await,
            Pulse::Unhealthy(time) => self.shorten_ttl(time).await,
            Pulse::Suspended => {}
        }
    }

    /// Sends one beat. Failures are logged once per outage.
    pub async fn beat(&mut self) {
        self.is_ttl_shortened = false;
        match self.sender.beat().await {
            Ok(outcome) => {
                let has_beaten = std::mem::replace(&mut self.has_started, true);
                if self.outage_log.reset() {
                    tracing::info!("store reachable again; heartbeats resumed");
                }
                // The first beat is silent, because cron mails the output of a job.
                if outcome == HeartbeatOutcome::Created && has_beaten {
                    tracing::info!("created the heartbeat key again");
                }
            }
            Err(error) => self.log_failure(&error.to_string()),
        }
    }

    /// Shortens the heartbeat key's TTL by `unhealthy_time`, the time since the service was last healthy. The TTL is
    /// shortened at most once between two heartbeats.
    pub async fn shorten_ttl(&mut self, unhealthy_time: Duration) {
        if self.has_started && !self.is_ttl_shortened {
            match self.sender.shorten_ttl(unhealthy_time).await {
                Ok(()) => self.is_ttl_shortened = true,
                Err(error) => self.log_failure(&error.to_string()),
            }
        }
    }

    /// Lets the heartbeat expire within a second. With `should_create`, watchers see it expire even if it was never sent.
    pub async fn expire(&mut self, should_create: bool) {
        if should_create && !self.has_started {
            self.beat().await;
        }
        if let Err(error) = self.sender.shorten_ttl(Duration::MAX).await {
            self.log_failure(&error.to_string());
        }
    }

    /// Deletes the heartbeat. Returns whether that succeeded.
    pub async fn stop(&mut self) -> bool {
        match self.sender.stop().await {
            Ok(()) => true,
            Err(error) => {
                self.log_failure(&error.to_string());
                false
            }
        }
    }

    pub fn interval(&self) -> Duration {
        self.sender.interval()
    }

    fn log_failure(&mut self, message: &str) {
        if self.outage_log.should_log_now() {
            tracing::warn!(error = %message, "cannot update the heartbeat key; retrying at each heartbeat interval");
        }
    }
}

/// Sends heartbeats while `unit` is active and passes its checks, until the future is dropped. Reads the unit's state
/// before each beat and after each change.
pub async fn supervise_unit(
    reporter: &mut LoggingHeartbeatSender,
    systemd: &Systemd,
    unit: &UnitName,
    health: Option<HealthMonitor>,
) {
    let (statistics, epoch) = (HeartbeatStatistics::default(), Instant::now());
    let mut supervised = SupervisedUnit {
        reporter,
        systemd,
        unit,
        health,
        statistics,
        epoch,
        last_state: None,
        is_key_deleted: false,
    };
    run_heartbeat_loop(&mut supervised, systemd, std::slice::from_ref(unit)).await
}

struct SupervisedUnit<'a> {
    reporter: &'a mut LoggingHeartbeatSender,
    systemd: &'a Systemd,
    unit: &'a UnitName,
    health: Option<HealthMonitor>,
    statistics: HeartbeatStatistics,
    epoch: Instant,
    /// The unit's systemd `ActiveState` when it was last read, or the error from that read.
    last_state: Option<Result<ActiveState, String>>,
    is_key_deleted: bool,
}

impl HeartbeatLoop for SupervisedUnit<'_> {
    async fn update_heartbeats(&mut self) -> Instant {
        let Self { reporter, systemd, unit, health, statistics, epoch, last_state, is_key_deleted } = self;
        let ttl = 3 * reporter.interval();
        let status = read_unit_status(systemd, unit).await;
        let main_pid = status.as_ref().ok().and_then(|status| status.main_pid);
        if status.is_ok() {
            reporter.sender.set_pid(main_pid);
        }
        let active_state = status.map(|status| status.active);
        if last_state.as_ref() != Some(&active_state) {
            match &active_state {
                Ok(active) => tracing::info!(%unit, state = %active, "supervised unit changed state"),
                Err(error) => {
                    tracing::warn!(%error, "cannot read the supervised unit's state; its heartbeat may expire")
                }
            }
        }
        // If systemd does not respond, the heartbeat is left to expire.
        let is_healthy = health.as_ref().is_none_or(HealthMonitor::is_healthy);
        let verdict =
            active_state.as_ref().map_or(UnitHealth::Unhealthy, unit_health).with_check_result(is_healthy);
        let time = epoch.elapsed();
        statistics.observe(verdict == UnitHealth::Healthy, main_pid, ttl, time);
        let text = if statistics.is_publish_due(time) { status_text(systemd, unit).await } else { None };
        let (counts, text) = statistics.values_to_publish(text, time);
        reporter.sender.set_status(counts, text);
        match verdict {
            UnitHealth::Healthy => reporter.beat().await,
            UnitHealth::Stopped if !*is_key_deleted => *is_key_deleted = reporter.stop().await,
            UnitHealth::Unhealthy if !is_healthy => reporter.shorten_ttl(time_since_healthy(health)).await,
            UnitHealth::Stopped | UnitHealth::Unhealthy => {}
        }
        *is_key_deleted &= verdict == UnitHealth::Stopped;
        *last_state = Some(active_state);
        *epoch + time + reporter.interval()
    }

    async fn changed(&mut self) {
        wait_for_health_change(&mut self.health).await;
    }
}

/// Returns the time since the last successful health check, or zero if `health` is `None`.
pub fn time_since_healthy(health: &Option<HealthMonitor>) -> Duration {
    health.as_ref().map_or(Duration::ZERO, HealthMonitor::unhealthy_for)
}

/// Returns a service's `STATUS=` text, if it has one.
pub async fn status_text(systemd: &Systemd, unit: &UnitName) -> Option<String> {
    if unit.suffix() != "service" {
        return None;
    }
    let report = systemd.read_notify_state(unit).await.ok()?;
    Some(report.status).filter(|text| !text.is_empty())
}

/// Waits until the service's health changes. Waits forever if `health` is `None`.
pub async fn wait_for_health_change(health: &mut Option<HealthMonitor>) {
    match health {
        Some(health) => health.changed().await,
        None => std::future::pending().await,
    }
}

async fn read_unit_status(systemd: &Systemd, unit: &UnitName) -> Result<UnitStatus, String> {
    let result = systemd.status(std::slice::from_ref(unit)).await;
    let text = |error: BusError| format!("{unit}: {error}");
    let status = result.map_err(text)?.into_iter().find(|status| status.name == *unit);
    status.ok_or_else(|| format!("{unit}: systemd returned no status"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_unit_that_ended_on_purpose_stops_its_heartbeat() {
        assert_eq!(unit_health(&"active".into()), UnitHealth::Healthy);
        assert_eq!(unit_health(&"reloading".into()), UnitHealth::Healthy);
        assert_eq!(unit_health(&"inactive".into()), UnitHealth::Stopped);
        for between in ["failed", "activating", "deactivating", "maintenance"] {
            assert_eq!(unit_health(&between.into()), UnitHealth::Unhealthy, "{between}");
        }
    }
}
