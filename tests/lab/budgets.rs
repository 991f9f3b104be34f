//! The commands respect a budget. `tests/simulation` tests concurrent disruptions.

use crate::common;

use common::TIMEOUT;
use common::lab::{Lab, Machine, wait_for};
use serde_json::Value;

const DB: &str =
    "[Service]\nExecStart=/bin/sleep infinity\nExecStartPre=/bin/sleep 0.3\n[X-Muster]\nBudget=db\n";
const UNITS: [&str; 3] = ["db@1.service", "db@2.service", "db@3.service"];

fn budget(machine: Machine<'_>) -> Value {
    let output = machine.run(&["muster", "-o", "json", "budget", "ls"]).stdout;
    serde_json::from_slice::<Value>(&output).unwrap_or_default()[0].take()
}

fn count(value: &Value) -> usize {
    value.as_array().map_or(usize::MAX, Vec::len)
}

#[test]
fn stops_and_drains_respect_a_budget() {
    let lab = Lab::up(3);
    let one = lab.machine(1);
    one.write("/root/db@.service", DB);
    one.ok(&["muster", "unit", "start", "/root/db@{1..3}.service"]);
    let set = one.ok(&["muster", "budget", "set", "db", "--max-unavailable", "1"]);
    assert_eq!(set, "db: at most 1 of 3 may be unavailable");

    let first = one.ok(&["muster", "unit", "stop", UNITS[0]]);
    assert!(first.contains("inactive"), "{first}");
    let refused = one.run(&["muster", "unit", "stop", UNITS[1]]);
    let output = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(
        refused.status.code() == Some(1)
            && output.contains("at most 1 of 3 may be unavailable, currently unavailable: db@1.service"),
        "{output}"
    );
    let drained = lab.machine_running(UNITS[1]).name();
    let blocked = one.run(&["muster", "machine", "drain", "--wait", "1s", &drained]);
    let output = String::from_utf8_lossy(&blocked.stderr);
    assert!(output.contains("db@2.service: timed out: blocked by budget db: at most 1 of 3"), "{output}");
    one.ok(&["muster", "unit", "start", UNITS[0]]);

    one.ok(&["muster", "machine", "drain", "--wait", "4m", &drained]);
    wait_for("all slots to be released", TIMEOUT, || {
        let now = budget(one);
        count(&now["budget"]["holders"]) == usize::MAX && count(&now["away"]) == 0
    });
}
