//! Reboots real machines: units move first, hooks run, an unhealthy machine stops the rollout, and locksmith and
//! FleetLock clients share the lock.

use crate::common;

use std::thread;
use std::time::{Duration, Instant};

use common::TIMEOUT;
use common::http::Connection;
use common::lab::{Lab, Machine, SAMPLE_INTERVAL, wait_for};
use serde_json::Value;

const REBOOT_TIMEOUT: Duration = Duration::from_secs(150);

/// Without a heartbeat, a move would stop the old copy first.
const WEB: &str = "[Service]\nExecStart=/bin/sleep infinity\n[X-Muster]\nHeartbeat=yes\nUpdateDrain=0\n";

fn status(machine: Machine<'_>) -> Value {
    let output = machine.run(&["muster", "-o", "json", "reboot", "status"]).stdout;
    serde_json::from_slice(&output).unwrap_or_default()
}

/// Returns one machine's entry in `muster reboot status`.
fn status_entry(from: Machine<'_>, hostname: &str) -> Value {
    let status = status(from);
    let lines = status["machines"].as_array().cloned().unwrap_or_default();
    lines.into_iter().find(|line| line["hostname"] == hostname).unwrap_or_default()
}

fn machine_id(machine: Machine<'_>) -> String {
    machine.ok(&["cat", "/etc/machine-id"])
}

fn is_active(machine: Machine<'_>, unit: &str) -> bool {
    machine.succeeds(&["systemctl", "is-active", "--quiet", unit])
}

#[test]
fn machines_reboot_in_turn_without_unit_downtime() {
    let lab = Lab::up(3);
    let (one, two, three) = (lab.machine(1), lab.machine(2), lab.machine(3));
    for machine in lab.machines() {
        machine.write("/etc/muster/pre-reboot.d/10-say", "#!/bin/sh\necho \"$MUSTER_REASON\" >>/root/before");
        machine.write(
            "/etc/muster/post-reboot.d/10-say",
            "#!/bin/sh\ntest -s /root/before && echo back >>/root/after",
        );
        machine.ok(&["chmod", "-R", "+x", "/etc/muster/pre-reboot.d", "/etc/muster/post-reboot.d"]);
        machine.ok(&["ln", "-sf", "/usr/bin/muster", "/usr/local/bin/locksmithctl"]);
    }
    one.write("/root/web@.service", WEB);
    one.ok(&["muster", "unit", "start", "/root/web@{1..3}.service"]);
    let planned = one.ok(&["muster", "reboot", "plan", "--all"]);
    let turns: Vec<&str> = planned.lines().skip(1).collect();
    assert!(turns.len() == 3 && turns.iter().all(|turn| turn.contains("web@")), "{planned}");
    step!(units_move_before_reboot(&lab));
    step!(locksmithctl_shares_reboot_lock(one, two));
    step!(fleetlock_client_gets_slot(&lab, three));
    step!(unhealthy_machine_stops_rollout(one, two, three));
}

/// Checks that a unit runs on some machine at every sample while its original machine reboots.
fn units_move_before_reboot(lab: &Lab) {
    let (one, two) = (lab.machine(1), lab.machine(2));
    let mut here: Vec<String> = (1..=3).map(|n| format!("web@{n}.service")).collect();
    here.retain(|unit| is_active(two, unit));
    let unit = here.first().expect("each machine has one of them").clone();
    let before = two.boot_id();
    let mut waiting =
        one.spawn(&["muster", "reboot", "request", "--machine", "m2", "--reason", "kernel", "--wait"]);
    let started = Instant::now();
    let mut gaps = Vec::new();
    while started.elapsed() < REBOOT_TIMEOUT && waiting.try_wait().expect("poll the process").is_none() {
        // The old machine first: in another order a move between two queries would look like a gap.
        if ![2, 1, 3].into_iter().any(|number| is_active(lab.machine(number), &unit)) {
            gaps.push(started.elapsed());
        }
        thread::sleep(SAMPLE_INTERVAL);
    }
    let output = waiting.wait_with_output().expect("completion");
    let printed = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(
        output.status.success() && printed.contains("done"),
        "{printed}{}",
        String::from_utf8_lossy(&output.stderr)
    );
    assert_eq!(gaps, Vec::<Duration>::new(), "{unit} ran nowhere");
    assert!(!is_active(two, &unit), "the unit must not move back");
    assert_ne!(two.boot_id(), before);
    assert_eq!(
        (two.ok(&["cat", "/root/before"]), two.ok(&["cat", "/root/after"])),
        ("kernel".into(), "back".into())
    );
    println!("  m2 was healthy again after {:.1?}", started.elapsed());
}

fn locksmithctl_shares_reboot_lock(one: Machine<'_>, two: Machine<'_>) {
    let free = "Available: 1\nMax: 1";
    assert_eq!(one.ok(&["locksmithctl", "status"]), free);
    one.ok(&["locksmithctl", "lock"]);
    assert_eq!(
        two.ok(&["locksmithctl", "status"]),
        format!("Available: 0\nMax: 1\n\nMACHINE ID\n{}", machine_id(one))
    );
    let refused = two.run(&["locksmithctl", "lock"]);
    assert_eq!(refused.status.code(), Some(1));
    assert_eq!(String::from_utf8_lossy(&refused.stderr), "Error locking: semaphore is at 0\n");
    assert_eq!(status_entry(one, "m1")["phase"], Value::Null, "a manual lock must not start a reboot");
    two.ok(&["locksmithctl", "unlock", &machine_id(one)]);
    assert_eq!(one.ok(&["locksmithctl", "status"]), free);
    // As with locksmith, the machine's coordinator releases the lock after the reboot.
    let before = two.boot_id();
    two.run(&["locksmithctl", "reboot"]);
    wait_for("m2 to reboot and release the lock", REBOOT_TIMEOUT, || {
        two.boot_id().is_some_and(|now| Some(now) != before) && status(one)["available"] == 1
    });
    // An absolute maximum replaces an earlier percentage permanently.
    one.ok(&["muster", "reboot", "set-max", "100%"]);
    assert_eq!(one.ok(&["locksmithctl", "set-max", "1"]), "Old-Max: 3\nMax: 1");
    one.ok(&["muster", "reboot", "request", "--machine", "m2", "--reason", "share", "--wait"]);
    assert_eq!(one.ok(&["locksmithctl", "status"]), free);
}

/// Sends requests for `m3` as Zincati does: with an application-specific id and no `Content-Type`.
fn fleetlock_client_gets_slot(lab: &Lab, three: Machine<'_>) {
    three.write("/etc/muster/muster.toml.d/lock.toml", "[rebootd]\nlisten = \"http://0.0.0.0:2391\"");
    three.ok(&["systemctl", "restart", "muster-rebootd"]);
    let name = three.ok(&["systemd-id128", "machine-id", "--app-specific=de35106b6ec24688b63afddaa156679b"]);
    let script = format!(
        "exec 3<>/dev/tcp/127.0.0.1/2391; B='{{\"client_params\":{{\"id\":\"{name}\",\"group\":\"default\"}}}}'; \
         printf 'POST /v1/%s HTTP/1.1\\r\\nHost: x\\r\\nfleet-lock-protocol: true\\r\\nConnection: close\\r\\nContent-Length: %s\\r\\n\\r\\n%s' \
         \"$0\" ${{#B}} \"$B\" >&3; cat <&3"
    );
    let post = |verb: &str| three.ok(&["bash", "-c", &script, verb]);
    let granted = post("pre-reboot");
    assert!(granted.starts_with("HTTP/1.1 200 "), "{granted}");
    let held = status_entry(lab.machine(1), "m3");
    assert_eq!(
        (&held["holds"], &held["machine"]),
        (&Value::Bool(true), &Value::String(machine_id(three))),
        "{held}"
    );
    assert!(!(1..=3).any(|n| is_active(three, &format!("web@{n}.service"))), "m3 must be drained");
    // The quorum check also applies to FleetLock clients.
    lab.machine(1).ok(&["muster", "reboot", "set-max", "2"]);
    let other = script.replace(&name, &machine_id(lab.machine(2)));
    let refused = three.ok(&["bash", "-c", &other, "pre-reboot"]);
    assert!(refused.starts_with("HTTP/1.1 423 ") && refused.contains("quorum"), "{refused}");
    lab.machine(1).ok(&["muster", "reboot", "set-max", "1"]);
    let released = post("steady-state");
    assert!(released.starts_with("HTTP/1.1 200 "), "{released}");
    assert_eq!(status(lab.machine(1))["available"], 1);
    // The listener is reachable from outside and returns 404 for `/`.
    let outside = thread::scope(|scope| {
        let probe = scope.spawn(|| {
            lab.enter_network();
            let url = format!("http://{}:2391", three.address());
            Connection::open(&url).and_then(|mut connection| connection.request("GET", "/", None))
        });
        probe.join().expect("no panic")
    });
    assert_eq!(outside.expect("a response").status, 404);
}

fn unhealthy_machine_stops_rollout(one: Machine<'_>, two: Machine<'_>, three: Machine<'_>) {
    one.ok(&["muster", "reboot", "set-max", "2"]);
    two.write(
        "/etc/systemd/system/broken.service",
        "[Service]\nType=oneshot\nExecStart=/bin/false\n[Install]\nWantedBy=multi-user.target",
    );
    two.ok(&["systemctl", "enable", "broken.service"]);
    one.ok(&["muster", "reboot", "request", "--machine", "m2", "--reason", "update"]);
    wait_for("m2 to be reported as stuck", REBOOT_TIMEOUT, || status_entry(one, "m2")["stuck"] == true);
    one.ok(&["muster", "reboot", "request", "--machine", "m3", "--reason", "update"]);
    let watched = one.run(&["muster", "reboot", "watch"]);
    let output = String::from_utf8_lossy(&watched.stderr).into_owned();
    assert!(watched.status.code() == Some(2) && output.contains("stopped at m2/"), "{output}");
    // Stands in for the unit of a failed health check, which must not keep m3 from freeing its slot.
    three.write(
        "/etc/systemd/system/muster-run-check-0.service",
        &two.ok(&["cat", "/etc/systemd/system/broken.service"]),
    );
    three.ok(&["systemctl", "enable", "muster-run-check-0.service"]);
    let before = three.boot_id();
    let stopped = || {
        let reason = status_entry(one, "m3")["waits_for"].as_str().unwrap_or_default().to_string();
        reason.contains("the rollout has stopped")
    };
    wait_for("m3 to be blocked by the stopped rollout", TIMEOUT, stopped);
    assert_eq!(three.boot_id(), before);
    two.ok(&["systemctl", "disable", "broken.service"]);
    two.ok(&["systemctl", "reset-failed"]);
    wait_for("m3 to reboot after all", REBOOT_TIMEOUT, || {
        three.boot_id().is_some_and(|now| Some(now) != before) && status(one)["available"] == 2
    });
    assert_eq!(three.state(), "degraded");
}
