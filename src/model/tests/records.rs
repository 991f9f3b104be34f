//! Tests of the key layout, and of records written by hand or by other versions.

use std::fmt::Debug;

use proptest::prelude::*;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::records::heartbeat::{
    HeartbeatName, HeartbeatRecord, HeartbeatSource, heartbeat_key, heartbeats_dir, machine_heartbeat_key,
    parse_heartbeat_key,
};
use crate::records::machine::{MachineInfo, MachineSettings, SchedulerLease};
use crate::records::reboot::{RebootGroup, RebootPhase, RebootRecord, RebootRequest};
use crate::records::unit::{DesiredUnitState, PartitionPolicy, PlacementRecord, UnitRecord, UnitState};
use crate::*;

/// Asserts that the minimal record `minimal` parses, serializes as `serialized` and round-trips. Unknown fields must be
/// ignored, and each field in `required` must be required.
fn assert_round_trip<T: Serialize + DeserializeOwned + PartialEq + Debug>(
    minimal: Value,
    serialized: &Value,
    required: &[&str],
) {
    let record: T = serde_json::from_value(minimal.clone()).expect("parse the minimal record");
    assert_eq!(&serde_json::to_value(&record).unwrap(), serialized);
    assert_eq!(serde_json::from_value::<T>(serialized.clone()).unwrap(), record);
    let mut later = serialized.clone();
    later["added_by_a_later_version"] = json!({"a": [1, 2]});
    assert_eq!(serde_json::from_value::<T>(later).unwrap(), record, "an unknown field was not ignored");
    let members: Vec<&String> = minimal.as_object().expect("an object").keys().collect();
    assert_eq!(members.len(), required.len(), "the minimal record has optional fields");
    for member in required {
        let mut without = minimal.clone();
        without.as_object_mut().expect("an object").remove(*member).expect("it was there");
        assert!(serde_json::from_value::<T>(without).is_err(), "{member} is not required");
        let mut wrong = minimal.clone();
        wrong[*member] = json!([[]]);
        assert!(serde_json::from_value::<T>(wrong).is_err(), "{member} accepts a wrong type");
    }
}

#[test]
fn machine_records_round_trip() {
    assert_round_trip::<MachineInfo>(
        json!({"id": "m1", "hostname": "h", "boot_id": "b"}),
        &json!({
            "id": "m1", "hostname": "h", "addresses": [], "metadata": {}, "resources": {"cpus": 0, "memory_bytes": 0},
            "version": "", "boot_id": "b", "since": "",
        }),
        &["id", "hostname", "boot_id"],
    );
    assert_round_trip::<MachineSettings>(json!({}), &json!({}), &[]);
    let cordoned: MachineSettings = serde_json::from_value(json!({"cordon": true})).unwrap();
    assert!(cordoned.cordon && cordoned.metadata.is_empty());
}

#[test]
fn unit_records_round_trip() {
    assert_round_trip::<UnitRecord>(
        json!({"hash": "ab", "options": {}, "desired": "loaded", "generation": 3}),
        &json!({"hash": "ab", "options": {}, "desired": "loaded", "generation": 3, "partition": "keep"}),
        &["hash", "options", "desired", "generation"],
    );
    assert_round_trip::<PlacementRecord>(
        json!({"generation": 7, "reason": "r", "since": "s"}),
        &json!({"machine": null, "generation": 7, "reason": "r", "since": "s", "request": 0}),
        &["generation", "reason", "since"],
    );
    assert_round_trip::<UnitState>(
        json!({"load": "loaded", "active": "active", "sub": "running", "generation": 7}),
        &json!({
            "load": "loaded", "active": "active", "sub": "running", "result": "", "hash": "", "generation": 7,
            "request": 0, "since": "",
        }),
        &["load", "active", "sub", "generation"],
    );
    assert_round_trip::<SchedulerLease>(
        json!({"holder": "m1", "since": "s"}),
        &json!({"holder": "m1", "since": "s", "term": 0}),
        &["holder", "since"],
    );
}

#[test]
fn reboot_and_heartbeat_records_round_trip() {
    let since = "2026-01-31T12:00:00Z";
    assert_round_trip::<RebootRecord>(
        json!({"since": since, "boot_id": "b", "reason": "r", "phase": "back"}),
        &json!({"since": since, "boot_id": "b", "reason": "r", "phase": "back"}),
        &["since", "boot_id", "reason", "phase"],
    );
    assert_round_trip::<RebootRequest>(json!({"reason": "r"}), &json!({"reason": "r"}), &["reason"]);
    assert_round_trip::<HeartbeatRecord>(
        json!({"since": since, "ttl": 5, "source": "unit"}),
        &json!({"since": since, "ttl": 5, "source": "unit"}),
        &["since", "ttl", "source"],
    );
}

#[test]
fn enum_display_matches_serialization() {
    fn words<T: Serialize + DeserializeOwned + PartialEq + Debug + std::fmt::Display>(all: &[(T, &str)]) {
        for (value, word) in all {
            assert_eq!(&value.to_string(), word);
            assert_eq!(serde_json::to_value(value).unwrap(), json!(word));
            assert_eq!(&serde_json::from_value::<T>(json!(word)).unwrap(), value);
            assert!(serde_json::from_value::<T>(json!(word.to_uppercase())).is_err(), "{word} in capitals");
            assert_eq!(format!("{value:>20}").len(), 20, "{word} does not line up in a table");
        }
        assert!(serde_json::from_value::<T>(json!("")).is_err());
    }
    words(&[
        (DesiredUnitState::Inactive, "inactive"),
        (DesiredUnitState::Loaded, "loaded"),
        (DesiredUnitState::Launched, "launched"),
    ]);
    words(&[
        (HeartbeatSource::Unit, "unit"),
        (HeartbeatSource::Command, "command"),
        (HeartbeatSource::Beat, "beat"),
    ]);
    words(&[
        (RebootPhase::WaitingForWindow, "waiting-for-window"),
        (RebootPhase::WaitingForLock, "waiting-for-lock"),
        (RebootPhase::Draining, "draining"),
        (RebootPhase::Leaving, "leaving"),
        (RebootPhase::Back, "back"),
        (RebootPhase::Checking, "checking"),
        (RebootPhase::Releasing, "releasing"),
    ]);
    for (partition, word) in [(PartitionPolicy::Keep, "keep"), (PartitionPolicy::Stop, "stop")] {
        assert_eq!(serde_json::to_value(partition).unwrap(), json!(word));
    }
}

fn machine() -> impl Strategy<Value = MachineId> {
    "[a-z0-9][a-z0-9._-]{0,31}".prop_map(|text| text.parse().expect("a machine's id"))
}

fn unit_name() -> impl Strategy<Value = UnitName> {
    "[A-Za-z0-9:_\\\\-][A-Za-z0-9:._\\\\@-]{0,20}\\.(service|timer|socket)"
        .prop_map(|text| text.parse().expect("a unit's name"))
}

proptest! {
    #[test]
    fn machine_and_unit_keys_round_trip(id in machine(), name in unit_name()) {
        prop_assert_eq!(parse_machine_key(&machine_info_key(&id)), Some((id.clone(), MachineKey::Info)));
        let unit_there = Some((id.clone(), MachineKey::Unit(name.clone())));
        prop_assert_eq!(parse_machine_key(&unit_state_key(&id, &name)), unit_there);
        prop_assert_eq!(parse_unit_key(&unit_record_key(&name)), Some(name.clone()));
        prop_assert_eq!(parse_unit_key(&placement_key(&name)), Some(name.clone()));
        for key in [machine_dir(&id), unit_states_dir(&id), machine_settings_key(&id), unit_file_key("abc"), SCHEDULER_LEASE_KEY.into()] {
            prop_assert_eq!(parse_machine_key(&key), None, "{}", key);
            prop_assert_eq!(parse_unit_key(&key), None, "{}", key);
        }
        // These keys must expire with the machine's presence.
        let (units, machine) = (unit_states_dir(&id) + "/", machine_dir(&id) + "/");
        prop_assert!(unit_state_key(&id, &name).starts_with(&units) && units.starts_with(&machine));
        prop_assert!(machine_info_key(&id).starts_with(&machine));
        prop_assert!(!machine_settings_key(&id).starts_with(MACHINES_DIR), "settings outlive the presence");
    }

    #[test]
    fn heartbeat_keys_round_trip(id in machine(), unit in unit_name()) {
        let name: HeartbeatName = unit.as_str().parse().unwrap();
        for key in [heartbeat_key(&name, &id), machine_heartbeat_key(&id, &name)] {
            prop_assert_eq!(parse_heartbeat_key(&key), Some((name.clone(), id.clone())));
            prop_assert!(!key.contains("/_") && !key.contains("/."), "{} is hidden from listings", key);
        }
        prop_assert_eq!(parse_heartbeat_key(&heartbeats_dir(&name)), None);
        prop_assert_eq!(name.as_str().parse::<HeartbeatName>(), Ok(name.clone()));
    }

    #[test]
    fn arbitrary_key_does_not_panic(text in "(/muster)?/(machines|units|schedule|heartbeats)?[/a-z.@]{0,30}") {
        let taken = (parse_machine_key(&text), parse_unit_key(&text), parse_heartbeat_key(&text));
        if !text.starts_with(ROOT) {
            prop_assert_eq!(taken, (None, None, None));
        }
    }

    #[test]
    fn two_groups_never_share_a_key(one in "[a-z /.%+é]{1,12}", other in "[a-z /.%+é]{1,12}", id in machine()) {
        let (Ok(one), Ok(other)) = (one.parse::<RebootGroup>(), other.parse::<RebootGroup>()) else { return Ok(()) };
        let keys = |group: &RebootGroup| [group.semaphore_key(), group.records_dir(), group.requests_dir()];
        prop_assert_eq!(keys(&one) == keys(&other), one == other);
        prop_assert!(keys(&one).iter().zip(keys(&other)).all(|(a, b)| (*a == b) == (one == other)));
        // Any group name forms exactly one key component.
        prop_assert_eq!(one.records_dir().matches('/').count(), 4);
        prop_assert_eq!(one.record_key(&id), format!("{}/{id}", one.records_dir()));
        prop_assert_eq!(one.request_key(&id), format!("{}/{id}", one.requests_dir()));
    }

    #[test]
    fn reboot_request_parses_from_a_record_or_plain_text(reason in "[^{\\p{Cc}]{0,30}") {
        let request = RebootRequest::parse(&reason).expect("a reason");
        prop_assert_eq!(request.reason.as_str(), reason.trim());
        let written = serde_json::to_string(&request).expect("JSON");
        prop_assert_eq!(RebootRequest::parse(&written).expect("a record"), request);
    }

    #[test]
    fn time_is_truncated_to_seconds(seconds in -60_000_000_000i64..200_000_000_000, nanos in 0i32..1_000_000_000, later in 0i64..1_000_000) {
        let at = jiff::Timestamp::new(seconds, nanos).expect("a time");
        let moment = RecordTime::new(at);
        let text = serde_json::to_string(&moment).expect("JSON");
        prop_assert_eq!(serde_json::from_str::<RecordTime>(&text).expect("the moment again"), moment);
        prop_assert!(!text.contains('.'), "{}", text);
        let after = jiff::Timestamp::from_second(at.as_second() + later).expect("a time");
        prop_assert_eq!(moment.age_seconds(after), later.unsigned_abs());
        prop_assert_eq!(RecordTime::new(after).age_seconds(at), 0);
    }
}

#[test]
fn default_group_uses_the_locksmith_key() {
    let group = RebootGroup::default();
    assert_eq!(group.to_string(), "default");
    assert_eq!(group.semaphore_key(), "/coreos.com/updateengine/rebootlock/semaphore");
    assert_eq!("default".parse(), Ok(group));
}
