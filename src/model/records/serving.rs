//! The record from which service discovery answers for a machine that has fallen silent.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use muster_base::ids::{MachineId, UnitName};

use super::heartbeat::ServiceInfo;
use crate::bounded::bounded_records;

/// No heartbeat's name is encoded with a leading dot. Below `/muster/heartbeats`, every machine may write its own key, and
/// every reader of heartbeats already follows it.
pub const SERVING_DIR: &str = "/muster/heartbeats/.serving";

/// `/muster/heartbeats/.serving/ID`: the copies of cluster units that the machine's agent last found serving. The key has no
/// TTL, so it outlasts their heartbeats and the machine's presence. It exists only while it lists a copy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct ServingCopies {
    /// Version of the agent that maintains the record.
    pub version: String,
    #[serde(deserialize_with = "crate::bounded::hostname")]
    pub hostname: String,
    /// See [`MachineInfo::announced`](super::machine::MachineInfo::announced).
    pub addresses: Vec<String>,
    /// Each copy's data for service discovery, without the status text, whose changes would cause writes.
    pub units: BTreeMap<UnitName, ServiceInfo>,
}

bounded_records!(ServingCopies);

pub fn serving_key(id: &MachineId) -> String {
    format!("{SERVING_DIR}/{id}")
}

pub fn parse_serving_key(key: &str) -> Option<MachineId> {
    key.strip_prefix(SERVING_DIR)?.strip_prefix('/')?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::journal::TimelineKey;
    use crate::records::heartbeat::parse_heartbeat_key;

    #[test]
    fn the_record_is_no_heartbeat() {
        let id: MachineId = "m1".parse().unwrap();
        let key = serving_key(&id);
        assert_eq!(parse_serving_key(&key), Some(id));
        assert!(parse_heartbeat_key(&key).is_none() && TimelineKey::parse(&key).is_none());
    }
}
