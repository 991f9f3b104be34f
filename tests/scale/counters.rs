//! Kernel counters from proc(5). The network counters cover the scenario's network namespace.

use std::fs::{read_dir, read_to_string};
use std::path::Path;
use std::time::Duration;

use nix::libc::EMFILE;
use nix::time::{ClockId, clock_getcpuclockid};
use nix::unistd::Pid;

/// Returns the number in `column` after `label`, from the first line that has one.
fn field(path: impl AsRef<Path>, label: &str, column: usize) -> Option<f64> {
    let text = read_to_string(path)
        .inspect_err(|error| {
            assert!(error.raw_os_error() != Some(EMFILE), "not finished: the open-file limit is too low")
        })
        .ok()?;
    text.lines()
        .find_map(|line| line.trim_start().strip_prefix(label)?.split_whitespace().nth(column)?.parse().ok())
}

/// Sums a `status` field over the processes or threads in `directory`, skipping those that have exited.
fn sum_status(directory: &str, label: &str) -> f64 {
    let entries = read_dir(directory).expect("list /proc").flatten().map(|entry| entry.path());
    entries.filter(|path| !path.is_symlink()).filter_map(|path| field(path.join("status"), label, 0)).sum()
}

/// Returns the bytes of all packets, including headers, keep-alive probes and Raft's messages.
pub fn network_bytes() -> f64 {
    field("/proc/net/dev", "lo:", 0).expect("read the loopback counters")
}

/// Returns TCP's `ActiveOpens`, which includes refused connections.
pub fn connection_attempts() -> f64 {
    field("/proc/net/snmp", "Tcp:", 4).expect("read the TCP counters")
}

/// Returns TCP's `PassiveOpens`. With TLS, each connection of a client is one handshake.
pub fn accepted_connections() -> f64 {
    field("/proc/net/snmp", "Tcp:", 5).expect("read the TCP counters")
}

/// Returns the bytes that a process has sent to the block layer. Each flush counts whole pages.
pub fn disk_bytes(pid: u32) -> f64 {
    field(format!("/proc/{pid}/io"), "write_bytes:", 0).expect("read the I/O counters")
}

pub fn resident_bytes(pid: u32) -> f64 {
    field(format!("/proc/{pid}/status"), "VmRSS:", 0).expect("the process is running") * 1024.0
}

/// Returns the memory of all processes in the PID namespace.
pub fn total_resident_bytes() -> f64 {
    sum_status("/proc", "VmRSS:") * 1024.0
}

/// Returns the voluntary context switches of the process's current threads.
pub fn wakeups(pid: u32) -> f64 {
    sum_status(&format!("/proc/{pid}/task"), "voluntary_ctxt_switches:")
}

pub fn cpu_seconds(pid: u32) -> f64 {
    let time = clock_getcpuclockid(Pid::from_raw(pid.cast_signed())).and_then(ClockId::now);
    Duration::from(time.expect("read the process's CPU clock")).as_secs_f64()
}

pub fn thread_cpu_time() -> Duration {
    ClockId::CLOCK_THREAD_CPUTIME_ID.now().expect("read the thread's CPU clock").into()
}
