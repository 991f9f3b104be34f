//! Records that are written again, and events that repeat.

use serde_json::json;

use super::{PLACED_CAUSE, Scenario, WEB, id};
use crate::fold::fold_repeats;

impl Scenario {
    /// Reports a state of `web.service` on m2 with events of the given kinds, which have happened at `second`.
    fn report_events(&mut self, active: &str, second: u8, kinds: &[&str]) -> &mut Self {
        let event = |kind| json!({"kind": kind, "time": format!("1970-01-01T00:00:{second:02}Z")});
        let events: Vec<_> = kinds.iter().map(event).collect();
        self.report_unit_state(WEB, "m2", json!({"active": active, "events": events}))
    }

    fn count(&self, text: &str) -> usize {
        self.events().iter().filter(|event| event.text.contains(text)).count()
    }
}

#[test]
fn an_old_state_of_release_0_2_is_no_start() {
    let mut scenario = Scenario::with_running_unit();
    let state = json!({"active": "active", "since": "1970-01-01T00:00:01Z"});
    scenario.expire_machine("m2").boot("m2").report_unit_state(WEB, "m2", state);
    assert_eq!((scenario.count("started on"), scenario.count("still runs on m2")), (1, 1));
    assert_eq!(scenario.explain_lines(WEB)[..2], ["web.service runs on m2", PLACED_CAUSE]);
    scenario.crash(WEB, "m2", 1).report_unit_state(
        WEB,
        "m2",
        json!({"active": "inactive", "finished": true}),
    );
    assert_eq!(scenario.count("finished"), 0, "the failure was only reset");
}

#[test]
fn an_event_that_is_sent_again_appears_once() {
    let mut scenario = Scenario::with_running_unit();
    scenario.report_events("failed", 7, &["failed"]).expire_machine("m2").boot("m2");
    scenario.report_events("active", 7, &["failed", "restarted", "of-a-later-release"]);
    assert_eq!((scenario.count("failed"), scenario.count("restarted")), (1, 1));
}

#[test]
fn a_request_explains_only_the_first_run() {
    let mut scenario = Scenario::with_running_unit();
    let request = json!({"hash": "a", "desired": "launched", "generation": 9, "run_now": 9});
    scenario.set_as("bob", "units/web.service", request).report_events("failed", 8, &["starting", "failed"]);
    assert_eq!(scenario.explain_lines(WEB)[2], "web.service was told to run now, asked for by bob");
    assert!(
        !scenario
            .report_events("failed", 9, &["starting", "failed"])
            .explain_lines(WEB)
            .concat()
            .contains("bob")
    );
    let placement = json!({"machine": id("m2"), "job": {"current": {"number": 3, "machine": id("m2")}}});
    scenario.set("schedule/web.service", placement).report_events("failed", 11, &["starting", "failed"]);
    assert_eq!(scenario.explain_lines(WEB)[2], "web.service is due on m2: its schedule says so");
}

#[test]
fn a_failing_check_counts_after_the_start_period() {
    let mut scenario = Scenario::with_running_unit();
    for (starting, error) in [(true, "refused"), (false, "status 503"), (false, "status 500")] {
        let check = json!({"starting": starting, "error": error});
        scenario.report_unit_state(
            WEB,
            "m2",
            json!({"active": "active", "failing_check": check, "events": []}),
        );
    }
    assert_eq!(
        scenario.explain_lines(WEB),
        ["web.service is unhealthy on m2", "its health check failed: status 503"]
    );
    scenario.report_events("active", 0, &[]);
    assert_eq!((scenario.count("unhealthy"), scenario.count("healthy again")), (1, 1));
}

#[test]
fn repeats_fold_until_the_next_request() {
    let mut scenario = Scenario::default();
    for second in 0..6 {
        if second == 4 {
            scenario.remove("delete", "units/web.service");
        }
        scenario.report_events("failed", second, &["restarted", "failed"]);
    }
    let counts: Vec<_> =
        fold_repeats(scenario.events()).iter().map(|it| it.repeats.map_or(1, |it| it.count)).collect();
    assert_eq!(counts, [4, 4, 1, 1, 1, 1, 1]);
}

#[test]
fn a_new_version_of_a_secret_is_named_but_pruning_is_not() {
    let mut scenario = Scenario::with_running_unit();
    for versions in [json!({"1": {}, "2": {}}), json!({"2": {}}), json!({})] {
        scenario.set("settings/secrets/db", json!({"version": 2, "versions": versions}));
    }
    scenario.set("units/web.service", json!({"hash": "b", "options": {"secrets": {"db": 2}}}));
    for text in ["secret db got", "secret db was removed", "new unit file: version 2 of secret db"] {
        assert_eq!(scenario.count(text), 1, "{text}");
    }
}

#[test]
fn an_incomplete_registration_is_no_second_loss() {
    let mut scenario = Scenario::with_running_unit();
    scenario.expire_machine("m2").report_events("inactive", 0, &[]).expire_machine("m2");
    assert_eq!(scenario.count("became unreachable"), 1);
}

#[test]
fn a_crash_loop_is_the_state_while_it_lasts() {
    let mut scenario = Scenario::with_running_unit();
    let looping = json!({"active": "active", "crash_loop": {}, "events": []});
    scenario.crash(WEB, "m2", 3).start(WEB, "m2").report_unit_state(WEB, "m2", looping);
    assert_eq!(
        scenario.explain_lines(WEB)[..2],
        ["web.service is restarting on m2", "web.service failed on m2: exit status 3"]
    );
    assert_eq!(scenario.report_events("active", 0, &[]).explain_lines(WEB)[0], "web.service runs on m2");
}
