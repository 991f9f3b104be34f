//! Concurrent, randomly chosen reboots, drains and manual stops share one budget.

use crate::common;

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use common::TIMEOUT;
use common::lab::{Lab, Machine, SAMPLE_INTERVAL, wait_for};
use serde_json::Value;

/// Timeout for a round, in which three disruptions run in sequence.
const ROUND_TIMEOUT: Duration = Duration::from_secs(300);
const DB: &str =
    "[Service]\nExecStart=/bin/sleep infinity\nExecStartPre=/bin/sleep 0.3\n[X-Muster]\nBudget=db\n";
const UNITS: [&str; 3] = ["db@1.service", "db@2.service", "db@3.service"];

fn budget(machine: Machine<'_>) -> Value {
    let output = machine.run(&["muster", "-o", "json", "budget", "ls"]).stdout;
    serde_json::from_slice::<Value>(&output).unwrap_or_default()[0].take()
}

fn count(value: &Value) -> usize {
    value.as_array().map_or(usize::MAX, Vec::len)
}

/// Returns the units that are not active on any machine.
fn unavailable_units(lab: &Lab) -> Vec<&'static str> {
    let query = [&["systemctl", "is-active"], &UNITS[..]].concat();
    let states: Vec<String> =
        lab.machines().map(|machine| String::from_utf8_lossy(&machine.run(&query).stdout).into()).collect();
    let runs = |index: usize| states.iter().any(|lines| lines.lines().nth(index) == Some("active"));
    (0..UNITS.len()).filter(|index| !runs(*index)).map(|index| UNITS[index]).collect()
}

#[test]
fn concurrent_reboots_drains_and_stops_respect_budget() {
    let rounds: usize =
        std::env::var("MUSTER_TEST_TIMES").ok().and_then(|text| text.parse().ok()).unwrap_or(1);
    let mut seed: usize = crate::common::seed() as usize;
    let lab = Lab::up(3);
    let one = lab.machine(1);
    one.write("/root/db@.service", DB);
    one.ok(&["muster", "unit", "start", "/root/db@{1..3}.service"]);
    let set = one.ok(&["muster", "budget", "set", "db", "--max-unavailable", "1"]);
    assert_eq!(set, "db: at most 1 of 3 may be unavailable");

    let first = one.ok(&["muster", "unit", "stop", UNITS[0]]);
    assert!(first.contains("inactive"), "{first}");
    let refused = one.run(&["muster", "unit", "stop", UNITS[1]]);
    let output = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(
        refused.status.code() == Some(1)
            && output.contains("at most 1 of 3 may be unavailable, currently unavailable: db@1.service"),
        "{output}"
    );
    one.ok(&["muster", "unit", "start", UNITS[0]]);

    for round in 1..=rounds {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        let random = seed >> 33;
        let (drained, stopped) = (2 + random % 2, UNITS[random / 2 % 3]);
        let rebooted = 2 + (drained + 1) % 2;
        println!("round {round}: m{drained} is drained, m{rebooted} reboots, {stopped} is stopped");
        let finished = AtomicBool::new(false);
        let started = Instant::now();
        let peak = thread::scope(|scope| {
            let monitor = scope.spawn(|| {
                let mut peak = Vec::new();
                while !finished.load(Ordering::Relaxed) {
                    let now = unavailable_units(&lab);
                    // Check twice: a unit that moves between the queries of two machines can appear to be down.
                    let confirmed = if now.len() > 1 {
                        unavailable_units(&lab).into_iter().filter(|u| now.contains(u)).collect()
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
            let draining = scope.spawn(|| {
                let name = format!("m{drained}");
                // The drain can fail because a unit was stopped during its move.
                let drained = one.run(&["muster", "machine", "drain", "--wait", "4m", &name]);
                let output = String::from_utf8_lossy(&drained.stderr).into_owned();
                assert!(drained.status.success() || output.contains("is drained"), "{output}");
                one.ok(&["muster", "machine", "undrain", &name]);
            });
            let rebooting = scope.spawn(|| {
                let name = format!("m{rebooted}");
                one.ok(&["muster", "reboot", "request", "--machine", &name, "--reason", "round", "--wait"]);
            });
            let stopping = scope.spawn(|| {
                wait_for("room in the budget", ROUND_TIMEOUT, || {
                    one.succeeds(&["muster", "unit", "stop", stopped])
                });
                one.ok(&["muster", "unit", "start", "--wait", "2m", stopped]);
            });
            let done = [draining, rebooting, stopping].map(|work| work.join());
            // Stop the monitor before propagating a panic, or the scope would never end.
            finished.store(true, Ordering::Relaxed);
            done.into_iter().for_each(|work| work.expect("the worker succeeds"));
            monitor.join().expect("no panic")
        });
        assert!(peak.len() <= 1, "away at one time: {peak:?}");
        wait_for("all slots to be released", TIMEOUT, || {
            let now = budget(one);
            count(&now["budget"]["holders"]) == usize::MAX && count(&now["away"]) == 0
        });
        println!("  done after {:.1?}", started.elapsed());
        if round < rounds {
            one.ok(&["muster", "unit", "rebalance", "--wait", "3m"]);
        }
    }
}
