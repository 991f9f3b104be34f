//! Runs user commands, such as hooks and health checks, on behalf of a daemon.
//!
//! Each command is a transient unit, so it inherits none of the daemon's privileges, sandbox, memory or open files. Its
//! children end with it by default, and its output goes to the journal under the unit's name. Commands run from a terminal stay
//! child processes instead.

use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures_util::StreamExt;
use tokio::io::AsyncReadExt;
use tokio::net::UnixStream;
use zbus::wire::Variant;
use zbus::{Connection, MatchRule, MessageStream, OwnedObjectPath};

use muster_base::process;
use muster_base::util::error_chain::format_error_chain;
use muster_model::ActiveState;

use super::bus::{BusObject, MANAGER, SYSTEMD_BUS_NAME, SystemdUnitRow, call_on_connection};
use super::systemd1::signals::subscribe;
use super::{Bus, BusError, JobResult, UNIT_CHANGE_CHANNEL_CAPACITY};

pub use super::command::{TransientCommand, TransientOptions, TransientUnitOutcome};

/// Start of the name of every transient unit that Muster creates.
pub const UNIT_PREFIX: &str = "muster-run-";

/// Exit status with which systemd reports that it cannot execute a program (systemd.exec(5)).
pub const EXEC_FAILED_EXIT_STATUS: i32 = 203;

const STREAM_PROPERTIES: [&str; 3] =
    ["StandardInputFileDescriptor", "StandardOutputFileDescriptor", "StandardErrorFileDescriptor"];

/// Holds `1` while SELinux enforces its policy.
const SELINUX_ENFORCE_FILE: &str = "/sys/fs/selinux/enforce";

/// Returns the caller's end of a stream, and the blocking one for [`TransientOptions::streams`]. Fedora's SELinux policy
/// lets D-Bus pass sockets since 2025, but no pipes.
pub fn open_stream() -> std::io::Result<(UnixStream, OwnedFd)> {
    let (own, other) = std::os::unix::net::UnixStream::pair()?;
    own.set_nonblocking(true)?;
    Ok((UnixStream::from_std(own)?, other.into()))
}

/// Runs `command` through `run`, and returns up to `limit` bytes of its standard output.
pub async fn capture_output<F: Future<Output = Result<TransientUnitOutcome, BusError>>>(
    mut command: TransientCommand,
    limit: u64,
    run: impl FnOnce(TransientCommand) -> F,
) -> Result<(TransientUnitOutcome, Vec<u8>), String> {
    let (reader, output) = open_stream().map_err(|error| error.to_string())?;
    command.options.streams = [None, Some(Arc::new(output)), None];
    // The stream ends only when `command` is dropped too.
    let run = async move { run(command).await.map_err(|error| format_error_chain(&error)) };
    let read = async move {
        let mut bytes = Vec::new();
        reader.take(limit).read_to_end(&mut bytes).await.map_err(|error| error.to_string())?;
        Ok(bytes)
    };
    tokio::try_join!(run, read)
}

/// Runs `command` and waits for it to exit. Dropping the future does not stop the command.
///
/// # Errors
/// systemd is unreachable or refuses the unit, or the connection is lost.
pub async fn run(bus: &Bus, command: &TransientCommand) -> Result<TransientUnitOutcome, BusError> {
    // The bus disconnects a client whose descriptors SELinux refuses, which must not end the caller's other calls.
    let bus = if command.has_streams() { bus.with_own_connection() } else { bus.clone() };
    let command = command.clone();
    // Omit the arguments, which may be confidential.
    let what = format!("running {}", command.argv.first().map_or("nothing", String::as_str));
    // Spawn a task, so that the unit is released even if the caller is cancelled.
    let running = process::spawn(run_and_unref_unit(bus, command, what.clone()));
    running.await.unwrap_or(Err(BusError::ConnectionLost { what }))
}

/// Returns the units of the commands with one of `purposes` that have not ended, whichever process started them.
pub async fn running_units(bus: &Bus, purposes: &[&str]) -> Result<Vec<String>, BusError> {
    let patterns: Vec<String> =
        purposes.iter().map(|purpose| format!("{UNIT_PREFIX}{purpose}-*.service")).collect();
    let any_state: Vec<&str> = Vec::new();
    let rows: Vec<SystemdUnitRow> = bus.call(MANAGER, "ListUnitsByPatterns", &(any_state, patterns)).await?;
    // A unit whose start job is still queued is also inactive.
    let running = rows.into_iter().filter(|(_, _, _, active, _, _, _, job, ..)| {
        *job != 0 || !ActiveState::from(active.as_str()).is_stopped()
    });
    Ok(running.map(|(name, ..)| name).collect())
}

/// Returns systemd's `SystemState` as if the transient units of Muster and of podman's health checks did not exist.
/// A failed health check leaves its unit
/// failed until the result has been read, which makes the system `degraded` for a moment.
pub async fn system_state_without_commands(bus: &Bus) -> Result<String, BusError> {
    let state = bus.system_state().await?;
    if state != "degraded" {
        return Ok(state);
    }
    let failed: Vec<SystemdUnitRow> = bus.call(MANAGER, "ListUnitsFiltered", &vec!["failed"]).await?;
    let is_command = |name: &str| name.starts_with(UNIT_PREFIX) || is_podman_health_check(name);
    Ok(if failed.iter().all(|(name, ..)| is_command(name)) { "running".into() } else { state })
}

/// podman names the unit of each health check after its container's id.
pub(crate) fn is_podman_health_check(unit: &str) -> bool {
    unit.get(..64).is_some_and(|id| id.bytes().all(|byte| byte.is_ascii_hexdigit()))
}

async fn run_and_unref_unit(
    bus: Bus,
    command: TransientCommand,
    what: String,
) -> Result<TransientUnitOutcome, BusError> {
    static NEXT_UNIT_NUMBER: AtomicU64 = AtomicU64::new(0);
    let count = NEXT_UNIT_NUMBER.fetch_add(1, Ordering::Relaxed);
    let unit = format!("{UNIT_PREFIX}{}-{}-{count}.service", command.purpose, std::process::id());
    let connection = bus.connection().await?;
    let job = start_and_wait(&connection, &unit, &what, &command).await?;
    let result = job.ok_or(BusError::ConnectionLost { what })?;
    let outcome = match result {
        JobResult::Done | JobResult::Failed | JobResult::Timeout => {
            read_outcome(&bus, &connection, &unit).await
        }
        other => Ok(TransientUnitOutcome::Interrupted(other.as_str().into())),
    };
    // Let systemd unload the unit.
    call_on_connection::<_, ()>(&connection, MANAGER, "UnrefUnit", "UnrefUnit", &unit.as_str()).await?;
    outcome
}

/// Starts the unit and waits for the job, which ends when the command exits. Returns `None` if the connection is lost.
async fn start_and_wait(
    connection: &Connection,
    unit: &str,
    what: &str,
    command: &TransientCommand,
) -> Result<Option<JobResult>, BusError> {
    let failed = |cause| BusError::Call { what: what.into(), cause };
    let rule = MatchRule::builder()
        .msg_type(zbus::message::Type::Signal)
        .sender(SYSTEMD_BUS_NAME)
        .interface(MANAGER.interface)
        .path(MANAGER.path)
        .member("JobRemoved")
        .build()
        .map_err(failed)?;
    let queue = std::num::NonZeroUsize::new(UNIT_CHANGE_CHANNEL_CAPACITY);
    // Subscribe first: the job may end before the reply with its path is read.
    let mut job_signals = MessageStream::for_match_rule(rule, connection, queue).await.map_err(failed)?;
    subscribe(connection).await?;
    let auxiliary_units: Vec<(&str, Vec<(&str, Variant<'_>)>)> = Vec::new();
    let mut settings = unit_properties(command);
    // Keep the unit loaded only while this connection holds a reference.
    settings.extend([("AddRef", Variant::from(true)), ("CollectMode", Variant::from("inactive-or-failed"))]);
    for (name, stream) in STREAM_PROPERTIES.into_iter().zip(&command.options.streams) {
        settings.extend(stream.as_ref().map(|it| (name, Variant::from(zbus::Fd::Borrowed(it.as_fd())))));
    }
    let body = (unit, "fail", settings, auxiliary_units);
    let started = call_on_connection(connection, MANAGER, "StartTransientUnit", what, &body).await;
    let job: OwnedObjectPath = started.map_err(|error| {
        let is_enforcing = std::fs::read(SELINUX_ENFORCE_FILE).is_ok_and(|mode| mode.starts_with(b"1"));
        explain_start_error(error, command.has_streams() && is_enforcing)
    })?;
    while let Some(Ok(message)) = job_signals.next().await {
        let body = message.body();
        let (_, ended, _, result): (u32, OwnedObjectPath, String, String) =
            body.deserialize().map_err(failed)?;
        if ended == job {
            return Ok(Some(JobResult::parse(&result)));
        }
    }
    Ok(None)
}

/// SELinux drops a descriptor without an error, so the sender sees only that its call has no reply.
fn explain_start_error(error: BusError, may_lose_streams: bool) -> BusError {
    match error {
        BusError::Call { .. } | BusError::ConnectionLost { .. } if may_lose_streams => {
            BusError::StreamsDenied { cause: error.into() }
        }
        error => error,
    }
}

/// Returns the properties of the transient service that runs `command` (systemd.service(5), systemd.exec(5)). The caller
/// adds the properties that control unloading, such as `CollectMode`.
pub(super) fn unit_properties(command: &TransientCommand) -> Vec<(&'static str, Variant<'static>)> {
    let argv = command.argv.clone();
    let program = argv.first().cloned().unwrap_or_default();
    let environment: Vec<String> =
        command.environment.iter().map(|(name, value)| format!("{name}={value}")).collect();
    let limit = u64::try_from(command.timeout.as_micros()).unwrap_or(u64::MAX);
    let mut settings = vec![
        ("Description", Variant::from(format!("Muster command ({})", command.purpose))),
        // With `Type=oneshot`, the start job ends when the command exits.
        ("Type", Variant::from("oneshot")),
        // Pass `$` literally.
        ("ExecStartEx", Variant::from(vec![(program, argv, vec!["no-env-expand"])])),
        ("Environment", Variant::from(environment)),
        ("TimeoutStartUSec", Variant::from(limit)),
    ];
    settings.extend(command.user.clone().map(|user| ("User", Variant::from(user))));
    let directory = command.working_dir.as_ref().map(|directory| directory.display().to_string());
    settings.extend(directory.map(|directory| ("WorkingDirectory", Variant::from(directory))));
    let TransientOptions {
        group,
        supplementary_groups: groups,
        is_dynamic_user,
        is_quiet,
        keeps_children,
        required_mounts,
        ..
    } = command.options.clone();
    settings.extend(group.map(|group| ("Group", Variant::from(group))));
    settings.extend((!groups.is_empty()).then(|| ("SupplementaryGroups", Variant::from(groups))));
    settings.extend(is_dynamic_user.then(|| ("DynamicUser", Variant::from(true))));
    settings.extend(keeps_children.then(|| ("KillMode", Variant::from("process"))));
    settings
        .extend((!required_mounts.is_empty()).then(|| ("RequiresMountsFor", Variant::from(required_mounts))));
    if is_quiet {
        // systemd logs a failed start one level below `LOG_CRIT`.
        const LOG_CRIT: i32 = 2;
        settings.push(("LogLevelMax", Variant::from(LOG_CRIT)));
        settings.extend(["StandardOutput", "StandardError"].map(|name| (name, Variant::from("null"))));
    }
    settings
}

/// Reads the outcome of a service whose start job has ended.
pub(super) async fn read_outcome(
    bus: &Bus,
    connection: &Connection,
    unit: &str,
) -> Result<TransientUnitOutcome, BusError> {
    let path: OwnedObjectPath = call_on_connection(connection, MANAGER, "GetUnit", "GetUnit", &unit).await?;
    let service = BusObject {
        service: SYSTEMD_BUS_NAME,
        path: path.as_str(),
        interface: "org.freedesktop.systemd1.Service",
    };
    let result: String = bus.property(service, "Result").await?;
    let status: i32 = bus.property(service, "ExecMainStatus").await?;
    Ok(match result.as_str() {
        "success" | "exit-code" => TransientUnitOutcome::Exited(status),
        "signal" | "core-dump" => TransientUnitOutcome::Killed(status),
        "timeout" => TransientUnitOutcome::TimedOut,
        _ => TransientUnitOutcome::Interrupted(result),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lost_call_with_streams_is_blamed_on_selinux() {
        let names_selinux = |error, may_lose_streams| {
            explain_start_error(error, may_lose_streams).to_string().contains("SELinux")
        };
        let lost = || BusError::ConnectionLost { what: "running podman".into() };
        let refused = BusError::Refused { what: String::new(), name: String::new(), message: String::new() };
        assert!(names_selinux(lost(), true));
        assert!(!names_selinux(lost(), false) && !names_selinux(refused, true));
    }
}
