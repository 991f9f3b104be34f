//! Inspects and kills units without the system bus, which may be down.
//!
//! When run as root, systemctl(1) talks to systemd directly. Processes are found through the unit's control group
//! (systemd.resource-control(5)).

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::time::{ClockId, clock_gettime};
use nix::unistd::Pid;
use tokio::process::Command;

use muster_base::ids::UnitName;
use muster_base::util::collect::CollectMap;
use muster_model::ActiveState;
use muster_model::options::resources::UnitUsage;

const SYSTEMCTL_TIMEOUT: Duration = Duration::from_secs(10);

const INVOCATION_PROPERTIES_ARG: &str =
    "--property=Id,InvocationID,ControlGroup,InactiveExitTimestampMonotonic,InactiveEnterTimestampMonotonic";

/// Mount points of the cgroup hierarchy in the unified, hybrid and legacy layouts (cgroups(7)).
const CGROUP_ROOTS: [&str; 3] = ["/sys/fs/cgroup", "/sys/fs/cgroup/unified", "/sys/fs/cgroup/systemd"];

/// A unit's current or last invocation. Times are on the clock of [`monotonic_us`]; 0 means never.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UnitInvocation {
    pub name: String,
    /// The `InvocationID` property.
    pub invocation_id: String,
    /// Path relative to the cgroup root; empty if the unit has no control group.
    pub cgroup: String,
    /// Time at which the unit last left the inactive state.
    pub began_us: u64,
    /// Time at which the unit last became inactive.
    pub ended_us: u64,
}

/// Returns the current `CLOCK_MONOTONIC` time in microseconds. systemd's `…TimestampMonotonic` properties use the same
/// clock.
pub fn monotonic_us() -> u64 {
    let now = clock_gettime(ClockId::CLOCK_MONOTONIC).map(Duration::from).unwrap_or_default();
    u64::try_from(now.as_micros()).unwrap_or(u64::MAX)
}

/// Queries `units` with `systemctl show`. Returns `None` on failure or timeout.
pub async fn show_invocations(units: &[UnitName], timeout: Duration) -> Option<Vec<UnitInvocation>> {
    // A template has no state, and naming one fails the whole command.
    let names = units.iter().filter(|unit| !unit.is_template()).map(UnitName::as_str);
    let arguments: Vec<&str> = [INVOCATION_PROPERTIES_ARG, "--"].into_iter().chain(names).collect();
    run_systemctl_show(&arguments, timeout).await.map(|output| parse_show_output(&output))
}

/// Reads the named unit properties (org.freedesktop.systemd1(5)). Returns `None` on failure or timeout.
pub async fn read_properties(unit: &str, names: &[&str]) -> Option<BTreeMap<String, String>> {
    let output =
        run_systemctl_show(&[&format!("--property={}", names.join(",")), "--", unit], SYSTEMCTL_TIMEOUT)
            .await?;
    let pairs = output.lines().filter_map(|line| line.split_once('='));
    Some(pairs.map(|(name, value)| (name.into(), value.into())).collect_map())
}

/// Returns systemd's accounting for a unit. If accounting is off, as in many containers, adds up the unit's processes.
/// Returns `None` if systemctl fails.
pub async fn unit_usage(unit: &UnitName) -> Option<UnitUsage> {
    let properties =
        read_properties(unit.as_str(), &["CPUUsageNSec", "MemoryCurrent", "ControlGroup"]).await?;
    // systemd reports a missing counter as "[not set]" or as the largest number.
    let counter = |name: &str| properties.get(name)?.parse().ok().filter(|value: &u64| *value != u64::MAX);
    let sum_of_processes = |read: fn(Pid) -> Option<u64>| -> u64 {
        let cgroup = properties.get("ControlGroup").filter(|path| !path.is_empty());
        cgroup.into_iter().flat_map(|path| cgroup_processes(path)).filter_map(read).sum()
    };
    Some(UnitUsage {
        cpu_us: counter("CPUUsageNSec").map_or_else(|| sum_of_processes(process_cpu_us), |ns| ns / 1000),
        memory_bytes: counter("MemoryCurrent").unwrap_or_else(|| sum_of_processes(process_resident_bytes)),
        measured_at_us: monotonic_us(),
    })
}

/// Returns the CPU time of a process and of the children that it has waited for: fields 14 to 17 of proc_pid_stat(5).
fn process_cpu_us(process: Pid) -> Option<u64> {
    const MICROSECONDS_PER_TICK: u64 = 10_000;
    let stat = std::fs::read_to_string(format!("/proc/{process}/stat")).ok()?;
    let times = stat.rsplit_once(')')?.1.split_whitespace().skip(11).take(4);
    times.map(|ticks| Some(ticks.parse::<u64>().ok()? * MICROSECONDS_PER_TICK)).sum()
}

fn process_resident_bytes(process: Pid) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{process}/status")).ok()?;
    let kibibytes = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?.split_whitespace().next()?;
    Some(kibibytes.parse::<u64>().ok()? << 10)
}

/// Returns the major version of the running systemd, if it can be determined.
pub async fn version() -> Option<u32> {
    let output = run_systemctl_show(&["--property=Version", "--value"], SYSTEMCTL_TIMEOUT).await?;
    // Such as 252.39-1~deb12u1, 257.9 or 258~rc1.
    output.trim_start().split(|letter: char| !letter.is_ascii_digit()).next()?.parse().ok()
}

/// Returns the output of `systemctl show`, or `None` on failure or timeout.
async fn run_systemctl_show(arguments: &[&str], timeout: Duration) -> Option<String> {
    let mut command = Command::new("systemctl");
    command.arg("show").args(arguments).stdin(Stdio::null()).stderr(Stdio::null()).kill_on_drop(true);
    let output = tokio::time::timeout(timeout, command.output()).await.ok()?.ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Returns the exit status (0 if active) and output of `systemctl status`, without journal lines.
///
/// # Errors
/// systemctl cannot be run or times out.
pub async fn status(unit: &UnitName) -> io::Result<(i32, String)> {
    let output = run_systemctl_status(std::slice::from_ref(unit)).await?;
    let text = [output.stdout, output.stderr].concat();
    Ok((output.status.code().unwrap_or(-1), String::from_utf8_lossy(&text).into_owned()))
}

/// Returns the text of [`status`] for each of `units`, from one process. Returns `None` if the output cannot be divided
/// among the units, as after a warning or for an alias.
pub async fn status_texts(units: &[UnitName]) -> Option<Vec<String>> {
    let output = run_systemctl_status(units).await.ok().filter(|output| output.stderr.is_empty())?;
    split_status_output(&String::from_utf8_lossy(&output.stdout), units)
}

async fn run_systemctl_status(units: &[UnitName]) -> io::Result<Output> {
    let mut command = Command::new("systemctl");
    command
        .args(["status", "--no-pager", "--full", "--lines=0", "--"])
        .args(units.iter().map(UnitName::as_str));
    command.stdin(Stdio::null()).kill_on_drop(true);
    tokio::time::timeout(SYSTEMCTL_TIMEOUT, command.output()).await?
}

/// Splits the output at its empty lines. Each block must begin with a symbol and the name of its unit.
fn split_status_output(output: &str, units: &[UnitName]) -> Option<Vec<String>> {
    let blocks: Vec<&str> = output.strip_suffix('\n')?.split("\n\n").collect();
    let names = blocks.iter().map(|block| block.split_whitespace().nth(1));
    let is_complete = names.eq(units.iter().map(|unit| Some(unit.as_str())));
    is_complete.then(|| blocks.iter().map(|block| format!("{block}\n")).collect())
}

/// Parses one block of `Key=value` lines per unit, separated by empty lines.
fn parse_show_output(output: &str) -> Vec<UnitInvocation> {
    let unit = |block: &str| {
        let mut parsed = UnitInvocation::default();
        for (key, value) in block.lines().filter_map(|line| line.split_once('=')) {
            match key {
                "Id" => parsed.name = value.into(),
                "InvocationID" => parsed.invocation_id = value.into(),
                "ControlGroup" => parsed.cgroup = value.into(),
                "InactiveExitTimestampMonotonic" => parsed.began_us = value.parse().unwrap_or_default(),
                "InactiveEnterTimestampMonotonic" => parsed.ended_us = value.parse().unwrap_or_default(),
                _ => {}
            }
        }
        parsed
    };
    output.split("\n\n").map(unit).filter(|parsed| !parsed.name.is_empty()).collect()
}

/// Reads a unit's current invocation id from `/run/systemd/units`.
pub fn invocation_id(unit: &UnitName) -> Option<String> {
    let link = std::fs::read_link(format!("/run/systemd/units/invocation:{unit}")).ok()?;
    Some(link.to_string_lossy().into_owned())
}

/// Returns the processes in a control group and its descendants.
pub fn cgroup_processes(cgroup: &str) -> Vec<Pid> {
    let directories = CGROUP_ROOTS.map(|root| PathBuf::from(format!("{root}{cgroup}")));
    let mut found = Vec::new();
    if let Some(directory) = directories.iter().find(|directory| directory.join("cgroup.procs").exists()) {
        collect_pids(directory, &mut found);
    }
    found
}

fn collect_pids(directory: &Path, into: &mut Vec<Pid>) {
    // Treat a read error as an empty control group, because it means that the group was removed.
    let members = std::fs::read_to_string(directory.join("cgroup.procs")).unwrap_or_default();
    into.extend(
        members.lines().filter_map(|line| line.parse().ok()).filter(|pid| *pid > 0).map(Pid::from_raw),
    );
    let children = std::fs::read_dir(directory).into_iter().flatten().flatten();
    for entry in children.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())) {
        collect_pids(&entry.path(), into);
    }
}

/// Sends SIGKILL to every process currently in a control group.
pub fn kill_cgroup(cgroup: &str) {
    for process in cgroup_processes(cgroup) {
        if let Err(error) = kill(process, Signal::SIGKILL) {
            tracing::debug!(%process, %error, "cannot kill a process of the control group");
        }
    }
}

/// Returns the `ActiveState` among a unit's properties.
pub fn active_state(properties: &BTreeMap<String, String>) -> ActiveState {
    properties.get("ActiveState").map_or_else(ActiveState::unknown, |word| word.as_str().into())
}

/// Fuzz target for the output of `systemctl status` about two units; see `tests/fuzz`.
#[cfg(feature = "test-hooks")]
pub fn fuzz_status_output(input: &[u8]) {
    let units = ["a@1.service", "b.timer"].map(|name| name.parse().expect("a unit name"));
    let output = String::from_utf8_lossy(input);
    if let Some(texts) = split_status_output(&output, &units) {
        assert_eq!((texts.len(), texts.join("\n").as_str()), (units.len(), &*output));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn show_output_is_parsed_per_unit() {
        let output = "Id=a.service\nInvocationID=1f\nControlGroup=/system.slice/a.service\n\
            InactiveExitTimestampMonotonic=7\nInactiveEnterTimestampMonotonic=0\n\n\
            Id=b.service\nInvocationID=\nControlGroup=\nInactiveExitTimestampMonotonic=0\nInactiveEnterTimestampMonotonic=9\n";
        let a = UnitInvocation {
            name: "a.service".into(),
            invocation_id: "1f".into(),
            cgroup: "/system.slice/a.service".into(),
            began_us: 7,
            ended_us: 0,
        };
        let b = UnitInvocation { name: "b.service".into(), ended_us: 9, ..UnitInvocation::default() };
        assert_eq!(parse_show_output(output), [a, b]);
        assert_eq!(parse_show_output(""), []);
    }

    #[test]
    fn this_process_is_in_its_control_group() {
        let groups = std::fs::read_to_string("/proc/self/cgroup").unwrap();
        let own = groups.lines().find_map(|line| line.strip_prefix("0::"));
        // The build machine may not expose a unified cgroup hierarchy.
        if let Some(own) = own.filter(|own| Path::new(&format!("/sys/fs/cgroup{own}/cgroup.procs")).exists())
        {
            let all = cgroup_processes(if own == "/" { "" } else { own });
            assert!(all.contains(&nix::unistd::getpid()), "{own}: {all:?}");
        }
    }

    #[test]
    fn the_status_of_several_units_is_split_only_if_each_has_its_block() {
        let units = ["a@1.service", "b.timer"].map(|name| name.parse().unwrap());
        let (first, second) =
            ("● a@1.service - A\n     Loaded: loaded\n", "* b.timer\n     Active: inactive\n");
        assert_eq!(split_status_output(&format!("{first}\n{second}"), &units).unwrap(), [first, second]);
        for output in
            [first.into(), format!("{second}\n{first}"), format!("{first}\nx y\n\n{second}"), String::new()]
        {
            assert_eq!(split_status_output(&output, &units), None, "{output}");
        }
    }
}
