//! The unit states and heartbeats that conditions are about.

use std::collections::BTreeMap;

use muster_base::ids::{MachineId, UnitName};
use muster_cluster::Snapshot;
use muster_model::records::heartbeat::{
    HeartbeatName, HeartbeatRecord, HeartbeatSource, ServiceInfo, parse_heartbeat_key,
};
use muster_model::records::unit::UnitState;
use muster_model::tree::{DirectoryTree, VersionedValue, is_at_or_below};

#[derive(Clone, Copy)]
pub struct MachineReports<'a> {
    pub snapshot: &'a Snapshot,
    pub heartbeats: &'a Heartbeats,
}

impl<'a> MachineReports<'a> {
    pub(super) fn state(&self, unit: &UnitName, machine: &MachineId) -> Option<&'a UnitState> {
        self.snapshot.states.valid(&(unit.clone(), machine.clone()))
    }
}

pub(super) struct LiveHeartbeat {
    pub name: HeartbeatName,
    pub machine: MachineId,
    pub info: ServiceInfo,
    pub pid: Option<u32>,
    pub is_from_agent: bool,
}

/// The live heartbeats by key. A key with any value counts, as in `muster heartbeat ls`.
#[derive(Default)]
pub struct Heartbeats(pub(super) BTreeMap<String, LiveHeartbeat>);

impl Heartbeats {
    /// Stores the new value of `key`, if that is the key of a heartbeat.
    pub fn set(&mut self, key: &str, file: Option<&VersionedValue>) {
        let Some(((name, machine), file)) = parse_heartbeat_key(key).zip(file) else {
            return drop(self.0.remove(key));
        };
        let record = serde_json::from_str::<HeartbeatRecord>(&file.value);
        let (info, pid, is_from_agent) = record
            .map(|it| (it.service_info, it.pid, it.source == HeartbeatSource::Agent))
            .unwrap_or_default();
        self.0.insert(key.into(), LiveHeartbeat { name, machine, info, pid, is_from_agent });
    }

    pub fn replace_directory(&mut self, directory: &str, tree: &DirectoryTree) {
        self.0.retain(|key, _| !is_at_or_below(key, directory));
        tree.files.iter().for_each(|(key, file)| self.set(key, Some(file)));
    }
}
