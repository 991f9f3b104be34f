//! The applications in `tests/data/applications`, written for one machine, on a cluster.

use std::path::Path;

use crate::common::TIMEOUT;
use crate::common::lab::{Lab, Machine, wait_for};

const APPLICATIONS: [&str; 3] = ["wiki", "shop", "backup"];
/// The unit that serves each application's page, with its port. A page has the version and the database's identity.
const PAGES: [(&str, u16); 2] = [("wiki-app.service", 8081), ("web.service", 8082)];

#[test]
#[ignore = "takes minutes; tests/run --long runs it"]
fn long_applications_keep_their_data_through_an_update_and_a_rolling_reboot() {
    let lab = Lab::up_with_releases(3, "trixie+podman");
    for machine in lab.machines() {
        machine.ok(&["lab-image", "localhost/busy:1"]);
    }
    let m1 = lab.machine(1);
    copy_folder(m1, &Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data/applications"), "/root/apps");
    let plan = m1.run(&["muster", "apply", "--dry-run", "/root/apps/shop"]);
    let plan = String::from_utf8_lossy(&plan.stdout);
    assert!(plan.contains("group: cache.service, db.service, web.service"), "{plan}");
    step!(apply_all(m1));
    let identities = step!(database_identities(&lab, 1));
    let backup_host = step!(backup_runs(&lab, 1));
    step!(a_failed_backup_starts_its_handler(backup_host));

    m1.ok(&["find /root/apps -type f -exec sed -i s/VERSION=1/VERSION=2/ {} +"]);
    step!(apply_all(m1));
    assert_eq!(step!(database_identities(&lab, 2)), identities);

    step!(reboot_all(&lab));
    assert_eq!(step!(database_identities(&lab, 2)), identities);
    backup_host.ok(&["sed", "-i", "/^2/d", "/var/lib/backup/runs"]);
    assert_eq!(step!(backup_runs(&lab, 2)).name(), backup_host.name());
}

fn copy_folder(machine: Machine<'_>, from: &Path, to: &str) {
    machine.ok(&["mkdir", "-p", to]);
    for entry in std::fs::read_dir(from).expect("a folder").map(|entry| entry.expect("an entry")) {
        let target = format!("{to}/{}", entry.file_name().display());
        if entry.path().is_dir() {
            copy_folder(machine, &entry.path(), &target);
        } else {
            machine.write(&target, &std::fs::read_to_string(entry.path()).expect("a text file"));
        }
    }
}

fn apply_all(m1: Machine<'_>) {
    for application in APPLICATIONS {
        m1.ok(&["muster", "apply", "--wait", "5m", &format!("/root/apps/{application}")]);
    }
}

/// Waits until both pages show `version`.
fn database_identities(lab: &Lab, version: u32) -> [String; 2] {
    PAGES.map(|(unit, port)| {
        let mut identity = None;
        wait_for(unit, 3 * TIMEOUT, || {
            identity = lab.machines().find_map(|machine| {
                let page =
                    machine.run(&["curl", "-sf", "--max-time", "5", &format!("http://127.0.0.1:{port}/")]);
                Some(
                    String::from_utf8_lossy(&page.stdout)
                        .trim()
                        .strip_prefix(&format!("{version} "))?
                        .to_string(),
                )
            });
            identity.is_some()
        });
        identity.expect("the page just read")
    })
}

/// Waits for a run of `version` as the drop-in's user, and returns its machine.
fn backup_runs(lab: &Lab, version: u32) -> Machine<'_> {
    let has_run =
        |it: &Machine<'_>| it.succeeds(&["grep", "-x", &format!("{version} nobody"), "/var/lib/backup/runs"]);
    wait_for("a backup", 3 * TIMEOUT, || lab.machines().any(|it| has_run(&it)));
    lab.machines().find(has_run).expect("the machine just found")
}

fn a_failed_backup_starts_its_handler(host: Machine<'_>) {
    assert!(!host.succeeds(&["test", "-e", "/run/mail"]), "the handler has run without a failure");
    host.ok(&["touch", "/run/disk-full"]);
    wait_for("the mail", 3 * TIMEOUT, || host.succeeds(&["grep", "backup.service has failed", "/run/mail"]));
    host.ok(&["rm", "/run/disk-full"]);
}

fn reboot_all(lab: &Lab) {
    let boots: Vec<_> = lab.machines().map(|machine| machine.boot_id()).collect();
    lab.machine(1).ok(&["muster", "reboot", "request", "--all"]);
    wait_for("all reboots", 10 * TIMEOUT, || {
        lab.machines()
            .zip(&boots)
            .all(|(machine, before)| machine.boot_id().is_some_and(|id| Some(id) != *before))
    });
}
