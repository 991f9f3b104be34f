//! Tests the lab itself: boot, networking, partitions, reboots, power failures and cleanup.

use crate::common;

use std::fs;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use common::TIMEOUT;
use common::lab::{Lab, Machine, binary, expect_success, wait_for};

fn reaches(from: Machine<'_>, to: Machine<'_>) -> bool {
    from.succeeds(&["ping", "-q", "-c1", "-W1", &to.address()])
}

/// Starts a command that never ends, and waits until it runs on the machine.
fn start_sleeper(machine: Machine<'_>) -> Child {
    let sleeper = machine.spawn(&["sleep", "infinity"]);
    wait_for("the command to run", TIMEOUT, || machine.succeeds(&["pgrep", "-x", "sleep"]));
    sleeper
}

/// Returns the host's processes, cgroups and paths that still refer to the lab.
fn leftovers(lab: &str) -> Vec<String> {
    let mut found = Vec::new();
    for process in fs::read_dir("/proc").expect("/proc is mounted").flatten() {
        let mounts = fs::read_to_string(process.path().join("mountinfo")).unwrap_or_default();
        if mounts.contains(lab) {
            found.push(process.path().display().to_string());
        }
    }
    let mounts = fs::read_to_string("/proc/self/mounts").expect("/proc is mounted");
    let cgroups = mounts.lines().filter(|line| line.contains(" cgroup")).filter_map(|l| l.split(' ').nth(1));
    let places = cgroups.map(|mount| format!("{mount}/muster-lab/{lab}"));
    let places =
        places.chain([format!("/run/netns/muster-{lab}"), format!("/var/lib/muster-lab/labs/{lab}")]);
    found.extend(places.filter(|place| Path::new(place).exists()));
    found
}

#[test]
fn partition_blocks_traffic_until_healed() {
    let lab = Lab::up_bare(2);
    let (one, two) = (lab.machine(1), lab.machine(2));
    for machine in lab.machines() {
        assert_eq!(machine.state(), "running");
        assert_eq!(machine.ok(&["hostname"]), machine.name());
    }
    wait_for("the machines to reach each other", TIMEOUT, || reaches(one, two) && reaches(two, one));

    two.cut();
    assert!(!reaches(one, two) && !reaches(two, one));
    assert!(reaches(two, two), "a machine that is cut off still has its own address");

    let before = two.boot_id();
    two.run(&["systemctl", "reboot"]);
    two.wait_until_booted(before.as_deref());
    assert!(!reaches(two, one), "a cut lasts over a reboot");

    two.heal();
    wait_for("the machines to reach each other again", TIMEOUT, || reaches(one, two) && reaches(two, one));
}

#[test]
fn reboot_keeps_files_and_machine_id_and_changes_boot_id() {
    let lab = Lab::up_bare(1);
    let machine = lab.machine(1);
    machine.ok(&["sh", "-c", "echo kept >/root/file"]);
    let identity = machine.ok(&["cat", "/etc/machine-id"]);
    let before = machine.boot_id();
    let mut sleeper = start_sleeper(machine);

    // The shutdown can close the bus before the reply arrives. The new boot id proves that the call worked.
    machine.run(&[
        "busctl",
        "call",
        "org.freedesktop.login1",
        "/org/freedesktop/login1",
        "org.freedesktop.login1.Manager",
        "Reboot",
        "b",
        "false",
    ]);
    machine.wait_until_booted(before.as_deref());
    assert!(!sleeper.wait().unwrap().success(), "a command from outside does not hold up the reboot");
    assert_eq!(machine.ok(&["cat", "/root/file"]), "kept");
    assert_eq!(machine.ok(&["cat", "/etc/machine-id"]), identity);
    assert!(machine.ok(&["journalctl", "--list-boots"]).lines().count() >= 2);
}

#[test]
fn a_killed_machine_stays_down_until_it_is_started() {
    let lab = Lab::up_bare(2);
    let (one, two) = (lab.machine(1), lab.machine(2));
    let before = two.boot_id();
    let mut sleeper = start_sleeper(two);

    two.kill();
    assert!(!sleeper.wait().unwrap().success(), "the machine's processes must be killed");
    assert_eq!(two.boot_id(), None);
    assert!(!reaches(one, two));

    two.start();
    two.wait_until_booted(before.as_deref());
    wait_for("m2 to be reachable", TIMEOUT, || reaches(one, two));

    two.run(&["systemctl", "poweroff"]);
    wait_for("m2 to power off", TIMEOUT, || two.boot_id().is_none());
    two.start();
    two.wait_until_booted(before.as_deref());
}

#[test]
fn paused_machine_can_be_resumed_or_killed() {
    let lab = Lab::up_bare(2);
    let (one, two) = (lab.machine(1), lab.machine(2));
    let before = two.boot_id();
    two.pause();
    // The kernel of a paused machine still answers pings, so test with a process.
    let frozen = two.spawn(&["echo", "alive"]);
    assert!(reaches(one, one));
    two.resume();
    assert_eq!(frozen.wait_with_output().unwrap().stdout, b"alive\n");
    assert_eq!(two.boot_id(), before);

    // Keeps the old network namespace and its link alive, as a socket with unsent data does.
    let mut sleeper = start_sleeper(two);
    let _namespace = fs::File::open(format!("/proc/{}/ns/net", sleeper.id())).unwrap();
    two.pause();
    two.kill();
    sleeper.wait().unwrap();
    assert_eq!(two.boot_id(), None);
    two.start();
    two.wait_until_booted(before.as_deref());
}

#[test]
fn commands_return_exit_status_and_die_with_caller() {
    let lab = Lab::up_bare(1);
    let machine = lab.machine(1);
    assert_eq!(machine.run(&["sh", "-c", "exit 7"]).status.code(), Some(7));

    let mut sleeper = machine.spawn(&["sleep", "4242"]);
    let runs = || machine.succeeds(&["pgrep", "-f", "^sleep 4242"]);
    wait_for("the command to run", TIMEOUT, runs);
    sleeper.kill().unwrap();
    sleeper.wait().unwrap();
    wait_for("the command to end", TIMEOUT, || !runs());
}

#[test]
fn concurrent_labs_are_independent_and_clean_up() {
    let first = Lab::up_bare(1);
    let second = Lab::up_bare(1);
    assert_ne!(first.machine(1).boot_id(), second.machine(1).boot_id());
    assert!(first.exec(&["ip", "-brief", "address"]).output().unwrap().status.success());
    let names = [first.name().to_string(), second.name().to_string()];
    assert!(!leftovers(&names[0]).is_empty(), "the search for leftovers finds what is there");

    drop(first);
    assert_eq!(leftovers(&names[0]), Vec::<String>::new());
    assert_eq!(second.machine(1).state(), "running");
    drop(second);
    assert_eq!(leftovers(&names[1]), Vec::<String>::new());
}

#[test]
fn orphaned_lab_is_removed_by_next_lab() {
    let name = format!("orphan-{}", std::process::id());
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/contrib/lab");
    // The owner exits when its input closes. After that, any concurrent test may remove the lab.
    let mut owner = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
    let mut up = Command::new(script);
    up.args(["up", "--bare", "1"]).env("MUSTER_LAB", &name).env("MUSTER_LAB_OWNER", owner.id().to_string());
    expect_success(&mut up);
    assert!(!leftovers(&name).is_empty());
    owner.wait().unwrap();

    let _next = Lab::up_bare(1);
    assert_eq!(leftovers(&name), Vec::<String>::new());
}

#[test]
fn a_single_argument_is_a_shell_command_line() {
    let lab = Lab::up_bare(1);
    let machine = lab.machine(1);
    assert_eq!(machine.ok(&["hostname | tr m M"]), "M1");
    assert_eq!(machine.run(&["true | exit 7"]).status.code(), Some(7));
    assert_eq!(machine.ok(&["echo", "a | b"]), "a | b", "several arguments are passed unchanged");
}

/// Reads capabilities only: an attempt to set the clock would, on failure of this test, set the host's.
#[test]
fn commands_lack_the_capability_to_set_the_clock() {
    const CAP_SYS_TIME: u64 = 1 << 25;
    let lab = Lab::up_bare(1);
    let capabilities = |process: &str, set: &str| {
        let line = lab.machine(1).ok(&["grep", set, &format!("/proc/{process}/status")]);
        u64::from_str_radix(line.split_once('\t').expect("a name and a value").1, 16).expect("a bit mask")
    };
    for set in ["CapInh", "CapPrm", "CapEff", "CapBnd", "CapAmb"] {
        assert_eq!(capabilities("self", set) & CAP_SYS_TIME, 0, "{set}");
    }
    assert_eq!(capabilities("self", "CapBnd"), capabilities("1", "CapBnd"));
}

#[test]
fn labs_share_an_installed_package_until_the_binary_changes() {
    let directory = tempfile::tempdir().unwrap();
    let copy = directory.path().join("muster").display().to_string();
    expect_success(Command::new("strip").args(["-o", &copy, binary()]));
    let boot = || Lab::boot(1, &["--installed"], &[("MUSTER_BIN", &copy)]);
    let inode = |lab: &Lab| lab.machine(1).ok(&["stat", "-c", "%i", "/usr/bin/muster"]);
    let first = boot();
    assert_eq!(inode(&boot()), inode(&first));
    expect_success(Command::new("truncate").args(["--size=+1", &copy]));
    assert_ne!(inode(&boot()), inode(&first));
}

#[test]
#[should_panic(expected = "step the_second_step failed")]
fn a_failure_names_its_step() {
    let the_second_step = |count: usize| assert_eq!(count, 2);
    step!(the_second_step(1));
}

#[test]
fn the_test_runner_lists_the_ten_slowest_tests() {
    let report = tempfile::NamedTempFile::new().unwrap();
    let case =
        |n| format!(r#"  <testcase name="a::t{n}" classname="muster::lab" timestamp="2026" time="{n}.200">"#);
    fs::write(&report, (1..=12).map(case).collect::<Vec<_>>().join("\n")).unwrap();
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/run");
    let listed = expect_success(Command::new(script).arg("--slowest").arg(report.path()));
    let expected: Vec<_> = (3..=12).rev().map(|n| format!("{n}.2 s  muster::lab a::t{n}")).collect();
    assert_eq!(listed.lines().map(str::trim).collect::<Vec<_>>(), expected);
}

#[test]
fn the_test_runner_lists_failed_tests_with_their_first_panic() {
    let report = tempfile::NamedTempFile::new().expect("a file");
    let cases = r#"
        <testcase name="a::passes" classname="muster::lab" time="1.0">
        </testcase>
        <testcase name="a::panics" classname="muster::lab" time="1.0">
            <failure message="thread &apos;a::panics&apos; (7) panicked at tests/a.rs:9:5" type="test failure">thread &apos;a::panics&apos; (7) panicked at tests/a.rs:9:5:
step one failed</failure>
            <system-err>thread &apos;a::panics&apos; (7) panicked at tests/a.rs:1:5:
&quot;m1&quot; is &lt;absent&gt;
stack backtrace:
thread &apos;a::panics&apos; (7) panicked at tests/a.rs:9:5:
step one failed</system-err>
        </testcase>
        <testcase name="a::hangs" classname="muster::store" time="300.0">
            <failure type="test timeout"/>
        </testcase>"#;
    fs::write(&report, cases).expect("write the report");
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/run");
    let listed = expect_success(Command::new(script).arg("--failures").arg(report.path()));
    let expected = [
        "FAILED muster::lab a::panics",
        "at tests/a.rs:1:5:",
        "\"m1\" is <absent>",
        "FAILED muster::store a::hangs",
    ];
    assert_eq!(listed.lines().map(str::trim).collect::<Vec<_>>(), expected);
}
