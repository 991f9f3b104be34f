//! The packaged systemd units pass verification, start at boot and stop quickly.

use crate::common;

use std::time::{Duration, Instant};

use common::TIMEOUT;
use common::lab::{Lab, wait_for};

const DAEMONS: [&str; 3] = ["muster-store.service", "muster-agent.service", "muster-rebootd.service"];

#[test]
fn daemons_start_at_boot_and_stop_quickly() {
    let lab = Lab::up(1);
    let machine = lab.machine(1);
    assert_eq!(machine.state(), "running");
    machine.ok(&[
        "systemd-analyze",
        "verify",
        DAEMONS[0],
        DAEMONS[1],
        DAEMONS[2],
        "muster-heartbeat@a.service",
    ]);
    for daemon in DAEMONS {
        assert_eq!(
            machine.ok(&["systemctl", "show", "-P", "NRestarts", daemon]),
            "0",
            "{daemon} started once"
        );
    }
    assert_eq!(machine.ok(&["stat", "-c", "%U", "/var/lib/muster/store"]), "muster");
    let main = machine.ok(&["systemctl", "show", "-P", "MainPID", DAEMONS[0]]);
    assert_eq!(
        machine.ok(&["stat", "-c", "%U", &format!("/proc/{main}")]),
        "muster",
        "the store is not root"
    );

    let before = machine.boot_id();
    let started = Instant::now();
    machine.run(&["systemctl", "reboot"]);
    machine.wait_until_booted(before.as_deref());
    assert_in_time!(started.elapsed() < Duration::from_secs(20), "a reboot took {:?}", started.elapsed());
}

#[test]
fn heartbeat_instance_monitors_named_unit() {
    let lab = Lab::up(1);
    let machine = lab.machine(1);
    machine.ok(&["systemd-run", "--quiet", "--unit=my-web@1.service", "sleep", "infinity"]);
    machine.ok(&["systemctl", "start", "muster-heartbeat@my-web@1.service.service"]);
    wait_for("the heartbeat to be listed", TIMEOUT, || {
        machine.ok(&["muster", "heartbeat", "ls"]).contains("my-web@1.service")
    });
}

#[test]
fn stopping_store_leaves_other_daemons_running() {
    let lab = Lab::up(1);
    let machine = lab.machine(1);
    machine.ok(&["systemctl", "stop", DAEMONS[0]]);
    for daemon in &DAEMONS[1..] {
        assert_eq!(machine.ok(&["systemctl", "is-active", daemon]), "active");
    }
    machine.ok(&["systemctl", "start", DAEMONS[0]]);
    assert_eq!(machine.ok(&["systemctl", "is-active", DAEMONS[1], DAEMONS[2]]), "active\nactive");
}
