//! `muster doctor` diagnoses faults and prints commands that fix them.

use crate::common;

use common::TIMEOUT;
use common::lab::{Lab, Machine, wait_for};
use serde_json::Value;

/// Returns the name, message and suggested fix of each failed check.
fn failed_checks(machine: Machine<'_>) -> Vec<[String; 3]> {
    let output = machine.run(&["muster", "-o", "json", "doctor"]);
    let findings: Vec<Value> = serde_json::from_slice(&output.stdout).expect("a list");
    let text = |finding: &Value, part: &str| finding[part].as_str().unwrap_or_default().to_string();
    let found: Vec<[String; 3]> = findings
        .iter()
        .filter(|finding| finding["state"] == "wrong")
        .map(|finding| ["check", "says", "mend"].map(|part| text(finding, part)))
        .collect();
    assert_eq!(output.status.code(), Some(i32::from(!found.is_empty())), "{found:?}");
    found
}

#[track_caller]
fn expect_finding(machine: Machine<'_>, check: &str, message: &str) -> String {
    let found = failed_checks(machine);
    let one = found.iter().find(|[name, actual, _]| name == check && actual.contains(message));
    one.unwrap_or_else(|| panic!("{check}: {message} is not in {found:#?}"))[2].clone()
}

#[test]
fn doctor_diagnoses_faults_and_suggests_working_fixes() {
    let lab = Lab::up(3);
    let (one, three) = (lab.machine(1), lab.machine(3));
    wait_for("a healthy cluster", TIMEOUT, || failed_checks(one).is_empty());

    // Running the printed command must fix each of these faults.
    for (broken, check, message) in [
        ("systemctl stop muster-rebootd", "muster-rebootd", "is not running"),
        ("systemctl disable --quiet muster-agent", "muster-agent", "will not start at boot"),
        ("chmod 644 /etc/muster/tls/machine.key", "keys", "machine.key"),
        (
            "cp /lib/systemd/system/muster-agent.service /etc/systemd/system/ && systemctl daemon-reload",
            "muster-agent",
            "is overridden by /etc/systemd/system/muster-agent.service",
        ),
    ] {
        one.ok(&["sh", "-c", broken]);
        let fix = expect_finding(one, check, message);
        one.ok(&["sh", "-c", &fix]);
        wait_for(&format!("{fix} to fix the fault"), TIMEOUT, || failed_checks(one).is_empty());
    }

    one.write("/etc/muster/muster.toml.d/typo.toml", "[agent]\npresense_ttl = '5s'");
    expect_finding(one, "configuration", "presense_ttl");
    one.ok(&["rm", "/etc/muster/muster.toml.d/typo.toml"]);

    // Dropped packets are distinguished from a stopped service.
    three.cut();
    expect_finding(one, "network", "m3 at https://10.77.0.13:2379/ does not respond");
    three.heal();
    three.ok(&["systemctl", "stop", "muster-store"]);
    expect_finding(one, "network", "nothing listens on port 2379");
    let status = one.run(&["muster", "status"]);
    let output = String::from_utf8_lossy(&status.stdout).into_owned();
    assert_eq!(status.status.code(), Some(1), "{output}");
    assert!(output.starts_with("Degraded") && output.contains("store member m3 is unreachable"), "{output}");
    // The store restarts in a loop because its port is in use.
    let port_holder = ["systemd-socket-activate", "--accept", "--listen=2379", "/bin/cat"];
    three.ok(&[&["systemd-run", "--unit=thief"], &port_holder[..]].concat());
    wait_for("the port to be taken", TIMEOUT, || three.succeeds(&["sh", "-c", "ss -ltn | grep -q :2379"]));
    three.ok(&["systemctl", "start", "--no-block", "muster-store"]);
    wait_for("a reason", TIMEOUT, || {
        failed_checks(three).iter().any(|[_, message, _]| message.contains("fails to start"))
    });
    assert!(expect_finding(three, "muster-store", "fails to start").contains("journalctl -u muster-store"));
    lab.machine(2).ok(&["systemctl", "stop", "muster-store"]);
    wait_for("no quorum", TIMEOUT, || one.run(&["muster", "status"]).status.code() == Some(2));
}
