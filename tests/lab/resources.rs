//! Claims of CPU and memory: refusal, preemption and the numbers that `muster machine` shows.

use serde_json::Value;

use crate::common::TIMEOUT;
use crate::common::lab::{Lab, Machine, wait_for};

#[test]
fn claims_are_refused_or_preempt_when_the_machine_is_full() {
    let lab = Lab::up(1);
    let machine = lab.machine(1);
    let capacity = status(machine)["resources"]["allocatable"]["memory_bytes"].as_u64().expect("a capacity");
    // Two such claims do not fit.
    let claim = capacity / 5 * 3;
    step!(a_second_claim_is_refused_with_the_numbers(machine, claim));
    step!(a_budget_blocks_preemption(machine, claim));
    step!(the_victim_stops_first_and_returns_later(machine));
    step!(a_file_without_resource_options_starts_on_a_full_machine(machine, capacity));
}

fn status(machine: Machine<'_>) -> Value {
    let text = machine.ok(&["muster", "-o", "json", "machine", "status", "m1"]);
    serde_json::from_str::<Value>(&text).expect("JSON")[0].clone()
}

/// Writes a service, runs `muster unit start` with `flags`, checks the exit status and returns all output.
#[track_caller]
fn start(machine: Machine<'_>, code: i32, name: &str, lines: &str, flags: &[&str]) -> String {
    let path = format!("/root/{name}.service");
    machine.write(&path, &format!("[Service]\nExecStart=/bin/sleep infinity\n{lines}"));
    let output = machine.run(&[&["muster", "unit", "start", &path], flags].concat());
    assert_eq!(output.status.code(), Some(code), "{output:?}");
    String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into()
}

fn is_active(machine: Machine<'_>, unit: &str) -> bool {
    machine.succeeds(&["systemctl", "is-active", unit])
}

fn a_second_claim_is_refused_with_the_numbers(machine: Machine<'_>, claim: u64) {
    // The marker file outlives the stop request by two seconds.
    let marker = "ExecStartPre=/bin/touch /run/batch\nExecStopPost=/bin/sh -c 'sleep 2; rm /run/batch'";
    start(machine, 0, "batch", &format!("{marker}\n[X-Muster]\nMemory={claim}"), &[]);
    let error = start(machine, 1, "other", &format!("[X-Muster]\nMemory={claim}"), &[]);
    assert!(error.contains("needs Memory=") && error.contains("but m1 has only"), "{error}");
    machine.ok(&["muster", "unit", "destroy", "other"]);
    let status = status(machine);
    assert_eq!(status["claimed"]["memory_bytes"], claim);
    assert!(status["used"]["memory_bytes"].as_u64().is_some_and(|used| used > 0), "{status}");
    let list = machine.ok(&["muster", "machine", "ls", "-o", "wide"]);
    assert!(list.contains("CLAIMED") && list.matches(" CPU, ").count() == 3, "{list}");
}

fn a_budget_blocks_preemption(machine: Machine<'_>, claim: u64) {
    let check = "ExecStartPre=/bin/test ! -e /run/batch";
    let db = format!("{check}\n[X-Muster]\nMemory={claim}\nPriority=10\nPreempt=yes");
    let plan = start(machine, 2, "db", &db, &["--dry-run"]);
    assert!(
        plan.contains("batch.service: stopped (preempted on m1") && plan.contains("db.service: to m1"),
        "{plan}"
    );
    machine.ok(&["muster", "budget", "set", "batch", "--units", "batch*", "--max-unavailable", "0"]);
    let error = start(machine, 1, "db", &db, &[]);
    assert!(error.contains("cannot preempt: blocked by budget batch"), "{error}");
    assert!(is_active(machine, "batch"));
}

fn the_victim_stops_first_and_returns_later(machine: Machine<'_>) {
    machine.ok(&["muster", "budget", "set", "batch", "--units", "batch*", "--max-unavailable", "1"]);
    // db fails for good if it starts while the marker file of batch exists.
    wait_for("db to start", TIMEOUT, || is_active(machine, "db"));
    assert!(!is_active(machine, "batch"));
    let list = machine.ok(&["muster", "unit", "ls", "-o", "wide", "batch"]);
    assert!(list.contains("preempted on m1 by db.service"), "{list}");
    machine.ok(&["muster", "unit", "destroy", "db"]);
    wait_for("batch to return", TIMEOUT, || is_active(machine, "batch"));
}

fn a_file_without_resource_options_starts_on_a_full_machine(machine: Machine<'_>, capacity: u64) {
    start(machine, 0, "plain", &format!("MemoryMax={capacity}"), &[]);
    let text = machine.ok(&["muster", "machine", "status", "m1"]);
    assert!(text.contains("(more than the capacity)") && is_active(machine, "batch"), "{text}");
}
