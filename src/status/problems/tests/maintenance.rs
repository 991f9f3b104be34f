//! Tests of problems during reboots, installations and drains.

use muster_heartbeat::expected::{ExpectationState, ExpectationStatus};
use muster_model::records::adoption::{AdoptedUnit, AdoptedUnitReport};

use super::*;

const STATE: &str = "machines/m1/units/a.service";
const REBOOT: &str = "reboot/default/holders/m1";

fn reboot(phase: &str) -> Value {
    json!({"since": TIME, "boot_id": "b", "reason": "", "phase": phase, "preparation_started_at": TIME})
}

#[test]
fn planned_work_excuses_a_stopped_unit_for_ten_minutes_and_a_broken_one_never() {
    for (state, is_planned) in [
        (json!({"active": "inactive"}), true),
        (json!({"active": "failed"}), false),
        (json!({"failing_check": {"error": "e", "since": TIME}}), false),
        (json!({"crash_loop": {"restarts": 6, "last_exit": "e", "since": TIME}}), false),
    ] {
        for phase in ["draining", "checking"] {
            let mut view = view(json!({STATE: state, REBOOT: reboot(phase)}));
            let report = AdoptedUnitReport {
                state: serde_json::from_value(records(json!({STATE: state}))[STATE].clone()).unwrap(),
                healthy: false,
                agent_since: TIME.into(),
                disabled: false,
                port_closed: false,
            };
            let (unit, machine) = ("dns.service".parse().unwrap(), "m1".parse().unwrap());
            view.adopted.push(AdoptedUnit { unit, machine, record: None, report: Some(report) });
            let planned = |seconds| {
                Vec::from_iter(problems(&view, &store(&[true]), seconds).iter().map(Problem::is_planned))
            };
            assert_eq!([planned(600), planned(601)], [[is_planned; 2], [false; 2]], "{phase} {state}");
        }
    }
}

#[test]
fn an_overdue_heartbeat_has_the_absence_of_its_sender_as_its_cause() {
    let expectation = json!({"every_seconds": 60, "grace_seconds": 1, "min": 1, "since": TIME});
    let status = ExpectationStatus {
        name: "a".parse().unwrap(),
        expectation: serde_json::from_value(expectation).unwrap(),
        state: ExpectationState::Overdue,
        instances: 0,
        live_instances: 0,
        last: None,
        failures: Vec::new(),
        machines: Default::default(),
        surplus_machines: 0,
        good_beats: Vec::new(),
        timer_started: None,
        overdue: None,
    };
    for (mut changes, expected) in [
        (json!({}), (false, false)),
        (json!({"machines/m1/info": null}), (true, false)),
        (json!({"machines/m1/info": null, REBOOT: reboot("leaving")}), (true, true)),
        (json!({REBOOT: reboot("checking")}), (true, true)),
    ] {
        changes["assignments/m1/a.service"] =
            json!({"hash": "h", "desired": "launched", "generation": 1, "request": 1});
        let problem = monitoring::overdue_problem(&view(changes), &status, None, after(0));
        assert_eq!((problem.cause.is_some(), problem.is_planned()), expected);
    }
}

#[test]
fn a_failed_pre_reboot_hook_is_a_problem_through_the_next_attempt() {
    for (phase, is_blocked) in [("waiting-for-lock", true), ("draining", true), ("checking", false)] {
        let mut record = reboot(phase);
        record["pre_hook_failure"] = "10-flush exited with status 1".into();
        let reboots = serde_json::from_value(json!({"m1": [record, 1]})).unwrap();
        let (name, semaphore, requests, handled, present) = Default::default();
        let group = RebootGroupStatus::new(&name, &semaphore, &reboots, &requests, &handled, &present);
        let problems = reboots::reboot_problems(&group, &view(json!({REBOOT: record})), after(0));
        assert_eq!(
            problems.first().map(|problem| problem.text.as_str()),
            is_blocked.then_some("the reboot of one is blocked: 10-flush exited with status 1")
        );
    }
}

#[test]
fn a_unit_that_runs_without_a_placement_is_pending_unless_it_is_current_and_only_drained() {
    for (is_drained, cordoned, hash, ending) in [
        (false, json!([]), "h", Some("")),
        (false, json!(["m1"]), "h", Some("")),
        (true, json!([]), "h", Some("")),
        (true, json!(["m1"]), "h", None),
        (true, json!(["m1"]), "old", Some(" with an outdated file or secret")),
    ] {
        let view = view(json!({
            STATE: {"hash": hash},
            "settings/m1": {"drain": is_drained},
            "schedule/a.service": {"machine": null, "reason": "no room", "cause": "other", "cordoned": cordoned},
            "assignments/m1/a.service": {"hash": hash, "desired": "launched", "generation": 1, "request": 1},
        }));
        let text =
            ending.map(|ending| format!("a.service is pending: no room; it still runs on one{ending}"));
        assert_eq!(texts(&view), Vec::from_iter(text));
    }
}
