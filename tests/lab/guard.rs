//! Units that must not run twice: never two at a time, whatever happens to their machine, as their own logs show.

use crate::common;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use common::chance::Chance;
use common::lab::{Lab, Machine, sample_until, wait_for};

const SOON: Duration = Duration::from_secs(90);

/// Writes the time since the computer's start, which all machines of a lab share, ten times a second.
const SINGLE: &str = "[Service]
ExecStart=/bin/sh -c 'while :; do read now rest </proc/uptime; echo $now >>/root/beats; sleep 0.1; done'
TimeoutStopSec=1
[X-Muster]
OnPartition=stop";

/// The first and the last time that the unit has run on a machine since `after`.
fn ran(machine: Machine<'_>, after: f64) -> Option<(f64, f64)> {
    beats(machine, "beats", after)
}

/// The same by another file that a unit has written.
fn beats(machine: Machine<'_>, file: &str, after: f64) -> Option<(f64, f64)> {
    let beats = machine.ok(&["sh", "-c", &format!("cat /root/{file} 2>/dev/null || true")]);
    let times: Vec<f64> =
        beats.lines().filter_map(|line| line.parse().ok()).filter(|time| *time > after).collect();
    Some((*times.first()?, *times.last()?))
}

/// Waits for the unit's first beat on a machine since `after` and returns its time. A unit is active before it writes.
#[track_caller]
fn first_beat(machine: Machine<'_>, after: f64) -> f64 {
    wait_for("the unit's first beat", SOON, || ran(machine, after).is_some());
    ran(machine, after).expect("the beats stay").0
}

fn now() -> f64 {
    let uptime = std::fs::read_to_string("/proc/uptime").expect("the time since the start");
    uptime.split(' ').next().and_then(|word| word.parse().ok()).expect("a number")
}

fn is_active(machine: Machine<'_>) -> bool {
    machine.succeeds(&["systemctl", "is-active", "--quiet", "single"])
}

#[test]
fn a_unit_that_must_not_run_twice_ends_where_it_is_cut_off_before_it_starts_elsewhere() {
    let lab = Lab::up(3);
    let one = lab.machine(1);
    one.write("/root/single.service", SINGLE);
    one.ok(&["muster", "unit", "start", "/root/single.service"]);
    let home = lab.machines().find(|machine| is_active(*machine)).expect("it runs");
    let others: Vec<Machine<'_>> = lab.machines().filter(|machine| machine.name() != home.name()).collect();

    // An outage of some seconds, other hands at systemd, and an agent that is restarted stop nothing.
    let pid = home.ok(&["systemctl", "show", "-P", "MainPID", "single"]);
    home.cut();
    let began = Instant::now();
    sample_until("an outage of four seconds", SOON, || began.elapsed() > Duration::from_secs(4));
    home.heal();
    home.ok(&["systemctl", "daemon-reload"]);
    home.ok(&["systemctl", "daemon-reexec"]);
    home.ok(&["systemctl", "restart", "muster-agent"]);
    assert!(!home.succeeds(&["systemctl", "stop", "muster-guard"]), "nobody stops the guard by mistake");
    assert_eq!(home.ok(&["systemctl", "show", "-P", "MainPID", "single"]), pid);

    // Cut off for good; then the same with a guard that hangs while the machine is cut off.
    let cut = now();
    home.cut();
    // Whoever starts it by hand meanwhile does not get it before the store has agreed.
    sample_until("the unit to end", SOON, || !is_active(home));
    home.ok(&["systemctl", "start", "--no-block", "single"]);
    wait_for("the unit on another machine", SOON, || others.iter().any(|machine| is_active(*machine)));
    let second = *others.iter().find(|machine| is_active(**machine)).expect("it runs");
    let first = first_beat(second, cut);
    let (_, last) = ran(home, cut).expect("it has run here");
    assert!(last < first, "it has run twice from {first} to {last}, cut off at {cut}");
    assert!(first - cut < 45.0, "it took {} s", first - cut);
    assert!(!is_active(home));
    home.heal();
    wait_for("the machine", SOON, || one.sees(&home.name()));

    let (cut, guard) = (now(), second.ok(&["systemctl", "show", "-P", "MainPID", "muster-guard"]));
    second.ok(&["kill", "-STOP", &guard]);
    second.cut();
    let rest = || lab.machines().filter(|machine| machine.name() != second.name());
    wait_for("the unit on a third machine", SOON, || rest().any(|machine| is_active(machine)));
    let third = rest().find(|machine| is_active(*machine)).expect("it runs");
    let first = first_beat(third, cut);
    let (_, last) = ran(second, cut).expect("it has run here");
    assert!(last < first, "it has run twice from {first} to {last}, cut off at {cut}");
    second.heal();
    wait_for("the machine", SOON, || one.sees(&second.name()));

    // Moved on purpose it stops before it starts.
    let moved = now();
    let name = third.name();
    one.ok(&["muster", "machine", "drain", &name]);
    let fourth = lab.machines().find(|machine| is_active(*machine)).expect("it runs");
    assert_ne!(fourth.name(), name);
    let (first, (_, last)) = (first_beat(fourth, moved), ran(third, moved).unwrap_or((0.0, 0.0)));
    assert!(last < first, "it has run twice from {first} to {last}, moved at {moved}");
    one.ok(&["muster", "unit", "destroy", "single"]);
    wait_for("the guard to be gone with the last unit", SOON, || {
        !fourth.succeeds(&["systemctl", "is-active", "--quiet", "muster-guard"])
    });
}

/// Such as a service that asks for more time, or a drop-in that grants it: others know of neither.
#[test]
fn nothing_outlives_its_guard_for_longer_than_others_wait() {
    let lab = Lab::up(3);
    let [one, two, three] = [1, 2, 3].map(|number| lab.machine(number));
    let deaf = |name: &str, more: &str| {
        let beat = format!("read now rest </proc/uptime; echo $now >>/root/{name}; sleep 0.1");
        format!(
            "[Service]\nExecStart=/bin/sh -c 'trap \"\" TERM ABRT; while :; do {beat}; done'\n{more}\n[X-Muster]\nOnPartition=stop"
        )
    };
    let more = "TimeoutStopSec=1\nTimeoutStopFailureMode=abort\nTimeoutAbortSec=10min";
    one.write("/root/abort.service", &deaf("abort", more));
    one.write("/root/drop.service", &deaf("drop", "TimeoutStopSec=1"));
    two.ok(&["mkdir", "-p", "/etc/systemd/system/drop.service.d"]);
    two.write("/etc/systemd/system/drop.service.d/own.conf", "[Service]\nTimeoutStopSec=10min");
    wait_for("all machines", SOON, || ["m1", "m2", "m3"].iter().all(|name| one.sees(name)));
    one.ok(&["muster", "machine", "cordon", "m1", "m3"]);
    one.ok(&["muster", "unit", "start", "/root/abort.service", "/root/drop.service"]);
    one.ok(&["muster", "machine", "uncordon", "m3"]);
    let cut = now();
    two.cut();
    for unit in ["abort", "drop"] {
        wait_for("the unit elsewhere", SOON, || beats(three, unit, cut).is_some());
        let (first, _) = beats(three, unit, cut).expect("it has run there");
        let (_, last) = beats(two, unit, cut).expect("it has run here");
        assert!(last < first, "{unit} has run twice from {first} to {last}, cut off at {cut}");
    }
    two.heal();
    wait_for("the machine", SOON, || one.sees("m2"));

    // Nor does anything on a machine that is taken out and does not hear of it.
    let removed = now();
    one.ok(&["muster", "machine", "remove", "m3"]);
    wait_for("the unit elsewhere", SOON, || beats(two, "abort", removed).is_some());
    let (first, _) = beats(two, "abort", removed).expect("it has run there");
    let (_, last) = beats(three, "abort", removed).expect("it has run here");
    assert!(last < first, "it has run twice from {first} to {last}, removed at {removed}");
}

/// Something that may befall a machine.
#[derive(Clone, Copy, Debug)]
enum Fault {
    Cut,
    Kill,
    Stop(&'static str),
    End(&'static str),
    Systemctl(&'static str),
    Drain,
}

const FAULTS: [Fault; 11] = [
    Fault::Cut,
    Fault::Cut,
    Fault::Kill,
    Fault::Stop("muster-guard"),
    Fault::Stop("muster-agent"),
    Fault::End("muster-guard"),
    Fault::End("muster-agent"),
    Fault::End("muster-store"),
    Fault::Systemctl("daemon-reload"),
    Fault::Systemctl("daemon-reexec"),
    Fault::Drain,
];

impl Fault {
    fn strike(self, machine: Machine<'_>) {
        // A machine that is down or cut off may not do it, which is as good.
        match self {
            Self::Cut => machine.cut(),
            Self::Kill => machine.kill(),
            Self::Stop(unit) => {
                drop(machine.run(&["systemctl", "kill", "--kill-who=main", "-s", "STOP", unit]))
            }
            Self::End(unit) => drop(machine.run(&["systemctl", "kill", "-s", "KILL", unit])),
            Self::Systemctl(verb) => drop(machine.run(&["systemctl", verb])),
            Self::Drain => drop(machine.run(&[
                "timeout",
                "5",
                "muster",
                "machine",
                "drain",
                "--no-block",
                &machine.name(),
            ])),
        }
    }

    fn pass(self, machine: Machine<'_>) {
        match self {
            Self::Cut => machine.heal(),
            Self::Kill => machine.start(),
            Self::Stop(unit) => {
                drop(machine.run(&["systemctl", "kill", "--kill-who=main", "-s", "CONT", unit]))
            }
            Self::End(_) | Self::Systemctl(_) => {}
            Self::Drain => wait_for("the end of the drain", SOON * 2, || {
                machine.succeeds(&["timeout", "5", "muster", "machine", "undrain", &machine.name()])
            }),
        }
    }
}

/// Random faults, one or two at a time, on the machine that runs the unit. `MUSTER_TEST_ROUNDS` says how many, `MUSTER_TEST_SEED` which.
#[test]
fn whatever_befalls_its_machine_a_unit_never_runs_twice() {
    let number = |name: &str| std::env::var(name).ok().and_then(|value| value.parse::<u64>().ok());
    let rounds = number("MUSTER_TEST_ROUNDS").unwrap_or(2);
    let seed = number("MUSTER_TEST_SEED").unwrap_or_else(|| u64::from(std::process::id()));
    let mut chance = Chance::new(seed, 0);
    let lab = Lab::up(3);
    // Each run says when it began, and that it is there.
    let text = SINGLE
        .replace("'while :;", "'read run rest </proc/uptime; while :;")
        .replace("echo $now", "echo $run $now");
    lab.machine(1).write("/root/single.service", &text);
    lab.machine(1).ok(&["muster", "unit", "start", "/root/single.service"]);
    for round in 1..=rounds {
        wait_for("the unit to run", SOON * 2, || lab.machines().any(is_active));
        let home = lab.machines().find(|machine| is_active(*machine)).unwrap_or(lab.machine(1));
        let count = 1 + chance.below(2);
        let faults: Vec<Fault> = (0..count).map(|_| FAULTS[chance.below(FAULTS.len())]).collect();
        let time = Duration::from_millis(500 * chance.below(70) as u64);
        println!("MUSTER_TEST_SEED={seed}, round {round}: {faults:?} on {} for {time:?}", home.name());
        let began = Instant::now();
        faults.iter().for_each(|fault| fault.strike(home));
        sample_until("the faults to last", SOON, || began.elapsed() >= time);
        // What is down hears of nothing before it is up.
        faults.iter().filter(|fault| matches!(fault, Fault::Kill)).take(1).for_each(|fault| fault.pass(home));
        if faults.iter().any(|fault| matches!(fault, Fault::Kill)) {
            // It would wait for its network.
            home.heal();
            home.wait_until_booted(None);
        }
        let is_drain = |fault: &&Fault| matches!(fault, Fault::Drain);
        let rest = || faults.iter().filter(|fault| !matches!(fault, Fault::Kill));
        // Nor does the end of a drain get through while the machine is cut off.
        rest().filter(|fault| !is_drain(fault)).for_each(|fault| fault.pass(home));
        rest().filter(is_drain).for_each(|fault| fault.pass(home));
        let runs = runs(&lab);
        for ((one, from, to), (other, next, _)) in runs.iter().zip(runs.iter().skip(1)) {
            assert!(
                next > to,
                "MUSTER_TEST_SEED={seed}: on {one} from {from} to {to}, on {other} from {next}"
            );
        }
    }
    wait_for("the unit to run", SOON * 2, || lab.machines().any(is_active));
    println!("{rounds} rounds, {} runs, never two at a time", runs(&lab).len());
}

/// Every run of the unit in the order of their beginnings: the machine, and the first and last time that it was there.
fn runs(lab: &Lab) -> Vec<(String, f64, f64)> {
    let mut runs = Vec::new();
    for machine in lab.machines() {
        let beats = machine.ok(&["sh", "-c", "cat /root/beats 2>/dev/null || true"]);
        let mut ends: BTreeMap<&str, f64> = BTreeMap::new();
        for (run, now) in beats.lines().filter_map(|line| line.split_once(' ')) {
            // A line that a power failure has cut off says nothing.
            let Ok(now) = now.parse::<f64>() else { continue };
            let end = ends.entry(run).or_insert(now);
            *end = end.max(now);
        }
        runs.extend(
            ends.iter().filter_map(|(run, end)| Some((machine.name(), run.parse::<f64>().ok()?, *end))),
        );
    }
    runs.sort_by(|one, other| one.1.total_cmp(&other.1));
    runs
}

#[test]
fn what_could_not_be_kept_is_refused() {
    let lab = Lab::up(1);
    let machine = lab.machine(1);
    machine.write("/root/a.service", "[Service]\nExecStart=/bin/true\n[X-Muster]\nOnPartition=stop");
    let refused = machine.run(&["muster", "unit", "start", "/root/a.service"]);
    let said = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(!refused.status.success() && said.contains("requires TimeoutStopSec="), "{said}");
}
