//! Muster's own units on this machine: started, and waited for.

use std::time::Duration;

use super::progress;
use crate::chain::chain;
use crate::cli::Failure;
use crate::ids::UnitName;
use crate::store::Phase;
use crate::systemd::{Bus, JobResult, Systemd, install, plain, systemd1};

/// The store's node.
pub(super) const STORE: &str = "muster-store.service";

/// What every machine runs.
pub(super) const HELPERS: [&str; 2] = ["muster-agent.service", "muster-rebootd.service"];

/// How often a person is told that a unit is still waited for.
const SAY_EVERY: Duration = Duration::from_secs(15);

const STATUS_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// systemd on this machine.
pub(super) struct Services {
    bus: Bus,
    systemd: Systemd,
}

impl Services {
    /// Connects to it.
    pub async fn connect() -> Result<Self, Failure> {
        let bus = Bus::system();
        let systemd = systemd1::connect(bus.clone()).await.map_err(|e| Failure::new(chain(&e)))?;
        Ok(Self { bus, systemd })
    }

    /// Has a unit start at every boot, and starts it now; one that runs already is started again if `anew`, because its
    /// configuration has changed. Returns when it works.
    pub async fn start(&self, unit: &str, anew: bool) -> Result<(), Failure> {
        let name = parse(unit)?;
        let failed = |error: crate::systemd::BusError| Failure::new(format!("{unit}: {}", chain(&error)));
        install::enable(&self.bus, std::slice::from_ref(&name)).await.map_err(failed)?;
        if anew {
            self.systemd.stop(&name).await.map_err(failed)?;
        }
        let mut starting = std::pin::pin!(async {
            let result = self.systemd.start(&name, &|| {}).await?;
            let has_failed = result == JobResult::Done && unit == STORE && !wait_until_store_serves().await;
            Ok(if has_failed { JobResult::Failed } else { result })
        });
        let result = loop {
            match tokio::time::timeout(SAY_EVERY, &mut starting).await {
                Ok(result) => break result.map_err(failed)?,
                Err(_) => {
                    progress!("{unit} is still starting (journalctl -u {unit} tells what it waits for)")
                }
            }
        };
        if result != JobResult::Done {
            let why = reason(unit).await.unwrap_or_else(|| result.as_str().into());
            return Err(Failure::new(format!(
                "{unit} did not start: {why}\nWhen that is mended, run the same command again, and it goes on from here \
                 (journalctl -u {unit} tells more)"
            )));
        }
        progress!("{unit} runs");
        Ok(())
    }

    /// The same for what every machine runs, side by side.
    pub async fn start_helpers(&self, anew: bool) -> Result<(), Failure> {
        let [agent, rebootd] = HELPERS;
        tokio::try_join!(self.start(agent, anew), self.start(rebootd, anew)).map(drop)
    }

    /// Stops a unit, and has it not start any more.
    pub async fn stop(&self, unit: &str) -> Result<(), Failure> {
        let name = parse(unit)?;
        let failed = |error: crate::systemd::BusError| Failure::new(format!("{unit}: {}", chain(&error)));
        install::disable(&self.bus, std::slice::from_ref(&name)).await.map_err(failed)?;
        self.systemd.stop(&name).await.map_err(failed)?;
        // A node that is removed ends with an error.
        self.systemd.reset_failed(&name).await.map_err(failed)?;
        progress!("{unit} is stopped");
        Ok(())
    }

    /// Stops units that the cluster has placed here, and has systemd forget their files.
    pub async fn end(&self, units: &[UnitName]) -> Result<(), Failure> {
        if units.is_empty() {
            return Ok(());
        }
        for unit in units {
            let failed = |error: crate::systemd::BusError| Failure::new(format!("{unit}: {}", chain(&error)));
            self.systemd.stop(unit).await.map_err(failed)?;
            progress!("{unit} is stopped here");
        }
        let failed = |error: crate::systemd::BusError| Failure::new(chain(&error));
        self.systemd.unlink(units).await.map_err(failed)?;
        self.systemd.reload().await.map_err(failed)
    }
}

/// Waits until this machine's store node serves; its start job ends earlier, when it listens. Returns false if it exits.
pub(in crate::cli) async fn wait_until_store_serves() -> bool {
    loop {
        // systemd does not answer while it reloads.
        if let Some(properties) = plain::properties(STORE, &["ActiveState", "StatusText"]).await {
            let is = |name: &str, value: &str| properties.get(name).is_some_and(|found| found == value);
            if !is("ActiveState", "active") {
                return false;
            }
            // A node of version 0.1 sets no status, and is active only once it serves.
            if is("StatusText", Phase::Serving.status()) || is("StatusText", "") {
                return true;
            }
        }
        tokio::time::sleep(STATUS_POLL_INTERVAL).await;
    }
}

/// What a unit of ours said last before it ended.
pub(in crate::cli) async fn reason(unit: &str) -> Option<String> {
    let mut journal = tokio::process::Command::new("journalctl");
    let said = journal.args(["--no-pager", "-o", "cat", "-n", "50", "-u", unit]).output().await.ok()?;
    let text = String::from_utf8_lossy(&said.stdout).into_owned();
    text.lines().rev().find_map(|line| line.strip_prefix("muster: ")).map(str::to_string)
}

fn parse(unit: &str) -> Result<UnitName, Failure> {
    unit.parse().map_err(Failure::new)
}
