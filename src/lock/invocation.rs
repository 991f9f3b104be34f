//! Hands this process's arguments and environment to its copy in a transient unit.
//!
//! They may hold passwords, and systemd shows a unit's settings to all users. So they travel in a file that only the
//! caller and root can read.

use std::ffi::{OsStr, OsString};
use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use serde::{Deserialize, Serialize};
use tempfile::NamedTempFile;

use muster_systemd::notify;

/// As the first argument, it is followed by the path of the file.
pub(crate) const FLAG: &str = "--lock-invocation";

/// It is in memory, and also a service with `ProtectSystem=` or `PrivateTmp=` shares it with the host.
pub(crate) const DIRECTORY: &str = "/dev/shm";

#[derive(Serialize, Deserialize)]
struct Invocation {
    /// The name under which the program was called, which may select etcdctl's syntax.
    name: OsString,
    arguments: Vec<OsString>,
    environment: Vec<(OsString, OsString)>,
}

/// Saves the invocation with the added flag `--inside`, which tells the new process that it runs in the unit.
pub(crate) fn save() -> io::Result<NamedTempFile> {
    let mut arguments = Vec::from_iter(std::env::args_os().skip(1));
    let command_start = arguments.iter().position(|word| word == "--").unwrap_or(arguments.len());
    arguments.insert(command_start, "--inside".into());
    // The unit has its own connection to systemd.
    let is_inherited = |name: &OsStr| !notify::VARIABLES.iter().any(|variable| name == *variable);
    let environment = std::env::vars_os().filter(|(name, _)| is_inherited(name)).collect();
    let invocation =
        Invocation { name: std::env::args_os().next().unwrap_or_default(), arguments, environment };
    let mut file = NamedTempFile::with_prefix_in("muster-lock-", DIRECTORY)?;
    file.write_all(&serde_json::to_vec(&invocation)?)?;
    Ok(file)
}

/// If this process is the main process of a lock's unit, replaces it by the saved invocation. Call this first.
pub fn continue_invocation() -> io::Result<()> {
    match Vec::from_iter(std::env::args_os().skip(1)).as_slice() {
        [flag, path] if flag == FLAG => execute(Path::new(path)).map(drop),
        _ => Ok(()),
    }
}

fn execute(path: &Path) -> io::Result<!> {
    let Invocation { name, arguments, environment } = serde_json::from_slice(&std::fs::read(path)?)?;
    std::fs::remove_file(path)?;
    Err(Command::new(std::env::current_exe()?).arg0(name).args(arguments).envs(environment).exec())
}
