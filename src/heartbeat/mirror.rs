//! A mirror of all heartbeats that stays readable during store outages.

use std::collections::BTreeMap;

use muster_base::util::collect::CollectMap;
use muster_client::{ChangeFeed, ChangedMirrorKeys, Client, Mirror};
use muster_cluster::machine_infos;
use muster_model::records::heartbeat::parse_heartbeat_key;
use muster_model::tree::DirectoryTree;
use muster_model::{self as model, HEARTBEATS_DIR, MACHINES_DIR, MachineKey};

use super::list::{HeartbeatStatus, build_heartbeat_list, parse_heartbeat_status};

pub struct HeartbeatMirror {
    heartbeats: Mirror,
    machines: Mirror,
    /// Queue of changes to the machine keys in the store. It is `None` until a caller first waits for a change, because
    /// an unread queue would grow without limit.
    machine_changes: Option<ChangeFeed>,
}

impl HeartbeatMirror {
    /// Starts mirroring. Must be called inside a tokio runtime.
    pub fn open(client: &Client) -> Self {
        Self::with_machines_mirror(client, Mirror::open(client, MACHINES_DIR))
    }

    /// Like [`Self::open`], but shares an existing mirror of the machines directory.
    pub fn with_machines_mirror(client: &Client, machines: Mirror) -> Self {
        Self { heartbeats: Mirror::open(client, HEARTBEATS_DIR), machines, machine_changes: None }
    }

    /// Waits until the heartbeat keys and the machine keys have been loaded from the store.
    pub async fn wait_until_loaded(&self) {
        for mut mirror in [self.heartbeats.clone(), self.machines.clone()] {
            while mirror.read(|_| ()).is_none() {
                mirror.changed().await;
            }
        }
    }

    /// Waits until a heartbeat or a machine's info record may have changed. Changes of unit states are ignored.
    /// Cancel-safe.
    pub async fn changed(&mut self) {
        let feed = self.machine_changes.get_or_insert_with(|| self.machines.change_feed());
        loop {
            tokio::select! {
                () = self.heartbeats.changed() => return,
                () = self.machines.changed() => if affects_heartbeats(&feed.take()) { return },
            }
        }
    }

    /// Returns whether the store refuses to let this mirror follow it.
    pub fn is_denied(&self) -> bool {
        self.heartbeats.is_denied() || self.machines.is_denied()
    }

    /// Calls `reader` with the heartbeats directory and the machines directory. Returns `None` until both have loaded.
    pub fn read<T>(&self, reader: impl FnOnce(&DirectoryTree, &DirectoryTree) -> T) -> Option<T> {
        self.heartbeats
            .read(|heartbeats| self.machines.read(|machines| reader(heartbeats, machines)))
            .flatten()
    }

    /// Returns copies of the store's heartbeats directory and machines directory, without the unit states that machines
    /// report. Returns `None` until both directories have loaded.
    pub(super) fn copy_without_unit_states(&self) -> Option<(DirectoryTree, DirectoryTree)> {
        self.read(|heartbeats, machines| {
            let files = machines.files.iter().filter(|(key, _)| !is_unit_state_key(key));
            let files = files.map(|(key, file)| (key.clone(), file.clone())).collect_map();
            (heartbeats.clone(), DirectoryTree { files, ..*machines })
        })
    }

    /// Returns the live heartbeats. Their remaining TTLs are left unset, because watches do not report TTL refreshes.
    pub fn statuses(&self) -> Option<Vec<HeartbeatStatus>> {
        self.read(live_statuses)
    }
}

pub(super) fn live_statuses(heartbeats: &DirectoryTree, machines: &DirectoryTree) -> Vec<HeartbeatStatus> {
    let infos = machine_infos(&machines.files).to_map();
    let mut found = BTreeMap::new();
    for (key, file) in heartbeats.files.iter().chain(&machines.files) {
        if let Some((name, machine)) = parse_heartbeat_key(key) {
            found.insert(key.clone(), parse_heartbeat_status(name, machine, Some(&file.value), None));
        }
    }
    build_heartbeat_list(found, &infos, None).heartbeats
}

fn affects_heartbeats(changed: &ChangedMirrorKeys) -> bool {
    let ChangedMirrorKeys::Files(keys) = changed else { return true };
    keys.iter().any(|key| !is_unit_state_key(key))
}

fn is_unit_state_key(key: &str) -> bool {
    matches!(model::parse_machine_key(key), Some((_, MachineKey::Unit(_))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unit_states_cause_no_rebuild() {
        let affects = |name| {
            affects_heartbeats(&ChangedMirrorKeys::Files([format!("{MACHINES_DIR}/m1/{name}")].into()))
        };
        assert_eq!(["units/a.service", "beats/a.service", "info"].map(affects), [false, true, true]);
        assert!(affects_heartbeats(&ChangedMirrorKeys::Everything));
    }
}
