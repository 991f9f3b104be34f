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

fn write_script(machine: Machine<'_>, path: &str, body: &str) {
    machine.write(path, &format!("#!/bin/sh\n{body}"));
    machine.ok(&["chmod", "+x", path]);
}

/// Lets the only machine of `lab` reboot, also for a trigger.
fn allow_reboots(lab: &Lab) -> Machine<'_> {
    let machine = lab.machine(1);
    machine
        .write("/etc/muster/muster.toml.d/reboot.toml", "[rebootd]\nstrategy = 'lock'\nkeep_quorum = false");
    machine.ok(&["systemctl", "restart", "muster-rebootd"]);
    machine
}

#[test]
fn a_reboot_waits_for_dpkg() {
    let lab = Lab::up(1);
    let machine = allow_reboots(&lab);
    machine.write(
        "/root/slow/DEBIAN/control",
        "Package: slow\nVersion: 1\nArchitecture: all\nMaintainer: test\nDescription: test",
    );
    let postinst =
        "touch /run/reboot-required /run/installing\nwhile [ -e /run/installing ]; do sleep 0.2; done";
    write_script(machine, "/root/slow/DEBIAN/postinst", postinst);
    machine.ok(&["dpkg-deb", "--build", "/root/slow"]);
    // The hook starts a second installation after rebootd has taken its slot.
    let install = "systemd-run dpkg -i /root/slow.deb";
    let hook = format!("rm \"$0\"\n{install}\nuntil [ -e /run/installing ]; do sleep 0.2; done");
    write_script(machine, "/etc/muster/pre-reboot.d/install", &hook);
    write_script(machine, "/etc/muster/post-reboot.d/undo", "touch /root/undone");
    let before = machine.boot_id();
    let assert_same_boot = || assert_eq!(machine.boot_id(), before, "rebooted during the installation");
    machine.ok(&["sh", "-c", install]);
    for marker in ["/run/installing", "/root/undone"] {
        wait_for(marker, TIMEOUT, || machine.succeeds(&["test", "-e", marker]));
        wait_for_status(machine, "holds dpkg's lock /var/lib/dpkg/lock", assert_same_boot);
        machine.ok(&["rm", "/run/installing"]);
    }
    machine.wait_until_booted(before.as_deref());
    assert_eq!(machine.ok(&["dpkg-query", "-Wf", "${Status}", "slow"]), "install ok installed");
}

#[test]
fn hooks_do_not_overlap_after_a_restart_of_rebootd() {
    let lab = Lab::up(1);
    let machine = allow_reboots(&lab);
    for name in ["pre", "post"] {
        let body = format!(
            "echo {name} >>/root/hooks\nuntil [ -e /root/end-{name} ]; do sleep 0.2; done\necho end >>/root/hooks"
        );
        write_script(machine, &format!("/etc/muster/{name}-reboot.d/slow"), &body);
    }
    let log = || machine.ok(&["sh", "-c", "touch /root/hooks; xargs </root/hooks"]);
    let restart_after = |expected: &str| {
        wait_for(expected, TIMEOUT, || log() == expected);
        machine.ok(&["systemctl", "restart", "muster-rebootd"]);
        wait_for_status(machine, "waiting for an earlier command", || assert_eq!(log(), expected));
    };
    machine.ok(&["muster", "reboot", "request"]);
    restart_after("pre");
    machine.ok(&["muster", "reboot", "cancel"]);
    restart_after("pre");
    machine.ok(&["touch", "/root/end-pre"]);
    restart_after("pre end post");
    machine.ok(&["touch", "/root/end-post"]);
    wait_for("the repeated hook", TIMEOUT, || log() == "pre end post end post end");
}
