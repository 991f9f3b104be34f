//! Finds the processes of the transient unit in which a lock's command runs.

use nix::unistd::Pid;

use muster_systemd::notify;

pub(crate) const UNIT_PREFIX: &str = "muster-lock-";

/// Returns the other live processes of the transient unit, if this is the unit's main process.
pub(crate) fn other_processes() -> impl Iterator<Item = Pid> {
    let read = |pid: Pid, file: &str| std::fs::read_to_string(format!("/proc/{pid}/{file}")).ok();
    // The command does not inherit the watchdog, so a lock that it takes itself does not count.
    let own = read(Pid::this(), "cgroup")
        .filter(|groups| groups.contains(&format!("/{UNIT_PREFIX}")) && notify::watchdog_period().is_some());
    let entries = own.as_ref().and_then(|_| std::fs::read_dir("/proc").ok()).into_iter().flatten().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok().map(Pid::from_raw));
    // A zombie has no command line.
    pids.filter(move |pid| {
        *pid != Pid::this()
            && read(*pid, "cgroup") == own
            && read(*pid, "cmdline").is_none_or(|it| !it.is_empty())
    })
}
