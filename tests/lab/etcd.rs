//! Agents and commands on real machines with a real etcd in the place of Muster's store.

use crate::common;

use std::process::{Child, Stdio};
use std::time::Duration;

use common::lab::{Lab, Machine, wait_for};
use common::skip;

const SOON: Duration = Duration::from_secs(60);
const STORE: &str = "http://10.77.0.1:2379";
const SHY: &str = "[Service]\nExecStart=/bin/sleep infinity\n[X-Fleet]\nConflicts=web@*.service\n";

/// An etcd on this computer that the machines reach; it ends with the test.
struct Etcd {
    process: Child,
    _folder: tempfile::TempDir,
}

impl Etcd {
    fn start(lab: &Lab) -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let mut etcd = lab.exec(&[
            "etcd",
            "--enable-v2",
            "--listen-client-urls",
            STORE,
            "--advertise-client-urls",
            STORE,
        ]);
        etcd.arg("--data-dir").arg(folder.path()).stdout(Stdio::null()).stderr(Stdio::null());
        Self { process: etcd.spawn().expect("etcd"), _folder: folder }
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        // It may have ended by itself.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn homes(lab: &Lab, unit: &str) -> Vec<String> {
    let runs = |machine: &Machine<'_>| machine.succeeds(&["systemctl", "is-active", "--quiet", unit]);
    lab.machines().filter(runs).map(|machine| machine.name()).collect()
}

#[test]
fn units_are_submitted_started_moved_and_replaced_with_an_etcd_as_the_store() {
    if std::process::Command::new("etcd").arg("--version").output().is_err() {
        return skip("there is no etcd");
    }
    let lab = Lab::up_installed(3);
    let _etcd = Etcd::start(&lab);
    for machine in lab.machines() {
        machine.write("/etc/muster/muster.toml", &format!("[client]\nendpoints = [\"{STORE}\"]"));
        machine.ok(&["systemctl", "enable", "--now", "muster-agent"]);
    }
    let one = lab.machine(1);
    wait_for("three machines", SOON, || ["m1", "m2", "m3"].iter().all(|name| one.sees(name)));
    one.write("/root/web@.service", SHY);
    one.ok(&["muster", "unit", "submit", "/root/web@.service"]);
    one.ok(&["muster", "unit", "start", "web@{1..2}"]);
    let before = [homes(&lab, "web@1"), homes(&lab, "web@2")];
    assert!(before.iter().all(|homes| homes.len() == 1) && before[0] != before[1], "{before:?}");

    // Not the one that the commands run on.
    let lost = lab
        .machines()
        .find(|machine| machine.name() != "m1" && before.iter().any(|homes| homes[0] == machine.name()));
    let lost = lost.expect("at most one of two is on m1");
    let moved = if before[0][0] == lost.name() { "web@1" } else { "web@2" };
    lost.kill();
    wait_for("the unit elsewhere", SOON, || homes(&lab, moved).len() == 1);

    one.write("/root/web@.service", &SHY.replace("infinity", "1d"));
    one.ok(&["muster", "unit", "submit", "--replace", "/root/web@.service"]);
    one.ok(&["muster", "unit", "start", "--replace", "web@1"]);
    let home =
        lab.machines().find(|machine| homes(&lab, "web@1").contains(&machine.name())).expect("it runs");
    assert!(home.ok(&["systemctl", "show", "-P", "ExecStart", "web@1"]).contains("sleep 1d"));

    let single = "[Service]\nExecStart=/bin/sleep infinity\nTimeoutStopSec=1\n[X-Muster]\nOnPartition=stop\n";
    one.write("/root/single.service", single);
    let refused = one.run(&["muster", "unit", "start", "/root/single.service"]);
    let said = String::from_utf8_lossy(&refused.stderr);
    assert!(!refused.status.success() && said.contains("requires a Muster store"), "{said}");

    // What it had is stopped there, too.
    lost.start();
    lost.wait_until_booted(None);
    one.ok(&["muster", "unit", "destroy", "web@1", "web@2", "web@"]);
    assert_eq!((homes(&lab, "web@1"), homes(&lab, "web@2")), (vec![], vec![]));
}
