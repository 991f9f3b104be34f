//! A member's Raft status, for operators and metrics.

use std::collections::BTreeMap;
use std::io;

use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;

use muster_base::util::collect::CollectMap;

use super::node::RaftNode;
use super::types::RaftLogId;

#[derive(Clone, Debug, Default)]
pub struct RaftStatus {
    pub term: u64,
    /// Id of the member that this node voted for, or accepts as leader, in the current term; 0 if there is none.
    pub voted_for: u64,
    pub leader: Option<u64>,
    pub is_leader: bool,
    pub is_learner: bool,
    pub last_log_index: u64,
    /// Commit index known to this member.
    pub committed: u64,
    pub applied: u64,
    /// Last index in the newest snapshot.
    pub snapshot_index: u64,
    /// Match index of each member; empty unless this member leads.
    pub match_indexes: BTreeMap<u64, u64>,
}

impl RaftNode {
    pub fn status(&self) -> RaftStatus {
        let metrics = self.raft().metrics();
        let metrics = metrics.borrow_watched();
        let index = |id: &Option<RaftLogId>| id.map_or(0, |id| id.index);
        let matched = metrics.replication.iter().flatten();
        RaftStatus {
            term: metrics.current_term,
            voted_for: metrics.vote.leader_id.voted_for,
            leader: metrics.current_leader,
            is_leader: metrics.state == ServerState::Leader,
            is_learner: metrics.state == ServerState::Learner,
            last_log_index: metrics.last_log_index.unwrap_or_default(),
            committed: index(&metrics.local_committed),
            applied: index(&metrics.last_applied),
            snapshot_index: index(&metrics.snapshot),
            match_indexes: matched.map(|(id, matched)| (*id, index(matched))).collect_map(),
        }
    }

    /// Explains to an operator why this node makes no progress.
    pub fn explain_lack_of_progress(&self) -> String {
        let rejections = self.peers.registry().recent_rejections();
        let refused: Vec<String> = rejections
            .values()
            .map(|r| format!("member {:x} rejects this member: {}", r.by, r.refusal))
            .collect();
        let leader = match (self.leader(), self.healthy_leader()) {
            (_, Some(leader)) => format!("leader {leader:x} has not responded yet"),
            (Some(leader), None) => format!("lost contact with leader {leader:x}"),
            (None, None) => "a majority of the members must be reachable to elect a leader".into(),
        };
        std::iter::once(leader).chain(refused).collect::<Vec<_>>().join("; ")
    }

    /// Returns the size of the newest snapshot in bytes; 0 if there is none.
    pub fn snapshot_size(&self) -> io::Result<u64> {
        let newest = self.state().snapshot_dir().read_newest(|path| std::fs::metadata(path))?;
        Ok(newest.map_or(0, |(_, file)| file.len()))
    }
}
