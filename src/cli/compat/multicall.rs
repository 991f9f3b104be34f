//! Multi-call dispatch: when invoked through a link named after another program, Muster emulates that program.

use std::path::Path;
use std::process::ExitCode;

use super::{etcd, etcdctl, fleetctl, kv_v3, locksmithctl};

/// Runs the emulation of the program that `argv[0]` names. Returns `None` if Muster emulates no such program.
pub(crate) fn run() -> Option<ExitCode> {
    let program = std::env::args_os().next()?;
    match Path::new(&program).file_name()?.to_str()? {
        "etcd" | "etcd2" => Some(etcd::main()),
        "etcdctl" if etcdctl::api::is_v3_selected() => Some(kv_v3::link::main()),
        "etcdctl" => Some(etcdctl::main()),
        "etcdutl" => Some(kv_v3::etcdutl::main()),
        "fleetctl" => Some(fleetctl::main()),
        "locksmithctl" => Some(locksmithctl::main()),
        _ => None,
    }
}
