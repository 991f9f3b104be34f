//! Random writes to a small cluster, for testing the readers that follow a snapshot's changes.

use std::collections::BTreeMap;

use proptest::prelude::*;
use serde_json::{Value, json};

use muster_model::options::resources::ResourceAmounts;
use muster_model::records::unit::UpdateRequest;
use muster_model::tree::VersionedValue;

use super::snapshot::{Changes, Snapshot};
use super::table::set_entry;

/// A key and its new value; `None` deletes the key.
pub type Write = (String, Option<String>);

const UNITS: [&str; 7] =
    ["a.service", "b.service", "web@1.service", "web@2.service", "web@3.service", "web@.service", "a.timer"];
const INVALID: &str = "nonsense";

fn unit_record(unit: &str, number: u64, variant: usize) -> Value {
    let options = match (unit, variant) {
        ("a.timer", _) => {
            json!({"job": {"service": UNITS[variant % 3]}, "machine_id": (number == 1).then_some("m1")})
        }
        ("web@.service", _) => json!({"replicas": number}),
        (_, 0) => json!({"machine_of": ["a.timer"]}),
        (_, 1) => json!({"machine_of": ["b.service"]}),
        (_, 2) => json!({"job": {"schedule": ["hourly"]}}),
        _ => json!({"global": variant == 3, "heartbeat": number == 1}),
    };
    let update = (unit == "web@.service" && variant > 1).then(|| {
        let previous = json!([{"id": 1, "hash": "old", "options": {}, "partition": "keep"}]);
        UpdateRequest {
            id: 2,
            previous: serde_json::from_value(previous).expect("valid versions"),
            ..Default::default()
        }
    });
    let desired = if variant == 5 { "inactive" } else { "launched" };
    json!({"hash": "h", "options": options, "desired": desired, "generation": number, "update": update})
}

fn record(kind: usize, unit: &str, id: &str, number: u64, variant: usize) -> (String, Value) {
    let since = "2026-01-31T12:00:00Z";
    let active = ["active", "failed", "activating", "inactive", "refreshing", "active"][variant];
    let (update, reboot) =
        [("running", "waiting-for-lock"), ("done", "draining"), ("failed", "back")][variant % 3];
    let claim = ResourceAmounts { cpu_millis: number - 1, memory_bytes: 0 };
    match kind {
        0..3 => (format!("units/{unit}"), unit_record(unit, number, variant)),
        3..6 => (
            format!("schedule/{unit}"),
            json!({"machine": (variant > 0).then_some(id), "generation": number, "reason": "r",
                "since": "", "claim": claim, "version": {"id": variant % 3}}),
        ),
        6..9 => (
            format!("machines/{id}/units/{unit}"),
            json!({"load": "loaded", "active": active, "sub": "x", "hash": "h", "generation": number,
                "request": number, "finished": variant == 3, "refused": variant == 5}),
        ),
        9 => (
            format!("assignments/{id}/{unit}"),
            json!({"hash": "h", "desired": "launched", "generation": number, "request": number, "earlier": 5}),
        ),
        10 => (
            format!("machines/{id}/info"),
            json!({"id": id, "hostname": active, "boot_id": "b", "agent_stopped": variant == 3}),
        ),
        11 => (format!("settings/{id}"), json!({"drain": number == 1})),
        12 => (format!("settings/adopted/{id}/{unit}"), json!({"since": since})),
        13 => (
            format!("reboot/group{number}/holders/{id}"),
            json!({"since": since, "boot_id": "b", "reason": "", "drains": variant > 2, "phase": reboot}),
        ),
        14 => (format!("machines/{id}/beats/{unit}"), json!({"since": since, "ttl": 10, "source": "agent"})),
        _ => (
            "schedule/updates/web@.service".into(),
            json!({"target": 2, "stable": number, "phase": update, "surge": variant / 3, "failure": id}),
        ),
    }
}

/// Generates batches of writes. A tenth of the writes are deletions, and another tenth are invalid.
pub fn some_batches() -> impl Strategy<Value = Vec<Vec<Write>>> {
    let write = (0..16usize, 0..UNITS.len(), 1..3, 1..3u64, 0..6usize, 0..10).prop_map(
        |(kind, unit, machine, number, variant, fault)| {
            let (key, value) = record(kind, UNITS[unit], &format!("m{machine}"), number, variant);
            let value = if fault == 1 { INVALID.into() } else { value.to_string() };
            (format!("/muster/{key}"), (fault > 0).then_some(value))
        },
    );
    prop::collection::vec(prop::collection::vec(write, 1..3), 1..80)
}

pub fn apply_writes(
    writes: &[Write],
    files: &mut BTreeMap<String, VersionedValue>,
    snapshot: &mut Snapshot,
) -> Changes {
    let mut changes = Changes::default();
    for (key, value) in writes {
        let modified_index = files.get(key).map_or(1, |file| file.modified_index + 1);
        set_entry(files, key, value.clone().map(|value| VersionedValue { value, modified_index }));
        snapshot.apply(key, files.get(key), &mut changes);
        assert_eq!(
            snapshot.invalid.contains_key(key),
            value.as_deref() == Some(INVALID) && !key.contains("/beats/"),
            "{key} = {value:?}"
        );
    }
    changes
}
