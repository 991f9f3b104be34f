//! How raft is to run, and how openraft is told.

use std::sync::Arc;
use std::time::Duration;

use openraft::{Config, SnapshotPolicy};

use super::peer::dial::Dialer;
use crate::keyspace::Memory;

/// Most entries kept behind a snapshot, so that a follower that is a little late needs no snapshot.
const KEPT_ENTRIES: u64 = 5000;

/// Least time that the reply to a heartbeat or a vote may take.
const MIN_RPC_TIMEOUT: Duration = Duration::from_secs(3);

/// How raft is to run.
#[derive(Clone, Debug)]
pub struct Tuning {
    /// Between two heartbeats of the leader.
    pub heartbeat: Duration,
    /// Without a heartbeat for about this long, a follower calls an election.
    pub election: Duration,
    /// Log entries between snapshots.
    pub snapshot_count: u64,
    /// How much of what happened is remembered.
    pub history: Memory,
    /// How other members are called.
    pub dialer: Dialer,
}

impl Tuning {
    /// Number of entries that stay in the log although a snapshot has them.
    pub(super) fn kept_entries(&self) -> u64 {
        self.snapshot_count.min(KEPT_ENTRIES)
    }

    /// Openraft's timers are off (see [`leader`](super::leader)). Its three intervals, which must ascend, then only limit
    /// the reply to a heartbeat, the reply to a vote, and how long a leader without replies accepts writes.
    pub(super) fn config(&self) -> Result<Arc<Config>, openraft::ConfigError> {
        let rpc_timeout = self.election.saturating_mul(3).max(MIN_RPC_TIMEOUT);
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
            // The leader's own flush and its followers' go on at the same time.
            broadcast_submitted_on_append: Some(true),
            enable_leader_restore: Some(false),
            ..Config::default()
        };
        Ok(Arc::new(config.validate()?))
    }
}
