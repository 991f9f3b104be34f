//! Starts and stops Muster's own services on this machine.

use std::time::Duration;

use muster_base::ids::UnitName;
use muster_base::util::error_chain::format_error_chain;
use muster_store::StoreNodePhase;
use muster_systemd::{Bus, BusError, JobResult, Systemd, install, systemctl, systemd1};

use super::{Progress, SetupError, failed};

pub const STORE_UNIT: &str = "muster-store.service";
/// The store's unit starts these two, but does not stop them.
pub const NOTIFY_UNIT: &str = "muster-notify.service";
pub const BACKUP_TIMER: &str = "muster-backup.timer";

/// Services that run on every machine.
pub const DAEMON_UNITS: [&str; 2] = ["muster-agent.service", "muster-rebootd.service"];

/// Interval between the progress messages printed while a service is still starting.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(15);

const STATUS_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Time for which a D-Bus call is retried while systemd does not answer.
const SYSTEMD_BUSY_TIMEOUT: Duration = Duration::from_secs(300);
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Connection to the local systemd for managing Muster's services.
pub struct LocalServices {
    bus: Bus,
    systemd: Systemd,
    progress: Progress,
}

impl LocalServices {
    pub async fn connect(progress: Progress) -> Result<Self, SetupError> {
        let bus = Bus::system();
        let systemd =
            retry_while_busy(progress, "connect to systemd", || systemd1::connect(bus.clone())).await?;
        Ok(Self { bus, systemd, progress })
    }

    /// Enables and starts a unit, and waits until it is ready. With `restart`, restarts a running unit to apply a changed
    /// configuration.
    pub async fn start(&self, unit: &str, restart: bool) -> Result<(), SetupError> {
        self.enable(&[unit]).await?;
        self.start_and_wait(unit, restart).await
    }

    async fn enable(&self, units: &[&str]) -> Result<(), SetupError> {
        let names = units.iter().map(|unit| parse_unit_name(unit)).collect::<Result<Vec<_>, _>>()?;
        retry_while_busy(self.progress, &format!("enable {}", units.join(" and ")), || {
            install::enable(&self.bus, &names)
        })
        .await?;
        self.reload().await
    }

    async fn reload(&self) -> Result<(), SetupError> {
        const RELOAD_DESCRIPTION: &str = "reload systemd";
        match self.systemd.reload().await {
            // systemd keeps reloading after the call times out, and a second reload would take just as long. Wait until
            // systemd responds again, which means that the reload has finished.
            Err(error) if is_transient(&error) => {
                (self.progress)("systemd is busy; waiting for it to finish reloading");
                retry_while_busy(self.progress, RELOAD_DESCRIPTION, || systemd1::version(&self.bus))
                    .await
                    .map(drop)
            }
            result => result.map_err(|error| explain_bus_error(RELOAD_DESCRIPTION, &error)),
        }
    }

    async fn start_and_wait(&self, unit: &str, restart: bool) -> Result<(), SetupError> {
        let name = parse_unit_name(unit)?;
        if restart {
            retry_while_busy(self.progress, &format!("stop {unit}"), || self.systemd.stop(&name)).await?;
        }
        let mut starting = std::pin::pin!(async {
            let on_queued = || {};
            let result = retry_while_busy(self.progress, &format!("start {unit}"), || {
                self.systemd.start(&name, &on_queued)
            })
            .await?;
            let has_failed =
                result == JobResult::Done && unit == STORE_UNIT && !wait_until_store_ready().await;
            Ok::<_, SetupError>(if has_failed { JobResult::Failed } else { result })
        });
        let result = loop {
            match tokio::time::timeout(PROGRESS_INTERVAL, &mut starting).await {
                Ok(result) => break result?,
                Err(_) => (self.progress)(&format!(
                    "{unit} is still starting (run `journalctl -u {unit}` for details)"
                )),
            }
        };
        if result != JobResult::Done {
            let reason = last_error_line(unit).await.unwrap_or_else(|| result.as_str().into());
            return Err(failed(format!(
                "{unit} did not start: {reason}\n\
                 Run `journalctl -u {unit}` for details. Fix the error, then run the same command again to resume"
            )));
        }
        (self.progress)(&format!("{unit} is running"));
        Ok(())
    }

    /// Enables [`DAEMON_UNITS`] and starts them concurrently. With `restart`, restarts those already running.
    pub async fn start_daemons(&self, restart: bool) -> Result<(), SetupError> {
        let [agent, rebootd] = DAEMON_UNITS;
        self.enable(&DAEMON_UNITS).await?;
        tokio::try_join!(self.start_and_wait(agent, restart), self.start_and_wait(rebootd, restart)).map(drop)
    }

    /// Disables and stops a unit.
    pub async fn stop(&self, unit: &str) -> Result<(), SetupError> {
        let name = parse_unit_name(unit)?;
        let action = format!("stop {unit}");
        retry_while_busy(self.progress, &action, || install::disable(&self.bus, std::slice::from_ref(&name)))
            .await?;
        self.reload().await?;
        retry_while_busy(self.progress, &action, || self.systemd.stop(&name)).await?;
        // Clear the failed state: a store node that was removed from the cluster exits with an error.
        retry_while_busy(self.progress, &action, || self.systemd.reset_failed(&name)).await?;
        (self.progress)(&format!("{unit} is stopped"));
        Ok(())
    }

    /// Stops units that the cluster placed here and unlinks their files from systemd.
    pub async fn stop_and_unlink(&self, units: &[UnitName]) -> Result<(), SetupError> {
        if units.is_empty() {
            return Ok(());
        }
        for unit in units {
            retry_while_busy(self.progress, &format!("stop {unit}"), || self.systemd.stop(unit)).await?;
            (self.progress)(&format!("{unit} is stopped on this machine"));
        }
        retry_while_busy(self.progress, "remove the cluster's units", || self.systemd.unlink(units)).await?;
        self.reload().await
    }
}

/// Retries an idempotent D-Bus call while systemd is too busy to answer. `action` describes the call in messages, for
/// example "reload systemd".
async fn retry_while_busy<T, F>(
    progress: Progress,
    action: &str,
    mut call: impl FnMut() -> F,
) -> Result<T, SetupError>
where
    F: Future<Output = Result<T, BusError>>,
{
    let deadline = tokio::time::Instant::now() + SYSTEMD_BUSY_TIMEOUT;
    loop {
        match call().await {
            Err(error) if is_transient(&error) && tokio::time::Instant::now() < deadline => {
                progress(&format!("systemd is not responding; still trying to {action}"));
                tokio::time::sleep(RETRY_DELAY).await;
            }
            result => return result.map_err(|error| explain_bus_error(action, &error)),
        }
    }
}

fn is_transient(error: &BusError) -> bool {
    matches!(error, BusError::Call { .. } | BusError::ConnectionLost { .. })
}

fn explain_bus_error(action: &str, error: &BusError) -> SetupError {
    let advice = match error {
        BusError::Unreachable { .. } => {
            "Muster needs systemd and D-Bus (systemctl status dbus). When both are running"
        }
        _ if is_transient(error) => {
            "systemd is not responding; the machine may be overloaded. When `systemctl status` responds"
        }
        _ => "When that is fixed",
    };
    failed(format!(
        "cannot {action}: {}\n{advice}, run the same command again to resume",
        format_error_chain(error)
    ))
}

/// Waits until this machine's store node serves requests. Returns `false` if the node exits first. Waiting for systemd's
/// start job is not enough, because that job ends as soon as the node listens.
pub async fn wait_until_store_ready() -> bool {
    loop {
        // Keep polling if the query fails: systemd does not answer while it reloads.
        if let Some(properties) = systemctl::read_properties(STORE_UNIT, &["ActiveState", "StatusText"]).await
        {
            let is = |name: &str, value: &str| properties.get(name).is_some_and(|found| found == value);
            if !systemctl::active_state(&properties).is_running() {
                return false;
            }
            if is("StatusText", StoreNodePhase::Serving.systemd_status_line()) {
                return true;
            }
        }
        tokio::time::sleep(STATUS_POLL_INTERVAL).await;
    }
}

/// Returns the last `muster: …` message among the unit's 50 latest journal lines.
pub async fn last_error_line(unit: &str) -> Option<String> {
    let mut journal = tokio::process::Command::new("journalctl");
    let said = journal.args(["--no-pager", "-o", "cat", "-n", "50", "-u", unit]).output().await.ok()?;
    let text = String::from_utf8_lossy(&said.stdout).into_owned();
    text.lines().rev().find_map(|line| line.strip_prefix("muster: ")).map(str::to_string)
}

fn parse_unit_name(unit: &str) -> Result<UnitName, SetupError> {
    unit.parse().map_err(failed)
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use super::*;

    #[tokio::test]
    async fn an_unanswered_call_is_retried_and_a_refused_one_is_not() {
        let mut replies = vec![Ok(()), Err(BusError::ConnectionLost { what: "StartUnit".into() })];
        retry_while_busy(|_| {}, "start a", || ready(replies.pop().unwrap())).await.unwrap();
        let refusal =
            BusError::Refused { what: "StartUnit".into(), name: "Masked".into(), message: "masked".into() };
        let mut replies = vec![Ok(()), Err(refusal)];
        let failure =
            retry_while_busy(|_| {}, "start a", || ready(replies.pop().unwrap())).await.unwrap_err();
        assert!(failure.to_string().contains("run the same command again"), "{failure:?}");
    }
}
