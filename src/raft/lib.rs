//! Raft replication: openraft with Muster's storage and transport. Only this module uses `openraft` and `sled`.
//!
//! | module | contents |
//! |---|---|
//! | [`log`] | write-ahead log, watermark, compaction |
//! | [`state`] | state machine, batch deduplication, snapshots |
//! | [`peer`] | peer protocol, client and server |
//! | [`leader`] | election and heartbeat timers, adaptive timeouts, ReadIndex, leadership transfer |
//! | [`membership`] | bootstrap, joining, membership changes, removal |
//! | [`offline`] | operations on the data directory of a stopped node |
//!
//! Three ids detect lost or copied data. Some serialized fields use the names in parentheses.
//!
//! - The *bootstrap id* (`incarnation`) is a random id of one bootstrap of a cluster.
//! - The *data directory id* (`folder`) is a random id of one data directory.
//! - The *start epoch* (`run`) increases with each start of a member.

mod cluster_version;
mod data_version;
#[cfg(any(test, feature = "test-hooks"))]
pub mod fuzz;
mod latency;
mod leader;
mod log;
mod membership;
mod metadata_store;
pub mod metrics;
mod node;
mod offline;
mod peer;
mod revocation;
mod role_watch;
mod settings;
mod start;
mod state;
mod statistics;
mod status;
mod storage;
mod tasks;
mod types;

pub use latency::FollowerLatency;
pub use membership::bootstrap::{BootstrapConfig, join_or_bootstrap};
pub use membership::bootstrap_error::RaftBootstrapError;
pub use membership::peer_query::fetch_cluster_info;
pub use membership::plan::has_quorum;
pub use membership::progress::MemberProgress;
pub use metadata_store::MemberIdentity;
pub use node::{NodeError, RaftNode};
pub use offline::copy::copy_as_new_cluster;
pub use offline::data_dir::{create_data_dir, read_keyspace};
pub use peer::dial::Dialer;
pub use peer::identity::RejectionReason;
pub use peer::listener::PeerListener;
pub use peer::server::serve;
pub use peer::wire::ClusterInfo;
pub use settings::RaftSettings;
pub use state::background::{drop_in_background, lower_thread_priority};
pub use state::machine::{AppliedBatch, ApplyObserver, ReplicatedState};
pub use storage::{Storage, check_free_space};
pub use tasks::spawn_essential_thread;
pub use types::{BatchId, Peer};

use std::io;

/// Returns a nonzero id from the operating system's secure random source.
pub fn random_id() -> io::Result<u64> {
    loop {
        let mut bytes = [0; 8];
        muster_base::util::random::fill(&mut bytes)?;
        match u64::from_ne_bytes(bytes) {
            0 => continue,
            number => return Ok(number),
        }
    }
}

#[cfg(test)]
mod tests;
