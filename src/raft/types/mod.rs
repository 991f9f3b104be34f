//! openraft's type parameters and the payload of log entries.

pub(crate) mod encoding;

use std::fmt;

use openraft::impls::leader_id_std;
use openraft::{LogId, StoredMembership, Vote};
use serde::{Deserialize, Serialize};
use tokio_util::bytes::Bytes;

use muster_base::clock::LogEntryTimestamp;

openraft::declare_raft_types!(
    /// Muster's type parameters for openraft.
    pub TypeConfig:
        D = Proposal,
        R = (),
        NodeId = u64,
        Node = Peer,
        LeaderId = leader_id_std::LeaderId<u64, u64>,
);

/// Openraft's leader id within a log id. Here it is just the Raft term, because a term has at most one leader.
pub(crate) type CommittedLeader =
    <leader_id_std::LeaderId<u64, u64> as openraft::vote::RaftLeaderId>::Committed;
pub(crate) type RaftLogId = LogId<CommittedLeader>;
pub(crate) type RaftVote = Vote<leader_id_std::LeaderId<u64, u64>>;
pub(crate) type RaftEntry = openraft::alias::EntryOf<TypeConfig>;
/// A membership and the id of the log entry that set it.
pub(crate) type RaftMembership = StoredMembership<CommittedLeader, openraft::Membership<u64, Peer>>;

/// A member's entry in the Raft membership.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct Peer {
    /// Name of the member; empty if it was added without one.
    pub name: String,
    pub peer_urls: Vec<String>,
}

muster_format::extendable!(Peer);

/// Unique id of a batch of commands, which lets a retried batch be applied only once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct BatchId {
    /// Id of the proposing node.
    pub node: u64,
    /// Number that increases each time the proposing node starts.
    #[serde(rename = "session")]
    pub start_epoch: u64,
    /// Sequence number of the batch. It begins at 1 again whenever `start_epoch` changes.
    pub seq: u64,
}

/// The payload of a log entry: a batch of commands and the time at which the leader proposed it. The commands stay
/// encoded until they are applied, so that the log, the network layer and the cache can share one buffer.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proposal {
    /// Time at which the leader proposed the batch.
    #[serde(rename = "at")]
    pub proposed_at: LogEntryTimestamp,
    #[serde(rename = "ticket")]
    pub batch_id: BatchId,
    /// The encoded commands (see [`muster_keyspace::batch`]).
    #[serde(with = "muster_format::byte_string")]
    pub commands: Bytes,
}

impl fmt::Debug for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let BatchId { node, start_epoch, seq } = self.batch_id;
        write!(
            f,
            "batch {node:x}/{start_epoch:x}/{seq} of {} bytes at {}",
            self.commands.len(),
            self.proposed_at.clock
        )
    }
}
