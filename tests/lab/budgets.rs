//! One budget for all that takes things away: reboots, drained machines and units that people stop, all at once and at random.

use crate::common;

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use common::lab::{Lab, Machine, SAMPLE_INTERVAL, wait_for};
use serde_json::Value;

const SOON: Duration = Duration::from_secs(90);
/// How long a round may take: three machines, one after the other.
const ROUND: Duration = Duration::from_secs(300);
const DB: &str =
    "[Service]\nExecStart=/bin/sleep infinity\nExecStartPre=/bin/sleep 0.3\n[X-Muster]\nBudget=db\n";
const UNITS: [&str; 3] = ["db@1.service", "db@2.service", "db@3.service"];

fn budget(machine: Machine<'_>) -> Value {
    let said = machine.run(&["muster", "-o", "json", "budget", "ls"]).stdout;
    serde_json::from_slice::<Value>(&said).unwrap_or_default()[0].take()
}

fn count(value: &Value) -> usize {
    value.as_array().map_or(usize::MAX, Vec::len)
}

/// Which of the units run nowhere.
fn away(lab: &Lab) -> Vec<&'static str> {
    let query = [&["systemctl", "is-active"], &UNITS[..]].concat();
    let states: Vec<String> =
        lab.machines().map(|machine| String::from_utf8_lossy(&machine.run(&query).stdout).into()).collect();
    let runs = |index: usize| states.iter().any(|lines| lines.lines().nth(index) == Some("active"));
    (0..UNITS.len()).filter(|index| !runs(*index)).map(|index| UNITS[index]).collect()
}

#[test]
fn reboots_drains_and_people_together_never_take_more_than_the_budget_allows() {
    let rounds: usize =
        std::env::var("MUSTER_TEST_TIMES").ok().and_then(|text| text.parse().ok()).unwrap_or(1);
    let mut seed: usize =
        std::env::var("MUSTER_TEST_SEED").ok().and_then(|text| text.parse().ok()).unwrap_or(1);
    let lab = Lab::up(3);
    let one = lab.machine(1);
    one.write("/root/db@.service", DB);
    one.ok(&["muster", "unit", "start", "/root/db@{1..3}.service"]);
    let set = one.ok(&["muster", "budget", "set", "db", "--max-unavailable", "1"]);
    assert_eq!(set, "db: at most 1 of 3 may be unavailable");

    let first = one.ok(&["muster", "unit", "stop", UNITS[0]]);
    assert!(first.contains("inactive"), "{first}");
    let refused = one.run(&["muster", "unit", "stop", UNITS[1]]);
    let said = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(
        refused.status.code() == Some(1)
            && said.contains("at most 1 of 3 may be unavailable, currently unavailable: db@1.service"),
        "{said}"
    );
    one.ok(&["muster", "unit", "start", UNITS[0]]);

    for round in 1..=rounds {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        let chance = seed >> 33;
        let (drained, stopped) = (2 + chance % 2, UNITS[chance / 2 % 3]);
        let rebooted = 2 + (drained + 1) % 2;
        println!("round {round}: m{drained} is drained, m{rebooted} reboots, {stopped} is stopped");
        let over = AtomicBool::new(false);
        let began = Instant::now();
        let most = thread::scope(|scope| {
            let watching = scope.spawn(|| {
                let mut most = Vec::new();
                while !over.load(Ordering::Relaxed) {
                    let now = away(&lab);
                    // One may be on its way from a machine that was asked already to one that was not yet.
                    let sure = if now.len() > 1 {
                        away(&lab).into_iter().filter(|u| now.contains(u)).collect()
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
            let draining = scope.spawn(|| {
                let name = format!("m{drained}");
                // A unit that is stopped on its way is told of as one that does not run.
                let drained = one.run(&["muster", "machine", "drain", "--wait", "4m", &name]);
                let said = String::from_utf8_lossy(&drained.stderr).into_owned();
                assert!(drained.status.success() || said.contains("is drained"), "{said}");
                one.ok(&["muster", "machine", "undrain", &name]);
            });
            let rebooting = scope.spawn(|| {
                let name = format!("m{rebooted}");
                one.ok(&["muster", "reboot", "request", "--machine", &name, "--reason", "round", "--wait"]);
            });
            let stopping = scope.spawn(|| {
                wait_for("room in the budget", ROUND, || one.succeeds(&["muster", "unit", "stop", stopped]));
                one.ok(&["muster", "unit", "start", "--wait", "2m", stopped]);
            });
            let done = [draining, rebooting, stopping].map(|work| work.join());
            // Whatever has come of it: who watches would do so for ever.
            over.store(true, Ordering::Relaxed);
            done.into_iter().for_each(|work| work.expect("it is done"));
            watching.join().expect("no panic")
        });
        assert!(most.len() <= 1, "away at one time: {most:?}");
        wait_for("all slots to be given back", SOON, || {
            let now = budget(one);
            count(&now["budget"]["holders"]) == usize::MAX && count(&now["away"]) == 0
        });
        println!("  done after {:.1?}", began.elapsed());
        if round < rounds {
            one.ok(&["muster", "unit", "rebalance", "--wait", "3m"]);
        }
    }
}
