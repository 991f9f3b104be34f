//! Keeps the report of `muster status --watch` current without reading the whole cluster for each refresh.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout};

use muster_base::ids::MachineId;
use muster_client::{ChangeFeed, ChangedMirrorKeys, Client, ClientError, Mirror};
use muster_cluster::patch::PatchRecords;
use muster_cluster::{ALL_RECORDS, ClusterView, LiveClusterView, Snapshot, reboot_groups};
use muster_enrollment::certificates::ca_warnings;
use muster_heartbeat::HeartbeatError;
use muster_heartbeat::list::{HeartbeatStatus, list_heartbeats};
use muster_heartbeat::mirror::HeartbeatMirror;
use muster_model::builtin_roles::STORE_USER_PREFIX;
use muster_model::records::reboot::RebootGroup;
use muster_model::{CERTIFICATES_DIR, MACHINES_DIR, REBOOT_DIR};
use muster_reboot::records::RebootRecordsSnapshot;

use super::{MachinesAndUnits, StatusReport, fetch};

/// Maximum time to wait for the local copies of the store's directories to load before the first report is printed.
const LOAD_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum age of a cached part of the status report. An older part is recomputed even if the store has not changed,
/// because warnings about the CA depend on the current time.
const MAX_CACHE_AGE: Duration = Duration::from_secs(300);
/// Maximum number of machine and heartbeat keys that `muster status --watch` rereads on every screen update. It rereads
/// them to show remaining TTLs, because watches do not report TTL refreshes. With more keys, the text output omits the
/// TTLs.
const MAX_KEYS_FOR_TTL_POLLING: usize = 1000;

pub struct StatusWatcher<'a> {
    client: &'a Client,
    group: &'a RebootGroup,
    needs_ttls: bool,
    cluster: LiveClusterView,
    heartbeats: HeartbeatMirror,
    /// Machines that were online when the previous status report was built.
    present_machines: BTreeSet<MachineId>,
    /// Machines whose agents were running when the previous report was built.
    running_agents: BTreeSet<MachineId>,
    /// Store indexes of the reboot locks and the patch rollouts, as of the previous report. These keys are polled,
    /// because read-only users may not watch the directory of the locks, and that of the rollouts is large.
    polled_indexes: Vec<Option<u64>>,
    ca_warnings: CachedReportPart<Vec<String>>,
    reboot: CachedReportPart<fetch::RebootGroups>,
}

impl<'a> StatusWatcher<'a> {
    /// With `needs_ttls`, reports include the heartbeats' remaining TTLs even in a large cluster.
    pub async fn open(client: &'a Client, group: &'a RebootGroup, needs_ttls: bool) -> Self {
        let cluster = LiveClusterView::with_directories(client, ALL_RECORDS);
        let [machines, certificates, reboots] =
            [MACHINES_DIR, CERTIFICATES_DIR, REBOOT_DIR].map(|dir| cluster.mirrors().get(dir).clone());
        let heartbeats = HeartbeatMirror::with_machines_mirror(client, machines);
        let live = Self {
            client,
            group,
            needs_ttls,
            cluster,
            heartbeats,
            present_machines: BTreeSet::new(),
            running_agents: BTreeSet::new(),
            polled_indexes: Vec::new(),
            ca_warnings: CachedReportPart::new(certificates),
            reboot: CachedReportPart::new(reboots),
        };
        // After a timeout, `report` reads the store directly and shows any error.
        let _ = timeout(LOAD_TIMEOUT, live.wait_until_loaded()).await;
        live
    }

    async fn wait_until_loaded(&self) {
        self.cluster.mirrors().clone().wait_until_loaded().await;
        self.heartbeats.wait_until_loaded().await;
    }

    pub async fn report(&mut self) -> StatusReport {
        let (client, group) = (self.client, self.group);
        let groups = self.reboot.source.read(|tree| reboot_groups(tree.files.keys())).unwrap_or_default();
        // The local mirrors go stale during a store outage, so use them only if these quorum reads succeed.
        let (Ok(indexes), Some(view)) = (poll_indexes(client, group, &groups).await, self.cluster.view())
        else {
            return fetch::fetch_report(client, group).await;
        };
        if self.polled_indexes != indexes {
            (self.polled_indexes, self.reboot.value) = (indexes, None);
        }
        if !view.machines.keys().eq(&self.present_machines) {
            self.present_machines = view.machines.keys().cloned().collect();
            // Discard the cached reboot status, because it depends on which machines are absent.
            self.reboot.value = None;
        }
        self.invalidate_ca_warnings(&view);
        let cluster = async { Ok(MachinesAndUnits::new(view)) };
        let (reboots, machines) = (self.reboot.source.clone(), self.cluster.mirrors().get(MACHINES_DIR));
        let reboot = self.reboot.get(async move {
            // Copy the records only here, after `get` has cleared the list of pending changes. A change made after an
            // earlier copy could be cleared unseen.
            let tree = reboots.read(|tree| Arc::new(tree.clone()));
            let snapshot =
                tree.and_then(|tree| machines.read(|machines| RebootRecordsSnapshot::new(tree, machines)));
            fetch::read_reboot_groups(client, group, &groups, snapshot).await
        });
        let authority = self.ca_warnings.get(ca_warnings(client));
        let heartbeats = current_heartbeats(client, &self.heartbeats, self.needs_ttls);
        fetch::build_report(client, cluster, reboot, heartbeats, authority).await
    }

    /// Discards the cached CA warnings if they may be outdated because an agent has started or stopped.
    ///
    /// Any start or stop may resolve an existing warning. A new warning can arise only when the agent on a store member
    /// starts.
    fn invalidate_ca_warnings(&mut self, view: &ClusterView) {
        let running = view.machine_infos().filter(|(_, info)| !info.agent_stopped);
        let online: BTreeSet<MachineId> = running.map(|(id, _)| id.clone()).collect();
        if online == self.running_agents {
            return;
        }
        let started = &online - &self.running_agents;
        let has_member_started = includes_store_member(&view.snapshot, &started);
        self.ca_warnings.value.take_if(|(warnings, _)| !warnings.is_empty() || has_member_started);
        self.running_agents = online;
    }
}

/// Reads the modified indexes of the reboot locks and patch rollouts. `used` has the groups that have any record.
async fn poll_indexes(
    client: &Client,
    shown: &RebootGroup,
    used: &BTreeSet<RebootGroup>,
) -> Result<Vec<Option<u64>>, ClientError> {
    let mut keys = BTreeSet::from([shown.semaphore_key()]);
    keys.extend(used.iter().flat_map(|group| {
        let patching = PatchRecords::new(client, group);
        [group.semaphore_key(), patching.progress_key(), patching.schedule_key()]
    }));
    let mut indexes = Vec::new();
    for key in keys {
        match client.read_tree(&key).await {
            // A narrowed role may allow no rollouts.
            Err(error) if error.is_denied() && key != shown.semaphore_key() => {}
            tree => indexes.push(tree?.files.values().next().map(|file| file.modified_index)),
        }
    }
    Ok(indexes)
}

fn includes_store_member(snapshot: &Snapshot, machines: &BTreeSet<MachineId>) -> bool {
    snapshot.admissions.all_valid().any(|(_, record)| {
        record.machine.as_ref().is_some_and(|id| machines.contains(id))
            && record.common_names.iter().any(|name| name.starts_with(STORE_USER_PREFIX))
    })
}

/// Returns whether to read the heartbeats' remaining TTLs from the store on every update. Text output skips this in
/// large clusters. JSON output always includes the TTLs, because programs rely on them.
fn should_poll_ttls(needs_ttls: bool, keys: usize) -> bool {
    needs_ttls || keys <= MAX_KEYS_FOR_TTL_POLLING
}

async fn current_heartbeats(
    client: &Client,
    mirror: &HeartbeatMirror,
    needs_ttls: bool,
) -> Result<Vec<HeartbeatStatus>, HeartbeatError> {
    let keys = mirror.read(|heartbeats, machines| heartbeats.files.len() + machines.files.len());
    match mirror.statuses() {
        Some(statuses) if statuses.is_empty() || !should_poll_ttls(needs_ttls, keys.unwrap_or(0)) => {
            Ok(statuses)
        }
        _ => Ok(list_heartbeats(client, None).await?.heartbeats),
    }
}

/// A cached part of the status report. A change in the store directory `source` invalidates the cached value.
struct CachedReportPart<T> {
    source: Mirror,
    changes: ChangeFeed,
    value: Option<(T, Instant)>,
}

impl<T: Clone> CachedReportPart<T> {
    fn new(source: Mirror) -> Self {
        Self { changes: source.change_feed(), source, value: None }
    }

    /// Returns the cached value if it is current, and otherwise the result of `read`. Errors are not cached.
    async fn get<E>(&mut self, read: impl Future<Output = Result<T, E>>) -> Result<T, E> {
        // Also discard the value while the mirror has not loaded, because the mirror cannot report changes then.
        if self.changes.take() != ChangedMirrorKeys::Files(BTreeSet::new())
            || self.source.read(|_| ()).is_none()
        {
            self.value = None;
        }
        match &self.value {
            Some((value, read_at)) if read_at.elapsed() < MAX_CACHE_AGE => Ok(value.clone()),
            _ => Ok(self.value.insert((read.await?, Instant::now())).0.clone()),
        }
    }
}

#[cfg(test)]
mod tests {
    use muster_model::records::certificate::ADMISSIONS_DIR;
    use muster_model::tree::VersionedValue;

    use super::*;

    #[test]
    fn only_json_output_polls_ttls_in_a_large_cluster() {
        assert!(should_poll_ttls(false, MAX_KEYS_FOR_TTL_POLLING));
        assert!(!should_poll_ttls(false, MAX_KEYS_FOR_TTL_POLLING + 1));
        assert!(should_poll_ttls(true, MAX_KEYS_FOR_TTL_POLLING + 1));
    }

    #[test]
    fn store_members_are_recognized_by_their_admissions() {
        let (mut snapshot, time) = (Snapshot::default(), "2026-01-31T12:00:00Z");
        for (id, name) in [("m1", "store:m1"), ("m2", "machine:m2")] {
            let record = serde_json::json!({"names": [name], "machine": id, "since": time, "until": time});
            let file = VersionedValue { value: record.to_string(), modified_index: 1 };
            snapshot.set(&format!("{ADMISSIONS_DIR}/{:0>16}", &id[1..]), Some(&file));
        }
        let is_member = |id: &str| includes_store_member(&snapshot, &BTreeSet::from([id.parse().unwrap()]));
        assert_eq!(["m1", "m2", "m3"].map(is_member), [true, false, false]);
    }
}
