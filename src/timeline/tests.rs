//! Incidents, written as the key changes that Muster's services make, with the explanations that they must get.

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde_json::{Value, json};

use super::explain::explain;
use super::fetch::add_changes_missed_in_gaps;
use super::interpret::Interpreter;
use super::{EventKind, Severity, State, Subject, TimelineEvent};
use crate::model::journal::{JournalChange, JournalEntry, JournalKeyChange};

const WEB: &str = "web.service";

/// Returns the id of the machine with the host name `host`, such as `m2`.
fn id(host: &str) -> String {
    host[1..].repeat(32)
}

#[derive(Default)]
struct Script {
    keys: BTreeMap<String, String>,
    entries: Vec<JournalEntry>,
}

impl Script {
    /// Three machines, and `web.service` running on m2 for ann.
    fn running() -> Self {
        let mut script = Self::default();
        for host in ["m1", "m2", "m3"] {
            script.boot(host);
        }
        script.request(WEB, "launched", "ann").place(WEB, Some("m2"), "least loaded (0)").start(WEB, "m2");
        script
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

    fn set_as(&mut self, user: &str, key: &str, value: Value) -> &mut Self {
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

    fn lose(&mut self, host: &str) -> &mut Self {
        self.remove("expire", &format!("machines/{}", id(host)))
    }

    fn request(&mut self, unit: &str, desired: &str, user: &str) -> &mut Self {
        let record = json!({"hash": "a", "desired": desired, "generation": self.entries.len()});
        self.set_as(user, &format!("units/{unit}"), record)
    }

    fn place(&mut self, unit: &str, host: Option<&str>, reason: &str) -> &mut Self {
        self.set(&format!("schedule/{unit}"), json!({"machine": host.map(id), "reason": reason}))
    }

    fn report(&mut self, unit: &str, host: &str, state: Value) -> &mut Self {
        self.set(&format!("machines/{}/units/{unit}", id(host)), state)
    }

    fn start(&mut self, unit: &str, host: &str) -> &mut Self {
        self.report(
            unit,
            host,
            json!({"active": "active", "result": "success", "main_pid": self.entries.len()}),
        )
    }

    fn crash(&mut self, unit: &str, host: &str, status: u8) -> &mut Self {
        self.report(unit, host, json!({"active": "failed", "result": "exit-code", "exit": status}))
    }

    fn stop(&mut self, unit: &str, host: &str) -> &mut Self {
        self.remove("delete", &format!("machines/{}/units/{unit}", id(host)))
    }

    fn restrict(&mut self, host: &str, settings: Value) -> &mut Self {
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
        let mut interpreter = Interpreter::default();
        self.entries.iter().flat_map(|entry| interpreter.events_of(entry)).collect()
    }

    /// Returns the summary, the causes and the notes.
    fn why(&self, name: &str) -> Vec<String> {
        let subject =
            if name.contains('.') { Subject::Unit(name.into()) } else { Subject::Machine(id(name)) };
        let explanation = explain(&subject, name, &self.events());
        let causes = explanation.causes.into_iter().map(|cause| cause.text);
        std::iter::once(explanation.summary).chain(causes).chain(explanation.notes).collect()
    }
}

const PLACED: &str = "web.service was placed on m2: least loaded (0)";
const REQUESTED: &str = "web.service was told to start, asked for by ann";
const REBOOT: [&str; 2] =
    ["m2 began to reboot: new kernel", "m2 was told to reboot: new kernel, asked for by ann"];

#[test]
fn crash_with_exit_status() {
    let mut script = Script::running();
    assert_eq!(script.why(WEB), ["web.service runs on m2", PLACED, REQUESTED]);
    let failed = "web.service failed on m2: exit status 3";
    assert_eq!(
        script.crash(WEB, "m2", 3).why(WEB),
        ["web.service is failed on m2", failed, PLACED, REQUESTED]
    );
    assert_eq!(script.start(WEB, "m2").why(WEB)[..2], ["web.service runs on m2", failed]);
}

#[test]
fn machine_lost() {
    let mut script = Script::running();
    let lost = "m2 became unreachable";
    assert_eq!(script.lose("m2").why(WEB), ["web.service is in an unknown state on m2", lost]);
    script.place(WEB, Some("m3"), "machine 22222222 is absent; least loaded (0)").start(WEB, "m3");
    let moved = "web.service moved from m2 to m3: m2 is absent; least loaded (0)";
    assert_eq!(script.why(WEB), ["web.service runs on m3", moved, lost]);
    assert_eq!(script.why("m2"), ["m2 is unreachable", lost]);
    assert_eq!(script.boot("m2").why("m2"), ["m2 is up", "m2 came online", lost]);
}

#[test]
fn reboot_asked_for_by_a_user() {
    let mut script = Script::running();
    script.begin_reboot("m2").lose("m2");
    script.place(WEB, Some("m3"), "machine 22222222 is absent; least loaded (0)").start(WEB, "m3");
    assert_eq!(script.why(WEB)[2..], ["m2 went offline for its reboot", REBOOT[0], REBOOT[1]]);
    assert_eq!(script.why("m2"), ["m2 is rebooting", REBOOT[0], REBOOT[1]]);
    script
        .boot("m2")
        .reboot_phase("m2", "checking")
        .remove("delete", &format!("reboot/default/holders/{}", id("m2")));
    assert_eq!(script.why("m2"), ["m2 is up", "m2 came online", REBOOT[0], REBOOT[1]]);
    let events = script.events();
    assert!(events.iter().any(|event| event.text == "m2 took the reboot lock (holders: m2)"));
    assert!(events.iter().all(|event| event.severity != Severity::Error));
    assert_eq!(
        script.lose("m2").why("m2"),
        ["m2 is unreachable", "m2 became unreachable"],
        "the reboot is over"
    );
}

#[test]
fn a_cancelled_reboot_is_not_reported_as_completed() {
    let mut script = Script::running();
    script.reboot_phase("m3", "waiting-for-lock").reboot_phase("m3", "releasing");
    let events = script.remove("delete", &format!("reboot/default/holders/{}", id("m3"))).events();
    assert_eq!(events.last().unwrap().text, "m3 called off its reboot");
}

#[test]
fn a_request_that_is_withdrawn_without_a_known_user_leaves_no_pending_reboot() {
    let (mut script, request) = (Script::running(), format!("reboot/default/requests/{}", id("m3")));
    assert_eq!(script.set(&request, json!({})).why("m3")[0], "m3 is up and has a pending reboot");
    assert_eq!(script.remove("delete", &request).why("m3")[0], "m3 is up");
}

#[test]
fn changes_within_a_gap_come_from_the_present_records() {
    let mut script = Script::running();
    let recorded = script.entries.len();
    script.crash(WEB, "m2", 3).lose("m3");
    let is_present = |entry: &&JournalEntry| match &entry.change {
        JournalChange::Key(it) => it.value.is_some() && script.keys.get(&it.key) == it.value.as_ref(),
        _ => false,
    };
    let records: Vec<JournalEntry> = script.entries.iter().filter(is_present).cloned().collect();
    script.entries.truncate(recorded);
    script.push("", JournalChange::Gap { after_index: recorded as u64, reason: "a snapshot".into() });
    add_changes_missed_in_gaps(&mut script.entries, &records);
    let answer = script.why(WEB);
    assert_eq!(answer[0], "web.service is failed on m2");
    assert!(answer.last().unwrap().contains("may be incomplete"), "{answer:?}");
    assert_eq!(script.why("m3")[0], "m3 is unreachable");
    assert_eq!(script.why("m1")[0], "m1 is up");
}

#[test]
fn drain() {
    let mut script = Script::running();
    script.restrict("m2", json!({"cordon": true, "drain": true}));
    script.place(WEB, Some("m1"), "m2 is drained; least loaded (0)").start(WEB, "m1").stop(WEB, "m2");
    let (moved, drained) = (
        "web.service moved from m2 to m1: m2 is drained; least loaded (0)",
        "m2 was drained, asked for by bob",
    );
    assert_eq!(script.why(WEB), ["web.service runs on m1", moved, drained]);
    assert_eq!(script.why("m2"), ["m2 is drained", drained]);
    script.place(WEB, Some("m2"), "least loaded (0)");
    assert_eq!(script.why(WEB)[0], "web.service is waiting to start");
}

#[test]
fn cordon() {
    let mut script = Script::running();
    script.restrict("m1", json!({"cordon": true})).restrict("m3", json!({"cordon": true}));
    script.request("db.service", "launched", "ann").place("db.service", None, "m3 is cordoned");
    let cordoned = "m3 was cordoned, asked for by bob";
    assert_eq!(
        script.why("db.service")[..3],
        ["db.service is pending", "db.service cannot be placed: m3 is cordoned", cordoned]
    );
    assert_eq!(script.why("m3"), ["m3 is cordoned", cordoned]);
    script
        .restrict("m3", json!({}))
        .place("db.service", Some("m3"), "least loaded (0)")
        .start("db.service", "m3");
    assert_eq!(script.why("db.service")[2], "m3 was uncordoned, asked for by bob");
}

#[test]
fn preemption() {
    let mut script = Script::running();
    let placement = json!({"machine": null, "preempted": {"machine": id("m2"), "by": "db.service"}});
    script.set("schedule/web.service", placement).stop(WEB, "m2");
    let preempted = "web.service was preempted on m2 by db.service";
    assert_eq!(script.why(WEB), ["web.service is pending", preempted]);
    script.place(WEB, None, "needs Memory=1G");
    assert_eq!(script.why(WEB)[1..], ["web.service cannot be placed: needs Memory=1G", preempted]);
}

#[test]
fn failure_after_a_move_names_the_new_unit_file() {
    let mut script = Script::running();
    let record = json!({"hash": "b", "desired": "launched", "history": [{"revision": 2}]});
    script.set_as("bob", "units/web.service", record).crash(WEB, "m2", 3);
    let change = "web.service got a new unit file (revision 2), asked for by bob";
    assert_eq!(script.why(WEB).last().unwrap(), change);
    script.lose("m2").place(WEB, Some("m3"), "m2 is absent; least loaded (0)").crash(WEB, "m3", 3);
    assert_eq!(script.why(WEB).last().unwrap(), &format!("earlier, {change}"));
}

#[test]
fn failed_update_and_rollback() {
    let (mut script, template, replica) = (Script::running(), "app@.service", "app@1.service");
    script
        .request(template, "launched", "ann")
        .place(replica, Some("m1"), "least loaded (0)")
        .start(replica, "m1");
    script.set_as(
        "bob",
        "units/app@.service",
        json!({"hash": "b", "desired": "launched", "history": [{"revision": 2}]}),
    );
    let progress = |phase| json!({"target": 9, "phase": phase, "failure": "app@1.service failed"});
    script.set("schedule/updates/app@.service", progress("running")).crash(replica, "m1", 7);
    script.set("schedule/updates/app@.service", progress("reverting")).start(replica, "m1");
    script.set("schedule/updates/app@.service", progress("reverted"));
    let expected = [
        "app@1.service runs on m1",
        "the update of app@.service was rolled back",
        "the update of app@.service failed: app@1.service failed",
        "app@.service got a new unit file (revision 2), asked for by bob",
    ];
    assert_eq!(script.why(replica), expected);
    assert_eq!(script.why(template), expected);
}

#[test]
fn unplaceable_unit() {
    let mut script = Script::default();
    script.request(WEB, "launched", "ann").place(WEB, None, "no machine has rack=7");
    let pending = "web.service cannot be placed: no machine has rack=7";
    assert_eq!(script.why(WEB), ["web.service is pending", pending, REQUESTED]);
    assert_eq!(script.why("other.service"), ["the journal holds nothing about other.service"]);
}

#[test]
fn stopped_by_a_user() {
    let mut script = Script::running();
    let asked = "web.service was told to stop, asked for by bob";
    assert_eq!(
        script.request(WEB, "loaded", "bob").why(WEB).last().unwrap(),
        &format!("since then, {asked}")
    );
    script.report(WEB, "m2", json!({"active": "deactivating"})).report(
        WEB,
        "m2",
        json!({"active": "inactive"}),
    );
    assert_eq!(script.why(WEB), ["web.service is stopped", asked]);
}

#[test]
fn lost_heartbeat() {
    let (mut script, key) = (Script::running(), format!("machines/{}/beats/{WEB}", id("m2")));
    let lost = "web.service lost its heartbeat on m2";
    script.set(&key, json!({})).remove("expire", &key);
    assert_eq!(script.why(WEB), ["web.service runs on m2 without a heartbeat", lost]);
    script.place(WEB, Some("m1"), "heartbeat lost on m2; retry 1").start(WEB, "m1");
    assert_eq!(script.why(WEB)[2..], [lost]);
}

#[test]
fn a_gap_within_the_chain_is_noted() {
    let mut script = Script::running();
    script.push("", JournalChange::Gap { after_index: 6, reason: "a backup was restored".into() });
    assert!(script.why(WEB).last().unwrap().ends_with("after index 6: a backup was restored"));
}

#[test]
fn events_carry_states_and_only_human_users() {
    let events = Script::running().lose("m2").events();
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
