//! Real incidents, compared with what `muster why` and `muster timeline` say about them.

use std::time::{Duration, Instant};

use crate::common::TIMEOUT;
use crate::common::lab::{Lab, Machine, wait_for};

const DAEMON: &str = "[Service]\nExecStart=/bin/sleep infinity";

#[test]
#[ignore = "takes minutes; tests/run --long runs it"]
fn long_why_and_timeline_tell_what_was_done() {
    let lab = Lab::up(3);
    let one = lab.machine(1);
    step!(crash_stop_and_unplaceable_unit(one));
    step!(cordon_and_drain(one));
    step!(requested_reboot(one, lab.machine(2)));
    step!(failing_job_and_crash_loop(one));
    step!(lost_machine(one, lab.machine(3)));
    let timeline = one.ok(&["muster", "timeline", "--since", "1h"]);
    let expected = [
        "became the store's leader",
        "crash.service failed on m1: exit status 3",
        "m2 was drained (by root)",
        "web.service moved from m2 to m3",
        "m2 took the reboot lock",
        "m3 became unreachable",
    ];
    assert!(contains_in_order(&timeline, &expected), "{timeline}");
    let of_unit = one.ok(&["muster", "timeline", "--unit", "web", "--machine", "m2"]);
    assert!(of_unit.contains("web.service started on m2") && !of_unit.contains("crash"), "{of_unit}");
}

fn contains_in_order(text: &str, parts: &[&str]) -> bool {
    parts.iter().try_fold(text, |rest, part| Some(rest.split_once(part)?.1)).is_some()
}

/// Waits until `muster why NAME` prints `parts` in this order.
fn expect_why(one: Machine<'_>, name: &str, parts: &[&str]) {
    let (mut last, started) = (String::new(), Instant::now());
    wait_for("an explanation", Duration::MAX, || {
        let output = one.run(&["muster", "why", name]);
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        if text != last {
            println!("{text}");
            last = text;
        }
        let is_found = contains_in_order(&last, parts);
        // A summary of failed tests has only the panic's message, so that includes the answer.
        assert!(is_found || started.elapsed() < TIMEOUT, "why {name}: expected {parts:?}, got {output:?}");
        is_found
    });
}

fn start(one: Machine<'_>, unit: &str, text: &str) {
    let path = format!("/root/{unit}.service");
    one.write(&path, text);
    one.ok(&["muster", "unit", "start", "--no-block", &path]);
}

fn crash_stop_and_unplaceable_unit(one: Machine<'_>) {
    one.ok(&["muster", "machine", "cordon", "m2"]);
    one.ok(&["muster", "machine", "cordon", "m3"]);
    start(one, "crash", "[Service]\nExecStart=/bin/sh -c 'sleep 1; exit 3'");
    start(one, "stopped", DAEMON);
    start(one, "picky", &format!("{DAEMON}\n[X-Fleet]\nMachineMetadata=rack=7"));
    expect_why(one, "crash", &["is failed on m1", "exit status 3", "told to start, asked for by root"]);
    expect_why(one, "picky", &["is pending", "rack=7"]);
    expect_why(one, "stopped", &["runs on m1"]);
    one.ok(&["muster", "unit", "stop", "stopped"]);
    expect_why(one, "stopped", &["is stopped", "told to stop, asked for by root"]);
}

fn cordon_and_drain(one: Machine<'_>) {
    one.ok(&["muster", "machine", "cordon", "m1"]);
    start(one, "web", DAEMON);
    expect_why(one, "web", &["is pending", "m1 was cordoned, asked for by root"]);
    one.ok(&["muster", "machine", "uncordon", "m2"]);
    expect_why(one, "web", &["runs on m2", "m2 was uncordoned"]);
    one.ok(&["muster", "machine", "uncordon", "m3"]);
    one.ok(&["muster", "machine", "drain", "m2"]);
    expect_why(one, "web", &["runs on m3", "moved from m2 to m3", "m2 was drained, asked for by root"]);
    one.ok(&["muster", "machine", "undrain", "m2"]);
}

fn requested_reboot(one: Machine<'_>, two: Machine<'_>) {
    // If a starved agent missed its TTL after the boot, `why` would rightly explain that instead of the reboot.
    two.write("/etc/muster/muster.toml.d/presence.toml", "[agent]\npresence_ttl = '40s'");
    // The previous boot's registration may also expire while the agent takes it over, so the agent starts after that.
    two.ok(&["systemctl", "disable", "muster-agent"]);
    let (boot, id) = (two.boot_id(), two.ok(&["cat", "/etc/machine-id"]));
    one.ok(&["muster", "reboot", "request", "--machine", "m2", "--reason", "new kernel"]);
    two.wait_until_booted(boot.as_deref());
    wait_for("the registration to expire", TIMEOUT, || {
        let listing = one.run(&["muster", "kv", "ls", "/muster/machines"]);
        listing.status.success() && !String::from_utf8_lossy(&listing.stdout).contains(&id)
    });
    two.ok(&["systemctl", "enable", "--now", "muster-agent"]);
    expect_why(one, "m2", &["m2 is up", "began to reboot", "new kernel, asked for by root"]);
}

fn lost_machine(one: Machine<'_>, three: Machine<'_>) {
    three.kill();
    expect_why(one, "web", &["runs on m2", "moved from m3 to m2", "m3 became unreachable"]);
    expect_why(one, "m3", &["m3 is unreachable", "stopped renewing", "store member m3 is unreachable from"]);
}

fn failing_job_and_crash_loop(one: Machine<'_>) {
    start(one, "job", "[Service]\nType=oneshot\nExecStart=/bin/false\n[X-Muster]\nSchedule=*:*:0/4");
    start(one, "loop", "[Service]\nExecStart=/bin/sh -c 'sleep 1; exit 3'\nRestart=always\nRestartSec=2");
    one.run(&["muster", "unit", "run-now", "job"]);
    for (unit, line) in [("job", "exit status 1 ("), ("loop", "exit status 3 (")] {
        wait_for("folded failures", TIMEOUT, || {
            let errors = one.ok(&["muster", "timeline", "--unit", unit, "--severity", "error"]);
            assert!(!errors.contains("was placed"), "{errors}");
            contains_in_order(&errors, &[line, "times since"])
        });
    }
    expect_why(one, "job", &["is failed", "exit status 1", "its schedule says so"]);
    let of_job = one.ok(&["muster", "timeline", "--unit", "job", "--no-fold"]);
    assert!(!of_job.contains("finished") && !of_job.contains("times since"), "{of_job}");
    one.ok(&["muster", "unit", "destroy", "job", "loop"]);
}
