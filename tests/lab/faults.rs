//! Units while the store is away, and while agents and engines die at any moment: the end is right, and what ran well has kept its processes.

use crate::common;

use std::collections::BTreeMap;
use std::thread::sleep;
use std::time::Duration;

use common::lab::{Lab, Machine, wait_for};

const SOON: Duration = Duration::from_secs(120);

/// How long after the start of a unit the agents are killed, in milliseconds.
const MOMENTS: [u64; 6] = [0, 30, 60, 120, 250, 500];

/// Which machine has a unit, and its main process, for every unit whose name begins so.
type Homes = BTreeMap<String, Vec<(String, String)>>;

fn homes(lab: &Lab, prefix: &str) -> Homes {
    let mut homes = Homes::new();
    for machine in lab.machines() {
        let script = format!(
            "systemctl list-units --plain --no-legend --state=active '{prefix}*' | while read -r unit rest; do \
             echo $unit $(systemctl show -P MainPID $unit); done"
        );
        for line in machine.ok(&["sh", "-c", &script]).lines() {
            let (unit, pid) = line.split_once(' ').expect("a unit and a process");
            homes.entry(unit.into()).or_default().push((machine.name(), pid.into()));
        }
    }
    homes
}

fn each_runs_once(homes: &Homes, count: usize) -> bool {
    homes.len() == count && homes.values().all(|places| places.len() == 1)
}

#[test]
fn outages_and_dying_agents_leave_every_unit_where_it_should_be() {
    let lab = Lab::up(3);
    let one = lab.machine(1);
    one.write("/root/u@.service", "[Service]\nExecStart=/bin/sleep infinity");
    one.ok(&["muster", "unit", "start", "/root/u@{1..6}.service"]);
    step!(the_store_is_away(&lab));
    step!(agents_die_while_units_start(&lab, one));
    step!(the_engine_dies_in_the_middle_of_a_drain(&lab, one));
    step!(a_machine_finishes_booting_without_a_quorum(&lab));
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
    wait_for("the store's status to report no leader", SOON, reports_no_leader);
    two.start_store();
    wait_for("the store's status to report a leader", SOON, || !reports_no_leader());
}

/// `MUSTER_TEST_OUTAGES` says how long, in seconds: one outage after the other.
fn the_store_is_away(lab: &Lab) {
    let before = homes(lab, "u@");
    assert!(each_runs_once(&before, 6), "{before:?}");
    let outages = std::env::var("MUSTER_TEST_OUTAGES").unwrap_or_else(|_| "12".into());
    for seconds in outages.split(',').map(|word| word.parse().expect("seconds")) {
        lab.machines().for_each(|machine| drop(machine.ok(&["systemctl", "stop", "muster-store"])));
        sleep(Duration::from_secs(seconds));
        lab.machines()
            .for_each(|machine| drop(machine.ok(&["systemctl", "start", "--no-block", "muster-store"])));
        let one = lab.machine(1);
        wait_for("all machines", SOON, || ["m1", "m2", "m3"].iter().all(|name| one.sees(name)));
        // Time enough to take the living for dead.
        sleep(Duration::from_secs(12));
        assert_eq!(homes(lab, "u@"), before, "after {seconds} s without a store");
    }
}

fn agents_die_while_units_start(lab: &Lab, one: Machine<'_>) {
    let before = homes(lab, "u@");
    one.write("/root/k@.service", "[Service]\nExecStart=/bin/sleep infinity");
    one.write(
        "/root/w@.service",
        "[Service]\nType=oneshot\nExecStart=/bin/sh -c 'echo %i >>/root/work; sleep 1'",
    );
    for moment in MOMENTS {
        let (runs, works) = (format!("/root/k@{moment}.service"), format!("/root/w@{moment}.service"));
        one.ok(&["muster", "unit", "start", "--no-block", &runs, &works]);
        sleep(Duration::from_millis(moment));
        let all: Vec<_> = lab
            .machines()
            .map(|m| m.command(&["systemctl", "kill", "-s", "KILL", "muster-agent"]).spawn())
            .collect();
        all.into_iter().for_each(|child| drop(child.expect("a command").wait()));
    }
    wait_for("all that was started", SOON, || each_runs_once(&homes(lab, "k@"), MOMENTS.len()));
    wait_for("the end of all work", SOON, || {
        one.ok(&["muster", "unit", "ls", "w@*"]).matches("finished").count() == MOMENTS.len()
    });
    let lines: Vec<String> = lab
        .machines()
        .map(|machine| machine.ok(&["sh", "-c", "cat /root/work 2>/dev/null || true"]))
        .collect();
    let mut done: Vec<u64> =
        lines.iter().flat_map(|text| text.lines()).map(|line| line.parse().expect("a number")).collect();
    done.sort();
    assert_eq!(done, MOMENTS, "each is done once");
    assert_eq!(homes(lab, "u@"), before);
}

fn the_engine_dies_in_the_middle_of_a_drain(lab: &Lab, one: Machine<'_>) {
    let before = homes(lab, "u@");
    let lease = one.ok(&["muster", "kv", "get", "/muster/lease/engine"]);
    let leads = |machine: &Machine<'_>| lease.contains(&machine.ok(&["cat", "/etc/machine-id"]));
    let engine = lab.machines().find(leads).expect("somebody decides");
    let other = lab.machines().find(|machine| machine.name() != engine.name()).expect("another machine");
    one.ok(&["muster", "machine", "drain", "--no-block", &other.name()]);
    engine.ok(&["systemctl", "kill", "-s", "KILL", "muster-agent"]);
    let mut after = Homes::new();
    wait_for("its units elsewhere", SOON, || {
        after = homes(lab, "u@");
        each_runs_once(&after, 6) && after.values().all(|places| places[0].0 != other.name())
    });
    for (unit, places) in before.iter().filter(|(_, places)| places[0].0 != other.name()) {
        assert_eq!(&after[unit], places, "{unit} had no reason to move");
    }
}
