//! Incidents, written as the key changes that Muster's services make, with the explanations that they must get.

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde_json::{Value, json};

use muster_model::journal::{JournalChange, JournalEntry, JournalKeyChange};

use super::explain::explain;
use super::fetch_explanation::reconstruct_gap_changes;
use super::interpret::JournalInterpreter;
use super::{EventKind, ExplanationSubject, Severity, State, TimelineEvent};

mod repeated_reports;
mod scaling;

const WEB: &str = "web.service";

/// Returns the id of the machine with the host name `host`, such as `m2`.
fn id(host: &str) -> String {
    host[1..].repeat(32)
}

#[derive(Default)]
struct Scenario {
    keys: BTreeMap<String, String>,
    entries: Vec<JournalEntry>,
}

impl Scenario {
    /// Returns a scenario with three machines, in which the user ann has started `web.service` and it runs on m2.
    fn with_running_unit() -> Self {
        let mut scenario = Self::default();
        for host in ["m1", "m2", "m3"] {
            scenario.boot(host);
        }
        scenario
            .set_desired_state(WEB, "launched", "ann")
            .place(WEB, Some("m2"), "least loaded (0)")
            .start(WEB, "m2");
        scenario
    }

    fn push(&mut self, user: &str, change: JournalChange) -> &mut Self {
        let index = self.entries.len() as u64 + 1;
        let time = Timestamp::from_second(index.cast_signed()).unwrap();
        self.entries.push(JournalEntry { index, time, user: Some(user.into()), change });
        self
    }

    fn write(&mut self, user: &str, action: &str, key: String, value: Option<Value>) -> &mut Self {
        let value = value.map(|value| value.to_string());
        let prev_value = match &value {
            Some(value) => self.keys.insert(key.clone(), value.clone()),
            None => self.keys.remove(&key),
        };
        let below = |it: &String| it.starts_with(&format!("{key}/"));
        let removed: Vec<String> = self.keys.keys().filter(|it| below(it)).cloned().collect();
        self.keys.retain(|it, _| !below(it));
        let (action, dir, prev_index) = (action.into(), !removed.is_empty(), prev_value.as_ref().map(|_| 1));
        let change = JournalKeyChange {
            action,
            key,
            dir,
            value,
            prev_index,
            prev_value,
            removed,
            ..Default::default()
        };
        self.push(user, JournalChange::Key(change))
    }

    fn set_as(&mut self, user: &str, key: &str, mut value: Value) -> &mut Self {
        // An incomplete record would give the event of an invalid one.
        let required = match key.split('/').collect::<Vec<_>>()[..] {
            ["machines", id, "info"] => {
                json!({"id": id, "hostname": "", "boot_id": self.entries.len().to_string()})
            }
            ["machines", _, "units", _] => json!({"load": "loaded", "sub": "", "generation": 0}),
            ["units", _] => json!({"options": {}}),
            ["schedule", _] => json!({"generation": 0, "since": ""}),
            ["reboot", _, "holders", _] => {
                json!({"since": "2030-01-01T00:00:00Z", "boot_id": "", "reason": ""})
            }
            _ => json!({}),
        };
        for (name, default) in required.as_object().unwrap() {
            value.as_object_mut().unwrap().entry(name).or_insert(default.clone());
        }
        self.write(user, "set", format!("/muster/{key}"), Some(value))
    }

    fn set(&mut self, key: &str, value: Value) -> &mut Self {
        self.set_as("machine:1", key, value)
    }

    fn remove(&mut self, action: &str, key: &str) -> &mut Self {
        self.write("machine:1", action, format!("/muster/{key}"), None)
    }

    fn boot(&mut self, host: &str) -> &mut Self {
        self.set(&format!("machines/{}/info", id(host)), json!({"hostname": host}))
    }

    fn expire_machine(&mut self, host: &str) -> &mut Self {
        self.remove("expire", &format!("machines/{}", id(host)))
    }

    fn set_desired_state(&mut self, unit: &str, desired: &str, user: &str) -> &mut Self {
        let record = json!({"hash": "a", "desired": desired, "generation": self.entries.len()});
        self.set_as(user, &format!("units/{unit}"), record)
    }

    fn place(&mut self, unit: &str, host: Option<&str>, reason: &str) -> &mut Self {
        self.set(&format!("schedule/{unit}"), json!({"machine": host.map(id), "reason": reason}))
    }

    fn report_unit_state(&mut self, unit: &str, host: &str, state: Value) -> &mut Self {
        self.set(&format!("machines/{}/units/{unit}", id(host)), state)
    }

    fn start(&mut self, unit: &str, host: &str) -> &mut Self {
        self.report_unit_state(
            unit,
            host,
            json!({"active": "active", "result": "success", "main_pid": self.entries.len()}),
        )
    }

    fn crash(&mut self, unit: &str, host: &str, status: u8) -> &mut Self {
        self.report_unit_state(unit, host, json!({"active": "failed", "result": "exit-code", "exit": status}))
    }

    fn stop(&mut self, unit: &str, host: &str) -> &mut Self {
        self.remove("delete", &format!("machines/{}/units/{unit}", id(host)))
    }

    fn set_machine_settings(&mut self, host: &str, settings: Value) -> &mut Self {
        self.set_as("bob", &format!("settings/{}", id(host)), settings)
    }

    fn reboot_phase(&mut self, host: &str, phase: &str) -> &mut Self {
        self.set(
            &format!("reboot/default/holders/{}", id(host)),
            json!({"phase": phase, "reason": "new kernel"}),
        )
    }

    fn begin_reboot(&mut self, host: &str) -> &mut Self {
        self.set_as("ann", &format!("reboot/default/requests/{}", id(host)), json!({"reason": "new kernel"}));
        self.reboot_phase(host, "waiting-for-lock");
        let semaphore = "/coreos.com/updateengine/rebootlock/semaphore".into();
        self.write("machine:2", "set", semaphore, Some(json!({"max": 1, "holders": [id(host)]})));
        self.reboot_phase(host, "leaving")
    }

    fn events(&self) -> Vec<TimelineEvent> {
        let mut interpreter = JournalInterpreter::default();
        self.entries.iter().flat_map(|entry| interpreter.events_of(entry)).collect()
    }

    /// Returns the explanation of a unit or machine as lines: the summary, then the causes, then the notes.
    fn explain_lines(&self, name: &str) -> Vec<String> {
        let subject = if name.contains('.') {
            ExplanationSubject::Unit(name.into())
        } else {
            ExplanationSubject::Machine(id(name))
        };
        let explanation = explain(&subject, name, &self.events());
        let causes = explanation.causes.into_iter().map(|cause| cause.text);
        std::iter::once(explanation.summary).chain(causes).chain(explanation.notes).collect()
    }
}

const PLACED_CAUSE: &str = "web.service was placed on m2: least loaded (0)";
const START_REQUEST_CAUSE: &str = "web.service was told to start, asked for by ann";
const UNANNOUNCED_LOSS: [&str; 2] = [
    "m2 is unreachable",
    "the agent of m2 stopped renewing its registration, without announcing a stop or reboot",
];
const REBOOT_CAUSES: [&str; 2] =
    ["m2 began to reboot: new kernel", "m2 was told to reboot: new kernel, asked for by ann"];

#[test]
fn a_lost_heartbeat_appears_once_although_the_agent_reports_it_too() {
    let (mut scenario, key) = (Scenario::with_running_unit(), format!("machines/{}/beats/{WEB}", id("m2")));
    for round in 0..2 {
        scenario.set(&key, json!({})).remove("expire", &key);
        scenario.report_unit_state(WEB, "m2", json!({"active": "active", "events": [], "lost": round}));
    }
    assert_eq!(scenario.events().iter().filter(|event| event.kind == EventKind::HeartbeatLost).count(), 2);
}

#[test]
fn crash_with_exit_status() {
    let mut scenario = Scenario::with_running_unit();
    assert_eq!(scenario.explain_lines(WEB), ["web.service runs on m2", PLACED_CAUSE, START_REQUEST_CAUSE]);
    let failed = "web.service failed on m2: exit status 3";
    assert_eq!(
        scenario.crash(WEB, "m2", 3).explain_lines(WEB),
        ["web.service is failed on m2", failed, PLACED_CAUSE, START_REQUEST_CAUSE]
    );
    assert_eq!(scenario.start(WEB, "m2").explain_lines(WEB)[..2], ["web.service runs on m2", failed]);
}

#[test]
fn machine_lost() {
    let mut scenario = Scenario::with_running_unit();
    let lost = "m2 became unreachable";
    assert_eq!(
        scenario.expire_machine("m2").explain_lines(WEB),
        ["web.service is in an unknown state on m2", lost]
    );
    scenario.place(WEB, Some("m3"), "machine 22222222 is absent; least loaded (0)").start(WEB, "m3");
    let moved = "web.service moved from m2 to m3: m2 is absent; least loaded (0)";
    assert_eq!(scenario.explain_lines(WEB), ["web.service runs on m3", moved, lost]);
    assert_eq!(scenario.explain_lines("m2")[..2], UNANNOUNCED_LOSS);
    let back = "m2 came online after a new boot; it had announced no shutdown, as in a power loss or crash";
    assert_eq!(scenario.boot("m2").explain_lines("m2"), ["m2 is up", back, lost]);
}

#[test]
fn an_agent_that_has_stopped_is_not_merely_reachable_again() {
    for (has_stopped, expected) in [(false, "it has not rebooted"), (true, "with a restarted agent")] {
        let (mut scenario, key) = (Scenario::with_running_unit(), format!("machines/{}/info", id("m2")));
        let info =
            |stopped| json!({"hostname": "m2", "boot_id": "b", "since": "t", "agent_stopped": stopped});
        scenario.set(&key, info(has_stopped)).expire_machine("m2").set(&key, info(false));
        let last = scenario.events().pop().unwrap();
        assert!(last.text.ends_with(expected), "{}", last.text);
    }
}

#[test]
fn reboot_asked_for_by_a_user() {
    let mut scenario = Scenario::with_running_unit();
    scenario.begin_reboot("m2").expire_machine("m2");
    scenario.place(WEB, Some("m3"), "machine 22222222 is absent; least loaded (0)").start(WEB, "m3");
    assert_eq!(
        scenario.explain_lines(WEB)[2..],
        ["m2 is unreachable during its reboot", REBOOT_CAUSES[0], REBOOT_CAUSES[1]]
    );
    assert_eq!(scenario.explain_lines("m2"), ["m2 is rebooting", REBOOT_CAUSES[0], REBOOT_CAUSES[1]]);
    scenario
        .boot("m2")
        .reboot_phase("m2", "checking")
        .remove("delete", &format!("reboot/default/holders/{}", id("m2")));
    assert_eq!(
        scenario.explain_lines("m2"),
        ["m2 is up", "m2 came online after a new boot", REBOOT_CAUSES[0], REBOOT_CAUSES[1]]
    );
    let events = scenario.events();
    assert!(events.iter().any(|event| event.text == "m2 took the reboot lock (holders: m2)"));
    assert!(events.iter().all(|event| event.severity != Severity::Error));
    assert_eq!(
        scenario.expire_machine("m2").explain_lines("m2")[..2],
        UNANNOUNCED_LOSS,
        "the reboot is over"
    );
}

#[test]
fn a_cancelled_reboot_is_not_reported_as_completed() {
    let mut scenario = Scenario::with_running_unit();
    scenario.reboot_phase("m3", "waiting-for-lock").reboot_phase("m3", "releasing");
    let events = scenario.remove("delete", &format!("reboot/default/holders/{}", id("m3"))).events();
    assert_eq!(events.last().unwrap().text, "m3 called off its reboot");
}

#[test]
fn a_request_that_is_withdrawn_without_a_known_user_leaves_no_pending_reboot() {
    let (mut scenario, request) =
        (Scenario::with_running_unit(), format!("reboot/default/requests/{}", id("m3")));
    assert_eq!(scenario.set(&request, json!({})).explain_lines("m3")[0], "m3 is up and has a pending reboot");
    assert_eq!(scenario.remove("delete", &request).explain_lines("m3")[0], "m3 is up");
}

#[test]
fn changes_within_a_gap_come_from_the_present_records() {
    let mut scenario = Scenario::with_running_unit();
    let recorded = scenario.entries.len();
    scenario.crash(WEB, "m2", 3).expire_machine("m3");
    let is_present = |entry: &&JournalEntry| match &entry.change {
        JournalChange::Key(it) => it.value.is_some() && scenario.keys.get(&it.key) == it.value.as_ref(),
        _ => false,
    };
    let records: Vec<JournalEntry> = scenario.entries.iter().filter(is_present).cloned().collect();
    scenario.entries.truncate(recorded);
    scenario.push("", JournalChange::Gap { after_index: recorded as u64, reason: "a snapshot".into() });
    reconstruct_gap_changes(&mut scenario.entries, &records, &[muster_model::ROOT]);
    let answer = scenario.explain_lines(WEB);
    assert_eq!(answer[0], "web.service is failed on m2");
    assert!(answer.last().unwrap().contains("may be incomplete"), "{answer:?}");
    assert_eq!(scenario.explain_lines("m3")[0], "m3 is unreachable");
    assert_eq!(scenario.explain_lines("m1")[0], "m1 is up");
}

#[test]
fn drain() {
    let mut scenario = Scenario::with_running_unit();
    scenario.set_machine_settings("m2", json!({"cordon": true, "drain": true}));
    scenario.place(WEB, Some("m1"), "m2 is drained; least loaded (0)").start(WEB, "m1").stop(WEB, "m2");
    let (moved, drained) = (
        "web.service moved from m2 to m1: m2 is drained; least loaded (0)",
        "m2 was drained, asked for by bob",
    );
    assert_eq!(scenario.explain_lines(WEB), ["web.service runs on m1", moved, drained]);
    assert_eq!(scenario.explain_lines("m2"), ["m2 is drained", drained]);
    scenario.place(WEB, Some("m2"), "least loaded (0)");
    assert_eq!(scenario.explain_lines(WEB)[0], "web.service is waiting to start");
}

#[test]
fn cordon() {
    let mut scenario = Scenario::with_running_unit();
    scenario
        .set_machine_settings("m1", json!({"cordon": true}))
        .set_machine_settings("m3", json!({"cordon": true}));
    scenario.set_desired_state("db.service", "launched", "ann").place("db.service", None, "m3 is cordoned");
    let cordoned = "m3 was cordoned, asked for by bob";
    assert_eq!(
        scenario.explain_lines("db.service")[..3],
        ["db.service is pending", "db.service cannot be placed: m3 is cordoned", cordoned]
    );
    assert_eq!(scenario.explain_lines("m3"), ["m3 is cordoned", cordoned]);
    scenario
        .set_machine_settings("m3", json!({}))
        .place("db.service", Some("m3"), "least loaded (0)")
        .start("db.service", "m3");
    assert_eq!(scenario.explain_lines("db.service")[2], "m3 was uncordoned, asked for by bob");
}

#[test]
fn recorded_cause_counts_whatever_the_reason_says() {
    let mut scenario = Scenario::with_running_unit();
    scenario.set_machine_settings("m2", json!({"cordon": true, "drain": true}));
    scenario.set_machine_settings("m3", json!({"cordon": true}));
    let key = format!("schedule/{WEB}");
    scenario.set(
        &key,
        json!({"machine": null, "reason": "x failed on", "cause": "drain", "cordoned": [id("m3")]}),
    );
    let lines = scenario.stop(WEB, "m2").explain_lines(WEB);
    for cause in ["m3 was cordoned, asked for by bob", "m2 was drained, asked for by bob"] {
        assert!(lines.iter().any(|line| line == cause), "{lines:?}");
    }
    scenario.set(&key, json!({"machine": null, "reason": "m3 is cordoned", "cause": "of_a_later_release"}));
    let lines = scenario.explain_lines(WEB);
    assert_eq!(lines[1], "web.service cannot be placed: m3 is cordoned");
    assert!(!lines[2].contains("m3 was cordoned"), "{lines:?}");
}

#[test]
fn preemption() {
    let mut scenario = Scenario::with_running_unit();
    let placement = json!({"machine": null, "preempted": {"machine": id("m2"), "by": "db.service"}});
    scenario.set("schedule/web.service", placement).stop(WEB, "m2");
    let preempted = "web.service was preempted on m2 by db.service";
    assert_eq!(scenario.explain_lines(WEB), ["web.service is pending", preempted]);
    scenario.place(WEB, None, "needs Memory=1G");
    assert_eq!(
        scenario.explain_lines(WEB)[1..],
        ["web.service cannot be placed: needs Memory=1G", preempted]
    );
}

#[test]
fn failure_after_a_move_names_the_new_unit_file() {
    let mut scenario = Scenario::with_running_unit();
    let record = json!({"hash": "b", "desired": "launched", "history": [{"revision": 2}]});
    scenario.set_as("bob", "units/web.service", record).start(WEB, "m2").crash(WEB, "m2", 3);
    let change = "web.service got a new unit file (revision 2), asked for by bob";
    assert_eq!(scenario.explain_lines(WEB).last().unwrap(), change);
    scenario
        .expire_machine("m2")
        .place(WEB, Some("m3"), "m2 is absent; least loaded (0)")
        .crash(WEB, "m3", 3);
    assert_eq!(scenario.explain_lines(WEB).last().unwrap(), &format!("earlier, {change}"));
}

#[test]
fn failed_update_and_rollback() {
    let (mut scenario, template, replica) = (Scenario::with_running_unit(), "app@.service", "app@1.service");
    scenario
        .set_desired_state(template, "launched", "ann")
        .place(replica, Some("m1"), "least loaded (0)")
        .start(replica, "m1");
    scenario.set_as(
        "bob",
        "units/app@.service",
        json!({"hash": "b", "desired": "launched", "history": [{"revision": 2}]}),
    );
    let progress = |phase| json!({"target": 9, "phase": phase, "failure": "app@1.service failed"});
    scenario.set("schedule/updates/app@.service", progress("running")).crash(replica, "m1", 7);
    scenario.set("schedule/updates/app@.service", progress("reverting")).start(replica, "m1");
    scenario.set("schedule/updates/app@.service", progress("reverted"));
    let expected = [
        "app@1.service runs on m1",
        "the update of app@.service was rolled back",
        "the update of app@.service failed: app@1.service failed",
        "app@.service got a new unit file (revision 2), asked for by bob",
    ];
    assert_eq!(scenario.explain_lines(replica), expected);
    assert_eq!(scenario.explain_lines(template), expected);
}

#[test]
fn unplaceable_unit() {
    let mut scenario = Scenario::default();
    scenario.set_desired_state(WEB, "launched", "ann").place(WEB, None, "no machine has rack=7");
    let pending = "web.service cannot be placed: no machine has rack=7";
    assert_eq!(scenario.explain_lines(WEB), ["web.service is pending", pending, START_REQUEST_CAUSE]);
    assert_eq!(scenario.explain_lines("other.service"), ["the journal holds nothing about other.service"]);
}

#[test]
fn stopped_by_a_user() {
    let mut scenario = Scenario::with_running_unit();
    let asked = "web.service was told to stop, asked for by bob";
    assert_eq!(
        scenario.set_desired_state(WEB, "loaded", "bob").explain_lines(WEB).last().unwrap(),
        &format!("since then, {asked}")
    );
    scenario.report_unit_state(WEB, "m2", json!({"active": "deactivating"})).report_unit_state(
        WEB,
        "m2",
        json!({"active": "inactive"}),
    );
    assert_eq!(scenario.explain_lines(WEB), ["web.service is stopped", asked]);
}

#[test]
fn lost_heartbeat() {
    let (mut scenario, key) = (Scenario::with_running_unit(), format!("machines/{}/beats/{WEB}", id("m2")));
    let lost = "web.service lost its heartbeat on m2";
    scenario.set(&key, json!({})).remove("expire", &key);
    assert_eq!(scenario.explain_lines(WEB), ["web.service runs on m2 without a heartbeat", lost]);
    scenario.place(WEB, Some("m1"), "heartbeat lost on m2; retry 1").start(WEB, "m1");
    assert_eq!(scenario.explain_lines(WEB)[2..], [lost]);
}

#[test]
fn a_gap_within_the_chain_is_noted() {
    let mut scenario = Scenario::with_running_unit();
    scenario.push("", JournalChange::Gap { after_index: 6, reason: "a backup was restored".into() });
    assert!(scenario.explain_lines(WEB).last().unwrap().ends_with("after index 6: a backup was restored"));
}

#[test]
fn events_carry_states_and_only_human_users() {
    let events = Scenario::with_running_unit().expire_machine("m2").events();
    let seen: Vec<_> =
        events[3..].iter().map(|event| (event.kind, event.state, event.user.as_deref())).collect();
    let expected = [
        (EventKind::UnitSubmitted, None, Some("ann")),
        (EventKind::StartRequested, None, Some("ann")),
        (EventKind::UnitPlaced, None, None),
        (EventKind::UnitStarted, Some(State::Running), None),
        (EventKind::MachineLost, Some(State::Unreachable), None),
        (EventKind::UnitLost, Some(State::Unknown), None),
    ];
    assert_eq!(seen, expected);
}
