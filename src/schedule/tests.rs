//! A cluster for the tests of planned stops.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use muster_cluster::{ClusterView, Snapshot};

/// Returns a cluster in which `web@1` serves on m1 and `web@2` on m2. `changes` replace keys; `null` deletes one.
pub(crate) fn cluster(changes: &[(&str, Value)]) -> ClusterView {
    let mut values = BTreeMap::new();
    for number in [1, 2] {
        let (id, unit) = (format!("m{number}"), format!("web@{number}.service"));
        let state = json!({"load": "loaded", "active": "active", "sub": "", "hash": "h", "generation": 7, "request": 1});
        let beat = json!({"since": "2030-01-01T00:00:00Z", "ttl": 10, "source": "agent"});
        values.extend([
            (format!("machines/{id}/info"), json!({"id": id, "hostname": id, "boot_id": "b"})),
            (format!("machines/{id}/units/{unit}"), state),
            (format!("machines/{id}/beats/{unit}"), beat),
            (format!("units/{unit}"), record("h")),
            (format!("schedule/{unit}"), json!({"machine": id, "generation": 7, "reason": "", "since": ""})),
            (format!("assignments/{id}/{unit}"), assignment()),
        ]);
    }
    values.extend(changes.iter().map(|(key, value)| (key.to_string(), value.clone())));
    let present = values.iter().filter(|(_, value)| !value.is_null());
    let snapshot = Snapshot::from_values(present.map(|(key, value)| (format!("/muster/{key}"), value)));
    ClusterView {
        may_declare_dead: true,
        budgets: Some(snapshot.budgets.to_map()),
        ..ClusterView::new(snapshot)
    }
}

pub(crate) fn record(hash: &str) -> Value {
    let options = json!({"heartbeat": true, "update": {"drain_ms": 20_000}});
    json!({"hash": hash, "options": options, "desired": "launched", "generation": 1})
}

pub(crate) fn assignment() -> Value {
    json!({"hash": "h", "desired": "launched", "generation": 7, "request": 1, "drain_ms": 20_000})
}
