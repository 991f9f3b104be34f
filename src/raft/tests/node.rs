//! Node fixtures for tests.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use muster_keyspace::HistoryLimits;

use crate::membership::join_record::JoinRecord;
use crate::metadata_store::MemberIdentity;
use crate::node::RaftNode;
use crate::peer::dial::Dialer;
use crate::settings::RaftSettings;
use crate::state::machine::ApplyObserver;
use crate::storage::Storage;
use crate::types::Peer;

pub(crate) fn test_raft_settings() -> RaftSettings {
    RaftSettings {
        heartbeat_interval: Duration::from_millis(10),
        election_timeout: Duration::from_millis(50),
        snapshot_count: Some(1000),
        history: HistoryLimits::from(10),
        dialer: Dialer::default(),
    }
}

/// Starts a single-member cluster.
pub(crate) async fn start_single_node(directory: &Path, observer: Arc<dyn ApplyObserver>) -> Arc<RaftNode> {
    start_first_member(1, directory, observer, &test_raft_settings()).await
}

/// Starts the first of `count` members. The others are unreachable.
pub(crate) async fn start_first_member(
    count: u64,
    directory: &Path,
    observer: Arc<dyn ApplyObserver>,
    settings: &RaftSettings,
) -> Arc<RaftNode> {
    let identity = MemberIdentity { member: 1, cluster: 1 };
    let peer = |id| (id, Peer { name: String::new(), peer_urls: Vec::new() });
    let members: BTreeMap<u64, Peer> = (1..=count).map(peer).collect();
    let mut storage = Storage::open(directory).unwrap();
    let folders = BTreeMap::from([(1, storage.data_dir_id)]);
    let admission = JoinRecord {
        identity,
        bootstrap_id: 7,
        data_dir_ids: folders,
        took_part_in_bootstrap: true,
        initial_members: members,
    };
    storage.save_join_record(admission).unwrap();
    RaftNode::start(storage, settings, observer).await.unwrap()
}
