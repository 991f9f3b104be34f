//! Agents and commands on real machines with a real etcd in the place of Muster's store.

use crate::common;

use std::process::{Child, Stdio};

use common::lab::{Lab, Machine, expect_success, wait_for};
use common::{TIMEOUT, skip};

const STORE_URL: &str = "http://10.77.0.1:2379";
const CONFLICTING_UNIT: &str = "[Service]\nExecStart=/bin/sleep infinity\n[X-Fleet]\nConflicts=web@*.service\n[X-Muster]\nUpdateHealthy=0\n";

/// An etcd on the host that the lab machines can reach. Killed on drop.
struct Etcd {
    process: Child,
    _folder: tempfile::TempDir,
}

impl Etcd {
    fn start(lab: &Lab, serves_v2: bool) -> Self {
        let directory = tempfile::tempdir().expect("create a directory");
        let mut etcd = lab.exec(&[
            "etcd",
            &format!("--enable-v2={serves_v2}"),
            "--listen-client-urls",
            STORE_URL,
            "--advertise-client-urls",
            STORE_URL,
        ]);
        etcd.arg("--data-dir").arg(directory.path()).stdout(Stdio::null()).stderr(Stdio::null());
        Self { process: etcd.spawn().expect("etcd"), _folder: directory }
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn machines_running(lab: &Lab, unit: &str) -> Vec<String> {
    let runs = |machine: &Machine<'_>| machine.succeeds(&["systemctl", "is-active", "--quiet", unit]);
    lab.machines().filter(runs).map(|machine| machine.name()).collect()
}

#[test]
fn unit_lifecycle_works_with_etcd_as_store() {
    if std::process::Command::new("etcd").arg("--version").output().is_err() {
        return skip("there is no etcd");
    }
    let lab = Lab::up_installed(3);
    let _etcd = Etcd::start(&lab, true);
    for machine in lab.machines() {
        machine.write("/etc/muster/muster.toml", &format!("[client]\nendpoints = [\"{STORE_URL}\"]"));
        machine.ok(&["systemctl", "enable", "--now", "muster-agent"]);
    }
    let one = lab.machine(1);
    wait_for("three machines", TIMEOUT, || ["m1", "m2", "m3"].iter().all(|name| one.sees(name)));
    one.write("/root/web@.service", CONFLICTING_UNIT);
    one.ok(&["muster", "unit", "submit", "/root/web@.service"]);
    one.ok(&["muster", "unit", "start", "web@{1..2}"]);
    let before = [machines_running(&lab, "web@1"), machines_running(&lab, "web@2")];
    assert!(before.iter().all(|homes| homes.len() == 1) && before[0] != before[1], "{before:?}");

    // Kill a machine other than m1, which runs the commands.
    let lost = lab
        .machines()
        .find(|machine| machine.name() != "m1" && before.iter().any(|homes| homes[0] == machine.name()));
    let lost = lost.expect("at most one of two is on m1");
    let moved = if before[0][0] == lost.name() { "web@1" } else { "web@2" };
    lost.kill();
    wait_for("the unit elsewhere", TIMEOUT, || machines_running(&lab, moved).len() == 1);

    one.write("/root/web@.service", &CONFLICTING_UNIT.replace("infinity", "1d"));
    one.ok(&["muster", "unit", "submit", "--replace", "/root/web@.service"]);
    one.ok(&["muster", "unit", "start", "--replace", "web@1"]);
    let host = lab
        .machines()
        .find(|machine| machines_running(&lab, "web@1").contains(&machine.name()))
        .expect("it runs");
    assert!(host.ok(&["systemctl", "show", "-P", "ExecStart", "web@1"]).contains("sleep 1d"));

    let single = "[Service]\nExecStart=/bin/sleep infinity\nTimeoutStopSec=1\n[X-Muster]\nOnPartition=stop\n";
    one.write("/root/single.service", single);
    let refused = one.run(&["muster", "unit", "start", "/root/single.service"]);
    let output = String::from_utf8_lossy(&refused.stderr);
    assert!(!refused.status.success() && output.contains("requires a Muster store"), "{output}");

    crate::conditions::keys_start_reload_restart_and_stop_a_unit(one, one);

    // The unit must also be stopped on the machine that returns.
    lost.start();
    lost.wait_until_booted(None);
    one.ok(&["muster", "unit", "destroy", "web@1", "web@2", "web@"]);
    assert_eq!((machines_running(&lab, "web@1"), machines_running(&lab, "web@2")), (vec![], vec![]));
}

#[test]
fn services_work_with_an_etcd_that_has_only_the_v3_api() {
    if std::process::Command::new("etcd").arg("--version").output().is_err() {
        return skip("there is no etcd");
    }
    let lab = Lab::up_installed(2);
    let _etcd = Etcd::start(&lab, false);
    for machine in lab.machines() {
        machine
            .write("/etc/muster/muster.toml", &format!("[client]\nendpoints = [\"{STORE_URL}\"]\napi = 3"));
        machine.ok(&["systemctl", "enable", "--now", "muster-agent", "muster-rebootd"]);
    }
    let (one, two) = (lab.machine(1), lab.machine(2));
    wait_for("two machines", TIMEOUT, || one.sees("m1") && one.sees("m2"));
    lock_excludes(one, two);
    reboot_takes_the_lock(&lab);
    lab.wait_until_agents_have_registered();

    crate::conditions::keys_start_reload_restart_and_stop_a_unit(one, two);
    crate::conditions::a_lost_heartbeat_starts_the_standby(one, two);
    one.ok(&["muster", "unit", "destroy", "app", "db", "standby"]);

    // The second machine gets one of the units, and the first takes it over.
    one.write("/root/web@.service", "[Service]\nExecStart=/bin/sleep infinity\n[X-Muster]\nHeartbeat=yes\n");
    one.ok(&["muster", "unit", "start", "/root/web@{1..2}.service"]);
    let moved = ["web@1", "web@2"].into_iter().find(|unit| machines_running(&lab, unit) == ["m2"]);
    let moved = moved.expect("a unit on m2");
    let beats_on = |name| {
        one.ok(&["muster", "heartbeat", "ls"]).lines().any(|line| line.contains(moved) && line.contains(name))
    };
    wait_for("the heartbeat", TIMEOUT, || beats_on("m2"));
    one.ok(&["systemd-run", "-p", "StandardOutput=file:/root/events", "muster", "heartbeat", "watch"]);
    two.kill();
    wait_for("the unit on m1", TIMEOUT, || machines_running(&lab, moved) == ["m1"] && beats_on("m1"));
    wait_for("the lost heartbeat", TIMEOUT, || one.ok(&["cat", "/root/events"]).contains("lost"));
    assert!(!beats_on("m2"));

    let refused = one.run(&["muster", "token", "create"]);
    assert!(String::from_utf8_lossy(&refused.stderr).contains("needs a Muster store"), "{refused:?}");
}

fn lock_excludes(one: Machine<'_>, two: Machine<'_>) {
    one.ok(&[
        "systemd-run",
        "--unit=holder",
        "muster",
        "lock",
        "job",
        "--ttl",
        "60s",
        "--",
        "sleep",
        "infinity",
    ]);
    wait_for("the holder", TIMEOUT, || two.ok(&["muster", "lock", "ls"]).contains("holding"));
    let contend = |wait| two.succeeds(&["muster", "lock", "job", "--wait", wait, "--", "true"]);
    assert!(!contend("1s"));
    one.ok(&["systemctl", "stop", "holder"]);
    assert!(contend("30s"));
}

fn reboot_takes_the_lock(lab: &Lab) {
    let (one, two) = (lab.machine(1), lab.machine(2));
    let (id, boot_id) = (two.ok(&["cat", "/etc/machine-id"]), two.boot_id());
    let holds_lock = || {
        let key = "/coreos.com/updateengine/rebootlock/semaphore";
        expect_success(&mut lab.exec(&[
            "env",
            "ETCDCTL_API=3",
            "etcdctl",
            "--endpoints",
            STORE_URL,
            "get",
            key,
        ]))
        .contains(&id)
    };
    // The hook holds the reboot until the test has seen the lock.
    two.write("/etc/muster/pre-reboot.d/wait", "#!/bin/sh\nuntil test -e /root/go; do sleep 0.2; done");
    two.ok(&["chmod", "+x", "/etc/muster/pre-reboot.d/wait"]);
    let mut request = one.spawn(&["muster", "reboot", "request", "--machine", "m2", "--wait"]);
    wait_for("m2 to take the lock", TIMEOUT, holds_lock);
    two.run(&["touch", "/root/go"]);
    two.wait_until_booted(boot_id.as_deref());
    wait_for("the end of the reboot", TIMEOUT, || request.try_wait().expect("the request's state").is_some());
    assert!(request.wait().expect("the request's status").success());
    wait_for("m2 to release the lock", TIMEOUT, || !holds_lock());
}
