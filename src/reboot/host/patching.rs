//! Runs patch drivers as transient units, and reads their outcomes from files.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::time::{sleep, timeout};

use muster_base::util::collect::CollectMap;
use muster_systemd::transient::{self, TransientCommand, TransientOptions};
use muster_systemd::{Bus, systemd1};

use super::other_managers;
use crate::RebootError;
use crate::patch::driver::{DriverCall, DriverOutcome, DriverVerb, MAX_FREEZE_OUTPUT_BYTES, PatchHost};

/// Script that runs a driver and writes its outcome below [`RESULTS_DIR`].
const RUNNER: &str = "/usr/libexec/muster/run-patch-driver";
const RESULTS_DIR: &str = "/run/muster/patch";
/// Package managers with the drivers that Muster ships for them.
const SHIPPED_DRIVERS: [(&str, &str); 2] = [
    ("/usr/bin/apt-get", "/usr/libexec/muster/patch-drivers/apt"),
    ("/usr/bin/dnf", "/usr/libexec/muster/patch-drivers/dnf"),
];
const PURPOSE: &str = "patch";
/// Time limit of the verbs other than `install`, which is never interrupted.
const DRIVER_TIMEOUT: Duration = Duration::from_secs(60 * 60);
/// Time after which to poll for the outcome. An upgrade of systemd or D-Bus can lose the signal of the unit's end.
const SIGNAL_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const MAX_LOG_BYTES: usize = 4096;
const MAX_LOG_LINES: usize = 10;

pub struct SystemdPatchHost {
    bus: Bus,
    driver: PathBuf,
}

impl SystemdPatchHost {
    /// Returns `None` if no driver is configured, and none is shipped for this machine.
    pub fn detect(bus: Bus, configured: Option<PathBuf>) -> Option<Self> {
        // Images of bootc and rpm-ostree include dnf, which cannot change them.
        let shipped = SHIPPED_DRIVERS
            .iter()
            .find(|(manager, _)| Path::new(manager).exists() && !Path::new("/run/ostree-booted").exists());
        Some(Self { bus, driver: configured.or(shipped.map(|(_, driver)| driver.into()))? })
    }

    async fn run_once(&self, call: DriverCall) -> Result<DriverOutcome, RebootError> {
        let verb = call.verb.as_str();
        // The first attempt keeps its unit name without a suffix, so that a rebootd which the installation has upgraded
        // still finds the unit.
        let retry = if call.freeze_retries > 0 { format!(".{}", call.freeze_retries) } else { String::new() };
        let results = format!("{RESULTS_DIR}/{}-{}{retry}-{verb}", call.rollout, call.attempt);
        let command = TransientCommand {
            purpose: PURPOSE,
            // A package may start a daemon without systemd.
            options: TransientOptions {
                keeps_children: call.verb == DriverVerb::Install,
                ..Default::default()
            },
            argv: vec![
                RUNNER.into(),
                self.driver.display().to_string(),
                verb.into(),
                call.rollout,
                results.clone(),
            ],
            environment: [
                ("MUSTER_PATCH_CANARY", call.is_canary),
                ("MUSTER_PATCH_REMOVALS", call.allow_removals),
                ("MUSTER_PATCH_REMOVE_KERNELS", call.remove_old_kernels),
                ("MUSTER_PATCH_SECURITY", !call.updates.is_all()),
            ]
            .into_iter()
            .filter(|(_, is_set)| *is_set)
            .map(|(name, _)| (name.into(), "1".into()))
            .collect_map(),
            user: None,
            working_dir: None,
            timeout: if call.verb == DriverVerb::Install { Duration::MAX } else { DRIVER_TIMEOUT },
        };
        let results = Path::new(&results);
        loop {
            if !transient::running_units(&self.bus, &[PURPOSE]).await?.is_empty() {
                sleep(POLL_INTERVAL).await;
            } else if results.exists() {
                return Ok(read_outcome(results).unwrap_or_else(|error| DriverOutcome {
                    log: vec![format!("cannot read {}: {error}", results.display())],
                    ..Default::default()
                }));
            } else if let Ok(ended) = timeout(SIGNAL_TIMEOUT, transient::run(&self.bus, &command)).await
                && !results.exists()
            {
                return Ok(DriverOutcome { log: vec![format!("{RUNNER} {}", ended?)], ..Default::default() });
            }
        }
    }
}

impl PatchHost for SystemdPatchHost {
    fn run_driver(&self, call: DriverCall) -> BoxFuture<'_, Result<DriverOutcome, RebootError>> {
        Box::pin(self.run_once(call))
    }

    fn other_installers(&self) -> BoxFuture<'_, Vec<String>> {
        Box::pin(async {
            // `other_reboot_managers` logs a failure of the same call.
            let active = systemd1::active_units(&self.bus, &other_managers::REBOOT_MANAGER_UNITS)
                .await
                .unwrap_or_default();
            other_managers::find_installers(&active, super::read_config)
        })
    }
}

fn read_outcome(results: &Path) -> io::Result<DriverOutcome> {
    let log = read_end(&results.join("log"), MAX_LOG_BYTES)?;
    let lines: Vec<String> = log.lines().filter(|line| !line.trim().is_empty()).map(Into::into).collect();
    Ok(DriverOutcome {
        status: read_end(&results.join("status"), MAX_LOG_BYTES)?.trim().parse().ok(),
        output: read_end(&results.join("output"), MAX_FREEZE_OUTPUT_BYTES + 1)?,
        log: lines[lines.len().saturating_sub(MAX_LOG_LINES)..].to_vec(),
    })
}

/// Returns the last `limit` bytes of a file. A missing file counts as empty.
fn read_end(path: &Path, limit: usize) -> io::Result<String> {
    let mut file = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(String::new()),
        file => file?,
    };
    let (start, mut bytes) = (file.metadata()?.len().saturating_sub(limit as u64), Vec::new());
    io::Seek::seek(&mut file, io::SeekFrom::Start(start))?;
    file.take(limit as u64).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}
