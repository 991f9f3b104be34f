//! `apply`, `status`, `why`, the logs and the timeline agree on what has failed, also after a restart of the agent.

use crate::common::TIMEOUT;
use crate::common::lab::{Lab, Machine, REPORT_TIMEOUT, wait_for};
use crate::images::{only_pulled_images_go_with_their_unit, publish, start_registry, write_container};

/// Returns the exit status and all output.
fn run(machine: Machine<'_>, script: &str) -> (i32, String) {
    let script =
        format!("export MUSTER_CLIENT_REQUEST_TIMEOUT={REPORT_TIMEOUT}; cd /root; exec 2>&1; {script}");
    let output = machine.run(&[&script]);
    (output.status.code().expect("a status"), String::from_utf8_lossy(&output.stdout).into())
}

#[track_caller]
fn wait_for_words(machine: Machine<'_>, script: &str, words: &[&str]) -> String {
    let mut output = String::new();
    wait_for(&format!("`{script}` to print {words:?}"), TIMEOUT, || {
        let new = run(machine, script).1;
        if new != output {
            println!("$ {script}\n{new}");
        }
        output = new;
        words.iter().all(|word| output.contains(word))
    });
    output
}

fn write_service(machine: Machine<'_>, path: &str, script: &str, more: &str) {
    machine.write(&format!("/root/{path}"), &format!("[Service]\nExecStart=/bin/sh -c '{script}'\n{more}"));
}

fn apply_waits_for_the_first_check(machine: Machine<'_>) {
    let check = "[X-Muster]\nHeartbeat=yes\nReplicas=1\nHealthCheck=http://127.0.0.1:800%i/hostname";
    let apply = |script: &str, options: &str| {
        write_service(machine, "units/web@.service", script, &format!("{check}\n{options}"));
        let (status, output) = run(machine, "muster apply units");
        println!("{output}");
        (status, output)
    };
    let (status, output) =
        apply("echo waiting for a miracle; exec sleep infinity", "HealthCheckStartPeriod=1s");
    assert!(
        status == 1 && output.contains("fails its health check") && output.contains("a miracle"),
        "{output}"
    );
    let (status, output) = apply("sleep 1; exec busybox httpd -f -p 8001 -h /etc", "UpdateHealthy=0");
    assert!(status == 0 && output.contains("web@.service: updated to revision 2"), "{output}");
    machine.ok(&["muster unit destroy web@ && systemd-run busybox httpd -f -p 8001 -h /etc"]);
    let (status, output) = apply("sleep 0.3; exec busybox httpd -f -p 8001", "");
    assert!(status == 1 && output.contains("Address already in use"), "{output}");
}

fn apply_names_all_missing_secrets(machine: Machine<'_>) {
    write_service(machine, "secretive/a.service", "true", "[X-Muster]\nSecret=one\nSecret=two");
    write_service(machine, "secretive/b.service", "true", "[X-Muster]\nSecret=three");
    let (status, output) = run(machine, "muster apply secretive");
    assert_eq!((status, output.matches("does not exist").count()), (1, 3), "{output}");
}

fn why_shows_the_line_that_failed_an_update(machine: Machine<'_>) {
    let options = "[X-Muster]\nReplicas=2\nUpdate=rolling\nUpdateHealthy=2s";
    write_service(machine, "app@.service", "echo serving; exec sleep infinity", options);
    machine.ok(&["muster unit start /root/app@.service"]);
    write_service(machine, "app@.service", "echo unknown directive; exit 1", options);
    assert_eq!(run(machine, "muster unit start --replace ./app@.service").0, 1);
    let why = wait_for_words(machine, "muster why app", &["    unknown directive"]);
    assert!(
        why.starts_with("app@.service: update to revision 2 failed and was reverted")
            && !why.contains("serving")
    );
    assert!(!wait_for_words(machine, "muster status", &["muster why app@"]).contains("rollback"));
}

fn a_mistyped_image_is_named_everywhere(machine: Machine<'_>) {
    start_registry(machine);
    publish(machine, "one", "1");
    write_container(machine, "1");
    machine.ok(&["muster unit start /root/site.container"]);
    write_container(machine, "typo");
    machine.ok(&["muster unit start --replace --no-block /root/site.container"]);
    for command in ["status", "why site", "unit logs site", "timeline --unit site"] {
        let output =
            wait_for_words(machine, &format!("muster {command}"), &["cannot pull 10.77.0.11:5000/site:typo"]);
        assert!(!output.contains("site.service has failed"));
    }
}

fn a_restart_of_the_agent_changes_nothing(machine: Machine<'_>) {
    write_service(machine, "done.service", "true", "Type=oneshot");
    write_service(machine, "undone.service", "false", "Type=oneshot");
    write_service(
        machine,
        "loop.service",
        "sleep 0.2; exit 3",
        "Restart=always\n[Unit]\nStartLimitIntervalSec=1h",
    );
    run(machine, "muster unit start ./done.service ./undone.service ./loop.service");
    wait_for_words(
        machine,
        "muster why loop",
        &["has failed on m1: 5 restarts", "loop.service is failed on m1"],
    );
    wait_for_words(machine, "muster kv get /muster/schedule/done.service", &["finished"]);
    let report =
        "muster unit status done undone -o json; muster timeline --no-fold | grep -E '(done|loop).service'";
    let before = run(machine, report).1;
    // The agent takes longer to stop than its machine's presence lasts.
    machine.ok(&["mkdir /run/systemd/system/muster-agent.service.d &&
        printf '[Service]\\nExecStopPost=sleep 12' >/run/systemd/system/muster-agent.service.d/slow.conf && systemctl daemon-reload"]);
    machine.ok(&["systemctl restart muster-agent"]);
    assert!(
        !wait_for_words(machine, "muster timeline", &["started its agent again"]).contains("unreachable")
    );
    wait_for_words(machine, "muster status", &["undone.service has failed"]);
    assert_eq!(run(machine, report).1, before);
}

fn a_disk_that_fills_up_is_a_problem(machine: Machine<'_>) {
    let storage = "/var/lib/containers/storage";
    machine.ok(&[&format!(
        "mount -t tmpfs -o size=10m,nr_inodes=100 none {storage} && cd {storage} && head -c 9500k /dev/zero >big && touch $(seq 93)"
    )]);
    let [space, inodes] =
        ["space", "inodes"].map(|resource| format!("{storage} of m1 is running out of {resource}"));
    for command in ["muster status", "muster why m1", "muster timeline"] {
        wait_for_words(machine, command, &[&space, &inodes]);
    }
    machine.ok(&["umount", storage]);
    wait_for_words(machine, "muster timeline", &["has enough space again", "has enough inodes again"]);
}

#[test]
fn all_reports_agree_on_a_failure() {
    let lab = Lab::up_with_releases(1, "trixie+podman");
    let machine = lab.machine(1);
    step!(a_disk_that_fills_up_is_a_problem(machine));
    step!(apply_waits_for_the_first_check(machine));
    step!(apply_names_all_missing_secrets(machine));
    step!(why_shows_the_line_that_failed_an_update(machine));
    step!(a_mistyped_image_is_named_everywhere(machine));
    step!(a_restart_of_the_agent_changes_nothing(machine));
    step!(only_pulled_images_go_with_their_unit(machine));
}
