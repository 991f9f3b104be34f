//! Runs commands as transient services that outlive the calling process. systemd keeps each result until the unit is
//! explicitly unloaded.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::time::Duration;

use nix::sys::memfd::{MFdFlags, memfd_create};
use zbus::OwnedObjectPath;
use zbus::wire::Variant;

use muster_base::ids::UnitName;
use muster_base::util::backoff::Backoff;
use muster_model::ActiveState;

use super::bus::{BusObject, MANAGER, SYSTEMD_BUS_NAME, UNIT_INTERFACE, call_on_connection};
use super::transient::{self, TransientCommand, TransientUnitOutcome};
use super::{Bus, BusError};

const MIN_POLL_INTERVAL: Duration = Duration::from_millis(10);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Starts `command` as the service `unit` without waiting for it to exit.
///
/// # Errors
/// systemd is unreachable or refuses the unit, for example because the name is taken.
pub(crate) async fn start(
    bus: &Bus,
    unit: &UnitName,
    command: &TransientCommand,
    input: Option<&[u8]>,
) -> Result<(), BusError> {
    let mut unit_properties = transient::unit_properties(command);
    unit_properties.extend([
        ("RemainAfterExit", Variant::from(true)),
        // Keep a failed unit loaded, even after the caller has exited.
        ("CollectMode", Variant::from("inactive")),
        // Lift the log rate limit. Without an interval, journald's default limit would apply.
        ("LogRateLimitIntervalUSec", Variant::from(1_000_000_u64)),
        ("LogRateLimitBurst", Variant::from(u32::MAX)),
        // Handle SIGPIPE as under a shell.
        ("IgnoreSIGPIPE", Variant::from(false)),
        // Unset `JOURNAL_STREAM`. Programs that see this variable log to the journal directly, and may exit before
        // journald can attribute their entries to the unit.
        ("UnsetEnvironment", Variant::from(vec!["JOURNAL_STREAM".to_string()])),
    ]);
    if let Some(input) = input {
        // Every local user could read `StandardInputData=` over the bus.
        let file = anonymous_file(input).map_err(|cause| BusError::File {
            action: "create",
            path: "standard input".into(),
            cause: cause.into(),
        })?;
        unit_properties.push(("StandardInputFileDescriptor", Variant::from(zbus::Fd::Owned(file.into()))));
    }
    let auxiliary_units: Vec<(&str, Vec<(&str, Variant<'_>)>)> = Vec::new();
    let what = format!("running {}", command.argv.first().map_or("nothing", String::as_str));
    let connection = bus.connection().await?;
    let body = (unit.as_str(), "fail", unit_properties, auxiliary_units);
    let _: OwnedObjectPath =
        call_on_connection(&connection, MANAGER, "StartTransientUnit", &what, &body).await?;
    Ok(())
}

/// Returns a file in memory that is ready for reading `content`.
fn anonymous_file(content: &[u8]) -> io::Result<File> {
    let file = File::from(memfd_create("muster-run-input", MFdFlags::MFD_CLOEXEC)?);
    file.write_all_at(content, 0)?;
    Ok(file)
}

/// Waits for the command to exit. Returns `None` if the unit is not loaded.
pub(crate) async fn wait_for_exit(
    bus: &Bus,
    unit: &UnitName,
) -> Result<Option<TransientUnitOutcome>, BusError> {
    let mut backoff = Backoff::new(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL);
    loop {
        let connection = bus.connection().await?;
        let found = call_on_connection(&connection, MANAGER, "GetUnit", "GetUnit", &unit.as_str()).await;
        let path: OwnedObjectPath = match found {
            Err(error) if error.is_no_such_unit() => return Ok(None),
            found => found?,
        };
        let object = BusObject { service: SYSTEMD_BUS_NAME, path: path.as_str(), interface: UNIT_INTERFACE };
        let active: String = match bus.property(object, "ActiveState").await {
            // The unit was unloaded between the two calls.
            Err(error) if error.is_refusal() => return Ok(None),
            active => active?,
        };
        // A unit whose start job is still queued is also inactive.
        let has_queued_job = async || -> Result<bool, BusError> {
            let (job, _): (u32, OwnedObjectPath) = bus.property(object, "Job").await?;
            Ok(job != 0)
        };
        let active = ActiveState::from(active);
        let is_in_transition =
            active.is_starting() || active.is_stopping() || active == ActiveState::Reloading;
        // A `oneshot` service becomes active only after its command has exited.
        if !(is_in_transition || active.is_inactive() && has_queued_job().await?) {
            return transient::read_outcome(bus, &connection, unit.as_str()).await.map(Some);
        }
        backoff.wait().await;
    }
}

/// Stops the service and resets its failed state, so that systemd unloads it.
pub(crate) async fn stop_and_unload(bus: &Bus, unit: &UnitName) -> Result<(), BusError> {
    let connection = bus.connection().await?;
    let stopped: Result<OwnedObjectPath, BusError> =
        call_on_connection(&connection, MANAGER, "StopUnit", "StopUnit", &(unit.as_str(), "replace")).await;
    let reset: Result<(), BusError> =
        call_on_connection(&connection, MANAGER, "ResetFailedUnit", "ResetFailedUnit", &unit.as_str()).await;
    for outcome in [stopped.map(drop), reset] {
        outcome.or_else(|error| if error.is_no_such_unit() { Ok(()) } else { Err(error) })?;
    }
    Ok(())
}
