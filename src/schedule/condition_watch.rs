//! Watches the keys and heartbeats that conditions name, for the scheduler and for `muster wait`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select_all;
use tokio::time::{Instant, sleep, timeout};

use muster_base::util::collect::CollectMap;
use muster_client::{ChangeFeed, ChangedMirrorKeys, Client, ClientError, GetOptions, Mirror};
use muster_cluster::{ClusterView, Directories, SnapshotFeed};
use muster_model::options::conditions::{Condition, ConditionSubject};
use muster_model::records::conditions::WaitKind;
use muster_model::tree::DirectoryTree;
use muster_model::{HEARTBEATS_DIR, MACHINE_SETTINGS_DIR, MACHINES_DIR, PLACEMENTS_DIR, UNITS_DIR};

use super::conditions::{ConditionFacts, KeyValues, ReportTrust, Verdict};
use super::first_seen::FirstSeenTracker;

/// Interval at which a [`ConditionWatch`] checks that the store still answers.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const MIN_EVALUATION_INTERVAL: Duration = Duration::from_millis(20);
/// Time after a store outage in which machines register again: the default of `agent.presence_ttl`.
const RECOVERY_TIME: Duration = Duration::from_secs(10);
const UNIT_DIRS: &[&str] = &[MACHINES_DIR, UNITS_DIR, PLACEMENTS_DIR, MACHINE_SETTINGS_DIR, HEARTBEATS_DIR];

/// Results of linearizable reads, by path. `None` means that access is denied.
pub(super) type FreshKeys = BTreeMap<String, Option<DirectoryTree>>;

/// The mirrors that conditions need beyond those of the cluster's records.
#[derive(Default)]
pub(super) struct ConditionSources {
    keys: BTreeMap<String, (Mirror, ChangeFeed)>,
}

impl ConditionSources {
    pub(crate) fn watch_keys(&mut self, client: &Client, paths: &BTreeSet<&str>) {
        self.keys.retain(|path, _| paths.contains(path.as_str()));
        for path in paths {
            self.keys.entry(path.to_string()).or_insert_with(|| {
                let mirror = Mirror::open(client, path);
                (mirror.clone(), mirror.change_feed())
            });
        }
    }

    /// Returns the keys that have changed since the last call, or `None` if any key may have changed.
    pub(crate) fn take_changed_keys(&mut self) -> Option<BTreeSet<String>> {
        let mut changed = Some(BTreeSet::new());
        for (_, feed) in self.keys.values() {
            match (feed.take(), &mut changed) {
                (ChangedMirrorKeys::Files(keys), Some(changed)) => changed.extend(keys),
                _ => changed = None,
            }
        }
        changed
    }

    /// Waits until a key changes. Cancel-safe.
    pub(crate) async fn changed(&mut self) {
        let changes: Vec<_> = self.keys.values_mut().map(|(mirror, _)| Box::pin(mirror.changed())).collect();
        if changes.is_empty() { std::future::pending().await } else { drop(select_all(changes).await) }
    }

    /// Calls `read` with the present facts. `fresh` takes precedence over the mirrors.
    pub(crate) fn with_facts<T>(
        &self,
        cluster: &ClusterView,
        trust: ReportTrust,
        fresh: &FreshKeys,
        read: impl FnOnce(&ConditionFacts<'_>) -> T,
    ) -> T {
        let locked: Vec<_> = self
            .keys
            .iter()
            .filter(|(_, (mirror, _))| !mirror.is_denied())
            .map(|(path, (mirror, _))| (path.as_str(), mirror.lock()))
            .collect();
        let keys = KeyValues(locked.iter().map(|(path, guard)| (*path, guard.tree())).collect_map());
        read(&ConditionFacts::new(cluster, trust, keys.with(fresh)))
    }
}

/// Follows conditions outside the scheduler. Specifiers have no meaning in them.
pub struct ConditionWatch {
    client: Client,
    conditions: Vec<Condition>,
    sources: ConditionSources,
    /// `None` if all conditions are about keys.
    feed: Option<SnapshotFeed>,
    cluster: ClusterView,
    has_evaluated: bool,
    /// When the store last failed to answer in time.
    failed_at: Option<Instant>,
}

impl ConditionWatch {
    pub fn open(client: &Client, conditions: Vec<Condition>) -> Self {
        let mut sources = ConditionSources::default();
        sources.watch_keys(client, &conditions.iter().filter_map(Condition::key_path).collect());
        let needs_reports = conditions.iter().any(|it| !matches!(it.subject, ConditionSubject::Key { .. }));
        let feed = needs_reports
            .then(|| SnapshotFeed::open(client, Directories { required: UNIT_DIRS, optional: &[] }));
        Self {
            client: client.clone(),
            conditions,
            sources,
            feed,
            cluster: ClusterView::default(),
            has_evaluated: false,
            failed_at: None,
        }
    }

    /// Returns the verdict on each condition: at first as soon as possible, later when it may have changed. While the
    /// store is unavailable, all are unknown.
    pub async fn next(&mut self) -> Result<Vec<Verdict>, ClientError> {
        loop {
            if std::mem::replace(&mut self.has_evaluated, true) {
                sleep(MIN_EVALUATION_INTERVAL).await;
                let _ = timeout(PROBE_INTERVAL, self.changed()).await;
            }
            match self.evaluate().await {
                Ok(Some(verdicts)) => return Ok(verdicts),
                Ok(None) => {}
                Err(error) if error.is_denied() => return Err(error),
                Err(error) => {
                    self.failed_at = Some(Instant::now());
                    return Ok(vec![
                        Verdict {
                            holds: None,
                            reason: error.to_string(),
                            kind: WaitKind::Transient
                        };
                        self.conditions.len()
                    ]);
                }
            }
        }
    }

    /// Waits until a condition has been false for its grace period, and returns the reason.
    pub async fn wait_for_end(&mut self, grace_period: Option<Duration>) -> Result<String, ClientError> {
        let (began, mut false_ages) = (Instant::now(), FirstSeenTracker::default());
        loop {
            let mut verdicts = self.next().await?;
            let positions = (0..verdicts.len()).filter(|it| verdicts[*it].holds == Some(false)).collect();
            for (position, age) in false_ages.update(positions, began.elapsed()) {
                if age >= grace_period.unwrap_or(self.conditions[position].default_grace_period()) {
                    return Ok(verdicts.swap_remove(position).reason);
                }
            }
        }
    }

    async fn changed(&mut self) {
        let Some(feed) = &mut self.feed else { return self.sources.changed().await };
        tokio::select! {
            () = self.sources.changed() => {}
            () = feed.mirrors.changed() => {}
        }
    }

    /// Returns `None` until the mirrors have loaded.
    async fn evaluate(&mut self) -> Result<Option<Vec<Verdict>>, ClientError> {
        let (client, began, mut fresh) = (&self.client, Instant::now(), FreshKeys::new());
        for path in self.conditions.iter().filter_map(Condition::key_path) {
            fresh.insert(path.into(), Some(client.read_keys_at(path).await?));
        }
        if let Some(feed) = &mut self.feed {
            let has_loaded = feed
                .update(Arc::make_mut(&mut self.cluster.snapshot))
                .map(|it| self.cluster.refresh(&it))
                .is_some();
            // Mirrors report neither an outage nor a denial. A read of a key that does not exist shows both cheaply.
            for directory in UNIT_DIRS.iter().filter(|it| !has_loaded || **it == HEARTBEATS_DIR) {
                match client.get(&format!("{directory}/.probe"), &GetOptions::linearizable()).await {
                    Err(error) if !error.is_not_found() => return Err(error),
                    _ => {}
                }
            }
            if !has_loaded {
                return Ok(None);
            }
        }
        if began.elapsed() > RECOVERY_TIME / 2 {
            self.failed_at = Some(Instant::now());
        }
        let is_recovering =
            self.failed_at.is_some_and(|failed_at| failed_at.elapsed() < RECOVERY_TIME + PROBE_INTERVAL);
        let trust = if is_recovering { ReportTrust::Nothing } else { ReportTrust::Complete };
        Ok(Some(self.sources.with_facts(&self.cluster, trust, &fresh, |facts| {
            self.conditions.iter().map(|condition| facts.evaluate(condition)).collect()
        })))
    }
}
