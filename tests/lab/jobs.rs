//! Scheduled jobs, and timers that bring their services.

use serde_json::Value;

use crate::common::TIMEOUT;
use crate::common::lab::{Lab, Machine, wait_for};

/// Counts its runs, waits while `/root/hold` exists, and exits with the status in `/root/status`.
const SCRIPT: &str = "printf x >>/root/runs; echo \"run $(wc -c </root/runs)\"\n\
                      while test -e /root/hold; do sleep 0.2; done; exit $(cat /root/status)\n";

#[test]
fn jobs_run_once_at_a_time_and_timers_bring_their_services() {
    let lab = Lab::up(2);
    let (one, two) = (lab.machine(1), lab.machine(2));
    for machine in lab.machines() {
        machine.write("/root/job.sh", SCRIPT);
        machine.write("/root/status", "0");
    }
    one.ok(&["muster", "machine", "cordon", "m2"]);
    step!(a_timer_loads_its_service_without_starting_it(one));
    step!(start_only_arms_the_schedule(one));
    step!(run_now_reports_the_result(one));
    step!(a_run_survives_an_agent_restart_and_a_drain_waits_for_it(one, two));
    step!(the_schedule_starts_runs(one, two));
    step!(the_moved_timer_starts_its_service(one, two));
}

fn start_job(one: Machine<'_>, schedule: &str) -> String {
    let text =
        format!("[Service]\nType=oneshot\nExecStart=/bin/sh /root/job.sh\n[X-Muster]\nSchedule={schedule}");
    one.write("/root/job.service", &text);
    one.ok(&["muster", "unit", "start", "--replace", "/root/job.service"])
}

fn runs(one: Machine<'_>) -> Value {
    serde_json::from_str(&one.ok(&["muster", "unit", "runs", "job", "-o", "json"])).expect("JSON")
}

fn run_count(machine: Machine<'_>) -> usize {
    machine.run(&["cat", "/root/runs"]).stdout.len()
}

fn a_timer_loads_its_service_without_starting_it(one: Machine<'_>) {
    one.write("/root/report.timer", "[Timer]\nOnCalendar=2199-01-01");
    one.write("/root/report.service", "[Service]\nType=oneshot\nExecStart=/bin/touch /root/reported");
    one.ok(&["muster", "unit", "start", "/root/report.timer"]);
    one.ok(&["systemctl", "is-active", "report.timer"]);
    assert!(!one.succeeds(&["test", "-e", "/root/reported"]));
}

fn start_only_arms_the_schedule(one: Machine<'_>) {
    start_job(one, "2198-01-01");
    let output = start_job(one, "2199-01-01");
    assert!(
        output.contains("scheduled on m1") && output.contains("next run 2199-01-01T00:00:00Z"),
        "{output}"
    );
    one.ok(&["muster", "unit", "status", "job"]);
    assert_eq!(run_count(one), 0);
}

fn run_now_reports_the_result(one: Machine<'_>) {
    one.write("/root/status", "7");
    let output = one.run(&["muster", "unit", "run-now", "job"]);
    assert_eq!(output.status.code(), Some(7), "{output:?}");
    assert!(one.ok(&["muster", "unit", "ls"]).contains("last run failed: exit status 7"));
    one.write("/root/status", "0");
    let output = one.ok(&["muster", "unit", "run-now", "job"]);
    assert!(output.contains("run 2 on m1") && output.contains("succeeded"), "{output}");
    assert!(!output.contains("run 1"), "the output of an earlier run is shown: {output}");
}

fn a_run_survives_an_agent_restart_and_a_drain_waits_for_it(one: Machine<'_>, two: Machine<'_>) {
    one.write("/root/hold", "");
    one.ok(&["muster", "unit", "run-now", "--no-block", "job"]);
    wait_for("the third run", TIMEOUT, || run_count(one) == 3);
    let output = one.run(&["muster", "unit", "run-now", "job"]);
    assert!(String::from_utf8_lossy(&output.stderr).contains("is already running"), "{output:?}");
    one.ok(&["systemctl", "restart", "muster-agent"]);
    start_job(one, "2197-01-01");
    // If the restart has interrupted the run, the drain must not overtake its repeat.
    wait_for("a run in progress", TIMEOUT, || runs(one)["current"].is_object());
    one.ok(&["muster", "machine", "uncordon", "m2"]);
    let mut drain = one.spawn(&["muster", "machine", "drain", "m1"]);
    wait_for("the timer to move", TIMEOUT, || two.succeeds(&["systemctl", "is-active", "report.timer"]));
    assert!(drain.try_wait().expect("check the drain").is_none(), "the drain did not wait for the run");
    one.ok(&["rm", "/root/hold"]);
    assert!(drain.wait().expect("wait for the drain").success());
    let runs = runs(one);
    // A very slow agent restart makes m1 absent, which interrupts the run and repeats it.
    if runs["runs"][2]["outcome"] != "interrupted" {
        assert_eq!(runs["runs"][2]["outcome"], "succeeded", "{runs}");
        assert_eq!((run_count(one), run_count(two)), (3, 0));
    }
}

fn the_schedule_starts_runs(one: Machine<'_>, two: Machine<'_>) {
    start_job(one, "*:*:0/3");
    wait_for("two scheduled runs on m2", TIMEOUT, || {
        let is_scheduled =
            |run: &&Value| run["hostname"] == "m2" && run["due"].is_string() && run["exit"] == 0;
        runs(one)["runs"].as_array().expect("a list of runs").iter().filter(is_scheduled).count() >= 2
    });
    assert!(run_count(two) >= 2);
    one.ok(&["muster", "unit", "stop", "job"]);
    assert_eq!(runs(one)["next"], Value::Null);
}

fn the_moved_timer_starts_its_service(one: Machine<'_>, two: Machine<'_>) {
    assert!(!two.succeeds(&["test", "-e", "/root/reported"]), "the move started the service");
    one.write("/root/report.timer", "[Timer]\nOnActiveSec=1\nAccuracySec=100ms");
    one.ok(&["muster", "unit", "start", "--replace", "/root/report.timer"]);
    wait_for("the timer's service", TIMEOUT, || two.succeeds(&["test", "-e", "/root/reported"]));
    one.ok(&["muster", "unit", "destroy", "report.timer"]);
    wait_for("the service to be unloaded", TIMEOUT, || {
        !two.succeeds(&["systemctl", "cat", "report.service"])
    });
}
