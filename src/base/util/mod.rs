//! Small tools that know nothing of the cluster.

pub mod atomic_file;
pub mod backoff;
pub mod collect;
pub mod concurrent;
pub mod duration;
pub mod error_chain;
pub mod exit_status;
pub mod limited_read;
pub mod log_throttle;
pub mod random;
pub mod runtime;
pub mod text;

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;

/// Creates a directory that only its owner can enter, and that is removed on drop.
pub fn private_temp_dir() -> std::io::Result<tempfile::TempDir> {
    tempfile::Builder::new().prefix("muster-").permissions(Permissions::from_mode(0o700)).tempdir()
}

/// Returns whether a process has this id. Unlike a look into `/proc`, this works for any user's process in a sandbox.
pub fn process_exists(id: i32) -> bool {
    id > 0 && nix::sys::signal::kill(nix::unistd::Pid::from_raw(id), None) != Err(nix::errno::Errno::ESRCH)
}
