//! Periodic health checks: systemd watchdog, TCP, HTTP or a command.

use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::client::probe;
use crate::ids::UnitName;
use crate::model::options::heartbeat::HealthCheck;
use crate::process;
use crate::systemd::transient::{self, TransientUnitOutcome};
use crate::systemd::{Systemd, systemctl};

const CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// Initial interval between health checks of a service that has not passed one yet. It grows to the regular interval.
const INITIAL_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Numbers of consecutive check results needed to change a service's health.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HealthThresholds {
    /// Successes needed to become healthy.
    pub rise: u32,
    /// Failures needed to become unhealthy.
    pub fall: u32,
}

impl Default for HealthThresholds {
    fn default() -> Self {
        Self { rise: 1, fall: 1 }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HealthHysteresis {
    /// Current health; `None` before the first check.
    is_healthy: Option<bool>,
    /// Number of consecutive failed checks while the service is healthy, or of consecutive passed checks while it is
    /// unhealthy.
    contrary_results: u32,
}

impl HealthHysteresis {
    /// Records a check result. Returns whether the service now counts as healthy.
    pub fn observe(&mut self, passed: bool, thresholds: HealthThresholds) -> bool {
        let was_healthy = *self.is_healthy.get_or_insert(passed);
        if passed == was_healthy {
            self.contrary_results = 0;
            return was_healthy;
        }
        self.contrary_results += 1;
        if self.contrary_results >= if passed { thresholds.rise } else { thresholds.fall } {
            *self = Self { is_healthy: Some(passed), contrary_results: 0 };
        }
        self.is_healthy == Some(true)
    }
}

/// The health checks of one service.
#[derive(Clone)]
pub struct HealthChecker {
    /// Connection to systemd, and the unit whose watchdog is checked.
    pub systemd: Option<(Systemd, UnitName)>,
    /// Whether `systemd` runs the check commands. Otherwise they are child processes.
    pub uses_transient_units: bool,
    /// The checks, all of which must pass.
    pub checks: Vec<HealthCheck>,
    pub interval: Duration,
    pub thresholds: HealthThresholds,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct HealthCheckState {
    is_healthy: bool,
    /// Start time of the last successful check.
    last_success: Option<Instant>,
}

/// Runs a service's health checks in the background until dropped.
pub struct HealthMonitor {
    state: watch::Receiver<HealthCheckState>,
    _task: AbortOnDropHandle<()>,
}

impl HealthMonitor {
    pub fn spawn(checker: HealthChecker) -> Self {
        let (sender, state) = watch::channel(HealthCheckState::default());
        let task = process::spawn(async move {
            let mut history = HealthHysteresis::default();
            let (mut is_first, spawned) = (true, Instant::now());
            let mut ticks = tokio::time::interval(checker.interval);
            ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
            loop {
                let began = ticks.tick().await;
                let outcome = checker.check_all().await;
                let is_healthy = history.observe(outcome.is_ok(), checker.thresholds);
                let changed = sender.send_if_modified(|state| {
                    if outcome.is_ok() {
                        state.last_success = Some(began);
                    }
                    std::mem::replace(&mut state.is_healthy, is_healthy) != is_healthy
                });
                if let (true, Err(why)) = (std::mem::take(&mut is_first) || changed, outcome) {
                    tracing::warn!(reason = %why, "health check failed; the service is unhealthy");
                }
                // A service that is still starting should not have to wait a whole interval.
                if sender.borrow().last_success.is_none() {
                    ticks.reset_at(
                        began + (spawned.elapsed() / 4).max(INITIAL_CHECK_INTERVAL).min(checker.interval),
                    );
                }
            }
        });
        Self { state, _task: AbortOnDropHandle::new(task) }
    }

    /// Returns whether the service is healthy. It counts as unhealthy until the checks first pass.
    pub fn is_healthy(&self) -> bool {
        self.state.borrow().is_healthy
    }

    /// Returns the time since the last successful check, or zero if there was none.
    pub fn unhealthy_for(&self) -> Duration {
        self.state.borrow().last_success.map_or(Duration::ZERO, |seen| seen.elapsed())
    }

    /// Waits for a change of health. Cancel-safe.
    pub async fn changed(&mut self) {
        if self.state.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

impl HealthChecker {
    /// Runs all checks concurrently.
    ///
    /// # Errors
    /// A description of the first failed check.
    pub async fn check_all(&self) -> Result<(), String> {
        // Limit a check to one interval (a third of the TTL), so that a hang is detected before the heartbeat expires.
        let time_limit = self.interval.min(CHECK_TIMEOUT);
        let attempts = self.checks.iter().map(|check| async move {
            // An uncaught panic would end the probing task and freeze its last result.
            let attempt = AssertUnwindSafe(self.run_check(check)).catch_unwind();
            let attempt = attempt.map(|result| result.unwrap_or_else(|_| Err("the check panicked".into())));
            let attempt = timeout(time_limit, attempt).await;
            attempt
                .unwrap_or_else(|_| Err(format!("timed out after {time_limit:?}")))
                .map_err(|reason| format!("{check}: {reason}"))
        });
        join_all(attempts).await.into_iter().collect()
    }

    async fn run_check(&self, check: &HealthCheck) -> Result<(), String> {
        match check {
            HealthCheck::Watchdog => self.check_watchdog().await,
            HealthCheck::Tcp(host, port) => {
                let stream = tokio::net::TcpStream::connect((host.as_str(), *port)).await;
                stream.map(drop).map_err(|error| error.to_string())
            }
            HealthCheck::Http(url) => probe::check_http_health(url.clone()).await,
            HealthCheck::Command(argv) => self.check_command(argv).await,
        }
    }

    async fn check_watchdog(&self) -> Result<(), String> {
        let Some((systemd, unit)) = &self.systemd else {
            return Err("this check requires a systemd unit".into());
        };
        let report = systemd.read_notify_state(unit).await.map_err(|error| error.to_string())?;
        if report.watchdog_limit_us == 0 {
            return Err(format!("{unit} has no WatchdogSec="));
        }
        let since_ping_us = systemctl::monotonic_us().saturating_sub(report.watchdog_us);
        if report.watchdog_us > 0 && since_ping_us <= report.watchdog_limit_us {
            return Ok(());
        }
        Err(format!("no watchdog ping for {} ms", since_ping_us / 1000))
    }

    async fn check_command(&self, argv: &[String]) -> Result<(), String> {
        let Some((program, arguments)) = argv.split_first() else {
            return Err("the command is empty".into());
        };
        let Some((systemd, _)) = self.systemd.as_ref().filter(|_| self.uses_transient_units) else {
            let mut command = tokio::process::Command::new(program);
            let status = command.args(arguments).kill_on_drop(true).status().await;
            let status = status.map_err(|error| error.to_string())?;
            return if status.success() { Ok(()) } else { Err(format!("command failed with {status}")) };
        };
        let command = transient::TransientCommand {
            purpose: "check",
            argv: argv.to_vec(),
            environment: Default::default(),
            user: None,
            working_dir: None,
            timeout: self.interval.min(CHECK_TIMEOUT),
        };
        match systemd.run_command(&command).await {
            Ok(TransientUnitOutcome::Exited(0)) => Ok(()),
            Ok(ended) => Err(format!("command {ended}")),
            Err(error) => Err(error.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn health_changes_at_the_rise_and_fall_thresholds() {
        let thresholds = HealthThresholds { rise: 2, fall: 3 };
        let mut history = HealthHysteresis::default();
        let attempts = [true, false, false, true, false, false, false, true, false, true, true];
        let seen = attempts.map(|passed| history.observe(passed, thresholds));
        assert_eq!(seen, [true, true, true, true, true, true, false, false, false, false, true]);
    }

    #[tokio::test]
    async fn a_check_that_panics_counts_as_failed() {
        let fake = crate::systemd::fake::FakeSystemd::default();
        fake.panic_once("read_notify_state");
        let checker = HealthChecker {
            systemd: Some((Systemd::new(fake), "a.service".parse().unwrap())),
            uses_transient_units: false,
            checks: vec![HealthCheck::Watchdog],
            interval: CHECK_TIMEOUT,
            thresholds: HealthThresholds::default(),
        };
        assert!(checker.check_all().await.unwrap_err().contains("panicked"));
    }
}
