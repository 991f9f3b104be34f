//! sd_notify(3) messages. All functions do nothing unless systemd started this process.

use std::time::Duration;

use sd_notify::NotifyState;

/// Sends `READY=1`.
pub fn ready() {
    send(&[NotifyState::Ready]);
}

/// Sets the line shown by `systemctl status`.
pub fn status(line: &str) {
    send(&[NotifyState::Status(line)]);
}

/// Sends `STOPPING=1`.
pub fn stopping() {
    send(&[NotifyState::Stopping]);
}

/// Extends the start or stop timeout to `extension` from now.
pub fn extend_timeout(extension: Duration) {
    send(&[NotifyState::ExtendTimeoutUsec(u32::try_from(extension.as_micros()).unwrap_or(u32::MAX))]);
}

/// Sends `WATCHDOG=1`. Call it every [`watchdog_period`].
pub fn watchdog() {
    send(&[NotifyState::Watchdog]);
}

/// Returns half of `WatchdogSec=`, or `None` if the watchdog is disabled.
pub fn watchdog_period() -> Option<Duration> {
    sd_notify::watchdog_enabled().map(|limit| limit / 2)
}

/// Sends an sd_notify(3) message. Failures are only logged.
fn send(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::debug!(%error, "cannot send an sd_notify message");
    }
}
