//! The problems that records and members give rise to.

mod events;
mod maintenance;

use serde_json::{Value, json};

use muster_cluster::Snapshot;
use muster_model::options::failure::FailureHistory;
use muster_model::records::reboot::RebootGroup;
use muster_reboot::policy::semaphore::RebootSemaphore;

use super::*;
use crate::unit_rows;

pub(super) const TIME: &str = "2026-01-31T12:00:00Z";

fn after(seconds: i64) -> Timestamp {
    TIME.parse::<Timestamp>().unwrap() + jiff::SignedDuration::from_secs(seconds)
}

/// Returns the records of a cluster in which `a.service` runs on `m1`. Each change sets fields of a record; null removes the record.
pub(super) fn records(changes: Value) -> Value {
    let mut records = json!({
        "machines/m1/info": {"id": "m1", "hostname": "one", "boot_id": "b"},
        "units/a.service": {"hash": "h", "options": {}, "desired": "launched", "generation": 1},
        "schedule/a.service": {"machine": "m1", "generation": 1, "reason": "", "since": TIME},
        "machines/m1/units/a.service": {"load": "loaded", "active": "active", "sub": "running", "hash": "h", "generation": 1, "request": 1},
    });
    for (key, change) in changes.as_object().unwrap() {
        match change.as_object() {
            Some(fields) => fields.iter().for_each(|(name, value)| records[key][name] = value.clone()),
            None => drop(records.as_object_mut().unwrap().remove(key)),
        }
    }
    records
}

pub(super) fn view(changes: Value) -> ClusterView {
    let records = records(changes);
    let records = records.as_object().unwrap().iter();
    ClusterView::new(Snapshot::from_values(records.map(|(key, value)| (format!("/muster/{key}"), value))))
}

pub(super) fn store(reachable: &[bool]) -> StoreHealth {
    let member = |(name, is_reachable): (&str, &bool)| MemberHealth {
        id: name.into(),
        name: name.into(),
        is_voter: true,
        is_reachable: *is_reachable,
        ..MemberHealth::default()
    };
    let members = ["one", "two", "three", "four", "five"].into_iter().zip(reachable).map(member).collect();
    StoreHealth { members, ..StoreHealth::default() }
}

pub(super) fn problems(view: &ClusterView, store: &StoreHealth, seconds: i64) -> Vec<Problem> {
    list_problems(&ProblemSources { view: Some(view), store, reboots: &[] }, after(seconds))
}

fn texts(view: &ClusterView) -> Vec<String> {
    problems(view, &store(&[true]), 0).into_iter().map(|problem| problem.text).collect()
}

#[test]
fn a_unit_has_one_id_for_every_fault_and_its_row_agrees() {
    let check = |starting| json!({"error": "http://h/: status 503", "since": TIME, "starting": starting});
    let crashes = json!({"restarts": 6, "last_exit": "exit status 3", "since": TIME});
    for (state, word, text) in [
        (json!({}), "active", None),
        (json!({"failing_check": check(true)}), "starting", None),
        (
            json!({"failing_check": check(false)}),
            "unhealthy",
            Some("is unhealthy on one: check http://h/: status 503"),
        ),
        (json!({"lost": TIME}), "unhealthy", Some("is unhealthy on one: its heartbeat is lost")),
        (
            json!({"crash_loop": crashes}),
            "restarting",
            Some("is restarting on one: 6 restarts, last: exit status 3"),
        ),
        (
            json!({"active": "failed", "result": "signal", "exit": 9}),
            "failed",
            Some("has failed on one: killed by signal 9"),
        ),
        (
            json!({"problem": "reload failed"}),
            "active",
            Some("runs on one, but its last change cannot be applied: reload failed"),
        ),
        (json!({"active": "inactive"}), "inactive", Some("has failed on one: exited or stopped by hand")),
    ] {
        let view = view(json!({"machines/m1/units/a.service": state}));
        assert_eq!(texts(&view), Vec::from_iter(text.map(|text| format!("a.service {text}"))));
        assert!(problems(&view, &store(&[]), 0).iter().all(|problem| problem.id == "unit/a.service"));
        let row = &unit_rows(&view, false)[0];
        assert_eq!((row.state_word(), row.needs_attention(&view)), (word, text.is_some()));
    }
}

#[test]
fn a_unit_that_was_stopped_with_its_dependency_waits_for_it() {
    let note = "stopped until b.service runs again";
    let broken = Some(ProblemSubject::Unit("b.service".parse().unwrap()));
    for (desired, active, command, cause) in [
        ("loaded", "inactive", "muster unit start b.service", None),
        ("launched", "failed", "muster unit status a.service", broken),
    ] {
        let view = view(json!({
            "units/b.service": {"hash": "h", "options": {}, "desired": desired, "generation": 1},
            "schedule/b.service": {"machine": "m1", "generation": 1, "reason": "", "since": TIME},
            "machines/m1/units/a.service": {"active": "inactive", "request": 0, "problem": note, "stopped_with": ["b.service"]},
            "machines/m1/units/b.service": {"load": "loaded", "active": active, "sub": "", "hash": "h", "generation": 1, "request": 1},
        }));
        let problems = problems(&view, &store(&[true]), 0);
        let problem = problems.iter().find(|it| it.id == "unit/a.service").unwrap();
        assert_eq!(problem.text, format!("a.service is waiting on one: {note}"));
        assert_eq!((problem.command.as_str(), &problem.cause), (command, &cause));
    }
}

#[test]
fn a_wait_that_comes_from_an_intended_wait_is_intended() {
    let unit = json!({"hash": "h", "options": {"conditions": {}}, "desired": "launched", "generation": 1});
    let waiting = |condition: &str, kind: &str| {
        let wait = json!({"condition": condition, "reason": "r", "kind": kind, "since": TIME, "request": 1});
        json!({"machine": "m1", "generation": 1, "reason": "", "since": TIME, "conditions": {"stopped": true, "waits_for": wait}})
    };
    for (first, count) in [
        (waiting("key:/on", "idle"), 0),
        (waiting("unit:gone", "dependency"), 3),
        (waiting("unit:c.service", "dependency"), 3),
    ] {
        let view = view(json!({
            "units/a.service": unit, "units/b.service": unit, "units/c.service": unit, "machines/m1/units/a.service": null,
            "schedule/a.service": first,
            "schedule/b.service": waiting("unit:a.service", "dependency"),
            "schedule/c.service": waiting("unit:b.service", "dependency"),
        }));
        assert_eq!(problems(&view, &store(&[true]), 61).len(), count);
    }
}

#[test]
fn a_row_blames_no_user_for_a_pending_start_or_a_requirement() {
    let note = |changes| unit_rows(&view(changes), false).remove(0).note;
    let pending = json!({"schedule/a.service": {"generation": 2}, "machines/m1/units/a.service": {"active": "inactive"}});
    assert_eq!(note(pending), "about to start");
    for (active, expected) in [("active", "required by b.service"), ("inactive", "started by hand")] {
        let required = json!({
            "units/a.service": {"desired": "loaded"},
            "units/b.service": {"hash": "h", "options": {"ties": {"requires": ["a.service"]}}, "desired": "launched", "generation": 1},
            "machines/m1/units/b.service": {"load": "loaded", "active": active, "sub": "", "hash": "h", "generation": 1, "request": 1},
        });
        assert_eq!(note(required), expected);
    }
}

#[test]
fn a_lost_machine_is_the_cause_of_its_effects_and_a_reboot_excuses_them_for_a_while() {
    let reboot = json!({"since": TIME, "left": TIME, "boot_id": "b", "reason": "", "phase": "leaving"});
    for (reboot, seconds, is_planned) in
        [(&Value::Null, 0, false), (&reboot, 600, true), (&reboot, 601, false)]
    {
        let mut view = view(json!({
            "machines/m1/units/a.service": null,
            "schedule/a.service": {"machine": null, "reason": "no machine has role=db"},
            "assignments/m2/a.service": {"hash": "h", "desired": "launched", "generation": 1, "request": 1},
            "reboot/default/holders/m2": reboot,
        }));
        view.absent_machines.insert("m2".parse().unwrap(), Some("two".into()));
        let problems = problems(&view, &store(&[true, false, true]), seconds);
        let ids: BTreeSet<_> = problems.iter().map(|problem| problem.id.as_str()).collect();
        assert_eq!(ids, BTreeSet::from(["machine/m2", "member/two", "quorum-risk", "unit/a.service"]));
        for problem in &problems {
            assert_eq!(problem.first_cause(), &ProblemSubject::Machine("m2".parse().unwrap()), "{problem}");
            assert_eq!(problem.is_planned(), is_planned, "{problem}");
        }
    }
}

#[test]
fn a_drain_excuses_a_pending_job_until_a_run_is_late() {
    let view = view(json!({
        "machines/m1/units/a.service": null,
        "settings/m1": {"drain": true},
        "units/a.service": {"options": {"job": {"schedule": ["daily"]}}},
        "schedule/a.service": {"machine": null, "reason": "m1 is drained", "job": {"schedule": {"calendars": ["daily"], "next": TIME}}},
        "assignments/m1/a.service": {"hash": "h", "desired": "launched", "generation": 1, "request": 1},
    }));
    let planned =
        |seconds| Vec::from_iter(problems(&view, &store(&[true]), seconds).iter().map(Problem::is_planned));
    assert_eq!([planned(600), planned(601)], [[true], [false]]);
}

#[test]
fn a_run_that_holds_up_the_next_for_long_is_a_problem() {
    let start = json!({"number": 2, "machine": "m1", "hostname": "one", "started": TIME, "generation": 1, "request": 1, "hash": "h"});
    let is_problem = |earlier_seconds: u64, seconds| {
        let earlier = json!({"number": 1, "machine": "m1", "hostname": "one", "started": TIME, "seconds": earlier_seconds, "outcome": "succeeded"});
        let view = view(json!({
            "units/a.service": {"options": {"job": {"schedule": ["daily"]}}},
            "schedule/a.service": {"job": {"schedule": {"calendars": ["daily"], "next": TIME}, "current": start, "history": [earlier]}},
        }));
        problems(&view, &store(&[true]), seconds).iter().any(|problem| problem.text.contains("has not ended"))
    };
    assert_eq!([is_problem(5, 3600), is_problem(5, 3601), is_problem(2000, 3601)], [false, true, false]);
}

#[test]
fn a_timers_failed_run_is_a_problem_until_a_later_one_succeeds_on_any_machine() {
    let run = |seconds, failure: Option<&str>| json!({"service": "a.service", "ended": after(seconds).to_string(), "failure": failure});
    let texts = |service: &str, on_first: Value, on_second: Value| {
        let state = json!({"load": "loaded", "active": "active", "sub": "waiting", "hash": "h", "generation": 1, "request": 2});
        texts(&view(json!({
            "units/a.timer": {"hash": "h", "options": {"job": {"service": service}}, "desired": "launched", "generation": 2},
            "units/a.service": {"desired": "inactive"},
            "schedule/a.timer": {"machine": "m1", "generation": 1, "reason": "", "since": TIME},
            "machines/m1/units/a.timer": state,
            "machines/m1/units/a.service": {"active": "inactive", "sub": "dead"},
            "balance/reports/m1/runs/a.timer": on_first,
            "balance/reports/m2/runs/a.timer": on_second,
        })))
    };
    let failed = || run(2, Some("exit status 3"));
    assert_eq!(
        texts("a.service", run(1, None), failed()),
        ["a.service: the last run of a.service on m2 failed: exit status 3"]
    );
    assert!(texts("a.service", run(3, None), failed()).is_empty());
    let of_local_service = texts("local.service", Value::Null, failed());
    assert!(
        of_local_service.iter().any(|text| text.starts_with("a.timer: the last run")),
        "{of_local_service:?}"
    );
}

#[test]
fn the_quorum_is_at_risk_without_a_spare_voter() {
    let is_at_risk = |reachable: &[bool]| {
        problems(&view(json!({})), &store(reachable), 0).iter().any(|it| it.kind == ProblemKind::QuorumAtRisk)
    };
    assert!(is_at_risk(&[true, true]) && is_at_risk(&[true, true, true, false]));
    assert!(!is_at_risk(&[true]) && !is_at_risk(&[true; 3]) && !is_at_risk(&[true, true, true, true, false]));
}

#[test]
fn started_units_need_a_machine() {
    let view = view(
        json!({"machines/m1/info": null, "machines/m1/units/a.service": null, "schedule/a.service": null}),
    );
    assert_eq!(
        texts(&view),
        ["1 unit is started, but no machine runs an agent", "a.service is pending: no machine is present"]
    );
}

#[test]
fn a_reverted_update_is_a_problem_until_the_next_one() {
    for (id, count) in [(5, 1), (6, 0)] {
        let view = view(json!({
            "units/w@.service": {"hash": "h", "options": {"replicas": 1}, "desired": "launched", "generation": id, "update": {"id": id}},
            "schedule/updates/w@.service": {"target": 5, "stable": 1, "phase": "reverted", "failure": "it broke"},
        }));
        assert_eq!(
            texts(&view).iter().filter(|text| text.contains("failed and was reverted")).count(),
            count
        );
    }
}

#[test]
fn only_an_update_that_was_not_reverted_is_advised_a_rollback() {
    let previous = json!([{"id": 1, "hash": "old", "options": {}, "partition": "keep"}]);
    let history = json!([{"revision": 1, "hash": "old"}, {"revision": 2, "hash": "h"}]);
    // With the stable version 2, the update that has failed is itself a rollback.
    for (phase, stable, verb) in [
        ("failed", 1, "rollback"),
        ("failed", 2, "status"),
        ("reverting", 1, "status"),
        ("reverted", 1, "status"),
    ] {
        let view = view(json!({
            "units/a.service": {"generation": 1, "update": {"id": 2, "previous": previous}, "history": history},
            "schedule/updates/a.service": {"target": 2, "stable": stable, "phase": phase, "failure": "it broke"},
        }));
        assert_eq!(problems(&view, &store(&[true]), 0)[0].command, format!("muster unit {verb} a.service"));
    }
}

#[test]
fn a_unit_whose_home_is_lost_is_not_sent_away_from_it() {
    let view = view(json!({
        "units/a.service": {"options": {"sticky": true}},
        "schedule/a.service": {"machine": null, "reason": "waits for two, which has its data"},
        "schedule/homes/a.service": {"machine": "m2", "hostname": "two"},
        "machines/m1/units/a.service": null,
    }));
    assert_eq!(problems(&view, &store(&[true]), 0)[0].command, "muster unit status a.service");
}

#[test]
fn a_revert_has_failed_if_the_old_file_fails_too() {
    let view = view(json!({
        "units/a.service": {"update": {"id": 1}},
        "schedule/updates/a.service": {"target": 1, "stable": 0, "phase": "reverted", "failure": "it broke"},
        "machines/m1/units/a.service": {"active": "failed"},
    }));
    let problems = problems(&view, &store(&[true]), 0);
    let update = problems.iter().find(|it| it.kind == ProblemKind::UpdateFailed).unwrap();
    assert!(update.text.ends_with("failed too: a.service has failed"), "{}", update.text);
}

#[test]
fn a_certificate_is_overdue_in_its_last_quarter() {
    for (days, count) in [(7, 2), (8, 0)] {
        let until = after(days * 86_400 - 1);
        let admission = json!({"names": [], "machine": "m1", "since": TIME, "until": until.to_string()});
        let (view, mut store) =
            (view(json!({"certificates/admissions/0123456789abcdef": admission})), store(&[true]));
        store.members[0].certificate_validity = Some((0, until.as_second()));
        assert_eq!(problems(&view, &store, 0).len(), count);
    }
}

#[test]
fn an_ignored_request_and_a_stuck_machine_without_a_slot_are_problems() {
    let stuck = json!({"since": TIME, "boot_id": "b", "reason": "", "phase": "checking", "stuck": true, "took_lock": true});
    let view = view(json!({"reboot/default/holders/m1": stuck}));
    let reboots = serde_json::from_value(json!({"m1": [stuck, 1]})).unwrap();
    let requests = serde_json::from_value(json!({"m2": [{"since": TIME, "reason": ""}, 1]})).unwrap();
    let (handled, present) = Default::default();
    let group = RebootGroupStatus::new(
        &RebootGroup::default(),
        &RebootSemaphore::default(),
        &reboots,
        &requests,
        &handled,
        &present,
    );
    let kinds = |seconds| {
        Vec::from_iter(reboots::reboot_problems(&group, &view, after(seconds)).into_iter().map(|it| it.kind))
    };
    assert_eq!(kinds(9), [ProblemKind::RebootStuck]);
    assert_eq!(kinds(10), [ProblemKind::RebootStuck, ProblemKind::RebootRequestIgnored]);
}

#[test]
fn a_summary_counts_the_excess_of_each_kind() {
    let problem = |kind| Problem::new("id", kind, ProblemSubject::Cluster, "a\nb", "c");
    let lines = summarize(
        &[vec![problem(ProblemKind::UnitFailed); 50], vec![problem(ProblemKind::JobFailed)]].concat(),
    );
    assert_eq!(lines[5..], ["… and 45 more like this; run `muster status --all`", "a b; run `c`"]);
}

#[test]
fn without_the_ca_the_records_of_rebootd_reveal_a_lost_machine() {
    let info =
        |name: &str, has_agent: bool| json!({"hostname": name, "strategy": "off", "has_agent": has_agent});
    let view = view(
        json!({"reboot/db/members/m2": info("two", true), "reboot/db/members/m3": info("three", false)}),
    );
    assert_eq!(texts(&view), ["two is unreachable"]);
}

#[test]
fn a_new_placement_hides_a_stop_and_a_start_period_unless_a_failure_caused_it() {
    let failures = FailureHistory::default().with_failure_on(1, &"m2".parse().unwrap());
    let starting = json!({"generation": 2, "failing_check": {"error": "e", "since": TIME, "starting": true}});
    for state in [starting, json!({"active": "inactive"})] {
        for is_retry in [false, true] {
            let placement = json!({"generation": 2, "failures": failures, "retry": is_retry});
            let view = view(json!({"machines/m1/units/a.service": state, "schedule/a.service": placement}));
            assert_eq!(texts(&view).len(), usize::from(is_retry), "{state}");
        }
    }
}

#[test]
fn a_start_that_never_finishes_is_a_problem() {
    for (options, sub, expected) in [
        (json!({"heartbeat": true}), "start", [0, 1]),
        (json!({}), "start-pre", [0, 1]),
        (json!({}), "start", [0, 0]),
        (json!({"heartbeat": true, "start_period_seconds": 900}), "start", [0, 0]),
    ] {
        let state = json!({"active": "activating", "sub": sub, "since": TIME});
        let view =
            view(json!({"units/a.service": {"options": options}, "machines/m1/units/a.service": state}));
        assert_eq!(
            [600, 601].map(|seconds| problems(&view, &store(&[true]), seconds).len()),
            expected,
            "{options} {sub}"
        );
    }
}

#[test]
fn a_service_that_never_gets_ready_or_never_stops_is_a_problem() {
    for (active, sub, expected) in [
        ("activating", "start", [0, 1]),
        ("deactivating", "stop-post", [0, 1]),
        ("deactivating", "running", [0, 0]),
    ] {
        let state = json!({"active": active, "sub": sub, "since": TIME, "awaits_readiness": sub == "start"});
        let view = view(json!({"units/a.service": {}, "machines/m1/units/a.service": state}));
        assert_eq!(
            [600, 601].map(|seconds| problems(&view, &store(&[true]), seconds).len()),
            expected,
            "{sub}"
        );
    }
}

#[test]
fn daily_backups_are_missed_once_their_machine_has_left() {
    let run = json!({"service": "muster-backup.service", "ended": TIME});
    for (takers, count) in [(&["gone"][..], 1), (&["gone", "m1"], 0), (&[], 0)] {
        let runs =
            takers.iter().map(|id| (format!("balance/reports/{id}/runs/muster-backup.timer"), run.clone()));
        assert_eq!(problems(&view(runs.collect()), &store(&[true]), 0).len(), count, "{takers:?}");
    }
}

#[test]
fn a_reboot_that_outlasts_a_monthly_window_is_a_problem() {
    let record = json!({"since": TIME, "boot_id": "b", "reason": "", "phase": muster_model::records::reboot::RebootPhase::Draining});
    let view = view(json!({"reboot/default/holders/m1": record}));
    let reboots = serde_json::from_value(json!({"m1": [record, 1]})).unwrap();
    let (name, semaphore, requests, handled, present) = Default::default();
    let group = RebootGroupStatus::new(&name, &semaphore, &reboots, &requests, &handled, &present);
    assert_eq!(
        [35, 37].map(|days| reboots::reboot_problems(&group, &view, after(days * 86_400)).len()),
        [0, 1]
    );
}

#[test]
fn a_problem_escalates_as_its_unit_serves_less() {
    let states =
        [json!({"problem": "e"}), json!({"lost": TIME}), json!({"problem": "e", "active": "failed"})];
    let views = states.map(|state| view(json!({"machines/m1/units/a.service": state})));
    assert_eq!(views.map(|view| problems(&view, &store(&[true]), 0)[0].escalation), [0, 1, 2]);
}
