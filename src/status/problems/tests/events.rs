//! Every kind of problem has its events in the timeline.

use serde_json::{Value, json};

use muster_model::journal::{JournalChange, JournalEntry, JournalKeyChange, journal_topics_for_key};
use muster_timeline::{EventKind, JournalInterpreter, TimelineEvent};

use super::super::ProblemKind;
use super::{TIME, problems, records, store, view};

const STATE: &str = "machines/m1/units/a.service";

enum Source {
    /// Changes of the records that cause the problem, and the event that they must give.
    Records(Value, EventKind),
    /// Like `Records`, for a problem whose rule needs more than the records of a view.
    UnjudgedRecords(Value, EventKind),
    /// A store member records it, apart from any change of a key.
    Member,
    /// The problem only sums up others, or is the reader's own.
    Derived,
}

fn source(kind: ProblemKind) -> Source {
    use EventKind as Event;
    use ProblemKind::*;
    use Source::*;
    let reboot = |more: Value| {
        let mut record =
            json!({"since": TIME, "left": TIME, "boot_id": "b", "reason": "", "phase": "leaving"});
        record.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        json!({"reboot/default/holders/m1": record, "machines/m1/info": {"agent_stopped": true}})
    };
    let expectation = json!({"every_seconds": 60, "grace_seconds": 1, "min": 1, "since": TIME});
    let order = json!({"number": 1, "desired": "running", "since": TIME, "options": {"waves": [], "soak_seconds": 0}});
    let progress = |name: &str, value: Value| {
        json!({"patch/default/progress": {"order": order, "stage": "installing", "stage_since": TIME,
 "wave": 0, "waves": [], "excluded": {}, name: value}})
    };
    match kind {
        NoQuorum | MemberUnreachable | Alarm | SplitCluster | SlowLink | CertificateOverdue
        | RebootRequestIgnored => Member,
        QuorumAtRisk | NoMachines | UnknownUnits | Flapping | ReadFailed => Derived,
        MachineUnreachable => UnjudgedRecords(json!({"machines/m1/info": null}), Event::MachineLost),
        MachineRebooting => Records(reboot(json!({})), Event::RebootStarted),
        RebootStuck => UnjudgedRecords(reboot(json!({"stuck": true})), Event::RebootStuck),
        AgentStopped => Records(json!({"machines/m1/info": {"agent_stopped": true}}), Event::AgentStopped),
        DuplicateMachineId => Records(
            json!({"refused/m1/c": {"hostname": "two", "boot_id": "c", "since": TIME}}),
            Event::ProblemBegan,
        ),
        DataLeftBehind => Records(
            json!({
                "units/a.service": {"options": {"sticky": true}},
                "schedule/homes/a.service": {"machine": "m1", "hostname": "one", "not_copied_from": "m2", "earlier": [{"machine": "m2", "hostname": "two"}]},
            }),
            Event::ProblemBegan,
        ),
        DiskFilling => Records(
            json!({"machines/m1/info": {"disk_shortages": [{"mount_point": "/", "resource": "inodes"}]}}),
            Event::ProblemBegan,
        ),
        InvalidRecord => Records(json!({"units/a.service": {"desired": "up"}}), Event::ProblemBegan),
        UpdateFailed => Records(
            json!({
                "units/a.service": {"update": {"id": 1}},
                "schedule/updates/a.service": {"target": 1, "stable": 0, "phase": "failed", "failure": "it broke"},
            }),
            Event::UpdateFailed,
        ),
        UnitFailed => Records(json!({STATE: {"problem": "reload failed"}}), Event::ProblemBegan),
        UnitRestarting => Records(
            json!({STATE: {"crash_loop": {"restarts": 3, "last_exit": "exit status 3", "since": TIME}}}),
            Event::UnitRestarting,
        ),
        UnitUnhealthy => Records(
            json!({STATE: {"failing_check": {"error": "refused", "since": TIME}}}),
            Event::UnitUnhealthy,
        ),
        AddressRefused => Records(json!({STATE: {"refusing_address": "10.0.0.1:80"}}), Event::ProblemBegan),
        UnitPending => Records(
            json!({STATE: null, "schedule/a.service": {"machine": null, "reason": "no machine has role=db"}}),
            Event::UnitPending,
        ),
        UnitWaiting => {
            let wait =
                json!({"condition": "unit:b", "reason": "r", "kind": "error", "since": TIME, "request": 1});
            let waiting = json!({"conditions": {"stopped": true, "waits_for": wait}});
            let unit = json!({"options": {"conditions": {}}});
            Records(json!({"units/a.service": unit, "schedule/a.service": waiting}), Event::UnitWaiting)
        }
        JobFailed => UnjudgedRecords(
            json!({STATE: {"active": "failed", "events": [{"kind": "failed", "time": TIME}]}}),
            Event::UnitFailed,
        ),
        MoveFailed => {
            let order = json!({"id": 1, "from": "m1", "to": "m2", "units": {"a.service": "h"}, "since": TIME,
                "data": [], "bytes": 0, "force": false, "drain": false});
            Records(
                json!({
                    "schedule/homes/a.service": {"machine": "m1", "hostname": "one"},
                    "schedule/transfers/a.service": {"order": order, "phase": "failed", "reason": "no space"},
                }),
                Event::RecordChanged,
            )
        }
        StepBlocked => {
            let wait = json!({"step": "update", "service": "a", "unit": "a.service", "awaited": "b.service",
                "state": "fails", "is_broken": true});
            Records(json!({"schedule/waits/a.service": wait}), Event::ProblemBegan)
        }
        PatchStopped => UnjudgedRecords(
            progress("stop", json!({"reason": "it broke", "since": TIME})),
            Event::PatchStopped,
        ),
        PatchOverdue => UnjudgedRecords(
            progress("missed", json!([{"updates": "all", "since": TIME, "reason": "r", "machines": ["m1"]}])),
            Event::ProblemBegan,
        ),
        SourceFailed => Records(
            json!({"reboot/default/members/m1": {"hostname": "one", "strategy": "off", "host": {"failed_sources": {"s": "404"}}}}),
            Event::ProblemBegan,
        ),
        HeartbeatOverdue => Records(
            json!({"expected/job": expectation, "expected/.receipts/job/@overdue": {"since": TIME}}),
            Event::HeartbeatOverdue,
        ),
        HeartbeatFailed => Records(
            json!({"expected/job": expectation, "expected/.receipts/job/m1": {"at": TIME, "status": 1}}),
            Event::HeartbeatFailed,
        ),
        ChannelFailing => {
            let retry = json!({"failing_since": TIME, "delay_seconds": 1, "is_problem": true});
            Records(
                json!({
                    "notify/channels/ops": {"revision": 1, "format": "json", "host": "h"},
                    "notify/deliveries/ops": {"revision": 1, "retry": retry, "last_error": {"at": TIME, "text": "404"}},
                }),
                Event::ProblemBegan,
            )
        }
    }
}

/// Returns the events of the changes from one set of records to another, as far as the journal indexes them.
fn events_between(old: &Value, new: &Value) -> Vec<TimelineEvent> {
    let keys = [old, new].into_iter().flat_map(|records| records.as_object().unwrap().keys());
    let keys: std::collections::BTreeSet<_> = keys.filter(|key| old[key] != new[key]).collect();
    let mut interpreter = JournalInterpreter::default();
    let events = keys.into_iter().flat_map(|name| {
        let [prev_value, value] = [old, new].map(|records| records.get(name).map(Value::to_string));
        let action = if value.is_some() { "set" } else { "expire" }.into();
        let (key, prev_index) = (format!("/muster/{name}"), prev_value.as_ref().map(|_| 1));
        let mut change =
            JournalKeyChange { action, key, prev_index, prev_value, value, ..Default::default() };
        // A machine's records expire with its directory.
        if let Some(directory) = change.key.strip_suffix("/info").filter(|_| change.is_removal()) {
            change = JournalKeyChange {
                key: directory.into(),
                dir: true,
                removed: vec![change.key.clone()],
                ..change
            };
        }
        let values =
            [&change.prev_value, &change.value].map(|value| value.as_deref().unwrap_or_default().as_bytes());
        let is_indexed = !journal_topics_for_key(&change.key, values).is_empty();
        let entry = JournalEntry {
            index: 2,
            time: TIME.parse().unwrap(),
            user: None,
            change: JournalChange::Key(change),
        };
        if is_indexed { interpreter.events_of(&entry) } else { Vec::new() }
    });
    events.collect()
}

#[test]
fn every_kind_of_problem_has_its_events() {
    let manual = include_str!("../../../../contrib/doc/details/problems.md");
    let names = manual.lines().filter_map(|line| line.strip_prefix("| `")?.split('`').next());
    let kinds: Vec<ProblemKind> = names.filter_map(|name| serde_json::from_value(name.into()).ok()).collect();
    assert_eq!(kinds.len(), ProblemKind::Flapping as usize, "the manual's table has all kinds but the last");
    let (healthy, mut faults) = (records(json!({})), Vec::new());
    for kind in kinds {
        let (changes, expected) = match source(kind) {
            Source::Records(changes, event) => {
                let listed = problems(&view(changes.clone()), &store(&[true]), 0);
                faults.extend(
                    (!listed.iter().any(|problem| problem.kind == kind))
                        .then(|| format!("{kind:?} is not among {listed:?}")),
                );
                (changes, event)
            }
            Source::UnjudgedRecords(changes, event) => (changes, event),
            Source::Member | Source::Derived => continue,
        };
        let broken = records(changes);
        let mut check = |events: Vec<TimelineEvent>, expected| {
            let is_valid = |event: &TimelineEvent| {
                kind == ProblemKind::InvalidRecord || !event.text.contains("/muster/")
            };
            if !events.iter().any(|event| event.kind == expected && is_valid(event)) {
                faults.push(format!(
                    "{kind:?} gives no {expected:?}: {:?}",
                    Vec::from_iter(events.iter().map(|event| &event.text))
                ));
            }
        };
        check(events_between(&healthy, &broken), expected);
        if expected == EventKind::ProblemBegan {
            check(events_between(&broken, &healthy), EventKind::ProblemEnded);
        }
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}
