//! What ran before a coordinated reboot runs after it: containers, timers' runs, socket-activated services and cluster copies.

use std::time::Duration;

use crate::common::lab::{Lab, Machine, wait_for};
use crate::host_state::{INSTALL, write_unit};
use crate::patching::{Repository, assert_prints, muster, sh, versions, wait_until_printed};

const TIMEOUT: Duration = Duration::from_secs(300);
const ROLL_OUT: &str = "patch start --soak 0s --wait";
const NEEDS_REBOOT: &str = "touch /run/reboot-required";

fn configure(lab: &Lab, settings: &str) {
    for machine in lab.machines() {
        machine
            .write("/etc/muster/muster.toml.d/test.toml", &format!("[rebootd]\nsettle = '0s'\n{settings}"));
        sh(&machine, "systemctl restart muster-rebootd");
    }
}

fn boots(lab: &Lab) -> Vec<Option<String>> {
    lab.machines().map(|machine| machine.boot_id()).collect()
}

fn count_reboots(lab: &Lab, before: &[Option<String>]) -> usize {
    boots(lab).iter().zip(before).filter(|(now, before)| now != before).count()
}

/// Lists the containers, and the active units that the test has written.
fn running(machine: Machine<'_>) -> String {
    let units = "systemctl list-units --plain --no-legend --state=active 'role-*' 'answer.*' 'dump.timer'";
    sh(&machine, &format!("podman ps --format '{{{{.Names}}}}'; {units} | cut -d ' ' -f 1"))
}

#[test]
#[ignore = "takes minutes; tests/run --long runs it"]
fn long_what_ran_before_a_rollout_runs_after_it() {
    let lab = Lab::up_with_releases(3, "trixie+podman");
    let repository = Repository::serve(&lab, &["app"]);
    configure(&lab, "");
    for (machine, role) in lab.machines().zip(["web", "db", "mail"]) {
        write_unit(
            &machine,
            &format!("role-{role}.service"),
            &format!("[Service]\nExecStart=sleep infinity\n{INSTALL}"),
        );
        write_unit(&machine, "answer.service", "[Service]\nExecStart=/opt/answer infinity");
        write_unit(
            &machine,
            "answer.socket",
            "[Socket]\nListenStream=7777\n[Install]\nWantedBy=sockets.target",
        );
        write_unit(&machine, "dump.service", "[Service]\nType=oneshot\nExecStart=true");
        write_unit(&machine, "dump.timer", "[Timer]\nOnCalendar=yearly\n[Install]\nWantedBy=timers.target");
        let script = format!(
            "cp /bin/sleep /opt/answer; systemctl enable --now role-{role} answer.socket dump.timer; systemctl start answer
             systemctl disable podman-restart; lab-image localhost/web:1
             podman run -d --name {role} --init --network none --restart=unless-stopped localhost/web:1 sleep infinity"
        );
        sh(&machine, &script);
    }
    step!(containers_without_a_way_back_keep_their_machines_up(&lab, &repository));
    step!(a_rollout_brings_everything_back(&lab));
    step!(crashed_and_unhealthy_containers_are_problems(&lab));
    step!(a_service_hides_only_the_container_that_it_ends_with(&lab));
    step!(a_broken_service_behind_a_socket_stops_the_rollout(&lab, &repository));
}

fn containers_without_a_way_back_keep_their_machines_up(lab: &Lab, repository: &Repository) {
    repository.publish(&["app", "2", NEEDS_REBOOT]);
    for name in ["web", "db", "mail"] {
        wait_until_printed(lab, "reboot plan", &format!("not back after a reboot: container {name}"));
    }
    assert_prints(lab, "patch plan", 2, &["m2: not enabled, and so not back after a reboot: container db"]);
    assert_prints(lab, ROLL_OUT, 1, &["on m2, a reboot would lose container db", "--yes"]);
    let before = boots(lab);
    sh(&lab.machine(1), "muster patch schedule \"$(date -d '5 seconds' '+%F %T')\" --soak 0s");
    wait_until_printed(lab, "patch status", "done: 0 patched, 3 skipped");
    assert_prints(lab, "status", 1, &["container db", "--ignore db"]);
    assert_eq!((count_reboots(lab, &before), versions(lab)), (0, vec!["1".to_string(); 3]));
    let status = muster(lab, "status").1;
    for (machine, name) in lab.machines().zip(["web", "db", "mail"]) {
        let advice = status.split_once(&format!("container {name}; run `")).expect("a command").1;
        sh(&machine, advice.split('`').next().expect("a command"));
    }
    wait_for("the repairs to show", TIMEOUT, || !muster(lab, "reboot plan").1.contains("not back"));
}

fn a_rollout_brings_everything_back(lab: &Lab) {
    let (before, ran) = (boots(lab), Vec::from_iter(lab.machines().map(running)));
    assert_prints(lab, ROLL_OUT, 0, &["done: 3 patched"]);
    println!("{ran:#?}");
    assert_eq!((count_reboots(lab, &before), Vec::from_iter(lab.machines().map(running))), (3, ran));
    wait_until_printed(lab, "status", "Healthy");
}

fn crashed_and_unhealthy_containers_are_problems(lab: &Lab) {
    let (one, run) = (lab.machine(1), "podman run -d --init --network none");
    sh(&one, &format!("{run} --name crashing localhost/web:1 sh -c 'sleep 5; exit 3'"));
    wait_until_printed(lab, "status", "container crashing has failed on m1: exit status 3");
    let check = "--health-cmd false --health-interval 1s --health-retries 1";
    sh(&one, &format!("{run} --name sick {check} localhost/web:1 sleep infinity"));
    wait_until_printed(lab, "status", "container sick has failed on m1: its health check fails");
    sh(&one, "podman rm --force crashing sick");
    wait_until_printed(lab, "status", "Healthy");
}

fn a_service_hides_only_the_container_that_it_ends_with(lab: &Lab) {
    let (one, options) = (lab.machine(1), "--init --network none localhost/web:1");
    let client = format!(
        "[Service]\nExecStart=podman run --rm --name client --env HOST=store {options} sleep infinity"
    );
    write_unit(&one, "client.service", &format!("{client}\n{INSTALL}"));
    let starter = "[Service]\nType=oneshot\nRemainAfterExit=yes\nExecStart=podman start wiki";
    write_unit(&one, "wiki.service", &format!("{starter}\n{INSTALL}"));
    let script = format!(
        "podman create --name wiki {options} sh -c 'until rm /go; do sleep 1; done 2>&-; exit 3'; systemctl enable --now client wiki
         podman run -d --name store {options} sleep infinity"
    );
    sh(&one, &script);
    wait_until_printed(lab, "reboot plan", "after a reboot: container store\n");
    sh(&one, "podman exec wiki touch /go || true");
    wait_until_printed(lab, "status", "container wiki has failed on m1: exit status 3");
    sh(
        &one,
        "systemctl disable wiki client; podman rm --force store wiki client; systemctl stop wiki client; systemctl reset-failed",
    );
    wait_until_printed(lab, "status", "Healthy");
}

fn a_broken_service_behind_a_socket_stops_the_rollout(lab: &Lab, repository: &Repository) {
    repository.publish(&[
        "app",
        "3",
        &format!("cp --remove-destination /bin/false /opt/answer; {NEEDS_REBOOT}"),
    ]);
    assert_prints(lab, ROLL_OUT, 2, &["answer.service has failed after the installation"]);
    assert_eq!(versions(lab).iter().filter(|version| *version == "3").count(), 1);
}

#[test]
#[ignore = "takes minutes; tests/run --long runs it"]
fn long_reboots_stop_at_the_first_copy_that_cannot_start_again() {
    let lab = Lab::up(3);
    configure(&lab, "");
    let unit =
        "[Service]\nExecStart=sleep infinity\n[X-Fleet]\nGlobal=true\n[X-Muster]\nWaitFor=key:/app/ready";
    lab.machine(1).write("/root/app.service", unit);
    sh(&lab.machine(1), "muster role grant machine --read --path '/app/ready*'");
    sh(
        &lab.machine(1),
        "muster kv set /app/ready yes; muster unit start /root/app.service; muster kv rm /app/ready",
    );
    let before = boots(&lab);
    assert_prints(&lab, "reboot request --all", 0, &[]);
    wait_until_printed(
        &lab,
        "status",
        "blocks the rollout: waiting for app.service to serve again: it cannot start",
    );
    assert_eq!(count_reboots(&lab, &before), 1);
    assert_prints(&lab, "kv set /app/ready yes", 0, &[]);
    assert_prints(&lab, "reboot watch", 0, &[]);
    assert_eq!(count_reboots(&lab, &before), 3);
}

#[test]
#[ignore = "takes minutes; tests/run --long runs it"]
fn long_the_first_member_moves_to_its_new_address() {
    let lab = &Lab::up(3);
    let (one, boot) = (lab.machine(1), lab.machine(1).boot_id());
    wait_for("the other members", TIMEOUT, || one.succeeds(&["grep 10.77.0.13 /etc/muster/muster.toml"]));
    sh(
        &one,
        "sed -i s/10.77.0.11/10.77.0.21/ /etc/systemd/network/*.network; systemd-run --on-active=1 systemctl reboot",
    );
    one.wait_until_booted(boot.as_deref());
    wait_until_printed(lab, "status", "its address has changed from 10.77.0.11 to 10.77.0.21");
    for machine in [lab.machine(2), one] {
        let findings = sh(&machine, "! muster doctor");
        assert!(
            findings.contains("muster member update-address") && !findings.contains("firewall"),
            "{findings}"
        );
    }
    assert!(sh(&one, "muster member update-address").contains("from 10.77.0.11 to 10.77.0.21"));
    wait_until_printed(lab, "status", "Healthy");
    assert_prints(lab, "kv get /muster/certificates/members", 0, &["10.77.0.21"]);
}

#[test]
#[ignore = "takes minutes; tests/run --long runs it"]
fn long_two_servers_patch_without_a_majority() {
    let lab = Lab::up_with_releases(2, "bookworm trixie");
    let repository = Repository::serve(&lab, &["app", "old"]);
    configure(&lab, "");
    step!(one_machine_is_patched_and_rebooted(&lab, &repository));
    step!(a_half_configured_package_stops_no_other_machine(&lab, &repository));
    step!(removals_need_their_option(&lab, &repository));
    step!(a_reboot_waits_for_the_run_of_a_timer(&lab));
    step!(every_file_system_is_watched(&lab));
}

fn one_machine_is_patched_and_rebooted(lab: &Lab, repository: &Repository) {
    repository.publish(&["app", "2", NEEDS_REBOOT]);
    let before = boots(lab);
    assert_prints(lab, &format!("{ROLL_OUT} --machine m1"), 0, &["done: 1 patched, 0 skipped"]);
    assert_eq!((count_reboots(lab, &before), versions(lab)), (1, vec!["2".into(), "1".into()]));
    assert_prints(lab, "patch plan --on role=none", 1, &["no machine matches"]);
}

fn a_half_configured_package_stops_no_other_machine(lab: &Lab, repository: &Repository) {
    let two = lab.machine(2);
    sh(&two, "sed -i '/^Package: old$/{n;s/installed$/half-configured/}' /var/lib/dpkg/status");
    repository.publish(&["app", "3"]);
    assert_prints(lab, "patch plan", 2, &["not completely installed: old"]);
    assert_prints(lab, ROLL_OUT, 2, &["done: 1 patched, 1 skipped"]);
    sh(&two, "dpkg --configure -a");
    assert_prints(lab, ROLL_OUT, 0, &["done: 1 patched"]);
}

fn removals_need_their_option(lab: &Lab, repository: &Repository) {
    repository.publish(&["app", "4", "", "Breaks: old", "Priority: required"]);
    assert_prints(lab, ROLL_OUT, 2, &["2 with updates kept back"]);
    assert_prints(lab, "patch plan --allow-removals", 2, &["(removed)"]);
    assert_prints(lab, &format!("{ROLL_OUT} --allow-removals"), 0, &["done: 2 patched"]);
    assert_eq!(versions(lab), ["4", "4"]);
}

fn a_reboot_waits_for_the_run_of_a_timer(lab: &Lab) {
    let two = lab.machine(2);
    let job =
        "[Service]\nType=oneshot\nExecStart=sh -c 'until rm /root/go; do sleep 1; done; touch /root/done'";
    write_unit(&two, "dump.service", job);
    write_unit(&two, "dump.timer", "[Timer]\nOnCalendar=yearly\n[Install]\nWantedBy=timers.target");
    sh(&two, "systemctl enable --now dump.timer; systemctl start --no-block dump");
    assert_prints(lab, "reboot request -m m2", 0, &[]);
    wait_until_printed(lab, "reboot status", "dump.service is in the middle of a run of dump.timer");
    sh(&two, "touch /root/go");
    assert_prints(lab, "reboot watch", 0, &[]);
    assert_prints(lab, "machine monitor", 0, &["no unit has failed"]);
    configure(lab, "jobs_wait = '5s'");
    sh(&two, "rm /root/done; systemctl start --no-block dump");
    assert_prints(lab, "reboot request -m m2 --wait", 0, &[]);
    wait_until_printed(lab, "status", "dump.service has failed its last run on m2: the machine went down");
}

fn every_file_system_is_watched(lab: &Lab) {
    for directory in ["/srv/data", "/home"] {
        let script = format!(
            "mkdir -p {directory}; cd {directory}; mount -t tmpfs -o size=1000k data .; fallocate -l 980k $PWD/full"
        );
        sh(&lab.machine(1), &script);
        wait_until_printed(lab, "status", &format!("{directory} "));
    }
}
