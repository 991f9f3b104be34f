//! Mirrors the cluster and computes its tables, once for all open pages.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use serde::Serialize;
use tokio::sync::{broadcast, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::bytes::Bytes;

use muster_base::clock::wall_time;
use muster_client::{Client, Mirror};
use muster_cluster::{
    ALL_RECORDS, ClusterView, LiveClusterView, Mirrors, Snapshot, ViewUpdate, reboot_groups,
};
use muster_config::ClientSettings;
use muster_model::records::reboot::RebootGroup;
use muster_model::tree::DirectoryTree;
use muster_model::{LOCKSMITH_DIR, MACHINES_DIR, REBOOT_DIR};
use muster_reboot::RebootError;
use muster_reboot::overview::RebootGroupStatus;
use muster_reboot::records::{RebootRecords, RebootRecordsSnapshot};
use muster_status::members::has_quorum;
use muster_status::problems::StoreHealth;

use super::account::StoreConnection;
use super::cluster_rows::ClusterRowBuilder;
use super::history;
use super::rows::{self, Table};
use super::summary::PolledState;
use super::tables::{DashboardTables, TableUpdate};

/// Maximum number of updates queued for a dashboard page. A page that falls further behind gets a full snapshot.
const MAX_QUEUED_DELTAS: usize = 64;
/// Minimum time between two recomputations of the dashboard's tables, so that a burst of changes becomes one update.
const MIN_TABLE_UPDATE_INTERVAL: Duration = Duration::from_millis(20);
/// Interval at which some unit rows are recomputed even if nothing has changed, because they contain relative times such
/// as "next run in 5m".
const UNIT_ROW_REFRESH_INTERVAL: Duration = Duration::from_secs(30);
/// Interval at which the problems are listed again, because some begin by the passing of time alone.
const PROBLEM_REFRESH_INTERVAL: Duration = Duration::from_secs(2);
const STALE_READ_TIMEOUT: Duration = Duration::from_secs(3);
const CERTIFICATE_POLL_INTERVAL: Duration = Duration::from_secs(60);
const MEMBER_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which the reboot locks are polled. Only the root user may watch these keys, so other users need polling.
const REBOOT_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Limit on the reboot groups that are shown. Each costs a few reads per refresh.
const MAX_REBOOT_GROUPS: usize = 64;
/// Time that a page waits for a complete first snapshot.
const FIRST_SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(10);

/// The mirrored cluster state that all open pages share. Dropping it stops all watches and tasks.
pub(crate) struct LiveClusterState {
    publisher: Arc<TablePublisher>,
    _tasks: JoinSet<()>,
    _connection: StoreConnection,
}

struct TablePublisher {
    /// The current tables and their cached encoding as a snapshot event. Each change clears the cache.
    tables: Mutex<(DashboardTables, Option<Bytes>)>,
    deltas: broadcast::Sender<Bytes>,
    is_ready: watch::Sender<bool>,
    polled: watch::Sender<PolledState>,
}

/// Encodes a server-sent event. JSON has no raw line breaks, so the data is one line.
pub(crate) fn encode_event(name: &str, data: &impl Serialize) -> Bytes {
    format!("event: {name}\ndata: {}\n\n", serde_json::to_string(data).unwrap_or_default()).into()
}

impl TablePublisher {
    fn tables(&self) -> MutexGuard<'_, (DashboardTables, Option<Bytes>)> {
        self.tables.lock().expect("dashboard tables lock poisoned")
    }

    /// Stores the result of a poll. A new value wakes the task that lists the problems.
    fn report<T: PartialEq>(&self, field: impl FnOnce(&mut PolledState) -> &mut T, value: T) {
        self.polled.send_if_modified(|state| {
            let field = field(state);
            std::mem::replace(field, value) != *field
        });
    }

    fn publish(&self, update: TableUpdate) {
        let (tables, snapshot) = &mut *self.tables();
        if let Some(delta) = tables.apply(update) {
            *snapshot = None;
            if self.deltas.receiver_count() > 0 {
                let _ = self.deltas.send(encode_event("delta", &delta));
            }
        }
        if tables.is_ready() {
            self.is_ready.send_replace(true);
        }
    }
}

impl LiveClusterState {
    pub(crate) fn start(connection: StoreConnection, tls: ClientSettings) -> Self {
        let publisher = Arc::new(TablePublisher {
            tables: Mutex::default(),
            deltas: broadcast::Sender::new(MAX_QUEUED_DELTAS),
            is_ready: watch::Sender::new(false),
            polled: watch::Sender::default(),
        });
        let (client, mut tasks) = (connection.client(), JoinSet::new());
        let live = LiveClusterView::with_directories(client, ALL_RECORDS);
        tasks.spawn(publish_reboot_tables(client.clone(), live.mirrors().clone(), publisher.clone()));
        tasks.spawn(publish_cluster_tables(client.clone(), live, publisher.clone()));
        tasks.spawn(poll_certificates(client.clone(), tls, publisher.clone()));
        tasks.spawn(poll_members(client.clone(), publisher.clone()));
        tasks.spawn(poll_quorum(client.clone(), publisher.clone()));
        let events = publisher.clone();
        tasks.spawn(history::follow_timeline(client.clone(), move |new| {
            events.report(|it| &mut it.events_error, new.as_ref().err().cloned());
            events.publish(TableUpdate::Events(new.unwrap_or_default()));
        }));
        Self { publisher, _tasks: tasks, _connection: connection }
    }

    /// Returns the current tables as a `snapshot` event, and a receiver for all later changes. No change is missed or
    /// repeated between the two.
    pub(crate) async fn subscribe(&self) -> (Bytes, broadcast::Receiver<Bytes>) {
        let mut is_ready = self.publisher.is_ready.subscribe();
        // On timeout, send an incomplete snapshot; it tells the page which data is missing.
        let _ = timeout(FIRST_SNAPSHOT_TIMEOUT, is_ready.wait_for(|is_ready| *is_ready)).await.is_ok();
        let (tables, snapshot) = &mut *self.publisher.tables();
        (
            snapshot.get_or_insert_with(|| encode_event("snapshot", tables)).clone(),
            self.publisher.deltas.subscribe(),
        )
    }
}

/// Reads one member's copy of the records, for a page that is opened while the store has no quorum.
async fn read_without_quorum(client: &Client) -> Option<Snapshot> {
    let client = client.with_stale_reads();
    timeout(STALE_READ_TIMEOUT, Snapshot::load_permitted(&client, ALL_RECORDS)).await.ok()?.ok()
}

fn complete_update(snapshot: Snapshot) -> ViewUpdate {
    let (changes, mut view) =
        (snapshot.as_changes(), ClusterView { snapshot: snapshot.into(), ..ClusterView::default() });
    ViewUpdate { affected_units: view.refresh(&changes).0, changes, view: view.into() }
}

async fn publish_cluster_tables(client: Client, mut live: LiveClusterView, publisher: Arc<TablePublisher>) {
    let (mut builder, mut refresh_at) = (ClusterRowBuilder::default(), Instant::now());
    let (mut polls, mut is_loaded) = (publisher.polled.subscribe(), false);
    loop {
        let polled = polls.borrow_and_update().clone();
        let stale = match !is_loaded && polled.quorum_error().is_some() {
            true => Box::pin(read_without_quorum(&client)).await,
            false => None,
        };
        let (computed_at, publisher) = (Instant::now(), publisher.clone());
        let are_notes_old = refresh_at <= computed_at;
        if are_notes_old {
            refresh_at = computed_at + UNIT_ROW_REFRESH_INTERVAL;
        }
        let compute = move || {
            let update = live.update();
            let view = update.as_ref().map(|update| update.view.clone());
            let update = update.or_else(|| stale.map(complete_update));
            let is_loaded = is_loaded || update.is_some();
            let rows = update.and_then(|update| builder.changed_rows(update, are_notes_old));
            let summary = polled.summarize(
                view.as_deref(),
                builder.unit_problems().cloned().collect(),
                is_loaded,
                wall_time(),
            );
            publisher.publish(TableUpdate::Cluster(rows, summary));
            (live, builder, is_loaded)
        };
        (live, builder, is_loaded) = match tokio::task::spawn_blocking(compute).await {
            Ok(state) => state,
            Err(error) => {
                return tracing::error!(%error, "cannot compute the dashboard's tables; open pages show old data");
            }
        };
        // Sleeping for half the computation time limits this loop to two thirds of one thread.
        sleep((computed_at.elapsed() / 2).max(MIN_TABLE_UPDATE_INTERVAL)).await;
        tokio::select! {
            () = live.changed() => {}
            _ = polls.changed() => {}
            () = sleep(PROBLEM_REFRESH_INTERVAL) => {}
        }
    }
}

async fn publish_reboot_tables(client: Client, mirrors: Mirrors, publisher: Arc<TablePublisher>) {
    let (mut records, mut locks) = (mirrors.get(REBOOT_DIR).clone(), Mirror::open(&client, LOCKSMITH_DIR));
    let machines = mirrors.get(MACHINES_DIR);
    let mut loading = machines.clone();
    while loading.read(|_| ()).is_none() {
        loading.changed().await;
    }
    loop {
        if let Some(tree) = records.read(|tree| Arc::new(tree.clone())) {
            match Box::pin(read_reboot_groups(&client, tree, machines)).await {
                // Ignore an unavailable store here, because `poll_quorum` already reports it.
                Err(RebootError::Store { cause, .. }) if cause.is_unavailable() => {}
                result => {
                    let groups = result.map_err(|error| error.to_string());
                    publisher
                        .publish(TableUpdate::Reboots(rows::reboot_rows(groups.clone().unwrap_or_default())));
                    publisher.report(|it| &mut it.reboots, Some(groups));
                }
            }
        }
        sleep(MIN_TABLE_UPDATE_INTERVAL).await;
        tokio::select! {
            () = records.changed() => {}
            () = locks.changed() => {}
            () = sleep(REBOOT_POLL_INTERVAL) => {}
        }
    }
}

async fn read_reboot_groups(
    client: &Client,
    tree: Arc<DirectoryTree>,
    machines: &Mirror,
) -> Result<Vec<RebootGroupStatus>, RebootError> {
    let others = reboot_groups(tree.files.keys()).into_iter().filter(|group| !group.is_default());
    let names: Vec<RebootGroup> =
        [RebootGroup::default()].into_iter().chain(others).take(MAX_REBOOT_GROUPS).collect();
    let mut groups = Vec::new();
    for group in names {
        let snapshot = machines.read(|machines| RebootRecordsSnapshot::new(tree.clone(), machines));
        let records = RebootRecords::new(client.clone(), group).with_snapshot(snapshot);
        match RebootGroupStatus::read_from(client, &records).await {
            Err(RebootError::NoGroup(_)) => {}
            status => groups.push(status?),
        }
    }
    Ok(groups)
}

async fn poll_members(client: Client, publisher: Arc<TablePublisher>) {
    loop {
        let (members, health) = match client.member_statuses().await {
            Ok(Some(statuses)) => (rows::member_rows(&statuses), Ok(StoreHealth::from_statuses(&statuses))),
            // etcd does not report the state of its members.
            Ok(None) => (Table::new(), Ok(StoreHealth::default())),
            Err(error) => (Table::new(), Err(format!("cannot read the members: {error}"))),
        };
        publisher.publish(TableUpdate::Members(members));
        publisher.report(|it| &mut it.members, Some(health));
        sleep(MEMBER_POLL_INTERVAL).await;
    }
}

/// Reads the certificates that the members present. `tls` is needed, because a node's own `client` has no TLS.
async fn poll_certificates(client: Client, tls: ClientSettings, publisher: Arc<TablePublisher>) {
    loop {
        let mut certificates = BTreeMap::new();
        for member in client.members().await.unwrap_or_default() {
            let url = member
                .client_urls
                .iter()
                .find(|url| url.starts_with("https"))
                .and_then(|url| url.parse().ok());
            if let Some(url) = url
                && let Ok(prober) = Client::new(&tls)
                && let Some(certificate) = prober.server_certificate(&url).await
            {
                certificates.insert(member.id, (certificate.not_before, certificate.not_after));
            }
        }
        publisher.report(|it| &mut it.certificates, certificates);
        sleep(CERTIFICATE_POLL_INTERVAL).await;
    }
}

/// Periodically checks for a quorum with a linearizable read. The mirrored directories cannot reveal an outage, because
/// they keep their last contents while the store is down.
async fn poll_quorum(client: Client, publisher: Arc<TablePublisher>) {
    loop {
        let error = match has_quorum(&client).await {
            Ok(true) => None,
            Err(error) => Some(super::error::ApiError::from(error).message),
            Ok(false) => {
                Some("the store has no quorum: too few members are running or can reach each other".into())
            }
        };
        publisher.report(|it| &mut it.quorum, Some(error.map_or(Ok(()), Err)));
        sleep(MEMBER_POLL_INTERVAL).await;
    }
}
