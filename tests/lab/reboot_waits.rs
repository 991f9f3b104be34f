//! What rebootd waits for on real systemd, from inside its sandbox, and what ends each wait.

use std::time::Duration;

use crate::common::lab::{Lab, Machine, wait_for};

const TIMEOUT: Duration = Duration::from_secs(150);

fn status(machine: Machine<'_>) -> String {
    String::from_utf8_lossy(&machine.run(&["muster", "reboot", "status"]).stdout).into_owned()
}

/// Waits until `muster reboot status` contains `text`, and calls `assert_invariant` at each poll.
fn wait_for_status(machine: Machine<'_>, text: &str, assert_invariant: impl Fn()) {
    wait_for(text, TIMEOUT, || {
        assert_invariant();
        status(machine).contains(text)
    });
    println!("{}", status(machine));
}

#[test]
fn unlocking_an_unhealthy_store_member_resumes_the_rollout() {
    let lab = Lab::up(3);
    let (one, two, three) = (lab.machine(1), lab.machine(2), lab.machine(3));
    two.write(
        "/etc/muster/muster.toml.d/health.toml",
        "[rebootd]\nhealth_command = ['/bin/false']\nhealth_timeout = '1s'",
    );
    one.ok(&["muster", "reboot", "request", "--machine", "m2"]);
    wait_for_status(one, "/bin/false exited with status 1", || {});
    let before = three.boot_id();
    one.ok(&["muster", "reboot", "request", "--machine", "m3"]);
    one.ok(&["muster", "reboot", "unlock", "m2"]);
    wait_for("m3 to reboot", TIMEOUT, || three.boot_id().is_some_and(|now| Some(now) != before));
}
