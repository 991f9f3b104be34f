//! Patch schedules on real machines: what is not in effect becomes a problem.

use std::fs;
use std::process::Command;

use crate::common::lab::{Lab, expect_success};
use crate::patching::{REPOSITORY_URL, Repository, assert_prints, sh, versions, wait_until_printed};

const ROLL_OUT: &str = "patch start --soak 0s --wait";

#[test]
#[ignore = "takes minutes; tests/run --long runs it"]
fn long_patching_never_falls_behind_in_silence() {
    let lab = Lab::up_with_releases(2, "bookworm trixie");
    let repository = Repository::serve(&lab, &["app", "runtime"]);
    for machine in lab.machines() {
        machine.write("/etc/muster/muster.toml.d/test.toml", "[rebootd]\nkeep_quorum = false\nsettle = '0s'");
        sh(&machine, "systemctl restart muster-rebootd");
    }
    step!(only_a_service_that_is_meant_to_run_stops_the_rollout(&lab, &repository));
    step!(a_forgotten_lock_is_a_problem_of_the_security_schedule(&lab, &repository));
    step!(a_failed_freeze_is_quoted_and_repeated(&lab, &repository));
}

fn only_a_service_that_is_meant_to_run_stops_the_rollout(lab: &Lab, repository: &Repository) {
    const SLEEP: &str = "[Service]\nExecStart=/bin/sleep infinity";
    let units = [
        ("runtime.service", SLEEP.to_string()),
        ("bound.service", format!("[Unit]\nBindsTo=runtime.service\nAfter=runtime.service\n{SLEEP}")),
        (
            "finite.service",
            "[Service]\nExecStart=/bin/sh -c 'sleep 5; until [ -e /run/end ]; do sleep 1; done'".into(),
        ),
        ("lazy.socket", "[Socket]\nListenStream=7777".into()),
        ("lazy.service", SLEEP.into()),
        ("desktop.service", SLEEP.into()),
    ];
    for machine in lab.machines() {
        for (name, text) in &units {
            let target = if *name == "desktop.service" { "bluetooth" } else { "multi-user" };
            machine.write(
                &format!("/etc/systemd/system/{name}"),
                &format!("{text}\n[Install]\nWantedBy={target}.target"),
            );
        }
        units.iter().for_each(|(name, _)| drop(sh(&machine, &format!("systemctl enable --now {name}"))));
    }
    let end = "touch /run/end; systemctl stop lazy.service desktop.service; while systemctl is-active finite; do sleep 1; done";
    repository.publish(&["runtime", "2", end]);
    assert_prints(lab, ROLL_OUT, 0, &["done: 2 patched"]);
    repository.publish(&["runtime", "3", "systemctl stop runtime; systemctl start runtime"]);
    assert_prints(lab, ROLL_OUT, 2, &["bound.service ran before the installation"]);
    lab.machines().for_each(|machine| drop(sh(&machine, "systemctl disable --now bound")));
    assert_prints(lab, "patch resume", 0, &[]);
    assert_prints(lab, "patch watch", 0, &["done: 2 patched"]);
}

fn a_forgotten_lock_is_a_problem_of_the_security_schedule(lab: &Lab, repository: &Repository) {
    let archive = repository.path().join("security");
    fs::create_dir(&archive).expect("create a directory");
    fs::write(archive.join("fields"), "Origin: Debian\nLabel: Debian-Security\n").expect("write a file");
    expect_success(
        Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/contrib/dummy-package"))
            .arg(&archive)
            .args(["app", "2"]),
    );
    repository.publish(&["app", "3"]);
    for machine in lab.machines() {
        machine.write(
            "/etc/apt/sources.list.d/security.list",
            &format!("deb [trusted=yes] {REPOSITORY_URL}/security ./"),
        );
    }
    assert_prints(lab, "patch plan", 2, &["Updates: 1 security, 0 other"]);
    assert_prints(lab, "reboot lock m2", 0, &[]);
    assert_prints(lab, "patch schedule --security --soak 0s *:*:0/10", 0, &[]);
    wait_until_printed(lab, "status", "m1 lacks scheduled security updates");
    assert_prints(lab, "reboot unlock m2", 0, &[]);
    wait_until_printed(lab, "timeline --lines 1000", "patch rollout 4 is done: 2 patched");
    assert_eq!(versions(lab), ["2", "2"]);
}

fn a_failed_freeze_is_quoted_and_repeated(lab: &Lab, repository: &Repository) {
    repository.publish(&["app", "4"]);
    let [index, moved] = ["security/Packages", "moved"].map(|name| repository.path().join(name));
    fs::rename(&index, &moved).expect("move a file");
    assert_prints(lab, "patch schedule --soak 0s *:*:5/20", 0, &["security updates, waves"]);
    wait_until_printed(lab, "status", "the freeze failed with status 2: E: Failed to fetch");
    fs::rename(&moved, &index).expect("move a file");
    lab.machines()
        .for_each(|machine| drop(sh(&machine, "until grep -q 'version 4' /etc/app.conf; do sleep 1; done")));
    wait_until_printed(lab, "status", "Healthy");
}
