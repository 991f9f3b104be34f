//! Commands on all machines: never too many away at a time, never twice, whoever crashes.

use crate::common;

use std::process::Output;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use common::lab::{Lab, Machine, SAMPLE_INTERVAL, sample_until, wait_for};

const SOON: Duration = Duration::from_secs(60);
const LONG: Duration = Duration::from_secs(240);

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

#[track_caller]
fn ends(output: &Output, status: i32, said: &[&str]) {
    let all = text(&output.stdout) + &text(&output.stderr);
    assert_eq!(output.status.code(), Some(status), "{all}");
    said.iter().for_each(|part| assert!(all.contains(part), "{part}: {all}"));
}

/// The last run's name.
fn last(one: Machine<'_>) -> String {
    let listed = one.ok(&["muster", "run", "ls"]);
    listed.lines().nth(1).and_then(|line| line.split(' ').next()).expect("a run").into()
}

#[test]
fn a_command_runs_once_on_every_machine_whoever_crashes() {
    let lab = Lab::up(3);
    let (one, two, three) = (lab.machine(1), lab.machine(2), lab.machine(3));
    wait_for("all machines to be known", SOON, || ["m1", "m2", "m3"].iter().all(|name| one.sees(name)));
    let run = |words: &[&str]| one.run(&[&["muster", "run"], words].concat());
    ends(&run(&["--", "hostname"]), 0, &["m1: m1\n", "m2: m2\n", "m3: m3\n", "MACHINE", "done"]);
    ends(
        &run(&["-m", "m2", "--", "sh", "-c", "echo one; echo two >&2; exit 7"]),
        7,
        &["m2: one\nm2: two\n", "status 7"],
    );
    ends(&run(&["-m", "m2", "--", "sh", "-c", "kill -9 $$"]), 137, &["signal 9"]);
    ends(&run(&["-m", "m2", "--limit", "1s", "--", "sleep", "60"]), 124, &["timed out"]);
    ends(&run(&["-m", "m2", "--as-user", "nobody", "--", "id", "-un"]), 0, &["m2: nobody"]);
    ends(&run(&["-m", "m2", "--", "sh", "-c", "cd ~ && pwd"]), 0, &["m2: /root\n"]);
    // It would write to the journal itself, and be gone before that has looked whose words they are.
    let failed = run(&["--", "systemctl", "restart", "nosuch"]);
    ends(&failed, 5, &["m1: Failed to restart", "m2: Failed to restart", "m3: Failed to restart"]);
    ends(&run(&["--", "nonesuch"]), 125, &["program nonesuch not found"]);
    ends(
        &run(&["--fail-fast", "--max-away", "1", "--", "false"]),
        1,
        &["exited with status 1", "not started"],
    );
    ends(&run(&["-m", "m9", "--", "true"]), 1, &["machine \"m9\" not found"]);
    ends(&run(&["--on", "a=b", "--", "true"]), 1, &["no machine matches"]);
    ends(&run(&["--budget", "none", "--", "true"]), 1, &["budget \"none\" not found"]);
    ends(&run(&["attach", "zz"]), 1, &["run \"zz\" not found"]);
    ends(&run(&[]), 64, &["missing command; usage: muster run"]);
    one.ok(&["muster", "machine", "label", "m3", "disk=ssd"]);
    let only = run(&["--on", "disk=ssd", "--", "hostname"]);
    ends(&only, 0, &["m3: m3\n"]);
    assert!(!text(&only.stdout).contains("m1"));

    let many = run(&["-m", "m2", "--", "seq", "60000"]);
    assert_eq!(
        text(&many.stdout).lines().filter(|line| line.starts_with("m2: ")).count(),
        60_000,
        "nothing is left out"
    );

    step!(whoever_has_asked_may_go(&lab));
    step!(who_was_cut_off_counts_until_it_has_done(&lab));
    step!(an_agent_that_crashes_does_nothing_twice(&lab));
    step!(a_machine_that_dies_leaves_a_question(&lab));

    one.ok(&["muster", "run", "--detach", "--", "sleep", "300"]);
    let name = last(one);
    wait_for("it to run", SOON, || {
        two.succeeds(&["systemctl", "status", &format!("muster-run-{name}")]) || {
            let state = two.run(&["systemctl", "show", "-P", "ActiveState", &format!("muster-run-{name}")]);
            text(&state.stdout).trim() == "activating"
        }
    });
    one.ok(&["muster", "run", "stop", &name]);
    ends(&run(&["attach", &name]), 130, &["was stopped"]);
    assert!(!three.succeeds(&["pgrep", "-x", "sleep"]), "nothing is left of it");
    assert!(!one.succeeds(&["muster", "run", "stop", &name]), "it is over");
}

/// Appends a line to a file, so that it shows how often that was done.
fn counted(name: &str, rest: &str) -> String {
    format!("echo x >>/root/{name}; {rest}")
}

#[track_caller]
fn expect_once(lab: &Lab, name: &str) {
    for machine in lab.machines() {
        assert_eq!(machine.ok(&["cat", &format!("/root/{name}")]), "x", "on {}", machine.name());
    }
}

fn whoever_has_asked_may_go(lab: &Lab) {
    let one = lab.machine(1);
    let script = counted("asked", "sleep 2; echo said later");
    let mut asked = one.spawn(&["muster", "run", "--max-away", "1", "--", "sh", "-c", &script]);
    sample_until("the first to begin", SOON, || {
        lab.machines().any(|machine| machine.succeeds(&["test", "-e", "/root/asked"]))
    });
    asked.kill().expect("it runs");
    asked.wait().expect("it has ended");
    let said = one.ok(&["muster", "run", "attach"]);
    assert_eq!(said.matches("said later").count(), 3, "{said}");
    expect_once(lab, "asked");
}

/// Its command goes on meanwhile, and nobody else begins.
fn who_was_cut_off_counts_until_it_has_done(lab: &Lab) {
    let one = lab.machine(1);
    let script = "touch /root/cut; sleep 20; touch /root/cut-done";
    let name =
        one.ok(&["muster", "run", "-m", "m2,m3", "--max-away", "1", "--detach", "--", "sh", "-c", script]);
    let has = |machine: Machine<'_>, file: &str| machine.succeeds(&["test", "-e", file]);
    let begun = || [2, 3].into_iter().find(|number| has(lab.machine(*number), "/root/cut"));
    sample_until("the first to begin", SOON, || begun().is_some());
    let first = begun().expect("it has begun");
    let (first, other) = (lab.machine(first), lab.machine(5 - first));
    first.cut();
    wait_for("it to be missed", SOON, || !one.sees(&first.name()));
    first.heal();
    sample_until("it to have done", SOON, || {
        let is_early = has(other, "/root/cut") && !has(first, "/root/cut-done");
        assert!(!is_early, "two at a time");
        has(first, "/root/cut-done")
    });
    let said = one.ok(&["muster", "run", "attach", &name]);
    assert_eq!(said.matches(" done ").count(), 2, "{said}");
}

fn an_agent_that_crashes_does_nothing_twice(lab: &Lab) {
    let one = lab.machine(1);
    let script = counted("crashed", "sleep 4; echo done it");
    let name = one.ok(&["muster", "run", "--detach", "--", "sh", "-c", &script]);
    for machine in lab.machines() {
        sample_until("it to begin", SOON, || machine.succeeds(&["test", "-e", "/root/crashed"]));
        machine.ok(&["systemctl", "kill", "--signal=KILL", "muster-agent"]);
    }
    let said = one.ok(&["muster", "run", "attach", &name]);
    assert_eq!(said.matches("done it").count(), 3, "{said}");
    expect_once(lab, "crashed");
}

fn a_machine_that_dies_leaves_a_question(lab: &Lab) {
    let (one, three) = (lab.machine(1), lab.machine(3));
    let script = counted("died", "sync; sleep 6");
    let name = one.ok(&["muster", "run", "--detach", "--", "sh", "-c", &script]);
    sample_until("it to begin", SOON, || three.succeeds(&["test", "-e", "/root/died"]));
    let before = three.boot_id();
    three.kill();
    ends(
        &one.run(&["muster", "run", "attach", &name]),
        125,
        &["result unknown: lost contact with the machine"],
    );
    ends(&one.run(&["muster", "run", "-m", "m3", "--", "true"]), 1, &["m3/", "is absent"]);
    ends(&one.run(&["muster", "run", "--", "true"]), 125, &["done", "the machine was absent"]);
    let without = last(one);
    three.start();
    three.wait_until_booted(before.as_deref());
    wait_for("it to be back", SOON, || one.sees("m3"));
    let said = one.ok(&["muster", "run", "attach", "--again", &without]);
    assert_eq!(said.matches(" done ").count(), 3, "{said}");
    ends(&one.run(&["muster", "run", "attach", &name]), 125, &["result unknown"]);
    expect_once(lab, "died");
    ends(&one.run(&["muster", "run", "attach", "--again", &name]), 0, &["done"]);
    assert_eq!(three.ok(&["cat", "/root/died"]), "x\nx", "when it is asked for");
    assert_eq!(one.ok(&["cat", "/root/died"]), "x", "and only where it has not succeeded");
}

/// The machines that are away: down, or at work for a command.
fn away(lab: &Lab) -> Vec<String> {
    let is_well = |machine: &Machine<'_>| machine.succeeds(&["test", "!", "-e", "/run/at-work"]);
    lab.machines().filter(|machine| !is_well(machine)).map(|machine| machine.name()).collect()
}

#[test]
fn a_command_a_drain_and_a_reboot_share_one_budget() {
    let lab = Lab::up(3);
    let one = lab.machine(1);
    for name in ["m2", "m3"] {
        wait_for("the machine to be known", SOON, || one.sees(name));
        one.ok(&["muster", "machine", "label", name, "role=db"]);
    }
    let set = one.ok(&["muster", "budget", "set", "db", "--machines", "role=db", "--max-unavailable", "1"]);
    assert_eq!(set, "db: at most 1 of 2 may be unavailable");
    let over = AtomicBool::new(false);
    let most = thread::scope(|scope| {
        let watching = scope.spawn(|| {
            let mut most = Vec::new();
            while !over.load(Ordering::Relaxed) {
                let now = away(&lab);
                // One may have come back while the other was looked at.
                let sure: Vec<String> = if now.len() > 1 {
                    away(&lab).into_iter().filter(|name| now.contains(name)).collect()
                } else {
                    now
                };
                if sure.len() > most.len() {
                    most = sure;
                }
                thread::sleep(SAMPLE_INTERVAL);
            }
            most
        });
        let work = "touch /run/at-work; sleep 3; rm /run/at-work";
        let running = scope.spawn(|| {
            let said =
                one.run(&["muster", "run", "--on", "role=db", "--budget", "db", "--", "sh", "-c", work]);
            ends(&said, 0, &["done"]);
        });
        let rebooting = scope.spawn(|| {
            one.ok(&["muster", "reboot", "request", "--machine", "m3", "--reason", "test", "--wait"]);
        });
        let draining = scope.spawn(|| {
            one.ok(&["muster", "machine", "drain", "--wait", "4m", "m2"]);
            one.ok(&["muster", "machine", "undrain", "m2"]);
        });
        let done = [running, rebooting, draining].map(|work| work.join());
        over.store(true, Ordering::Relaxed);
        done.into_iter().for_each(|work| work.expect("it is done"));
        watching.join().expect("no panic")
    });
    assert!(most.len() <= 1, "away at one time: {most:?}");
    wait_for("all slots to be given back", LONG, || {
        let said = one.ok(&["muster", "budget", "ls"]);
        said.lines().count() == 2
            && said.contains("db")
            && !said.contains("muster run")
            && !said.contains("reboot of")
    });
}
