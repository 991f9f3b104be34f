//! A restore into the running cluster: units follow what the records want, and none runs twice.

use crate::common;

use std::time::Duration;

use common::lab::{Lab, wait_for};

const SOON: Duration = Duration::from_secs(60);
const WEB: &str = "[Service]\nExecStart=/bin/sleep infinity\n[X-Fleet]\nConflicts=web@*.service";

/// How many copies of units that match run, on all machines together.
fn running(lab: &Lab, pattern: &str) -> usize {
    let list = ["systemctl", "list-units", "--plain", "--no-legend", "--state=active", pattern];
    lab.machines().map(|machine| machine.ok(&list).lines().count()).sum()
}

#[test]
fn after_a_restore_machines_say_again_what_runs_and_nothing_runs_twice() {
    let lab = Lab::up(3);
    let one = lab.machine(1);
    one.write("/root/web@.service", WEB);
    one.write("/root/other.service", "[Service]\nExecStart=/bin/sleep infinity");
    one.ok(&["muster", "backup", "/root/before"]);
    one.ok(&["muster", "unit", "start", "/root/web@{1..3}.service"]);
    one.ok(&["muster", "backup", "/root/after"]);

    // The backup knows of no unit: an empty registry is no reason to stop anything, and somebody is told.
    one.ok(&["muster", "restore", "/root/before", "--yes"]);
    wait_for("the status to say so", SOON, || {
        one.status().contains("machines report 3 units that are not in the store")
    });
    wait_for("the machines to say again what runs", SOON, || {
        one.ok(&["muster", "unit", "ls"]).matches("running").count() == 3
    });
    assert_eq!(running(&lab, "web@*"), 3);
    one.ok(&["muster", "unit", "start", "/root/other.service"]);
    wait_for("what nobody wants to end", SOON, || running(&lab, "web@*") == 0);

    one.ok(&["muster", "restore", "/root/after", "--yes"]);
    wait_for("the units of the backup, and no other", SOON, || {
        running(&lab, "web@*") == 3 && running(&lab, "other.service") == 0
    });
    wait_for("the agents to report three running units", SOON, || {
        one.ok(&["muster", "unit", "ls"]).matches("running").count() == 3
    });
}
