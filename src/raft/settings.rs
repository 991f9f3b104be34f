//! Raft settings and their translation to openraft's configuration.

use std::sync::Arc;
use std::time::Duration;

use openraft::{Config, SnapshotPolicy};

use super::peer::dial::Dialer;
use crate::keyspace::HistoryLimits;

/// Maximum snapshotted entries kept in the log, so that a slightly lagging follower needs no snapshot.
const MAX_KEPT_ENTRIES: u64 = 5000;

/// Lower bound of the timeout for heartbeats and votes.
const MIN_RPC_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Clone, Debug)]
pub struct RaftSettings {
    pub heartbeat_interval: Duration,
    pub election_timeout: Duration,
    /// Log entries between snapshots.
    pub snapshot_count: u64,
    /// Limits of the event history.
    pub history: HistoryLimits,
    pub dialer: Dialer,
}

impl RaftSettings {
    /// Number of entries that stay in the log although a snapshot has them.
    pub(super) fn kept_entries(&self) -> u64 {
        self.snapshot_count.min(MAX_KEPT_ENTRIES)
    }

    /// Openraft's timers are off (see [`leader`](super::leader)). Its three intervals, which must ascend, then only limit
    /// the reply to a heartbeat, the reply to a vote, and how long a leader without replies accepts writes.
    pub(super) fn config(&self) -> Result<Arc<Config>, openraft::ConfigError> {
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
            snapshot_policy: SnapshotPolicy::LogsSinceLast(self.snapshot_count),
            // `log::compaction` purges: openraft would not wait for a snapshot transfer.
            max_in_snapshot_log_to_keep: u64::MAX,
            replication_lag_threshold: self.kept_entries(),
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
