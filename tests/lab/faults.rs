//! Faults that need real systemd and its journal. `tests/simulation` covers the others.

use crate::common;

use common::TIMEOUT;
use common::lab::{Lab, wait_for};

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

#[test]
fn a_machine_finishes_booting_without_a_quorum() {
    let lab = Lab::up(3);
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
