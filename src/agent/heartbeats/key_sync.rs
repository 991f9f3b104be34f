//! Computes the writes that bring this machine's heartbeat keys up to date. Does no I/O.
//!
//! Each machine has a store directory with a TTL, which its agent refreshes. A heartbeat whose TTL equals the
//! directory's is stored there as a key without a TTL, so it needs no refresh of its own. If the heartbeat's service
//! becomes unhealthy, the key gets a TTL so that it expires. Times are offsets on a monotonic clock.

use std::collections::BTreeMap;
use std::time::Duration;

use muster_base::util::collect::CollectMap;
use muster_client::{DeleteOptions, PutOptions, WriteOp};
use muster_heartbeat::supervise::UnitHealth;
use muster_model::records::heartbeat::parse_heartbeat_key;
use muster_model::tree::DirectoryTree;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DesiredHeartbeat {
    pub health: UnitHealth,
    /// The serialized heartbeat record.
    pub value: String,
    /// TTL of the heartbeat, in seconds.
    pub ttl: u64,
    pub unhealthy_seconds: u64,
    /// Whether the heartbeat key has its own TTL and must be refreshed periodically. A key without a TTL expires
    /// together with the machine's registration in the store.
    pub has_own_ttl: bool,
}

impl DesiredHeartbeat {
    pub(crate) fn refresh_interval(&self) -> Duration {
        Duration::from_secs(self.ttl) / 3
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct StoredHeartbeat {
    /// `None` if a failed write has left the key's state unknown.
    value: Option<String>,
    /// The TTL that was last written, in seconds.
    ttl: Option<u64>,
    /// Time at which the last write of the key was sent. It is `None` if that write failed, or if an earlier agent
    /// process wrote the key.
    written_at: Option<Duration>,
}

/// Last known state of this machine's heartbeat keys in the store.
#[derive(Debug, Default)]
pub(crate) struct HeartbeatKeyCache {
    known: BTreeMap<String, StoredHeartbeat>,
    /// Store index of the last known change in the machine's directory.
    pub index: u64,
}

impl HeartbeatKeyCache {
    /// Returns the writes that make the store match `wanted`.
    pub(crate) fn plan_writes(
        &self,
        wanted: &BTreeMap<String, DesiredHeartbeat>,
        now: Duration,
    ) -> Vec<WriteOp> {
        let mut writes = Vec::new();
        for (key, entry) in wanted {
            let stored = self.known.get(key);
            let refresh = |ttl| PutOptions {
                ttl: Some(ttl),
                refresh: true,
                prev_exist: Some(true),
                ..PutOptions::default()
            };
            let write = match (entry.health, stored) {
                (UnitHealth::Healthy, Some(stored))
                    if stored.value.as_ref() == Some(&entry.value)
                        && stored.ttl.is_some() == entry.has_own_ttl =>
                {
                    // Refresh a key early if it is nearly due, so that refreshes are sent in fewer batches.
                    let is_fresh = stored.ttl == Some(entry.ttl)
                        && stored.written_at.is_some_and(|at| now < at + entry.refresh_interval() / 4 * 3);
                    (entry.has_own_ttl && !is_fresh).then(|| refresh(entry.ttl))
                }
                (UnitHealth::Healthy, _) => Some(PutOptions {
                    value: Some(entry.value.clone()),
                    ttl: entry.has_own_ttl.then_some(entry.ttl),
                    ..PutOptions::default()
                }),
                (UnitHealth::Unhealthy, Some(stored)) => {
                    // The TTL counts from when the service was last healthy, not from the last refresh.
                    let remaining_ttl = entry.ttl.saturating_sub(entry.unhealthy_seconds).max(1);
                    stored
                        .ttl
                        .is_none_or(|ttl| ttl == entry.ttl && remaining_ttl < ttl)
                        .then(|| refresh(remaining_ttl))
                }
                (UnitHealth::Unhealthy, None) => None,
                (UnitHealth::Stopped, _) => continue,
            };
            writes.extend(write.map(|options| WriteOp::Put(key.clone(), options)));
        }
        let ends = |key: &&String| wanted.get(*key).is_none_or(|entry| entry.health == UnitHealth::Stopped);
        let ended = self.known.keys().filter(ends);
        writes.extend(ended.map(|key| WriteOp::Delete(key.clone(), DeleteOptions::default())));
        writes
    }

    /// Returns the keys that the store may have.
    pub(crate) fn stored_keys(&self) -> impl Iterator<Item = &String> {
        self.known.keys()
    }

    /// Returns the value of `key`, if it is known.
    pub(crate) fn stored_value(&self, key: &str) -> Option<&str> {
        self.known.get(key)?.value.as_deref()
    }

    /// Returns the time at which the next refresh is due, if any key needs refreshes.
    pub(crate) fn next_refresh(&self, wanted: &BTreeMap<String, DesiredHeartbeat>) -> Option<Duration> {
        let refreshed =
            wanted.iter().filter(|(_, entry)| entry.has_own_ttl && entry.health == UnitHealth::Healthy);
        refreshed
            .filter_map(|(key, entry)| Some(self.known.get(key)?.written_at? + entry.refresh_interval()))
            .min()
    }

    /// Records that the write of a heartbeat key failed. The store may still have applied the write.
    pub(crate) fn record_failure(&mut self, write: &WriteOp) {
        let (WriteOp::Put(key, _) | WriteOp::Delete(key, _)) = write;
        let stored = self.known.entry(key.clone()).or_default();
        let is_refresh = matches!(write, WriteOp::Put(_, options) if options.refresh);
        if is_refresh && stored.ttl.is_some() {
            stored.written_at = None;
        } else {
            *stored = StoredHeartbeat::default();
        }
    }

    pub(crate) fn record_write(&mut self, write: &WriteOp, sent_at: Duration) {
        match write {
            WriteOp::Put(key, options) => match &options.value {
                Some(value) => {
                    let stored = StoredHeartbeat {
                        value: Some(value.clone()),
                        ttl: options.ttl,
                        written_at: Some(sent_at),
                    };
                    self.known.insert(key.clone(), stored);
                }
                None => {
                    if let Some(stored) = self.known.get_mut(key) {
                        (stored.ttl, stored.written_at) = (options.ttl, Some(sent_at));
                    }
                }
            },
            WriteOp::Delete(key, _) => drop(self.known.remove(key)),
        }
    }

    /// Records that a write failed because its key does not exist.
    pub(crate) fn record_missing_key(&mut self, write: &WriteOp) {
        let (WriteOp::Put(key, _) | WriteOp::Delete(key, _)) = write;
        self.known.remove(key);
    }

    /// Takes over the unexpected changes in `tree`, a copy of the machine's `directory` that is no older than the cache.
    pub(crate) fn correct(&mut self, directory: &str, tree: &DirectoryTree) {
        // Writing to an expired directory would create it without a TTL.
        if !tree.exists {
            return;
        }
        self.known.retain(|key, known| {
            !key.starts_with(directory) || known.value.is_none() || tree.files.contains_key(key)
        });
        for (key, file) in tree.files.iter().filter(|(key, _)| parse_heartbeat_key(key).is_some()) {
            let known = self.known.entry(key.clone()).or_default();
            if file.modified_index > self.index || known.value.as_ref() != Some(&file.value) {
                *known = StoredHeartbeat::default();
            }
        }
        self.index = tree.index;
    }

    /// Replaces the cached heartbeat keys with key-value pairs read from the store. The pairs carry no TTL, so each key
    /// is assumed to have none.
    pub(crate) fn load(&mut self, keys: impl IntoIterator<Item = (String, String)>) {
        self.known = keys
            .into_iter()
            .map(|(key, value)| (key, StoredHeartbeat { value: Some(value), ttl: None, written_at: None }))
            .collect_map();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A time by which heartbeat keys that were written at time zero need a refresh.
    const LATER: Duration = Duration::from_secs(4);

    fn entry(health: UnitHealth, value: &str, has_own_ttl: bool) -> DesiredHeartbeat {
        DesiredHeartbeat { health, value: value.into(), ttl: 10, unhealthy_seconds: 0, has_own_ttl }
    }

    /// Applies the planned writes and describes them.
    fn sync_once(keys: &mut HeartbeatKeyCache, entry: Option<DesiredHeartbeat>) -> String {
        let wanted: BTreeMap<String, DesiredHeartbeat> =
            entry.into_iter().map(|entry| ("k".into(), entry)).collect();
        let writes = keys.plan_writes(&wanted, LATER);
        writes.iter().for_each(|write| keys.record_write(write, Duration::ZERO));
        let descriptions = writes.iter().map(|write| match write {
            WriteOp::Put(_, options) => {
                format!("{}{:?}", options.value.as_deref().unwrap_or("refresh "), options.ttl)
            }
            WriteOp::Delete(..) => "delete".into(),
        });
        descriptions.collect::<Vec<String>>().join(", ")
    }

    #[test]
    fn key_gets_a_ttl_only_while_unhealthy() {
        let mut keys = HeartbeatKeyCache::default();
        let mut step = |health, value| sync_once(&mut keys, Some(entry(health, value, false)));
        assert_eq!(step(UnitHealth::Unhealthy, "a"), "");
        assert_eq!(
            (step(UnitHealth::Healthy, "a").as_str(), step(UnitHealth::Healthy, "a").as_str()),
            ("aNone", "")
        );
        assert_eq!(step(UnitHealth::Healthy, "b"), "bNone");
        assert_eq!(
            (step(UnitHealth::Unhealthy, "b").as_str(), step(UnitHealth::Unhealthy, "b").as_str()),
            ("refresh Some(10)", "")
        );
        assert_eq!(step(UnitHealth::Healthy, "b"), "bNone", "it has recovered, or is back");
        assert_eq!(
            (step(UnitHealth::Stopped, "b").as_str(), step(UnitHealth::Stopped, "b").as_str()),
            ("delete", "")
        );
    }

    #[test]
    fn key_with_its_own_ttl_is_refreshed_while_healthy() {
        let mut keys = HeartbeatKeyCache::default();
        let mut step = |health| sync_once(&mut keys, Some(entry(health, "a", true)));
        assert_eq!(
            (step(UnitHealth::Healthy).as_str(), step(UnitHealth::Healthy).as_str()),
            ("aSome(10)", "refresh Some(10)")
        );
        assert_eq!(step(UnitHealth::Unhealthy), "");
        let silent = DesiredHeartbeat { unhealthy_seconds: 4, ..entry(UnitHealth::Unhealthy, "a", true) };
        assert_eq!(sync_once(&mut keys, Some(silent.clone())), "refresh Some(6)");
        assert_eq!(
            sync_once(&mut keys, Some(DesiredHeartbeat { unhealthy_seconds: 8, ..silent })),
            "",
            "the key is left to expire"
        );
        assert_eq!(sync_once(&mut keys, None), "delete", "nobody wants it any longer");
    }

    /// Plans the writes for `entry` and records that they failed.
    fn fail_once(keys: &mut HeartbeatKeyCache, entry: DesiredHeartbeat) {
        let writes = keys.plan_writes(&BTreeMap::from([("k".into(), entry)]), LATER);
        assert_eq!(writes.len(), 1);
        keys.record_failure(&writes[0]);
    }

    #[test]
    fn key_that_a_failed_write_may_have_created_is_ended() {
        for (health, expected) in
            [(UnitHealth::Stopped, "delete"), (UnitHealth::Unhealthy, "refresh Some(10)")]
        {
            let mut keys = HeartbeatKeyCache::default();
            fail_once(&mut keys, entry(UnitHealth::Healthy, "a", false));
            assert_eq!(sync_once(&mut keys, Some(entry(health, "a", false))), expected);
        }
    }

    #[test]
    fn key_that_a_failed_write_may_have_ended_is_rewritten() {
        for health in [UnitHealth::Stopped, UnitHealth::Unhealthy] {
            let (mut keys, healthy) = (HeartbeatKeyCache::default(), entry(UnitHealth::Healthy, "a", false));
            sync_once(&mut keys, Some(healthy.clone()));
            fail_once(&mut keys, entry(health, "a", false));
            assert_eq!(sync_once(&mut keys, Some(healthy)), "aNone", "{health:?}");
        }
    }

    #[test]
    fn failed_refresh_is_repeated_as_a_refresh() {
        let (mut keys, healthy) = (HeartbeatKeyCache::default(), entry(UnitHealth::Healthy, "a", true));
        sync_once(&mut keys, Some(healthy.clone()));
        fail_once(&mut keys, healthy.clone());
        assert_eq!(sync_once(&mut keys, Some(healthy)), "refresh Some(10)");
    }

    #[test]
    fn expired_key_is_rewritten() {
        let mut keys = HeartbeatKeyCache::default();
        let wanted = BTreeMap::from([("k".to_string(), entry(UnitHealth::Healthy, "a", true))]);
        keys.plan_writes(&wanted, LATER).iter().for_each(|write| keys.record_write(write, Duration::ZERO));
        let refresh = keys.plan_writes(&wanted, LATER);
        keys.record_missing_key(&refresh[0]);
        assert!(
            matches!(&keys.plan_writes(&wanted, LATER)[..], [WriteOp::Put(_, options)] if options.value.is_some())
        );
        keys.load([]);
        assert_eq!(keys.plan_writes(&BTreeMap::new(), LATER), []);
    }

    #[test]
    fn starting_300_units_one_by_one_writes_each_heartbeat_once() {
        let (mut keys, mut wanted, mut count) = (HeartbeatKeyCache::default(), BTreeMap::new(), 0);
        for number in 0..300 {
            let now = Duration::from_millis(number);
            wanted.insert(number.to_string(), entry(UnitHealth::Healthy, "a", true));
            for write in keys.plan_writes(&wanted, now) {
                keys.record_write(&write, now);
                count += 1;
            }
        }
        let due = Duration::from_secs(10) / 3;
        assert_eq!((count, keys.next_refresh(&wanted)), (300, Some(due)));
        assert_eq!(keys.plan_writes(&wanted, due).len(), 300, "one batch refreshes all");
    }
}
