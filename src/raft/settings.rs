//! Raft settings and their translation to openraft's configuration.

use std::sync::Arc;
use std::time::Duration;

use openraft::{Config, SnapshotPolicy};

use muster_keyspace::HistoryLimits;

use super::peer::dial::Dialer;

/// Maximum number of entries to keep in the log after a snapshot has covered them. They let a slightly lagging follower
/// catch up without a snapshot.
const MAX_ENTRIES_KEPT_AFTER_SNAPSHOT: u64 = 5000;

/// Lower bound of the timeout for heartbeats and votes.
const MIN_RPC_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Clone, Debug)]
pub struct RaftSettings {
    pub heartbeat_interval: Duration,
    pub election_timeout: Duration,
    /// Number of log entries between snapshots. If `None`, snapshots are triggered by the size of the log instead.
    pub snapshot_count: Option<u64>,
    pub history: HistoryLimits,
    pub dialer: Dialer,
}

impl RaftSettings {
    /// Returns the number of entries to keep in the log after a snapshot has covered them.
    pub(super) fn entries_kept_after_snapshot(&self) -> u64 {
        self.snapshot_count.unwrap_or(u64::MAX).min(MAX_ENTRIES_KEPT_AFTER_SNAPSHOT)
    }

    /// Builds openraft's configuration.
    ///
    /// Openraft's timers are disabled (see [`leader`](super::leader)), so its three intervals act only as timeouts. They
    /// must be in ascending order:
    ///
    /// - `heartbeat_interval` limits the wait for a heartbeat reply.
    /// - `election_timeout_min` limits the wait for a vote reply.
    /// - `election_timeout_max` limits how long a leader accepts writes without replies.
    pub(super) fn openraft_config(&self) -> Result<Arc<Config>, openraft::ConfigError> {
        let rpc_timeout = self.election_timeout.saturating_mul(3).max(MIN_RPC_TIMEOUT);
        let rpc_timeout_ms = u64::from(u32::try_from(rpc_timeout.as_millis()).unwrap_or(u32::MAX));
        let config = Config {
            cluster_name: "muster".into(),
            enable_tick: false,
            enable_heartbeat: false,
            enable_elect: false,
            heartbeat_interval: rpc_timeout_ms,
            election_timeout_min: rpc_timeout_ms + 1,
            election_timeout_max: rpc_timeout_ms + 2,
            snapshot_policy: self.snapshot_count.map_or(SnapshotPolicy::Never, SnapshotPolicy::LogsSinceLast),
            // Disable openraft's purging, which does not wait for snapshot transfers. `log::compaction` purges instead.
            max_in_snapshot_log_to_keep: u64::MAX,
            replication_lag_threshold: self.entries_kept_after_snapshot(),
            max_payload_entries: 256,
            enable_pre_vote: Some(true),
            // Replicate entries in parallel with the leader's own flush.
            broadcast_submitted_on_append: Some(true),
            enable_leader_restore: Some(false),
            ..Config::default()
        };
        Ok(Arc::new(config.validate()?))
    }
}
