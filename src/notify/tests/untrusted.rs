//! What one machine writes changes only what is said about that machine.

use proptest::prelude::*;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use muster_client::MemberStatuses;
use muster_cluster::{ClusterView, Snapshot};
use muster_model::homes::transfer::TransferReport;
use muster_model::journal::{JournalChange, JournalEntry, JournalKeyChange};
use muster_model::records::adoption::AdoptedUnitReport;
use muster_model::records::expectation::Receipt;
use muster_model::records::heartbeat::HeartbeatRecord;
use muster_model::records::machine::{MachineInfo, RefusedMachineRecord};
use muster_model::records::patch::PatchReport;
use muster_model::records::reboot::{HandledTriggers, RebootRecord, RebootRequest, RebootdInfo};
use muster_model::records::run::ExecutionRecord;
use muster_model::records::unit::UnitState;
use muster_status::problems::{Problem, ProblemKind, ProblemSources, StoreHealth, list_problems};
use muster_timeline::JournalInterpreter;

use super::VirtualSender;

const TIME: &str = "2026-01-31T12:00:00Z";
const MAX_TEXT_BYTES: usize = 4096;
const MAX_ENTRIES: usize = 10_000;

/// Parses a record, and returns what its readers then see.
type Reader = fn(&str) -> Option<Value>;

fn read<T: DeserializeOwned + Serialize>(text: &str) -> Option<Value> {
    serde_json::from_str::<T>(text).ok().map(|record| json!(record))
}

fn unit_state(active: &str) -> Value {
    json!({"load": "loaded", "active": active, "sub": "x", "result": "exit-code", "hash": "h", "generation": 1, "request": 1, "since": TIME})
}

/// Every kind of record that only the machine `m3` writes. `*` in a key is a name of its choice.
fn own_records() -> Vec<(&'static str, Value, Reader)> {
    let mut state = unit_state("failed");
    let extra = json!({"log": ["l"], "drift": ["d"], "problem": "p", "lost": TIME, "failed_moves": {"m1": "r"},
        "failing_check": {"error": "e", "since": TIME}, "crash_loop": {"restarts": 3, "last_exit": "e", "since": TIME},
        "events": [{"kind": "failed", "time": TIME, "reason": "r"}], "sent": TIME});
    state.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
    let info = json!({"id": "m3", "hostname": "three", "boot_id": "b", "since": TIME, "version": "v", "addresses": ["a"],
        "metadata": {"k": "v"}, "api": "u", "agent_stopped": true, "resources": {"cpus": 1, "memory_bytes": 1}});
    let beat =
        json!({"since": TIME, "ttl": 10, "source": "agent", "status": "s", "service": "s", "tags": ["t"]});
    let reboot = json!({"since": TIME, "left": TIME, "boot_id": "b", "reason": "r", "phase": "leaving", "member": "two",
        "hostname": "three", "waits_for": "w"});
    let rebootd = json!({"hostname": "three", "strategy": "lock", "rivals": ["r"], "method_error": "e", "took": 1,
        "required": {"since": TIME, "reason": "r"}, "windows": [{"start": "s", "length": 1, "time_zone": "z"}]});
    let report = json!({"rollout": 1, "state": "installed", "platform": "p", "notes": ["n"], "repair": "r", "broken_units": ["u"],
        "failure": {"attempt": 0, "reason": "r", "output": ["o"]}});
    let execution = json!({"boot_id": "b", "agent": "a", "since": TIME, "outcome": {"refused": "r"}, "last_words": ["w"]});
    vec![
        ("machines/m3/info", info, read::<MachineInfo>),
        ("machines/m3/units/*.service", state.clone(), read::<UnitState>),
        ("machines/m3/units/*.service", unit_state("active"), read::<UnitState>),
        (
            "machines/m3/adopted/*.service",
            json!({"state": state, "healthy": false, "agent_since": TIME}),
            read::<AdoptedUnitReport>,
        ),
        ("machines/m3/beats/*", beat.clone(), read::<HeartbeatRecord>),
        ("heartbeats/*/m3", beat, read::<HeartbeatRecord>),
        ("expected/.receipts/*/m3", json!({"at": TIME, "status": 1}), read::<Receipt>),
        (
            "refused/m3/*",
            json!({"hostname": "three", "boot_id": "b", "since": TIME}),
            read::<RefusedMachineRecord>,
        ),
        ("reboot/*/holders/m3", reboot, read::<RebootRecord>),
        ("reboot/*/requests/m3", json!({"since": TIME, "reason": "r"}), read::<RebootRequest>),
        (
            "reboot/*/answered/m3",
            json!({"boot_id": "b", "since": TIME, "says": "s", "times": [TIME]}),
            read::<HandledTriggers>,
        ),
        ("reboot/*/members/m3", rebootd, read::<RebootdInfo>),
        ("patch/*/machines/m3", report, read::<PatchReport>),
        ("runs/*/machines/m3", execution, read::<ExecutionRecord>),
        ("balance/reports/m3/*.service", json!({"id": 1, "stage": {"failed": "f"}}), read::<TransferReport>),
    ]
}

/// A cluster with a failed unit, a pending unit, a lost member and an invalid record, none of which concerns `m3`.
fn troubled_cluster() -> Vec<(String, String)> {
    let unit = json!({"hash": "h", "options": {}, "desired": "launched", "generation": 1});
    let records = json!({
        "machines/m1/info": {"id": "m1", "hostname": "one", "boot_id": "b"},
        "machines/m2/info": {"id": "m2", "hostname": "two", "boot_id": "b"},
        "units/failed.service": unit, "units/pending.service": unit,
        "schedule/failed.service": {"machine": "m1", "generation": 1, "reason": "", "since": TIME},
        "schedule/pending.service": {"machine": null, "generation": 1, "reason": "no room", "since": TIME},
        "machines/m1/units/failed.service": unit_state("failed"),
        "settings/m1": "invalid",
    });
    records
        .as_object()
        .unwrap()
        .iter()
        .map(|(key, value)| (format!("/muster/{key}"), value.to_string()))
        .collect()
}

pub(super) fn problems_of(records: &[(String, String)]) -> Vec<Problem> {
    let member = |name: &str, running| json!({"id": name, "name": name, "peerURLs": [], "clientURLs": [], "role": "voter", "leader": false, "running": running});
    let members = json!({"members": [member("one", true), member("two", false), member("three", true)]});
    let store = StoreHealth::from_statuses(&serde_json::from_value::<MemberStatuses>(members).unwrap());
    let view = ClusterView::new(Snapshot::from_values(records.iter().cloned()));
    list_problems(&ProblemSources { view: Some(&view), store: &store, reboots: &[] }, TIME.parse().unwrap())
}

/// Returns the JSON pointers of all values in `value`.
fn pointers(value: &Value) -> Vec<String> {
    let children: Vec<(String, &Value)> = match value {
        Value::Object(fields) => fields.iter().map(|(name, child)| (name.clone(), child)).collect(),
        Value::Array(entries) => {
            entries.iter().enumerate().map(|(index, child)| (index.to_string(), child)).collect()
        }
        _ => Vec::new(),
    };
    let nested = children
        .into_iter()
        .flat_map(|(name, child)| pointers(child).into_iter().map(move |rest| format!("/{name}{rest}")));
    [String::new()].into_iter().chain(nested).collect()
}

fn hostile_values() -> Vec<Value> {
    let texts =
        ["x".repeat(100_000), "a\nm1 forged\x1b[2J\u{9b}".into(), "one".into(), "two".into(), "m1".into()];
    let others = json!(["9999-12-30T00:00:00Z", "-009999-01-03T00:00:00Z", u64::MAX, vec!["e"; MAX_ENTRIES + 1], {"a\nb": "c"}, null]);
    texts.into_iter().map(Value::from).chain(others.as_array().unwrap().clone()).collect()
}

fn is_plain(text: &str) -> bool {
    text.len() <= MAX_TEXT_BYTES && !text.contains(char::is_control)
}

fn is_bounded(value: &Value) -> bool {
    match value {
        Value::String(text) => is_plain(text),
        Value::Array(entries) => entries.len() <= MAX_ENTRIES && entries.iter().all(is_bounded),
        Value::Object(fields) => fields.iter().all(|(name, value)| is_plain(name) && is_bounded(value)),
        _ => true,
    }
}

fn with_value(record: &Value, pointer: &str, value: &Value) -> String {
    let mut record = record.clone();
    *record.pointer_mut(pointer).unwrap() = value.clone();
    record.to_string()
}

#[test]
fn every_field_is_bounded_for_all_readers() {
    for (key, record, read) in own_records() {
        assert!(read(&record.to_string()).is_some(), "{key} is valid to begin with");
        for (pointer, value) in
            pointers(&record).iter().flat_map(|it| hostile_values().into_iter().map(move |value| (it, value)))
        {
            let text = with_value(&record, pointer, &value);
            assert!(read(&text).is_none_or(|seen| is_bounded(&seen)), "{key} {pointer}");
            let key = format!("/muster/{}", key.replace('*', "a\nb"));
            let change = JournalKeyChange {
                action: "set".into(),
                key: key.clone(),
                value: Some(text),
                ..Default::default()
            };
            let entry = JournalEntry {
                index: 1,
                time: TIME.parse().unwrap(),
                user: None,
                change: JournalChange::Key(change),
            };
            let events = JournalInterpreter::default().events_of(&entry);
            assert!(events.iter().all(|event| is_plain(&event.text)), "the timeline of {key:?} {pointer}");
        }
    }
}

/// A kind of record, a field, a hostile value for it, a name for the key, and whether the machine writes many.
fn some_write() -> impl Strategy<Value = Vec<(String, String)>> {
    let index = any::<prop::sample::Index>;
    let name = prop::sample::select(vec![
        "failed".into(),
        "pending".into(),
        "a".into(),
        "a\nb".into(),
        "k".repeat(5000),
    ]);
    (index(), index(), prop::option::of(index()), name, prop::bool::weighted(0.1)).prop_map(
        |(kind, field, value, name, is_flood): (_, _, _, String, _)| {
            let (key, record, _) = kind.get(&own_records()).clone();
            let text = match value {
                Some(value) => {
                    with_value(&record, field.get::<String>(&pointers(&record)), value.get(&hostile_values()))
                }
                None => record.to_string(),
            };
            let copies = (1..if is_flood && text.len() < 1000 { 1600 } else { 0 })
                .map(|number| format!("{name:.9}{number}"));
            copies
                .chain([name.clone()])
                .map(|name| (format!("/muster/{}", key.replace('*', &name)), text.clone()))
                .collect()
        },
    )
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn a_machine_hides_no_other_problem_and_blocks_no_message(writes in prop::collection::vec(some_write(), 1..5).no_shrink()) {
        let expected = problems_of(&troubled_cluster());
        prop_assert_eq!(expected.len(), 5);
        let all = problems_of(&[troubled_cluster(), writes.concat()].concat());
        let (own, others): (Vec<_>, Vec<_>) = all.iter().cloned().partition(|problem| {
            let is_count = problem.kind == ProblemKind::InvalidRecord && problem.text.contains("more records");
            is_count || problem.machine.as_ref().is_some_and(|id| id.as_str() == "m3")
        });
        assert!(others == expected, "{:.2000}", format!("{others:?}"));
        let mut sender = VirtualSender::default();
        sender.run_sparsely(120, &own);
        let sent: Vec<Value> = sender.run_sparsely(420, &all).iter().flat_map(|it| it["problems"].as_array().unwrap().clone()).collect();
        assert!(expected.iter().all(|problem| sent.iter().any(|it| it["text"] == problem.text.as_str())));
        assert!(serde_json::to_string(&sender.ledger).unwrap().len() < 200_000);
    }
}
