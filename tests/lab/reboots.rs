//! Reboots of real machines: what runs there moves away first, people's programs are run, a machine that does not become well stops the
//! rest, and other programs' clients meet the same lock.

use crate::common;

use std::thread;
use std::time::{Duration, Instant};

use common::http::Connection;
use common::lab::{Lab, Machine, SAMPLE_INTERVAL, wait_for};
use serde_json::Value;

const SOON: Duration = Duration::from_secs(60);
/// How long a machine may take to go and come back.
const REBOOT: Duration = Duration::from_secs(150);

const WEB: &str = "[Service]\nExecStart=/bin/sleep infinity\n";

fn status(machine: Machine<'_>) -> Value {
    let said = machine.run(&["muster", "-o", "json", "reboot", "status"]).stdout;
    serde_json::from_slice(&said).unwrap_or_default()
}

/// What `muster reboot status` says of a machine.
fn line(from: Machine<'_>, of: &str) -> Value {
    let status = status(from);
    let lines = status["machines"].as_array().cloned().unwrap_or_default();
    lines.into_iter().find(|line| line["hostname"] == of).unwrap_or_default()
}

fn id(machine: Machine<'_>) -> String {
    machine.ok(&["cat", "/etc/machine-id"])
}

fn runs(machine: Machine<'_>, unit: &str) -> bool {
    machine.succeeds(&["systemctl", "is-active", "--quiet", unit])
}

#[test]
fn machines_reboot_one_after_the_other_and_what_they_run_is_never_away() {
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
    step!(its_units_run_elsewhere_before_a_machine_goes(&lab));
    step!(others_clients_meet_the_same_lock(one, two));
    step!(whoever_asks_through_fleetlock_is_granted_a_slot(&lab, three));
    step!(a_machine_that_does_not_become_well_stops_the_rest(one, two, three));
}

/// Watches every instance while its machine goes: at any moment each runs somewhere.
fn its_units_run_elsewhere_before_a_machine_goes(lab: &Lab) {
    let (one, two) = (lab.machine(1), lab.machine(2));
    let mut here: Vec<String> = (1..=3).map(|n| format!("web@{n}.service")).collect();
    here.retain(|unit| runs(two, unit));
    let unit = here.first().expect("each machine has one of them").clone();
    let before = two.boot_id();
    let mut waiting =
        one.spawn(&["muster", "reboot", "request", "--machine", "m2", "--reason", "kernel", "--wait"]);
    let began = Instant::now();
    let mut away = Vec::new();
    while began.elapsed() < REBOOT && waiting.try_wait().expect("its state").is_none() {
        // The old machine first: in another order a move between two queries would look like a gap.
        if ![2, 1, 3].into_iter().any(|number| runs(lab.machine(number), &unit)) {
            away.push(began.elapsed());
        }
        thread::sleep(SAMPLE_INTERVAL);
    }
    let output = waiting.wait_with_output().expect("an end");
    let said = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(
        output.status.success() && said.contains("done"),
        "{said}{}",
        String::from_utf8_lossy(&output.stderr)
    );
    assert_eq!(away, Vec::<Duration>::new(), "{unit} ran nowhere");
    assert!(!runs(two, &unit), "nobody moves it back");
    assert_ne!(two.boot_id(), before);
    assert_eq!(
        (two.ok(&["cat", "/root/before"]), two.ok(&["cat", "/root/after"])),
        ("kernel".into(), "back".into())
    );
    println!("  m2 was back and well after {:.1?}", began.elapsed());
}

fn others_clients_meet_the_same_lock(one: Machine<'_>, two: Machine<'_>) {
    let free = "Available: 1\nMax: 1";
    assert_eq!(one.ok(&["locksmithctl", "status"]), free);
    one.ok(&["locksmithctl", "lock"]);
    assert_eq!(
        two.ok(&["locksmithctl", "status"]),
        format!("Available: 0\nMax: 1\n\nMACHINE ID\n{}", id(one))
    );
    let refused = two.run(&["locksmithctl", "lock"]);
    assert_eq!(refused.status.code(), Some(1));
    assert_eq!(String::from_utf8_lossy(&refused.stderr), "Error locking: semaphore is at 0\n");
    assert_eq!(line(one, "m1")["phase"], Value::Null, "nobody knows a name for it, for it is on no way");
    two.ok(&["locksmithctl", "unlock", &id(one)]);
    assert_eq!(one.ok(&["locksmithctl", "status"]), free);
    // As with locksmith, whoever coordinates the machine's reboots gives the lock back after this one.
    let before = two.boot_id();
    two.run(&["locksmithctl", "reboot"]);
    wait_for("m2 to be back and free", REBOOT, || {
        two.boot_id().is_some_and(|now| Some(now) != before) && status(one)["available"] == 1
    });
    // What is set here is not taken back by a part of the group that was set before.
    one.ok(&["muster", "reboot", "set-max", "100%"]);
    assert_eq!(one.ok(&["locksmithctl", "set-max", "1"]), "Old-Max: 3\nMax: 1");
    one.ok(&["muster", "reboot", "request", "--machine", "m2", "--reason", "share", "--wait"]);
    assert_eq!(one.ok(&["locksmithctl", "status"]), free);
}

/// As Zincati asks, for the machine `m3`: by a name of its own, without a type of the body.
fn whoever_asks_through_fleetlock_is_granted_a_slot(lab: &Lab, three: Machine<'_>) {
    three.write("/etc/muster/muster.toml.d/lock.toml", "[rebootd]\nlisten = \"http://0.0.0.0:2391\"");
    three.ok(&["systemctl", "restart", "muster-rebootd"]);
    let name = three.ok(&["systemd-id128", "machine-id", "--app-specific=de35106b6ec24688b63afddaa156679b"]);
    let script = format!(
        "exec 3<>/dev/tcp/127.0.0.1/2391; B='{{\"client_params\":{{\"id\":\"{name}\",\"group\":\"default\"}}}}'; \
         printf 'POST /v1/%s HTTP/1.1\\r\\nHost: x\\r\\nfleet-lock-protocol: true\\r\\nConnection: close\\r\\nContent-Length: %s\\r\\n\\r\\n%s' \
         \"$0\" ${{#B}} \"$B\" >&3; cat <&3"
    );
    let ask = |verb: &str| three.ok(&["bash", "-c", &script, verb]);
    let granted = ask("pre-reboot");
    assert!(granted.starts_with("HTTP/1.1 200 "), "{granted}");
    let held = line(lab.machine(1), "m3");
    assert_eq!((&held["holds"], &held["machine"]), (&Value::Bool(true), &Value::String(id(three))), "{held}");
    assert!(!(1..=3).any(|n| runs(three, &format!("web@{n}.service"))), "what ran there runs elsewhere");
    // The store would not be there with one more away, whoever asks for it.
    lab.machine(1).ok(&["muster", "reboot", "set-max", "2"]);
    let other = script.replace(&name, &id(lab.machine(2)));
    let refused = three.ok(&["bash", "-c", &other, "pre-reboot"]);
    assert!(refused.starts_with("HTTP/1.1 423 ") && refused.contains("quorum"), "{refused}");
    lab.machine(1).ok(&["muster", "reboot", "set-max", "1"]);
    let released = ask("steady-state");
    assert!(released.starts_with("HTTP/1.1 200 "), "{released}");
    assert_eq!(status(lab.machine(1))["available"], 1);
    // From elsewhere the door is open, and tells nothing.
    let outside = thread::scope(|scope| {
        let look = scope.spawn(|| {
            lab.enter_network();
            let url = format!("http://{}:2391", three.address());
            Connection::open(&url).and_then(|mut connection| connection.request("GET", "/", None))
        });
        look.join().expect("no panic")
    });
    assert_eq!(outside.expect("an answer").status, 404);
}

fn a_machine_that_does_not_become_well_stops_the_rest(
    one: Machine<'_>,
    two: Machine<'_>,
    three: Machine<'_>,
) {
    one.ok(&["muster", "reboot", "set-max", "2"]);
    two.write(
        "/etc/systemd/system/broken.service",
        "[Service]\nType=oneshot\nExecStart=/bin/false\n[Install]\nWantedBy=multi-user.target",
    );
    two.ok(&["systemctl", "enable", "broken.service"]);
    one.ok(&["muster", "reboot", "request", "--machine", "m2", "--reason", "update"]);
    wait_for("m2 not to become well", REBOOT, || line(one, "m2")["stuck"] == true);
    one.ok(&["muster", "reboot", "request", "--machine", "m3", "--reason", "update"]);
    let watched = one.run(&["muster", "reboot", "watch"]);
    let said = String::from_utf8_lossy(&watched.stderr).into_owned();
    assert!(watched.status.code() == Some(2) && said.contains("stopped at m2/"), "{said}");
    let before = three.boot_id();
    let stopped = || {
        let why = line(one, "m3")["waits_for"].as_str().unwrap_or_default().to_string();
        why.contains("the rollout has stopped")
    };
    wait_for("m3 to wait for that", SOON, stopped);
    assert_eq!(three.boot_id(), before);
    two.ok(&["systemctl", "disable", "broken.service"]);
    two.ok(&["systemctl", "reset-failed"]);
    wait_for("m3 to reboot after all", REBOOT, || {
        three.boot_id().is_some_and(|now| Some(now) != before) && status(one)["available"] == 2
    });
}
