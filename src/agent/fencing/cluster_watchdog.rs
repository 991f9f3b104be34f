//! The cluster watchdog (`machine_watchdog`): reboots a machine that has lost contact with the store.
//!
//! The watchdog device (watchdog(4), the kernel's `Documentation/watchdog/watchdog-api.rst`) is fed only while the store
//! responds. Without a device, systemd's `WatchdogSec=` and `FailureAction=` have the same effect.

use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use muster_base::ids::UnitName;
use muster_base::util::error_chain::format_error_chain;
use muster_client::{Client, GetOptions};
use muster_model::SCHEDULER_LEASE_KEY;
use muster_systemd::{Systemd, UnitStatus, notify};

/// The service that runs the cluster watchdog.
pub const WATCHDOG_SERVICE: &str = "muster-watchdog.service";

const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// Written before closing the device, to disarm the watchdog.
const WATCHDOG_MAGIC_CLOSE: &[u8] = b"V";

#[derive(Debug, thiserror::Error)]
pub enum ClusterWatchdogError {
    #[error(
        "{0} is in use by another program, probably systemd (RuntimeWatchdogSec= in systemd-system.conf(5)); disable \
         that watchdog or agent.machine_watchdog"
    )]
    DeviceBusy(PathBuf),
    #[error("{0}: {1}")]
    Device(PathBuf, io::Error),
}

/// Delay between starting the watchdog service and checking that it is still running. The service exits early if it
/// cannot open the watchdog device.
const POST_START_CHECK_DELAY: Duration = Duration::from_secs(5);

/// Starts or stops the watchdog service. Failures are only logged.
pub async fn set_watchdog_enabled(systemd: &Systemd, enabled: bool) {
    let unit: UnitName = WATCHDOG_SERVICE.parse().expect("constant is a valid unit name");
    let result = match enabled {
        true => systemd.start(&unit, &|| {}).await.map(drop),
        false => match systemd.status(std::slice::from_ref(&unit)).await {
            Ok(statuses) if statuses.iter().any(UnitStatus::is_alive) => systemd.stop(&unit).await.map(drop),
            other => other.map(drop),
        },
    };
    if let Err(error) = result {
        tracing::error!(error = %format_error_chain(&error), service = %unit, "cannot start or stop the watchdog service; the setting agent.machine_watchdog is not applied");
        return;
    }
    if enabled {
        sleep(POST_START_CHECK_DELAY).await;
        let statuses = systemd.status(std::slice::from_ref(&unit)).await;
        if statuses.is_ok_and(|statuses| !statuses.iter().any(UnitStatus::is_alive)) {
            tracing::error!(
                service = %unit, "cluster watchdog exited; losing the cluster will not reboot this machine; see the service's journal"
            );
        }
    }
}

/// Feeds the watchdog for as long as the store is reachable, until `stop` is cancelled. The watchdog is armed only after
/// the store has responded once. This prevents a reboot loop while the cluster is down.
///
/// # Errors
/// The watchdog device cannot be opened or written.
pub async fn run(
    client: &Client,
    device: &Path,
    stop: CancellationToken,
) -> Result<(), ClusterWatchdogError> {
    let mut device_file = None;
    let mut was_reachable = false;
    loop {
        let probe = async {
            timeout(PROBE_TIMEOUT, client.get(SCHEDULER_LEASE_KEY, &GetOptions::linearizable())).await
        };
        let Some(response) = stop.run_until_cancelled(probe).await else { break };
        // Even an error response, such as access denied, proves that the store is reachable.
        let is_reachable =
            response.is_ok_and(|response| !response.is_err_and(|error| error.is_unavailable()));
        if is_reachable {
            if device_file.is_none() {
                device_file = Some(open_device(device)?);
                tracing::info!("cluster watchdog is armed");
            }
            if let Some(Some(device_file)) = &mut device_file {
                write_to_device(device_file, b"\0")
                    .map_err(|error| ClusterWatchdogError::Device(device.into(), error))?;
            }
        }
        if is_reachable || device_file.is_none() {
            notify::ping_watchdog();
        }
        match (was_reachable, is_reachable) {
            (true, false) => {
                tracing::warn!("store unreachable; the watchdog reboots this machine if this persists")
            }
            (false, true) => tracing::info!("store reachable; feeding the watchdog"),
            _ => {}
        }
        was_reachable = is_reachable;
        if stop.run_until_cancelled(sleep(PROBE_INTERVAL)).await.is_none() {
            break;
        }
    }
    notify::stopping();
    if let Some(Some(device_file)) = device_file {
        write_to_device(&device_file, WATCHDOG_MAGIC_CLOSE)
            .map_err(|error| ClusterWatchdogError::Device(device.into(), error))?;
    }
    Ok(())
}

/// Opens the watchdog device. Returns `None` if it does not exist.
fn open_device(device: &Path) -> Result<Option<File>, ClusterWatchdogError> {
    match OpenOptions::new().append(true).open(device) {
        Ok(file) => Ok(Some(file)),
        Err(error) if error.kind() == ErrorKind::NotFound => {
            tracing::info!(device = %device.display(), "no watchdog device; relying on systemd's WatchdogSec=");
            Ok(None)
        }
        Err(error) if error.kind() == ErrorKind::ResourceBusy => {
            Err(ClusterWatchdogError::DeviceBusy(device.into()))
        }
        Err(error) => Err(ClusterWatchdogError::Device(device.into(), error)),
    }
}

fn write_to_device(mut device_file: &File, bytes: &[u8]) -> io::Result<()> {
    device_file.write_all(bytes)
}
