//! A mirror of all heartbeats that stays readable during store outages.

use std::collections::BTreeMap;

use super::list::{HeartbeatStatus, build_list, parse_status};
use crate::client::{Client, Mirror};
use crate::model::heartbeat_record::parse_heartbeat_key;
use crate::model::tree::DirectoryTree;
use crate::model::{self, HEARTBEATS, MACHINES, MachineKey};

pub struct HeartbeatMirror {
    heartbeats: Mirror,
    machines: Mirror,
}

impl HeartbeatMirror {
    /// Starts mirroring. Must be called inside a tokio runtime.
    pub fn open(client: &Client) -> Self {
        Self { heartbeats: Mirror::open(client, HEARTBEATS), machines: Mirror::open(client, MACHINES) }
    }

    /// Waits for a possible change. Cancel-safe.
    pub async fn changed(&mut self) {
        tokio::select! {
            () = self.heartbeats.changed() => {}
            () = self.machines.changed() => {}
        }
    }

    /// Calls `reader` with the heartbeats directory and the machines directory. Returns `None` until both have loaded.
    pub fn read<T>(&self, reader: impl FnOnce(&DirectoryTree, &DirectoryTree) -> T) -> Option<T> {
        self.heartbeats
            .read(|heartbeats| self.machines.read(|machines| reader(heartbeats, machines)))
            .flatten()
    }

    /// Returns the live heartbeats without their remaining TTLs, which a mirror does not know.
    pub fn statuses(&self) -> Option<Vec<HeartbeatStatus>> {
        self.read(|heartbeats, machines| {
            let mut infos = BTreeMap::new();
            let mut found = BTreeMap::new();
            for (key, file) in heartbeats.files.iter().chain(&machines.files) {
                if let Some((name, machine)) = parse_heartbeat_key(key) {
                    found.insert(key.clone(), parse_status(name, machine, Some(&file.value), None));
                } else if let Some((id, MachineKey::Info)) = model::parse_machine_key(key)
                    && let Ok(info) = serde_json::from_str(&file.value)
                {
                    infos.insert(id, info);
                }
            }
            build_list(found, &infos, None).heartbeats
        })
    }
}
