//! Fuzz target for stored records; see `tests/fuzz`. Any holder of a machine key can write the engine's input.

use std::fmt::Debug;

use serde::Serialize;
use serde::de::DeserializeOwned;

use muster_cluster::{ClusterView, Snapshot};
use muster_model::records::certificate::{
    ADMISSIONS_DIR, AdmissionRecord, AuthorityRecord, JoinRequest, REVOCATIONS_DIR, RenewRequest,
    RevocationRecord,
};
use muster_model::records::heartbeat::HeartbeatRecord;
use muster_model::records::machine::{MachineInfo, MachineSettings, SchedulerLease};
use muster_model::records::reboot::{HandledTriggers, RebootRecord, RebootRequest};
use muster_model::records::token::JoinToken;
use muster_model::records::unit::{AssignmentRecord, PlacementRecord, UnitRecord, UnitState};
use muster_model::{MACHINE_SETTINGS_DIR, PLACEMENTS_DIR, UNITS_DIR};

use super::assignments;
use super::placement::plan;

/// Takes lines of the form `KEY VALUE`.
pub fn record(input: &[u8]) {
    let input = String::from_utf8_lossy(input);
    let mut cluster =
        ClusterView::new(Snapshot::from_values(input.lines().filter_map(|line| line.split_once(' '))));
    cluster.may_declare_dead = input.len().is_multiple_of(2);
    plan(&cluster);
    assignments::plan_assignments(&cluster, &Default::default());
    for (key, value) in input.lines().filter_map(|line| line.split_once(' ')) {
        let directory = key.rsplit_once('/').map_or(key, |(directory, _)| directory);
        match directory {
            UNITS_DIR => check_round_trip::<UnitRecord>(value),
            PLACEMENTS_DIR => check_round_trip::<PlacementRecord>(value),
            MACHINE_SETTINGS_DIR => check_round_trip::<MachineSettings>(value),
            ADMISSIONS_DIR => check_round_trip::<AdmissionRecord>(value),
            REVOCATIONS_DIR => check_round_trip::<RevocationRecord>(value),
            "/muster/certificates" => check_round_trip::<AuthorityRecord>(value),
            "/muster/lease" => check_round_trip::<SchedulerLease>(value),
            "/muster/tokens" => check_round_trip::<JoinToken>(value),
            "/muster/heartbeats/a" => check_round_trip::<HeartbeatRecord>(value),
            "/muster/reboot/default/holders" => check_round_trip::<RebootRecord>(value),
            "/muster/reboot/default/requests" => check_round_trip::<RebootRequest>(value),
            "/muster/reboot/default/answered" => check_round_trip::<HandledTriggers>(value),
            "/muster/assignments/m1" => check_round_trip::<AssignmentRecord>(value),
            "/muster/machines/m1" => check_round_trip::<MachineInfo>(value),
            "/muster/machines/m1/units" => check_round_trip::<UnitState>(value),
            // Join and renewal requests from machines.
            "/join" => check_round_trip::<JoinRequest>(value),
            "/renew" => check_round_trip::<RenewRequest>(value),
            _ => {}
        }
    }
}

/// Checks that a record that parses survives a serialization round trip.
fn check_round_trip<T: Serialize + DeserializeOwned + PartialEq + Debug>(text: &str) {
    if let Ok(record) = serde_json::from_str::<T>(text) {
        let written = serde_json::to_string(&record).expect("a record can be written");
        assert_eq!(serde_json::from_str::<T>(&written).expect("decode the encoded value"), record);
    }
}
