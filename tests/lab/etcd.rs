//! Agents and commands on real machines with a real etcd in the place of Muster's store.

use crate::common;

use std::process::{Child, Stdio};
use std::time::Duration;

use common::lab::{Lab, Machine, wait_for};
use common::skip;

const TIMEOUT: Duration = Duration::from_secs(60);
const STORE_URL: &str = "http://10.77.0.1:2379";
const CONFLICTING_UNIT: &str =
    "[Service]\nExecStart=/bin/sleep infinity\n[X-Fleet]\nConflicts=web@*.service\n";

/// An etcd on the host that the lab machines can reach. Killed on drop.
struct Etcd {
    process: Child,
    _folder: tempfile::TempDir,
}

impl Etcd {
    fn start(lab: &Lab) -> Self {
        let directory = tempfile::tempdir().expect("create a directory");
        let mut etcd = lab.exec(&[
            "etcd",
            "--enable-v2",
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
    let _etcd = Etcd::start(&lab);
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

    // The unit must also be stopped on the machine that returns.
    lost.start();
    lost.wait_until_booted(None);
    one.ok(&["muster", "unit", "destroy", "web@1", "web@2", "web@"]);
    assert_eq!((machines_running(&lab, "web@1"), machines_running(&lab, "web@2")), (vec![], vec![]));
}
