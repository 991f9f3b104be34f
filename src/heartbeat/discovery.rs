//! Follows what DNS and templates answer from: the live heartbeats, and the [silent copies](super::silent).

use std::collections::BTreeMap;
use std::future::pending;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, sleep_until};

use muster_base::ids::MachineId;
use muster_client::{Client, Mirror};
use muster_model::tree::DirectoryTree;
use muster_model::{assignments_dir, unit_assignment_key};

use super::mirror::HeartbeatMirror;
use super::silent::{SilentCopy, silent_copies};

/// Limit on the silent machines whose assignments are followed, with one watch each. The copies of further ones are not kept.
const MAX_SILENT_MACHINES: usize = 64;
/// Time for which the previous answers stay while a silent machine's assignments load, so that its names have no gap.
const ASSIGNMENTS_TIMEOUT: Duration = Duration::from_secs(3);

pub struct DiscoveryMirror {
    client: Client,
    heartbeats: HeartbeatMirror,
    /// Only of the machines that may have a silent copy, so that a healthy cluster costs no further watch.
    assignments: BTreeMap<MachineId, FollowedAssignments>,
}

struct FollowedAssignments {
    mirror: Mirror,
    /// End of the wait for the first read; `None` once the wait is over.
    awaited_until: Option<Instant>,
}

/// The state of service discovery at one moment.
pub struct Discovery {
    pub heartbeats: DirectoryTree,
    /// The machines directory, without unit states.
    pub machines: DirectoryTree,
    pub silent: Vec<SilentCopy>,
}

impl DiscoveryMirror {
    /// Starts mirroring. Must be called inside a tokio runtime.
    pub fn open(client: &Client) -> Self {
        Self {
            client: client.clone(),
            heartbeats: HeartbeatMirror::open(client),
            assignments: BTreeMap::new(),
        }
    }

    /// Returns whether the store refuses to let this mirror follow the heartbeats. A user who may read those but not the
    /// assignments only lacks the silent copies.
    pub fn is_denied(&self) -> bool {
        self.heartbeats.is_denied()
    }

    /// Waits until the result of [`Self::read`] may have changed. Cancel-safe.
    pub async fn changed(&mut self) {
        let deadline = self.assignments.values().filter_map(|it| it.awaited_until).min();
        let mut changes: FuturesUnordered<_> =
            self.assignments.values_mut().map(|it| it.mirror.changed()).collect();
        let timeout = async {
            match deadline {
                Some(deadline) => sleep_until(deadline).await,
                None => pending().await,
            }
        };
        tokio::select! {
            () = self.heartbeats.changed() => {}
            Some(()) = changes.next() => {}
            () = timeout => {}
        }
    }

    /// Returns `None` while keys are loading.
    pub fn read(&mut self) -> Option<Discovery> {
        let (heartbeats, machines) = self.heartbeats.copy_without_unit_states()?;
        let mut previous = std::mem::take(&mut self.assignments);
        let silent = silent_copies(&heartbeats, &machines, |id, unit| {
            if !self.assignments.contains_key(id) && self.assignments.len() < MAX_SILENT_MACHINES {
                let followed =
                    previous.remove(id).unwrap_or_else(|| FollowedAssignments::open(&self.client, id));
                self.assignments.insert(id.clone(), followed);
            }
            let followed = self.assignments.get_mut(id)?;
            followed.read(|tree| {
                serde_json::from_str(&tree.files.get(&unit_assignment_key(id, unit))?.value).ok()
            })
        });
        let is_loaded = self.assignments.values().all(|it| it.awaited_until.is_none());
        is_loaded.then_some(Discovery { heartbeats, machines, silent })
    }
}

impl FollowedAssignments {
    fn open(client: &Client, id: &MachineId) -> Self {
        let mirror = Mirror::open(client, &assignments_dir(id));
        Self { mirror, awaited_until: Some(Instant::now() + ASSIGNMENTS_TIMEOUT) }
    }

    /// Calls `reader` if the assignments are known, and ends the wait for them if there is no more reason for it.
    fn read<T>(&mut self, reader: impl FnOnce(&DirectoryTree) -> Option<T>) -> Option<T> {
        let is_denied = self.mirror.is_denied();
        let found = self.mirror.read(reader);
        self.awaited_until.take_if(|until| found.is_some() || is_denied || *until <= Instant::now());
        found.flatten().filter(|_| !is_denied)
    }
}
