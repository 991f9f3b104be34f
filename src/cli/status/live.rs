//! Keeps the report of `muster status --watch` current without reading the whole cluster for each refresh.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout};

use super::fetch;
use super::report::{MachinesAndUnits, StatusReport};
use crate::cli::terminal::machines::EnrolledMachines;
use crate::cli::unit::ClusterView;
use crate::cli::{Failure, Format, cert};
use crate::client::{ChangeFeed, ChangedFiles, Client, Mirror};
use crate::heartbeat::HeartbeatError;
use crate::heartbeat::list::{HeartbeatStatus, list_heartbeats};
use crate::heartbeat::mirror::HeartbeatMirror;
use crate::ids::MachineId;
use crate::model::builtin_roles::STORE_USER_PREFIX;
use crate::model::certificate::AdmissionRecord;
use crate::model::reboot::RebootGroup;
use crate::model::tree::DirectoryTree;
use crate::model::{CERTIFICATES_DIR, MACHINE_SETTINGS_DIR, REBOOT_DIR, REFUSED_MACHINES_DIR};
use crate::reboot::overview::RebootGroupStatus;
use crate::reboot::records::{RebootRecords, RecordSnapshot};
use crate::schedule::UnitMirrors;

/// Maximum time to wait for the local copies of the store's directories to load before the first report is printed.
const LOAD_TIMEOUT: Duration = Duration::from_secs(2);
/// Age at which a cached part of the status report is read again, even if its keys are unchanged. This is needed because
/// the CA warnings also depend on the current time.
const MAX_CACHE_AGE: Duration = Duration::from_secs(300);
/// Maximum number of machine and heartbeat keys that are polled on each screen update. Polling is the only way to learn
/// the remaining TTLs, because watches do not report TTL refreshes.
const MAX_POLLED_KEYS: usize = 1000;

pub(super) struct LiveStatus<'a> {
    client: &'a Client,
    group: &'a RebootGroup,
    format: Format,
    units: UnitMirrors,
    settings: Mirror,
    refused: Mirror,
    heartbeats: HeartbeatMirror,
    /// The machines that were present in the previous report.
    present: BTreeSet<MachineId>,
    /// The machines in `present` whose agents were running.
    online: BTreeSet<MachineId>,
    /// Modified index of the reboot lock at the previous report. The lock is polled, because read-only users have no
    /// permission to watch its directory.
    semaphore_index: Option<u64>,
    enrolled: CachedReportPart<EnrolledMachines>,
    authority: CachedReportPart<Vec<String>>,
    reboot: CachedReportPart<RebootGroupStatus>,
}

impl<'a> LiveStatus<'a> {
    pub async fn open(client: &'a Client, group: &'a RebootGroup, format: Format) -> Self {
        let open = |dir| Mirror::open(client, dir);
        let certificates = open(CERTIFICATES_DIR);
        let units = UnitMirrors::open(client);
        let heartbeats = HeartbeatMirror::with_machines(client, units.machines.clone());
        let mut live = Self {
            client,
            group,
            format,
            units,
            settings: open(MACHINE_SETTINGS_DIR),
            refused: open(REFUSED_MACHINES_DIR),
            heartbeats,
            present: BTreeSet::new(),
            online: BTreeSet::new(),
            semaphore_index: None,
            enrolled: CachedReportPart::new(certificates.clone()),
            authority: CachedReportPart::new(certificates),
            reboot: CachedReportPart::new(open(REBOOT_DIR)),
        };
        // After a timeout, `report` reads the store directly and shows any error.
        let _ = timeout(LOAD_TIMEOUT, live.wait_until_loaded()).await;
        live
    }

    async fn wait_until_loaded(&mut self) {
        for mirror in self.units.all().into_iter().chain([&self.settings, &self.refused]) {
            let mut mirror = mirror.clone();
            while mirror.read(|_| ()).is_none() {
                mirror.changed().await;
            }
        }
        self.heartbeats.wait_until_loaded().await;
    }

    pub async fn report(&mut self) -> StatusReport {
        let (client, group) = (self.client, self.group);
        // Mirrors keep their contents during an outage. Use them only while this quorum read succeeds.
        let semaphore = client.read_tree(&group.semaphore_key()).await;
        let view = self.settings.read(|settings| ClusterView::from_mirrors(&self.units, settings));
        let (Ok(semaphore), Some(mut view), Some(refused)) =
            (semaphore, view.flatten(), self.refused.read(Clone::clone))
        else {
            return fetch::fetch_report(client, group).await;
        };
        let index = semaphore.files.values().next().map(|file| file.modified_index);
        if std::mem::replace(&mut self.semaphore_index, index) != index {
            self.reboot.value = None;
        }
        if !view.machines.keys().eq(&self.present) {
            self.present = view.machines.keys().cloned().collect();
            // The reboot status names absent machines.
            self.reboot.value = None;
        }
        self.invalidate_ca_warnings(&view);
        let cluster = async {
            view.add_missing_machines(&self.enrolled.get(EnrolledMachines::load(client)).await?, &refused);
            Ok::<_, Failure>(MachinesAndUnits::new(view))
        };
        let (reboots, machines) = (self.reboot.source.clone(), &self.units.machines);
        let reboot = self.reboot.get(async move {
            // Copy the records only after `get` has emptied the change feed, so that no change is missed.
            let tree = reboots.read(|tree| Arc::new(tree.clone()));
            let snapshot =
                tree.and_then(|tree| machines.read(|machines| RecordSnapshot::new(tree, machines)));
            let records = RebootRecords::new(client.clone(), group.clone()).with_snapshot(snapshot);
            RebootGroupStatus::read_from(client, &records).await
        });
        let authority = self.authority.get(cert::ca_warnings(client));
        let heartbeats = current_heartbeats(client, &self.heartbeats, self.format);
        fetch::build_report(client, cluster, reboot, heartbeats, authority).await
    }

    /// Drops the cached CA warnings if an agent that started or stopped may change them. Any machine can change the
    /// progress of a rotation, but only a store member can cause a first warning.
    fn invalidate_ca_warnings(&mut self, view: &ClusterView) {
        let running = view.machines.iter().filter(|(_, info)| !info.agent_stopped);
        let online: BTreeSet<MachineId> = running.map(|(id, _)| id.clone()).collect();
        if online == self.online {
            return;
        }
        let started = &online - &self.online;
        let has_member_started = self.authority.source.read(|tree| includes_store_member(tree, &started));
        self.authority
            .value
            .take_if(|(warnings, _)| !warnings.is_empty() || has_member_started == Some(true));
        self.online = online;
    }
}

fn includes_store_member(certificates: &DirectoryTree, machines: &BTreeSet<MachineId>) -> bool {
    let files = certificates.files.values();
    files.filter_map(|file| serde_json::from_str::<AdmissionRecord>(&file.value).ok()).any(|record| {
        record.machine.as_ref().is_some_and(|id| machines.contains(id))
            && record.names.iter().any(|name| name.starts_with(STORE_USER_PREFIX))
    })
}

/// JSON output has the remaining TTLs at any cluster size, because programs rely on `left` and `late`.
fn should_poll_ttls(format: Format, keys: usize) -> bool {
    format == Format::Json || keys <= MAX_POLLED_KEYS
}

async fn current_heartbeats(
    client: &Client,
    mirror: &HeartbeatMirror,
    format: Format,
) -> Result<Vec<HeartbeatStatus>, HeartbeatError> {
    let keys = mirror.read(|heartbeats, machines| heartbeats.files.len() + machines.files.len());
    match mirror.statuses() {
        Some(statuses) if statuses.is_empty() || !should_poll_ttls(format, keys.unwrap_or(0)) => Ok(statuses),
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
        if self.changes.take() != ChangedFiles::Files(BTreeSet::new()) || self.source.read(|_| ()).is_none() {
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
    use super::*;
    use crate::model::certificate::ADMISSIONS_DIR;
    use crate::model::tree::VersionedValue;

    #[test]
    fn only_json_output_polls_ttls_in_a_large_cluster() {
        assert!(should_poll_ttls(Format::Simple, MAX_POLLED_KEYS));
        assert!(!should_poll_ttls(Format::Simple, MAX_POLLED_KEYS + 1));
        assert!(should_poll_ttls(Format::Json, MAX_POLLED_KEYS + 1));
    }

    #[test]
    fn store_members_are_recognized_by_their_admissions() {
        let (mut tree, time) = (DirectoryTree::default(), "2026-01-31T12:00:00Z");
        for (id, name) in [("m1", "store:m1"), ("m2", "machine:m2")] {
            let record = serde_json::json!({"names": [name], "machine": id, "since": time, "until": time});
            let file = VersionedValue { value: record.to_string(), modified_index: 1 };
            tree.files.insert(format!("{ADMISSIONS_DIR}/{id}"), file);
        }
        let is_member = |id: &str| includes_store_member(&tree, &BTreeSet::from([id.parse().unwrap()]));
        assert_eq!(["m1", "m2", "m3"].map(is_member), [true, false, false]);
    }
}
