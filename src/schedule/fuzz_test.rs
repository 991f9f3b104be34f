//! Fuzz target for stored records; see [`crate::fuzzing`]. Any holder of a machine key can write the engine's input.

use std::collections::BTreeMap;
use std::fmt::Debug;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::assignments;
use super::cluster::{ClusterEntries, ClusterState};
use super::plan::plan;
use crate::model::certificate::{
    ADMISSIONS, AdmissionRecord, AuthorityRecord, JoinRequest, REVOCATIONS, RenewRequest, RevocationRecord,
};
use crate::model::heartbeat_record::HeartbeatRecord;
use crate::model::machine::{EngineLease, MachineInfo, MachineSettings};
use crate::model::reboot::{HandledTriggers, RebootRecord, RebootRequest};
use crate::model::token::JoinToken;
use crate::model::tree::VersionedValue;
use crate::model::unit::{AssignmentRecord, ScheduleRecord, UnitRecord, UnitState};
use crate::model::{ASSIGNMENTS, MACHINE_SETTINGS, MACHINES, REBOOT, SCHEDULE, UNITS};

/// Takes lines of the form `KEY VALUE`.
pub fn record(input: &[u8]) {
    let input = String::from_utf8_lossy(input);
    let below = |directory: &str| -> BTreeMap<String, VersionedValue> {
        let pairs = input.lines().filter_map(|line| line.split_once(' '));
        let below =
            pairs.filter(|(key, _)| key.strip_prefix(directory).is_some_and(|rest| rest.starts_with('/')));
        below
            .map(|(key, value)| (key.into(), VersionedValue { value: value.into(), modified_index: 1 }))
            .collect()
    };
    let (units, schedule, machines, settings, assignments, reboots) = (
        below(UNITS),
        below(SCHEDULE),
        below(MACHINES),
        below(MACHINE_SETTINGS),
        below(ASSIGNMENTS),
        below(REBOOT),
    );
    let trees = ClusterEntries {
        units: &units,
        schedule: &schedule,
        machines: &machines,
        settings: &settings,
        assignments: &assignments,
        reboots: &reboots,
    };
    let (mut cluster, _) = ClusterState::read(&trees);
    cluster.may_declare_dead = input.len().is_multiple_of(2);
    plan(&cluster);
    assignments::plan_assignments(&cluster);
    for (key, value) in input.lines().filter_map(|line| line.split_once(' ')) {
        let directory = key.rsplit_once('/').map_or(key, |(directory, _)| directory);
        match directory {
            UNITS => reread::<UnitRecord>(value),
            SCHEDULE => reread::<ScheduleRecord>(value),
            MACHINE_SETTINGS => reread::<MachineSettings>(value),
            ADMISSIONS => reread::<AdmissionRecord>(value),
            REVOCATIONS => reread::<RevocationRecord>(value),
            "/muster/certificates" => reread::<AuthorityRecord>(value),
            "/muster/lease" => reread::<EngineLease>(value),
            "/muster/tokens" => reread::<JoinToken>(value),
            "/muster/heartbeats/a" => reread::<HeartbeatRecord>(value),
            "/muster/reboot/default/holders" => reread::<RebootRecord>(value),
            "/muster/reboot/default/requests" => reread::<RebootRequest>(value),
            "/muster/reboot/default/answered" => reread::<HandledTriggers>(value),
            "/muster/assignments/m1" => reread::<AssignmentRecord>(value),
            "/muster/machines/m1" => reread::<MachineInfo>(value),
            "/muster/machines/m1/units" => reread::<UnitState>(value),
            // Join and renewal requests from machines.
            "/join" => reread::<JoinRequest>(value),
            "/renew" => reread::<RenewRequest>(value),
            _ => {}
        }
    }
}

/// Checks that a record that parses survives a serialization round trip.
fn reread<T: Serialize + DeserializeOwned + PartialEq + Debug>(text: &str) {
    if let Ok(record) = serde_json::from_str::<T>(text) {
        let written = serde_json::to_string(&record).expect("a record can be written");
        assert_eq!(serde_json::from_str::<T>(&written).expect("and read"), record);
    }
}
