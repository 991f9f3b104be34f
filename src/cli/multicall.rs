//! Multi-call dispatch: when invoked through a link named after another program, Muster emulates that program.

use std::path::Path;
use std::process::ExitCode;

use super::{etcd, etcdctl, fleetctl, kv_v3, locksmithctl};

/// Runs the program named by `argv[0]`. Returns `None` if it is not an emulated program.
pub(super) fn run() -> Option<ExitCode> {
    let program = std::env::args_os().next()?;
    match Path::new(&program).file_name()?.to_str()? {
        "etcd" | "etcd2" => Some(etcd::main()),
        "etcdctl" if kv_v3::link::is_selected() => Some(kv_v3::link::main()),
        "etcdctl" => Some(etcdctl::main()),
        "fleetctl" => Some(fleetctl::main()),
        "locksmithctl" => Some(locksmithctl::main()),
        _ => None,
    }
}
