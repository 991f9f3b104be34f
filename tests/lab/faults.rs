//! Units converge, and healthy ones keep their processes, through store outages and crashes of agents and the scheduler.

use crate::common;

use std::collections::BTreeMap;
use std::thread::sleep;
use std::time::Duration;

use common::TIMEOUT;
use common::lab::{Lab, Machine, wait_for};

/// How long after the start of a unit the agents are killed, in milliseconds.
const KILL_DELAYS_MS: [u64; 6] = [0, 30, 60, 120, 250, 500];

/// Maps each unit to the machine name and main PID of its running copies.
type UnitLocations = BTreeMap<String, Vec<(String, String)>>;

fn unit_locations(lab: &Lab, prefix: &str) -> UnitLocations {
    let mut locations = UnitLocations::new();
    for machine in lab.machines() {
        let script = format!(
            "systemctl list-units --plain --no-legend --state=active '{prefix}*' | while read -r unit rest; do \
             echo $unit $(systemctl show -P MainPID $unit); done"
        );
        for line in machine.ok(&["sh", "-c", &script]).lines() {
            let (unit, pid) = line.split_once(' ').expect("a unit and a process");
            locations.entry(unit.into()).or_default().push((machine.name(), pid.into()));
        }
    }
    locations
}

fn each_runs_once(locations: &UnitLocations, count: usize) -> bool {
    locations.len() == count && locations.values().all(|copies| copies.len() == 1)
}

#[test]
fn units_survive_store_outages_and_agent_crashes() {
    let lab = Lab::up(3);
    let one = lab.machine(1);
    one.write("/root/u@.service", "[Service]\nExecStart=/bin/sleep infinity");
    one.ok(&["muster", "unit", "start", "/root/u@{1..6}.service"]);
    step!(store_outage_restarts_no_unit(&lab));
    step!(units_start_once_despite_agent_crashes(&lab, one));
    step!(drain_survives_scheduler_crash(&lab, one));
    step!(a_machine_finishes_booting_without_a_quorum(&lab));
}

#[test]
fn interrupted_start_is_repeated_only_if_systemd_never_ran_it() {
    let lab = Lab::up(1);
    let machine = lab.machine(1);
    machine.write(
        "/root/w@.service",
        "[Service]\nType=oneshot\n\
         ExecStart=/bin/sh -c 'echo %i >>/root/work; until [ -e /root/end ]; do sleep 0.1; done'",
    );
    let now_us = || machine.ok(&["date", "+%s%6N"]).parse::<i64>().expect("a time");
    let before_start_us = now_us();
    machine.ok(&["muster", "unit", "start", "--no-block", "/root/w@{ran,lost}.service"]);
    let has_file = |path: &str| machine.run(&["test", "-e", path]).status.success();
    let units = ["w@ran.service", "w@lost.service"];
    wait_for("both starts", TIMEOUT, || {
        units.iter().all(|unit| has_file(&format!("/run/muster/acted/{unit}")))
    });
    machine.ok(&["systemctl", "stop", "muster-agent"]);
    machine.write("/root/end", "");
    wait_for("systemd to forget both", TIMEOUT, || {
        machine.ok(&["systemctl", "list-units", "--all", "--no-legend", "w@*"]).is_empty()
    });

    // Leave the files of an agent that died before systemd replied. `w@lost` has not started since its request.
    for (unit, requested_at_us) in units.into_iter().zip([before_start_us, now_us()]) {
        let path = format!("/run/muster/acted/{unit}");
        let completed: serde_json::Value = serde_json::from_str(&machine.ok(&["cat", &path])).expect("JSON");
        let pending = serde_json::json!({"request": completed["ticket"], "requested_at_us": requested_at_us});
        machine.write(&format!("/run/muster/acted/pending/{unit}"), &pending.to_string());
        machine.ok(&["rm", &path]);
    }
    machine.ok(&["systemctl", "start", "muster-agent"]);
    wait_for("both to finish", TIMEOUT, || {
        machine.ok(&["muster", "unit", "ls", "w@*"]).matches("finished").count() == units.len()
    });
    assert_eq!(machine.ok(&["sort", "/root/work"]), "lost\nlost\nran");
}

fn a_machine_finishes_booting_without_a_quorum(lab: &Lab) {
    let [one, two, three] = [1, 2, 3].map(|number| lab.machine(number));
    for machine in [two, three] {
        machine.ok(&["systemctl", "stop", "muster-store"]);
    }
    let before = one.boot_id();
    one.run(&["systemctl", "reboot"]);
    one.wait_until_booted(before.as_deref());
    assert_eq!(one.state(), "running");
    let reports_no_leader =
        || one.ok(&["systemctl", "status", "--lines=0", "muster-store"]).contains("no leader");
    wait_for("the store's status to report no leader", TIMEOUT, reports_no_leader);
    two.start_store();
    wait_for("the store's status to report a leader", TIMEOUT, || !reports_no_leader());
}

/// `MUSTER_TEST_OUTAGES` lists the outage durations in seconds, separated by commas.
fn store_outage_restarts_no_unit(lab: &Lab) {
    let before = unit_locations(lab, "u@");
    assert!(each_runs_once(&before, 6), "{before:?}");
    let outages = std::env::var("MUSTER_TEST_OUTAGES").unwrap_or_else(|_| "12".into());
    for seconds in outages.split(',').map(|word| word.parse().expect("seconds")) {
        lab.machines().for_each(|machine| drop(machine.ok(&["systemctl", "stop", "muster-store"])));
        sleep(Duration::from_secs(seconds));
        lab.machines()
            .for_each(|machine| drop(machine.ok(&["systemctl", "start", "--no-block", "muster-store"])));
        let one = lab.machine(1);
        wait_for("all machines", TIMEOUT, || ["m1", "m2", "m3"].iter().all(|name| one.sees(name)));
        // Wait long enough for a live machine to be wrongly declared dead.
        sleep(Duration::from_secs(12));
        assert_eq!(unit_locations(lab, "u@"), before, "after {seconds} s without a store");
    }
}

fn units_start_once_despite_agent_crashes(lab: &Lab, one: Machine<'_>) {
    // On a busy computer an agent's restart can outlast the default TTL, and its units would rightly move.
    for machine in lab.machines() {
        machine.write("/etc/muster/muster.toml.d/presence.toml", "[agent]\npresence_ttl = '45s'");
        machine.ok(&["systemctl", "restart", "muster-agent"]);
        wait_for("the longer TTL", TIMEOUT, || {
            let script = "muster -o json kv ls /muster/machines/$(cat /etc/machine-id) | grep -E '\"ttl\": ?[2-4][0-9]'";
            machine.succeeds(&["sh", "-c", script])
        });
    }
    wait_for("one copy of each unit", TIMEOUT, || each_runs_once(&unit_locations(lab, "u@"), 6));
    let before = unit_locations(lab, "u@");
    one.write("/root/k@.service", "[Service]\nExecStart=/bin/sleep infinity");
    one.write(
        "/root/w@.service",
        "[Service]\nType=oneshot\nExecStart=/bin/sh -c 'echo %i >>/root/work; sleep 1'",
    );
    for delay_ms in KILL_DELAYS_MS {
        let (runs, works) = (format!("/root/k@{delay_ms}.service"), format!("/root/w@{delay_ms}.service"));
        let agents: Vec<_> = lab.machines().map(|m| ready_agent(m).expect("the agent runs")).collect();
        one.ok(&["muster", "unit", "start", "--no-block", &runs, &works]);
        sleep(Duration::from_millis(delay_ms));
        let all: Vec<_> = lab
            .machines()
            .map(|m| m.command(&["systemctl", "kill", "-s", "KILL", "muster-agent"]).spawn())
            .collect();
        all.into_iter().for_each(|child| drop(child.expect("a command").wait()));
        // Otherwise the next kill may find no agent, or the outages may add up to more than the presence TTL.
        for (machine, killed) in lab.machines().zip(agents) {
            wait_for("a new agent", TIMEOUT, || ready_agent(machine).is_some_and(|agent| agent != killed));
        }
    }
    wait_for("all services to run", TIMEOUT, || {
        each_runs_once(&unit_locations(lab, "k@"), KILL_DELAYS_MS.len())
    });
    wait_for("all jobs to finish", TIMEOUT, || {
        one.ok(&["muster", "unit", "ls", "w@*"]).matches("finished").count() == KILL_DELAYS_MS.len()
    });
    let lines: Vec<String> = lab
        .machines()
        .map(|machine| machine.ok(&["sh", "-c", "cat /root/work 2>/dev/null || true"]))
        .collect();
    let mut done: Vec<u64> =
        lines.iter().flat_map(|text| text.lines()).map(|line| line.parse().expect("a number")).collect();
    done.sort();
    assert_eq!(done, KILL_DELAYS_MS, "each is done once");
    assert_eq!(unit_locations(lab, "u@"), before);
}

/// Returns text that identifies the machine's agent process, if it has finished starting.
fn ready_agent(machine: Machine<'_>) -> Option<String> {
    let shown = machine.ok(&["systemctl", "show", "--property=SubState,InvocationID", "muster-agent"]);
    shown.contains("SubState=running").then_some(shown)
}

fn drain_survives_scheduler_crash(lab: &Lab, one: Machine<'_>) {
    let before = unit_locations(lab, "u@");
    let lease = one.ok(&["muster", "kv", "get", "/muster/lease/engine"]);
    let leads = |machine: &Machine<'_>| lease.contains(&machine.ok(&["cat", "/etc/machine-id"]));
    let scheduler = lab.machines().find(leads).expect("a machine holds the scheduler lease");
    let other = lab.machines().find(|machine| machine.name() != scheduler.name()).expect("another machine");
    one.ok(&["muster", "machine", "drain", "--no-block", &other.name()]);
    scheduler.ok(&["systemctl", "kill", "-s", "KILL", "muster-agent"]);
    let mut after = UnitLocations::new();
    wait_for("its units elsewhere", TIMEOUT, || {
        after = unit_locations(lab, "u@");
        each_runs_once(&after, 6) && after.values().all(|copies| copies[0].0 != other.name())
    });
    for (unit, copies) in before.iter().filter(|(_, copies)| copies[0].0 != other.name()) {
        assert_eq!(&after[unit], copies, "{unit} had no reason to move");
    }
}
