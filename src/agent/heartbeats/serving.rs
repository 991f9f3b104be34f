//! Derives this machine's record of serving copies from its heartbeats. Does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use muster_base::ids::UnitName;
use muster_heartbeat::supervise::UnitHealth;
use muster_model::records::heartbeat::{HeartbeatRecord, ServiceInfo, parse_heartbeat_key};
use muster_model::records::machine::MachineInfo;
use muster_model::records::serving::ServingCopies;

use super::key_sync::DesiredHeartbeat;

/// Returns the record that follows from the `wanted` heartbeats, or `None` if no copy serves.
///
/// An `unchecked` copy stays as it is in the `stored` record, so that its name resolves while a restarted agent runs the
/// first check. `info` is `None` until the agent has seen its own registration.
pub(super) fn serving_copies(
    wanted: &BTreeMap<String, DesiredHeartbeat>,
    is_cluster_unit: impl Fn(&UnitName) -> bool,
    unchecked: &BTreeSet<&UnitName>,
    info: Option<MachineInfo>,
    stored: Option<ServingCopies>,
) -> Option<ServingCopies> {
    let was_serving = |unit: &UnitName| stored.as_ref().is_some_and(|it| it.units.contains_key(unit));
    let serving = wanted.iter().filter_map(|(key, heartbeat)| {
        let unit: UnitName = parse_heartbeat_key(key)?.0.as_str().parse().ok()?;
        let record: HeartbeatRecord = serde_json::from_str(&heartbeat.value).ok()?;
        let serves =
            heartbeat.health == UnitHealth::Healthy || unchecked.contains(&unit) && was_serving(&unit);
        (serves && is_cluster_unit(&unit))
            .then_some((unit, ServiceInfo { status: None, ..record.service_info }))
    });
    let units: BTreeMap<UnitName, ServiceInfo> = serving.collect();
    if units.is_empty() {
        return None;
    }
    Some(match info {
        Some(MachineInfo { version, hostname, announced, .. }) => {
            ServingCopies { version, hostname, addresses: announced, units }
        }
        None => ServingCopies { units, ..stored? },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(
        health: UnitHealth,
        is_unchecked: bool,
        stored: Option<&ServingCopies>,
    ) -> Option<ServingCopies> {
        let value = r#"{"since":"2026-01-31T12:00:00Z","ttl":10,"source":"agent","port":80,"status":"busy"}"#;
        let heartbeat = DesiredHeartbeat {
            health,
            value: value.into(),
            ttl: 10,
            unhealthy_seconds: 0,
            has_own_ttl: false,
        };
        let entry = |name| (format!("/muster/machines/m1/beats/{name}.service"), heartbeat.clone());
        let info = r#"{"id":"m1","hostname":"one","boot_id":"b","version":"9","announced":["10.0.0.1"]}"#;
        let db: UnitName = "db.service".parse().unwrap();
        serving_copies(
            &["db", "local"].map(entry).into(),
            |unit| *unit == db,
            &is_unchecked.then_some(&db).into_iter().collect(),
            serde_json::from_str(info).ok(),
            stored.cloned(),
        )
    }

    #[test]
    fn a_copy_is_listed_from_a_passed_check_until_a_failed_one() {
        let serving = record(UnitHealth::Healthy, false, None).unwrap();
        assert_eq!(
            serde_json::to_string(&serving).unwrap(),
            r#"{"version":"9","hostname":"one","addresses":["10.0.0.1"],"units":{"db.service":{"port":80}}}"#
        );
        assert_eq!(record(UnitHealth::Unhealthy, true, None), None);
        assert_eq!(record(UnitHealth::Unhealthy, true, Some(&serving)).as_ref(), Some(&serving));
        for health in [UnitHealth::Unhealthy, UnitHealth::Stopped] {
            assert_eq!(record(health, false, Some(&serving)), None);
        }
    }
}
