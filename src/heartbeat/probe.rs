//! Periodic health checks: systemd watchdog, TCP, HTTP or a command.

use std::net::SocketAddr;
use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, timeout};
use tokio_util::task::AbortOnDropHandle;

use muster_base::clock::wall_time;
use muster_base::ids::UnitName;
use muster_base::process;
use muster_client::probe;
use muster_model::RecordTime;
use muster_model::options::heartbeat::{CheckAccount, CheckOptions, HealthCheck};
use muster_model::records::health::FailingCheck;
use muster_systemd::transient::{self, TransientOptions, TransientUnitOutcome};
use muster_systemd::{Systemd, systemctl};

use crate::address_probe::{AddressProbe, AnnouncedAddress};

/// Limit on a check and on its result in the description of a failure, which the agent publishes.
const MAX_DESCRIPTION_CHARS: usize = 200;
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
    /// The checks, all of which must pass. Without any, only the `announced` address is tried.
    pub checks: Vec<HealthCheck>,
    pub options: CheckOptions,
    pub interval: Duration,
    pub thresholds: HealthThresholds,
    /// The address that clients get. A check on loopback or on another port says nothing about it.
    pub announced: Option<AnnouncedAddress>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct HealthCheckState {
    failure: Option<FailingCheck>,
    is_healthy: bool,
    /// Start time of the last successful check.
    last_success: Option<Instant>,
    refusing_address: Option<SocketAddr>,
    is_port_closed: bool,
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
            let (mut has_newly_failed, spawned) = (false, Instant::now());
            let mut announced = AddressProbe::new(checker.announced.clone());
            let mut ticks = tokio::time::interval(checker.interval);
            ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
            loop {
                let began = tokio::select! {
                    began = ticks.tick() => began,
                    () = announced.opened() => {
                        sender.send_modify(|state| state.is_port_closed = false);
                        continue;
                    }
                };
                // Only the run after a new failure writes to the journal, to show what the command prints.
                let outcome = checker.check_all(!has_newly_failed).await;
                let is_healthy = history.observe(outcome.is_ok(), checker.thresholds);
                has_newly_failed = !is_healthy && sender.borrow().failure.is_none();
                // The probe comes first, so that even the first heartbeat says whether the port is closed.
                let refusing = if is_healthy { announced.refusing_address().await } else { None };
                sender.send_if_modified(|state| {
                    let before = (state.refusing_address, state.is_port_closed);
                    (state.refusing_address, state.is_port_closed) = (refusing, announced.is_closed());
                    before != (refusing, state.is_port_closed)
                });
                sender.send_if_modified(|state| {
                    if outcome.is_ok() {
                        state.last_success = Some(began);
                    }
                    let before = state.failure.take();
                    let since = before.as_ref().map_or_else(|| RecordTime::new(wall_time()), |it| it.since);
                    let failure =
                        outcome.clone().err().map(|error| FailingCheck { error, since, starting: false });
                    state.failure = failure.or_else(|| before.clone()).filter(|_| !is_healthy);
                    std::mem::replace(&mut state.is_healthy, is_healthy) != is_healthy
                        || state.failure != before
                });
                if let (true, Err(why)) = (has_newly_failed, outcome) {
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

    /// Returns why the service is unhealthy. Also returns `None` until the first checks have ended.
    pub fn failure(&self) -> Option<FailingCheck> {
        self.state.borrow().failure.clone()
    }

    /// Returns the announced address if it refuses connections although the checks pass.
    pub fn refusing_address(&self) -> Option<SocketAddr> {
        self.state.borrow().refusing_address
    }

    /// Returns whether the announced address has refused the latest probe.
    pub fn is_port_closed(&self) -> bool {
        self.state.borrow().is_port_closed
    }

    /// Returns the time since the last successful check, or zero if there was none.
    pub fn unhealthy_for(&self) -> Duration {
        self.state.borrow().last_success.map_or(Duration::ZERO, |seen| seen.elapsed())
    }

    /// Waits for a change of health or of the failure. Cancel-safe.
    pub async fn changed(&mut self) {
        if self.state.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

impl HealthChecker {
    /// The default is at most one interval (a third of the TTL), so that a hang is detected before the heartbeat expires.
    fn time_limit(&self) -> Duration {
        self.options.timeout.unwrap_or(self.interval.min(CHECK_TIMEOUT))
    }

    /// Runs all checks concurrently.
    ///
    /// # Errors
    /// A description of the first failed check.
    async fn check_all(&self, is_quiet: bool) -> Result<(), String> {
        let time_limit = self.time_limit();
        let attempts = self.checks.iter().map(|check| async move {
            // An uncaught panic would end the probing task and freeze its last result.
            let attempt = AssertUnwindSafe(self.run_check(check, is_quiet)).catch_unwind();
            let attempt = attempt.map(|result| result.unwrap_or_else(|_| Err("the check panicked".into())));
            let attempt = timeout(time_limit, attempt).await;
            attempt.unwrap_or_else(|_| Err(format!("timed out after {time_limit:?}"))).map_err(|reason| {
                format!("{:.MAX_DESCRIPTION_CHARS$}: {reason:.MAX_DESCRIPTION_CHARS$}", check.to_string())
            })
        });
        join_all(attempts).await.into_iter().collect()
    }

    async fn run_check(&self, check: &HealthCheck, is_quiet: bool) -> Result<(), String> {
        match check {
            HealthCheck::Watchdog => self.check_watchdog().await,
            HealthCheck::InvalidOption(_) => Err("the value is invalid for this instance".into()),
            HealthCheck::Tcp(host, port) => {
                let stream = tokio::net::TcpStream::connect((host.as_str(), *port)).await;
                stream.map(drop).map_err(|error| error.to_string())
            }
            HealthCheck::Http(url) => {
                probe::check_http_health(
                    url.clone(),
                    self.options.ca_file.clone().filter(|_| check.is_https()),
                )
                .await
            }
            HealthCheck::Command(argv) => self.check_command(argv, is_quiet).await,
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
        Err(format!("no watchdog ping within {} ms", report.watchdog_limit_us / 1000))
    }

    async fn check_command(&self, argv: &[String], is_quiet: bool) -> Result<(), String> {
        let Some((program, arguments)) = argv.split_first() else {
            return Err("the command is empty".into());
        };
        let Some((systemd, _)) = self.systemd.as_ref().filter(|_| self.uses_transient_units) else {
            let mut command = tokio::process::Command::new(program);
            let status = command.args(arguments).kill_on_drop(true).status().await;
            let status = status.map_err(|error| error.to_string())?;
            return if status.success() { Ok(()) } else { Err(format!("command failed with {status}")) };
        };
        let CheckAccount { user, group, supplementary_groups, is_dynamic } = self.options.account.clone();
        let command = transient::TransientCommand {
            purpose: "check",
            argv: argv.to_vec(),
            environment: Default::default(),
            user,
            working_dir: None,
            timeout: self.time_limit(),
            options: TransientOptions {
                group,
                supplementary_groups,
                is_dynamic_user: is_dynamic,
                is_quiet,
                ..Default::default()
            },
        };
        match systemd.run_command(&command).await {
            Ok(TransientUnitOutcome::Exited(0)) => Ok(()),
            Ok(TransientUnitOutcome::Exited(203)) => Err("the program cannot be run (status 203)".into()),
            Ok(TransientUnitOutcome::Exited(217)) => Err("the user does not exist (status 217)".into()),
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
        let fake = muster_systemd::fake::FakeSystemd::default();
        fake.panic_once("read_notify_state");
        let checker = HealthChecker {
            systemd: Some((Systemd::new(fake), "a.service".parse().unwrap())),
            uses_transient_units: false,
            checks: vec![HealthCheck::Watchdog],
            options: CheckOptions::default(),
            interval: CHECK_TIMEOUT,
            thresholds: HealthThresholds::default(),
            announced: None,
        };
        assert!(checker.check_all(true).await.unwrap_err().contains("panicked"));
    }
}
