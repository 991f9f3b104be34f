//! What systemd says of units when the bus may be down, and what runs in them: for those who see to it that something has ended.
//!
//! systemctl(1) of root asks systemd itself. Processes are those of the unit's control group (systemd.resource-control(5)).

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::time::{ClockId, clock_gettime};
use nix::unistd::Pid;
use tokio::process::Command;

use crate::ids::UnitName;

/// How long systemd may take to say how units are, for people.
const PATIENCE: Duration = Duration::from_secs(10);

/// What is asked of each unit.
const PROPERTIES: &str =
    "--property=Id,InvocationID,ControlGroup,InactiveExitTimestampMonotonic,InactiveEnterTimestampMonotonic";

/// Where control groups are: with one hierarchy, with an old one beside it, with old ones alone (cgroups(7)).
const HIERARCHIES: [&str; 3] = ["/sys/fs/cgroup", "/sys/fs/cgroup/unified", "/sys/fs/cgroup/systemd"];

/// A unit as systemd sees it. Times are microseconds of [`now_us`]; 0 for never.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Shown {
    /// Its name.
    pub name: String,
    /// The number of its present or last run.
    pub invocation: String,
    /// Its control group, below the hierarchy's root; empty if it has none.
    pub group: String,
    /// When it began to run the last time.
    pub began_us: u64,
    /// When it had ended the last time.
    pub ended_us: u64,
}

/// The clock of systemd's `…TimestampMonotonic` properties.
pub fn now_us() -> u64 {
    let now = clock_gettime(ClockId::CLOCK_MONOTONIC).map(Duration::from).unwrap_or_default();
    u64::try_from(now.as_micros()).unwrap_or(u64::MAX)
}

/// Asks about units. `None`: systemd does not answer within `patience`.
pub async fn show(units: &[UnitName], patience: Duration) -> Option<Vec<Shown>> {
    // A template has no state, and naming one fails the whole command.
    let names = units.iter().filter(|unit| !unit.is_template()).map(UnitName::as_str);
    let arguments: Vec<&str> = [PROPERTIES, "--"].into_iter().chain(names).collect();
    ask(&arguments, patience).await.map(|said| read(&said))
}

/// Properties of a unit by their names (org.freedesktop.systemd1(5)); `None`: systemd does not answer in time.
pub async fn properties(unit: &str, names: &[&str]) -> Option<BTreeMap<String, String>> {
    let said = ask(&[&format!("--property={}", names.join(",")), "--", unit], PATIENCE).await?;
    let pairs = said.lines().filter_map(|line| line.split_once('='));
    Some(pairs.map(|(name, value)| (name.into(), value.into())).collect())
}

/// The version of the systemd that runs this machine; `None` if none does, or its number cannot be read.
pub async fn version() -> Option<u32> {
    let said = ask(&["--property=Version", "--value"], PATIENCE).await?;
    // Such as 252.39-1~deb12u1, 257.9 or 258~rc1.
    said.trim_start().split(|letter: char| !letter.is_ascii_digit()).next()?.parse().ok()
}

/// What `systemctl show` prints; `None`: systemd does not answer within `patience`.
async fn ask(arguments: &[&str], patience: Duration) -> Option<String> {
    let mut command = Command::new("systemctl");
    command.arg("show").args(arguments).stdin(Stdio::null()).stderr(Stdio::null()).kill_on_drop(true);
    let output = tokio::time::timeout(patience, command.output()).await.ok()?.ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}

/// What `systemctl status` prints of a unit for people, without lines of the journal, and the status with which it ends: 0 if the unit is active.
///
/// # Errors
/// systemctl cannot be run, or takes too long.
pub async fn status(unit: &UnitName) -> io::Result<(i32, String)> {
    let mut command = Command::new("systemctl");
    command.args(["status", "--no-pager", "--full", "--lines=0", "--", unit.as_str()]);
    command.stdin(Stdio::null()).kill_on_drop(true);
    let output = tokio::time::timeout(PATIENCE, command.output()).await??;
    let text = [output.stdout, output.stderr].concat();
    Ok((output.status.code().unwrap_or(-1), String::from_utf8_lossy(&text).into_owned()))
}

/// Reads blocks of `Key=value`, one for each unit, with an empty line between.
fn read(said: &str) -> Vec<Shown> {
    let unit = |block: &str| {
        let mut shown = Shown::default();
        for (key, value) in block.lines().filter_map(|line| line.split_once('=')) {
            match key {
                "Id" => shown.name = value.into(),
                "InvocationID" => shown.invocation = value.into(),
                "ControlGroup" => shown.group = value.into(),
                "InactiveExitTimestampMonotonic" => shown.began_us = value.parse().unwrap_or_default(),
                "InactiveEnterTimestampMonotonic" => shown.ended_us = value.parse().unwrap_or_default(),
                _ => {}
            }
        }
        shown
    };
    said.split("\n\n").map(unit).filter(|shown| !shown.name.is_empty()).collect()
}

/// The number of a unit's present run, as systemd leaves it for others to read; `None` if it does not say.
pub fn invocation(unit: &UnitName) -> Option<String> {
    let link = std::fs::read_link(format!("/run/systemd/units/invocation:{unit}")).ok()?;
    Some(link.to_string_lossy().into_owned())
}

/// The processes of a control group and of those below it.
pub fn processes(group: &str) -> Vec<Pid> {
    let folders = HIERARCHIES.map(|root| PathBuf::from(format!("{root}{group}")));
    let mut found = Vec::new();
    if let Some(folder) = folders.iter().find(|folder| folder.join("cgroup.procs").exists()) {
        collect(folder, &mut found);
    }
    found
}

fn collect(folder: &Path, into: &mut Vec<Pid>) {
    // What cannot be read has gone.
    let members = std::fs::read_to_string(folder.join("cgroup.procs")).unwrap_or_default();
    into.extend(
        members.lines().filter_map(|line| line.parse().ok()).filter(|pid| *pid > 0).map(Pid::from_raw),
    );
    let below = std::fs::read_dir(folder).into_iter().flatten().flatten();
    for entry in below.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())) {
        collect(&entry.path(), into);
    }
}

/// Kills all processes of a control group that are there now.
pub fn kill_all(group: &str) {
    for process in processes(group) {
        if let Err(error) = kill(process, Signal::SIGKILL) {
            tracing::debug!(%process, %error, "cannot be killed");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_block_for_each_unit_is_read() {
        let said = "Id=a.service\nInvocationID=1f\nControlGroup=/system.slice/a.service\n\
            InactiveExitTimestampMonotonic=7\nInactiveEnterTimestampMonotonic=0\n\n\
            Id=b.service\nInvocationID=\nControlGroup=\nInactiveExitTimestampMonotonic=0\nInactiveEnterTimestampMonotonic=9\n";
        let a = Shown {
            name: "a.service".into(),
            invocation: "1f".into(),
            group: "/system.slice/a.service".into(),
            began_us: 7,
            ended_us: 0,
        };
        let b = Shown { name: "b.service".into(), ended_us: 9, ..Shown::default() };
        assert_eq!(read(said), [a, b]);
        assert_eq!(read(""), []);
    }

    #[test]
    fn this_process_is_in_its_control_group() {
        let groups = std::fs::read_to_string("/proc/self/cgroup").unwrap();
        let own = groups.lines().find_map(|line| line.strip_prefix("0::"));
        // Not every computer that builds has one hierarchy, or shows it.
        if let Some(own) = own.filter(|own| Path::new(&format!("/sys/fs/cgroup{own}/cgroup.procs")).exists())
        {
            let all = processes(if own == "/" { "" } else { own });
            assert!(all.contains(&nix::unistd::getpid()), "{own}: {all:?}");
        }
    }
}
