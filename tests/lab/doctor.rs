//! `muster doctor` names what somebody has broken, and the command that mends it does.

use crate::common;

use std::time::Duration;

use common::lab::{Lab, Machine, wait_for};
use serde_json::Value;

const SOON: Duration = Duration::from_secs(60);

/// What is wrong on a machine: the check, how it is, and what mends it.
fn wrong(machine: Machine<'_>) -> Vec<[String; 3]> {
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
fn names(machine: Machine<'_>, check: &str, says: &str) -> String {
    let found = wrong(machine);
    let one = found.iter().find(|[about, how, _]| about == check && how.contains(says));
    one.unwrap_or_else(|| panic!("{check}: {says} is not in {found:#?}"))[2].clone()
}

#[test]
fn whatever_is_broken_is_named_and_mended_by_what_it_says() {
    let lab = Lab::up(3);
    let (one, three) = (lab.machine(1), lab.machine(3));
    wait_for("a cluster in which all is well", SOON, || wrong(one).is_empty());

    // Each of these is mended by the very words that are printed.
    for (broken, check, says) in [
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
        let mend = names(one, check, says);
        one.ok(&["sh", "-c", &mend]);
        wait_for(&format!("{mend} to mend it"), SOON, || wrong(one).is_empty());
    }

    one.write("/etc/muster/muster.toml.d/typo.toml", "[agent]\npresense_ttl = '5s'");
    names(one, "configuration", "presense_ttl");
    one.ok(&["rm", "/etc/muster/muster.toml.d/typo.toml"]);

    // What a firewall does is told from a program that does not run.
    three.cut();
    names(one, "network", "m3 at https://10.77.0.13:2379/ does not respond");
    three.heal();
    three.ok(&["systemctl", "stop", "muster-store"]);
    names(one, "network", "nothing listens on port 2379");
    let status = one.run(&["muster", "status"]);
    let said = String::from_utf8_lossy(&status.stdout).into_owned();
    assert_eq!(status.status.code(), Some(1), "{said}");
    assert!(said.starts_with("Degraded") && said.contains("1 of 3 members is unhealthy: m3"), "{said}");
    // Another program has its port, and it is started again and again.
    let thief = ["systemd-socket-activate", "--accept", "--listen=2379", "/bin/cat"];
    three.ok(&[&["systemd-run", "--unit=thief"], &thief[..]].concat());
    wait_for("the port to be taken", SOON, || three.succeeds(&["sh", "-c", "ss -ltn | grep -q :2379"]));
    three.ok(&["systemctl", "start", "--no-block", "muster-store"]);
    wait_for("a reason", SOON, || wrong(three).iter().any(|[_, says, _]| says.contains("fails to start")));
    assert!(names(three, "muster-store", "fails to start").contains("journalctl -u muster-store"));
    lab.machine(2).ok(&["systemctl", "stop", "muster-store"]);
    wait_for("no quorum", SOON, || one.run(&["muster", "status"]).status.code() == Some(2));
}
