//! After a restore into a running cluster, units converge to the restored state and none runs twice.

use crate::common;

use common::TIMEOUT;
use common::lab::{Lab, wait_for};

const WEB: &str = "[Service]\nExecStart=/bin/sleep infinity\n[X-Fleet]\nConflicts=web@*.service";

/// Counts the active units that match `pattern` on all machines.
fn count_active(lab: &Lab, pattern: &str) -> usize {
    let list = ["systemctl", "list-units", "--plain", "--no-legend", "--state=active", pattern];
    lab.machines().map(|machine| machine.ok(&list).lines().count()).sum()
}

#[test]
#[ignore = "takes minutes; tests/run --long runs it"]
fn long_restore_republishes_unit_states_without_duplicates() {
    let lab = Lab::up(3);
    let one = lab.machine(1);
    one.write("/root/web@.service", WEB);
    one.write("/root/other.service", "[Service]\nExecStart=/bin/sleep infinity");
    one.ok(&["muster", "backup", "/root/before"]);
    one.ok(&["muster", "unit", "start", "/root/web@{1..3}.service"]);
    one.ok(&["muster", "backup", "/root/after"]);

    // This backup has no units. An empty registry must stop nothing and must be reported in the status.
    one.ok(&["muster", "restore", "/root/before", "--yes"]);
    wait_for("the status to report unknown units", TIMEOUT, || {
        one.status().contains("machines report 3 units that are not in the store")
    });
    wait_for("the agents to republish unit states", TIMEOUT, || {
        one.ok(&["muster", "unit", "ls"]).matches("running").count() == 3
    });
    assert_eq!(count_active(&lab, "web@*"), 3);
    one.ok(&["muster", "unit", "start", "/root/other.service"]);
    wait_for("the unknown units to stop", TIMEOUT, || count_active(&lab, "web@*") == 0);

    one.ok(&["muster", "restore", "/root/after", "--yes"]);
    wait_for("the units of the backup, and no other", TIMEOUT, || {
        count_active(&lab, "web@*") == 3 && count_active(&lab, "other.service") == 0
    });
    wait_for("the agents to report three running units", TIMEOUT, || {
        one.ok(&["muster", "unit", "ls"]).matches("running").count() == 3
    });
}
