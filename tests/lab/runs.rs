//! `muster run` respects its concurrency limit and never repeats a command, even after crashes.

use crate::common;

use std::process::Output;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use common::TIMEOUT;
use common::lab::{Lab, Machine, SAMPLE_INTERVAL, sample_until, wait_for};

const LONG_TIMEOUT: Duration = Duration::from_secs(240);

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

#[track_caller]
fn assert_exit(output: &Output, status: i32, expected: &[&str]) {
    let all = text(&output.stdout) + &text(&output.stderr);
    assert_eq!(output.status.code(), Some(status), "{all}");
    expected.iter().for_each(|part| assert!(all.contains(part), "{part}: {all}"));
}

fn last_run_name(one: Machine<'_>) -> String {
    let listed = one.ok(&["muster", "run", "ls"]);
    listed.lines().nth(1).and_then(|line| line.split(' ').next()).expect("a run").into()
}

#[test]
#[ignore = "takes minutes; tests/run --long runs it"]
fn long_command_runs_once_per_machine_despite_crashes() {
    let lab = Lab::up(3);
    let (one, two, three) = (lab.machine(1), lab.machine(2), lab.machine(3));
    wait_for("all machines to be known", TIMEOUT, || ["m1", "m2", "m3"].iter().all(|name| one.sees(name)));
    let run = |args: &[&str]| one.run(&[&["muster", "run"], args].concat());
    assert_exit(&run(&["--", "hostname"]), 0, &["m1: m1\n", "m2: m2\n", "m3: m3\n", "MACHINE", "done"]);
    assert_exit(
        &run(&["-m", "m2", "--", "sh", "-c", "echo one; echo two >&2; exit 7"]),
        7,
        &["m2: one\nm2: two\n", "status 7"],
    );
    assert_exit(&run(&["-m", "m2", "--", "sh", "-c", "kill -9 $$"]), 137, &["signal 9"]);
    assert_exit(&run(&["-m", "m2", "--limit", "1s", "--", "sleep", "60"]), 124, &["timed out"]);
    assert_exit(&run(&["-m", "m2", "--as-user", "nobody", "--", "id", "-un"]), 0, &["m2: nobody"]);
    assert_exit(&run(&["-m", "m2", "--", "sh", "-c", "cd ~ && pwd"]), 0, &["m2: /root\n"]);
    // By default systemctl would log directly to the journal and exit before journald can attribute the message to the
    // unit.
    let failed = run(&["--", "systemctl", "restart", "nosuch"]);
    assert_exit(&failed, 5, &["m1: Failed to restart", "m2: Failed to restart", "m3: Failed to restart"]);
    assert_exit(&run(&["--", "nonesuch"]), 125, &["program nonesuch not found"]);
    assert_exit(
        &run(&["--fail-fast", "--max-away", "1", "--", "false"]),
        1,
        &["exited with status 1", "not started"],
    );
    assert_exit(&run(&["-m", "m9", "--", "true"]), 1, &["machine \"m9\" not found"]);
    assert_exit(&run(&["--on", "a=b", "--", "true"]), 1, &["no machine matches"]);
    assert_exit(&run(&["--budget", "none", "--", "true"]), 1, &["budget \"none\" not found"]);
    assert_exit(&run(&["attach", "zz"]), 1, &["run \"zz\" not found"]);
    assert_exit(&run(&[]), 64, &["missing command; usage: muster run"]);
    one.ok(&["muster", "machine", "label", "m3", "disk=ssd"]);
    let only = run(&["--on", "disk=ssd", "--", "hostname"]);
    assert_exit(&only, 0, &["m3: m3\n"]);
    assert!(!text(&only.stdout).contains("m1"));

    let many = run(&["-m", "m2", "--", "seq", "60000"]);
    assert_eq!(
        text(&many.stdout).lines().filter(|line| line.starts_with("m2: ")).count(),
        60_000,
        "output lines are missing"
    );

    step!(input_arrives_without_being_stored(&lab));
    step!(run_continues_after_client_exits(&lab));
    step!(partitioned_machine_keeps_slot_until_done(&lab));
    step!(agent_crash_does_not_repeat_command(&lab));
    step!(machine_crash_reports_unknown_result(&lab));

    one.ok(&["muster", "run", "--detach", "--", "sleep", "300"]);
    let name = last_run_name(one);
    wait_for("the command to run", TIMEOUT, || {
        two.succeeds(&["systemctl", "status", &format!("muster-run-{name}")]) || {
            let state = two.run(&["systemctl", "show", "-P", "ActiveState", &format!("muster-run-{name}")]);
            text(&state.stdout).trim() == "activating"
        }
    });
    one.ok(&["muster", "run", "stop", &name]);
    assert_exit(&run(&["attach", &name]), 130, &["was stopped"]);
    assert!(!three.succeeds(&["pgrep", "-x", "sleep"]), "the command must be killed");
    assert!(!one.succeeds(&["muster", "run", "stop", &name]), "a finished run cannot be stopped");
}

/// Prefixes a script with a command that appends one line per execution to `/root/{name}`.
fn counting_script(name: &str, rest: &str) -> String {
    format!("echo x >>/root/{name}; {rest}")
}

#[track_caller]
fn assert_ran_once(lab: &Lab, name: &str) {
    for machine in lab.machines() {
        assert_eq!(machine.ok(&["cat", &format!("/root/{name}")]), "x", "on {}", machine.name());
    }
}

fn run_continues_after_client_exits(lab: &Lab) {
    let one = lab.machine(1);
    let script = counting_script("asked", "sleep 2; echo said later");
    let mut client = one.spawn(&["muster", "run", "--max-away", "1", "--", "sh", "-c", &script]);
    sample_until("the first machine to start", TIMEOUT, || {
        lab.machines().any(|machine| machine.succeeds(&["test", "-e", "/root/asked"]))
    });
    client.kill().expect("kill the process");
    client.wait().expect("the process exited");
    let output = one.ok(&["muster", "run", "attach"]);
    assert_eq!(output.matches("said later").count(), 3, "{output}");
    assert_ran_once(lab, "asked");
}

/// The command keeps running during the partition, so no other machine may start.
fn partitioned_machine_keeps_slot_until_done(lab: &Lab) {
    let one = lab.machine(1);
    let script = "touch /root/cut; sleep 20; touch /root/cut-done";
    let name = one.ok(&[
        "muster",
        "run",
        "-m",
        "m2,m3",
        "--max-away",
        "1",
        "--keep-going",
        "--detach",
        "--",
        "sh",
        "-c",
        script,
    ]);
    let has = |machine: Machine<'_>, file: &str| machine.succeeds(&["test", "-e", file]);
    let begun = || [2, 3].into_iter().find(|number| has(lab.machine(*number), "/root/cut"));
    sample_until("the first machine to start", TIMEOUT, || begun().is_some());
    let first = begun().expect("it has begun");
    let (first, other) = (lab.machine(first), lab.machine(5 - first));
    first.cut();
    wait_for("the machine to be unreachable", TIMEOUT, || !one.sees(&first.name()));
    first.heal();
    sample_until("the command to finish", TIMEOUT, || {
        let is_early = has(other, "/root/cut") && !has(first, "/root/cut-done");
        assert!(!is_early, "two at a time");
        has(first, "/root/cut-done")
    });
    let output = one.ok(&["muster", "run", "attach", &name]);
    assert_eq!(output.matches(" done ").count(), 2, "{output}");
}

fn agent_crash_does_not_repeat_command(lab: &Lab) {
    let one = lab.machine(1);
    let script = counting_script("crashed", "until [ -e /root/killed ]; do sleep 0.2; done; echo done it");
    let name = one.ok(&["muster", "run", "--detach", "--", "sh", "-c", &script]);
    for machine in lab.machines() {
        sample_until("the command to start", TIMEOUT, || machine.succeeds(&["test", "-e", "/root/crashed"]));
        machine.ok(&["systemctl", "kill", "--signal=KILL", "muster-agent"]);
        machine.ok(&["touch", "/root/killed"]);
    }
    let output = one.ok(&["muster", "run", "attach", &name]);
    assert_eq!(output.matches("done it").count(), 3, "{output}");
    assert_ran_once(lab, "crashed");
}

fn machine_crash_reports_unknown_result(lab: &Lab) {
    let (one, three) = (lab.machine(1), lab.machine(3));
    let script = counting_script("died", "sync; sleep 6");
    let name = one.ok(&["muster", "run", "--detach", "--", "sh", "-c", &script]);
    sample_until("the command to start", TIMEOUT, || three.succeeds(&["test", "-e", "/root/died"]));
    let before = three.boot_id();
    three.kill();
    assert_exit(
        &one.run(&["muster", "run", "attach", &name]),
        125,
        &["result unknown: lost contact with the machine"],
    );
    assert_exit(&one.run(&["muster", "run", "-m", "m3", "--", "true"]), 1, &["m3/", "is unreachable"]);
    assert_exit(&one.run(&["muster", "run", "--", "true"]), 125, &["done", "the machine was unreachable"]);
    let without = last_run_name(one);
    three.start();
    three.wait_until_booted(before.as_deref());
    wait_for("m3 to be present", TIMEOUT, || one.sees("m3"));
    let output = one.ok(&["muster", "run", "attach", "--again", &without]);
    assert_eq!(output.matches(" done ").count(), 3, "{output}");
    assert_exit(&one.run(&["muster", "run", "attach", &name]), 125, &["result unknown"]);
    assert_ran_once(lab, "died");
    assert_exit(&one.run(&["muster", "run", "attach", "--again", &name]), 0, &["done"]);
    assert_eq!(three.ok(&["cat", "/root/died"]), "x\nx", "--again must repeat the command");
    assert_eq!(one.ok(&["cat", "/root/died"]), "x", "--again must skip machines that succeeded");
}

/// Returns the machines that are down or running the command.
fn unavailable_machines(lab: &Lab) -> Vec<String> {
    let is_available = |machine: &Machine<'_>| machine.succeeds(&["test", "!", "-e", "/run/at-work"]);
    lab.machines().filter(|machine| !is_available(machine)).map(|machine| machine.name()).collect()
}

#[test]
#[ignore = "takes minutes; tests/run --long runs it"]
fn long_run_drain_and_reboot_share_budget() {
    let lab = Lab::up(3);
    let one = lab.machine(1);
    for name in ["m2", "m3"] {
        wait_for("the machine to be known", TIMEOUT, || one.sees(name));
        one.ok(&["muster", "machine", "label", name, "role=db"]);
    }
    let set = one.ok(&["muster", "budget", "set", "db", "--machines", "role=db", "--max-unavailable", "1"]);
    assert_eq!(set, "db: at most 1 of 2 may be unavailable");
    let finished = AtomicBool::new(false);
    let peak = thread::scope(|scope| {
        let monitor = scope.spawn(|| {
            let mut peak = Vec::new();
            while !finished.load(Ordering::Relaxed) {
                let now = unavailable_machines(&lab);
                // Check twice: one machine may have returned while the other was queried.
                let confirmed: Vec<String> = if now.len() > 1 {
                    unavailable_machines(&lab).into_iter().filter(|name| now.contains(name)).collect()
                } else {
                    now
                };
                if confirmed.len() > peak.len() {
                    peak = confirmed;
                }
                thread::sleep(SAMPLE_INTERVAL);
            }
            peak
        });
        let work = "touch /run/at-work; sleep 3; rm /run/at-work";
        let running = scope.spawn(|| {
            let output =
                one.run(&["muster", "run", "--on", "role=db", "--budget", "db", "--", "sh", "-c", work]);
            assert_exit(&output, 0, &["done"]);
        });
        let rebooting = scope.spawn(|| {
            one.ok(&["muster", "reboot", "request", "--machine", "m3", "--reason", "test", "--wait"]);
        });
        let draining = scope.spawn(|| {
            one.ok(&["muster", "machine", "drain", "--wait", "4m", "m2"]);
            one.ok(&["muster", "machine", "undrain", "m2"]);
        });
        let done = [running, rebooting, draining].map(|work| work.join());
        finished.store(true, Ordering::Relaxed);
        done.into_iter().for_each(|work| work.expect("the worker succeeds"));
        monitor.join().expect("no panic")
    });
    assert!(peak.len() <= 1, "away at one time: {peak:?}");
    wait_for("all slots to be released", LONG_TIMEOUT, || {
        let output = one.ok(&["muster", "budget", "ls"]);
        output.lines().count() == 2
            && output.contains("db")
            && !output.contains("muster run")
            && !output.contains("reboot of")
    });
}

fn input_arrives_without_being_stored(lab: &Lab) {
    let one = lab.machine(1);
    let shell = |script: &str| one.run(&["sh", "-c", script]);
    let digest = one.ok(&["sh", "-c", "head -c 1M /dev/urandom | tee /root/input | sha256sum"]);
    let lines = ["m1", "m2", "m3"].map(|name| format!("{name}: {}", digest.trim()));
    assert_exit(
        &shell("muster run -i --as-user nobody -- sha256sum </root/input"),
        0,
        &lines.each_ref().map(String::as_str),
    );
    assert_exit(&shell("echo | cat - /root/input | muster run -i -- true"), 1, &["exceeds 1 MiB"]);
    assert_exit(&shell("{ ! muster run -m m2 -- wc -c && wc -c; } </root/input"), 0, &["--stdin", "1048576"]);
    assert_exit(&shell("{ sleep 3; echo late; } | muster run -m m2 -- wc -c"), 1, &["--stdin"]);
    lab.machine(3).write("/etc/muster/muster.toml.d/web.toml", "[agent]\nmetadata = { tier = \"web\" }\n");
    lab.machine(3).ok(&["systemctl", "restart", "muster-agent"]);
    wait_for("the refusal", TIMEOUT, || {
        text(&shell("echo a | muster run -i --on tier=web -- true").stderr)
            .contains("any machine can announce")
    });
    assert_exit(&shell("echo wrong | muster run -i -m m2 -- grep ^marker"), 1, &["status 1"]);
    let again = "muster run attach --again $(muster run ls | grep marker | cut -c 1-8)";
    assert_exit(&shell(again), 64, &["send it again with --stdin"]);
    assert_exit(&shell(&format!("echo marker-$((6 * 7)) | {again} --stdin")), 0, &["m2: marker-42"]);
    assert_exit(
        &lab.machine(2).run(&["sh", "-c", "grep -rl -D skip marker-42 /var/lib/muster* /run/muster"]),
        1,
        &[],
    );
}
