//! Exit statuses as shells report them.

use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;

/// Status of a program that cannot be started.
pub const CANNOT_RUN_STATUS: u8 = 127;

/// Shells report a process killed by a signal as this value plus the signal number.
const SIGNAL_EXIT_STATUS_OFFSET: i32 = 128;

pub fn shell_status(status: ExitStatus) -> u8 {
    let code = status.code().unwrap_or_else(|| SIGNAL_EXIT_STATUS_OFFSET + status.signal().unwrap_or(0));
    u8::try_from(code).unwrap_or(1)
}
