//! sd_notify(3) messages. All functions do nothing unless systemd started this process.

use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

/// The environment variables through which systemd asks a process for these messages.
pub const VARIABLES: [&str; 3] = ["NOTIFY_SOCKET", "WATCHDOG_USEC", "WATCHDOG_PID"];

/// Sends `READY=1`.
pub fn ready() {
    send("READY=1");
}

/// Sets the line shown by `systemctl status`.
pub fn status(line: &str) {
    send(&format!("STATUS={}", line.replace('\n', " ")));
}

/// Sends `STOPPING=1`.
pub fn stopping() {
    send("STOPPING=1");
}

/// Sends `WATCHDOG=1`. Call it every [`watchdog_period`].
pub fn ping_watchdog() {
    send("WATCHDOG=1");
}

/// Returns half of `WatchdogSec=`, or `None` if the watchdog is disabled.
pub fn watchdog_period() -> Option<Duration> {
    let number = |variable| std::env::var(variable).ok()?.parse::<u64>().ok();
    let is_for_this_process = number("WATCHDOG_PID").is_none_or(|pid| pid == u64::from(std::process::id()));
    number("WATCHDOG_USEC")
        .filter(|limit| is_for_this_process && *limit > 0)
        .map(|limit| Duration::from_micros(limit) / 2)
}

/// Sends an sd_notify(3) message. Failures are only logged.
fn send(assignment: &str) {
    if let Some(process) = muster_base::process::simulated() {
        return process.notify(assignment);
    }
    let Some(socket) = std::env::var_os("NOTIFY_SOCKET") else { return };
    let address = match socket.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name),
        None => SocketAddr::from_pathname(&socket),
    };
    let message = format!("{assignment}\n");
    if let Err(error) =
        address.and_then(|address| UnixDatagram::unbound()?.send_to_addr(message.as_bytes(), &address))
    {
        tracing::debug!(%error, "cannot send an sd_notify message");
    }
}
