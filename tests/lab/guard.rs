//! `OnPartition=stop` units never run on two machines at once, as their own timestamps prove.

use crate::common;

use std::time::{Duration, Instant};

use common::TIMEOUT;
use common::lab::{Lab, Machine, sample_until, step, wait_for};

/// A unit that logs the host's uptime, which all lab machines share, ten times a second.
const GUARDED_UNIT: &str = "[Service]
ExecStart=/bin/sh -c 'while :; do read now rest </proc/uptime; echo $now >>/root/beats; sleep 0.1; done'
TimeoutStopSec=1
[X-Muster]
OnPartition=stop";

/// Returns the first and last timestamp that the unit logged on `machine` after `after`.
fn run_span(machine: Machine<'_>, after: f64) -> Option<(f64, f64)> {
    logged_span(machine, "beats", after)
}

/// Returns the first and last timestamp after `after` in `/root/{file}`.
fn logged_span(machine: Machine<'_>, file: &str, after: f64) -> Option<(f64, f64)> {
    let beats = machine.ok(&["sh", "-c", &format!("cat /root/{file} 2>/dev/null || true")]);
    let times: Vec<f64> =
        beats.lines().filter_map(|line| line.parse().ok()).filter(|time| *time > after).collect();
    Some((*times.first()?, *times.last()?))
}

/// Waits for the unit's first beat on a machine since `after` and returns its time. A unit is active before it writes.
#[track_caller]
fn first_beat(machine: Machine<'_>, after: f64) -> f64 {
    wait_for("the unit's first beat", TIMEOUT, || run_span(machine, after).is_some());
    run_span(machine, after).expect("the beats stay").0
}

fn now() -> f64 {
    let uptime = std::fs::read_to_string("/proc/uptime").expect("the time since the start");
    uptime.split(' ').next().and_then(|word| word.parse().ok()).expect("a number")
}

fn is_active(machine: Machine<'_>) -> bool {
    machine.succeeds(&["systemctl", "is-active", "--quiet", "single"])
}

#[test]
fn partitioned_unit_stops_before_it_starts_elsewhere() {
    let lab = Lab::up(3);
    let one = lab.machine(1);
    one.write("/root/single.service", GUARDED_UNIT);
    one.ok(&["muster", "unit", "start", "/root/single.service"]);
    let host = lab.machines().find(|machine| is_active(*machine)).expect("it runs");
    let others: Vec<Machine<'_>> = lab.machines().filter(|machine| machine.name() != host.name()).collect();

    // The unit survives a short partition, a reload and re-exec of systemd, and an agent restart.
    let pid = host.ok(&["systemctl", "show", "-P", "MainPID", "single"]);
    host.cut();
    let started = Instant::now();
    sample_until("an outage of four seconds", TIMEOUT, || started.elapsed() > Duration::from_secs(4));
    host.heal();
    host.ok(&["systemctl", "daemon-reload"]);
    host.ok(&["systemctl", "daemon-reexec"]);
    host.ok(&["systemctl", "restart", "muster-agent"]);
    // Until the new agent has registered, the restart keeps the machine present for 90 s.
    wait_for("the new agent to register", TIMEOUT, || {
        host.ok(&["systemctl", "show", "-P", "StatusText", "muster-agent"]) == "this machine is registered"
    });
    assert!(!host.succeeds(&["systemctl", "stop", "muster-guard"]), "the guard must refuse a manual stop");
    assert_eq!(host.ok(&["systemctl", "show", "-P", "MainPID", "single"]), pid);

    // Test a lasting partition, first with a working guard and then with a hung one.
    let cut = now();
    host.cut();
    // A manual start must not succeed without the store's confirmation.
    sample_until("the unit to end", TIMEOUT, || !is_active(host));
    host.ok(&["systemctl", "start", "--no-block", "single"]);
    wait_for("the unit on another machine", TIMEOUT, || others.iter().any(|machine| is_active(*machine)));
    let second = *others.iter().find(|machine| is_active(**machine)).expect("it runs");
    let first = first_beat(second, cut);
    let (_, last) = run_span(host, cut).expect("timestamps on the old machine");
    assert!(last < first, "it has run twice from {first} to {last}, cut off at {cut}");
    assert_in_time!(first - cut < 45.0, "it took {} s", first - cut);
    assert!(!is_active(host));
    host.heal();
    wait_for("the machine", TIMEOUT, || one.sees(&host.name()));

    let (cut, guard) = (now(), second.ok(&["systemctl", "show", "-P", "MainPID", "muster-guard"]));
    second.ok(&["kill", "-STOP", &guard]);
    second.cut();
    let rest = || lab.machines().filter(|machine| machine.name() != second.name());
    wait_for("the unit on a third machine", TIMEOUT, || rest().any(|machine| is_active(machine)));
    let third = rest().find(|machine| is_active(*machine)).expect("it runs");
    let first = first_beat(third, cut);
    let (_, last) = run_span(second, cut).expect("timestamps on the old machine");
    assert!(last < first, "it has run twice from {first} to {last}, cut off at {cut}");
    second.heal();
    wait_for("the machine", TIMEOUT, || one.sees(&second.name()));
    wait_for("the host not to be degraded", TIMEOUT, || second.state() == "running");

    // A drain stops the old copy before it starts the new one.
    let moved = now();
    let name = third.name();
    one.ok(&["muster", "machine", "drain", &name]);
    let fourth = lab.machines().find(|machine| is_active(*machine)).expect("it runs");
    assert_ne!(fourth.name(), name);
    let (first, (_, last)) = (first_beat(fourth, moved), run_span(third, moved).unwrap_or((0.0, 0.0)));
    assert!(last < first, "it has run twice from {first} to {last}, moved at {moved}");
    one.ok(&["muster", "unit", "destroy", "single"]);
    wait_for("the guard to be gone with the last unit", TIMEOUT, || {
        !fourth.succeeds(&["systemctl", "is-active", "--quiet", "muster-guard"])
    });
}

/// The unit or a local drop-in can extend the stop timeout, but the scheduler does not wait longer for that.
#[test]
fn stop_deadline_overrides_longer_stop_timeouts() {
    let lab = Lab::up(3);
    let [one, two, three] = [1, 2, 3].map(|number| lab.machine(number));
    let unit_ignoring_signals = |name: &str, more: &str| {
        let beat = format!("read now rest </proc/uptime; echo $now >>/root/{name}; sleep 0.1");
        format!(
            "[Service]\nExecStart=/bin/sh -c 'trap \"\" TERM ABRT; while :; do {beat}; done'\n{more}\n[X-Muster]\nOnPartition=stop"
        )
    };
    let more = "TimeoutStopSec=1\nTimeoutStopFailureMode=abort\nTimeoutAbortSec=10min";
    one.write("/root/abort.service", &unit_ignoring_signals("abort", more));
    one.write("/root/drop.service", &unit_ignoring_signals("drop", "TimeoutStopSec=1"));
    two.ok(&["mkdir", "-p", "/etc/systemd/system/drop.service.d"]);
    two.write("/etc/systemd/system/drop.service.d/own.conf", "[Service]\nTimeoutStopSec=10min");
    wait_for("all machines", TIMEOUT, || ["m1", "m2", "m3"].iter().all(|name| one.sees(name)));
    one.ok(&["muster", "machine", "cordon", "m1", "m3"]);
    one.ok(&["muster", "unit", "start", "/root/abort.service", "/root/drop.service"]);
    one.ok(&["muster", "machine", "uncordon", "m3"]);
    let cut = now();
    two.cut();
    for unit in ["abort", "drop"] {
        wait_for("the unit elsewhere", TIMEOUT, || logged_span(three, unit, cut).is_some());
        let (first, _) = logged_span(three, unit, cut).expect("timestamps on the new machine");
        let (_, last) = logged_span(two, unit, cut).expect("timestamps on the old machine");
        assert!(last < first, "{unit} has run twice from {first} to {last}, cut off at {cut}");
    }
    two.heal();
    wait_for("the machine", TIMEOUT, || one.sees("m2"));
    // The agent can return before its store member, without which no other member may be removed.
    wait_for("its store member", TIMEOUT, || {
        let members = |machine: Machine<'_>| machine.run(&["muster", "-o", "json", "member", "ls"]).stdout;
        let running = |machine| {
            let list: Vec<serde_json::Value> = serde_json::from_slice(&members(machine)).unwrap_or_default();
            list.iter().filter(|member| member["running"] == true).count()
        };
        lab.machines().all(|machine| running(machine) == 3)
    });

    // The deadline also holds on a machine that is removed without being notified.
    let removed = now();
    one.ok(&["muster", "machine", "remove", "--yes", "m3"]);
    wait_for("the unit elsewhere", TIMEOUT, || logged_span(two, "abort", removed).is_some());
    let (first, _) = logged_span(two, "abort", removed).expect("timestamps on the new machine");
    let (_, last) = logged_span(three, "abort", removed).expect("timestamps on the old machine");
    assert!(last < first, "it has run twice from {first} to {last}, removed at {removed}");
}

#[test]
fn guarded_units_restart_after_a_store_outage() {
    let lab = Lab::up(1);
    let machine = lab.machine(1);
    let unit = |more: &str| {
        format!(
            "[Service]\nExecStart=/bin/sleep infinity\nTimeoutStopSec=5min\n{more}\n[X-Muster]\nOnPartition=stop"
        )
    };
    machine.write("/root/single.service", &unit("Restart=always"));
    machine.write(
        "/root/slow.service",
        &unit("ExecStop=/bin/sh -c 'until [ -e /root/stop ]; do sleep 0.2; done'"),
    );
    machine.ok(&["muster", "unit", "start", "/root/single.service"]);
    machine.ok(&["muster", "unit", "start", "/root/slow.service"]);
    step("slow stop after a long outage", || slow_stop_after_a_long_outage(machine));
}

/// The guard starts again as soon as the slow unit has stopped, so the agent never sees both of them down.
fn slow_stop_after_a_long_outage(machine: Machine<'_>) {
    let state = |unit: &str| machine.ok(&["systemctl", "show", "-P", "ActiveState", unit]);
    machine.ok(&["systemctl", "stop", "muster-store"]);
    wait_for("the lease loss", TIMEOUT, || state("slow") == "deactivating" && !is_active(machine));
    machine.start_store();
    wait_for("the guard's start job, which waits for the slow unit", TIMEOUT, || {
        machine.ok(&["systemctl", "list-jobs"]).contains("muster-guard.service")
    });
    machine.ok(&["systemctl", "kill", "--kill-who=main", "-s", "STOP", "muster-agent"]);
    machine.ok(&["touch", "/root/stop"]);
    wait_for("the guard to start", TIMEOUT, || state("muster-guard") == "active");
    // A new agent knows of the lease loss only from its files.
    machine.run(&["systemctl", "kill", "--kill-who=main", "-s", "KILL", "muster-agent"]);
    wait_for("both units to restart", TIMEOUT, || is_active(machine) && state("slow") == "active");
}

#[test]
fn guarded_unit_without_stop_timeout_is_rejected() {
    let lab = Lab::up(1);
    let machine = lab.machine(1);
    machine.write("/root/a.service", "[Service]\nExecStart=/bin/true\n[X-Muster]\nOnPartition=stop");
    let refused = machine.run(&["muster", "unit", "start", "/root/a.service"]);
    let output = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(!refused.status.success() && output.contains("requires TimeoutStopSec="), "{output}");
}
