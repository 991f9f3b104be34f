//! The emulated programs. Run through a link named `etcd`, `etcdctl`, `etcdutl`, `fleetctl` or `locksmithctl`, the binary
//! takes that program's command line and prints its output.
//!
//! - Each module parses one program's arguments. If Muster has the same command, the module calls that in `cli`.
//! - `go_flags` and `cobra` have the syntax of the Go libraries that these programs use.

#[macro_use]
extern crate muster_cli;

mod cobra;
mod etcd;
mod etcdctl;
mod etcdutl;
mod fleetctl;
mod go_flags;
mod locksmithctl;

#[cfg(any(test, feature = "test-hooks"))]
pub use etcd::fuzz;

use std::path::Path;
use std::process::ExitCode;

/// Runs the emulation of the program that `argv[0]` names. Returns `None` if Muster emulates no such program.
pub fn run() -> Option<ExitCode> {
    let program = std::env::args_os().next()?;
    match Path::new(&program).file_name()?.to_str()? {
        "etcd" | "etcd2" => Some(etcd::main()),
        "etcdctl" if etcdctl::api::is_v3_selected() => Some(etcdctl::v3::main()),
        "etcdctl" => Some(etcdctl::main()),
        "etcdutl" => Some(etcdutl::main()),
        "fleetctl" => Some(fleetctl::main()),
        "locksmithctl" => Some(locksmithctl::main()),
        _ => None,
    }
}
