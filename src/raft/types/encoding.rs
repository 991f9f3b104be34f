//! The encoding of openraft's types in the log, in snapshots and in peer messages.
//!
//! Each type is converted to one of ours, so that an update of openraft cannot change a byte. The encodings must not
//! change. Use this module with `#[serde(with = "crate::types::encoding")]`.

use std::collections::{BTreeMap, BTreeSet};

use openraft::EntryPayload;
use openraft::errors::NodeNotFound;
use openraft::raft::{AppendEntriesRequest, SnapshotResponse, TransferLeaderRequest, VoteResponse};
use serde::de::{DeserializeOwned, Error};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use muster_base::util::collect::CollectMap;

use super::{CommittedLeader, Peer, Proposal, RaftEntry, RaftLogId, RaftMembership, RaftVote, TypeConfig};

type RaftVoters = openraft::Membership<u64, Peer>;

/// A value that decodes, but that Raft cannot use.
#[derive(Debug, thiserror::Error)]
pub(crate) enum InvalidValue {
    #[error("a vote names no member")]
    VoteWithoutMember,
    #[error("a membership is inconsistent: {0}")]
    Membership(#[from] NodeNotFound<u64>),
}

/// A type of openraft that is stored or sent.
pub(crate) trait Encode: Sized {
    type Encoded: Serialize + DeserializeOwned;

    fn to_encoded(&self) -> Self::Encoded;

    fn from_encoded(encoded: Self::Encoded) -> Result<Self, InvalidValue>;
}

pub(crate) fn serialize<T: Encode, S: Serializer>(value: &T, serializer: S) -> Result<S::Ok, S::Error> {
    value.to_encoded().serialize(serializer)
}

pub(crate) fn deserialize<'de, T: Encode, D: Deserializer<'de>>(deserializer: D) -> Result<T, D::Error> {
    T::from_encoded(T::Encoded::deserialize(deserializer)?).map_err(D::Error::custom)
}

impl<T: Encode> Encode for Option<T> {
    type Encoded = Option<T::Encoded>;

    fn to_encoded(&self) -> Self::Encoded {
        self.as_ref().map(T::to_encoded)
    }

    fn from_encoded(encoded: Self::Encoded) -> Result<Self, InvalidValue> {
        encoded.map(T::from_encoded).transpose()
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct LogId {
    term: u64,
    index: u64,
}

impl Encode for RaftLogId {
    type Encoded = LogId;

    fn to_encoded(&self) -> LogId {
        LogId { term: **self.committed_leader_id(), index: self.index }
    }

    fn from_encoded(id: LogId) -> Result<Self, InvalidValue> {
        Ok(Self::new(CommittedLeader::new(id.term), id.index))
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Vote {
    term: u64,
    /// Always set.
    voted_for: Option<u64>,
    /// Whether a quorum has granted the vote.
    committed: bool,
}

impl Encode for RaftVote {
    type Encoded = Vote;

    fn to_encoded(&self) -> Vote {
        let leader = self.leader_id;
        Vote { term: leader.term, voted_for: Some(leader.voted_for), committed: self.committed }
    }

    fn from_encoded(vote: Vote) -> Result<Self, InvalidValue> {
        let member = vote.voted_for.ok_or(InvalidValue::VoteWithoutMember)?;
        Ok(Self { committed: vote.committed, ..Self::new(vote.term, member) })
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Membership {
    /// One set, or two during a joint consensus.
    voters: Vec<BTreeSet<u64>>,
    /// Voters and learners.
    members: BTreeMap<u64, Peer>,
}

impl Encode for RaftVoters {
    type Encoded = Membership;

    fn to_encoded(&self) -> Membership {
        let members = self.nodes().map(|(id, peer)| (*id, peer.clone())).collect_map();
        Membership { voters: self.get_joint_config().clone(), members }
    }

    fn from_encoded(membership: Membership) -> Result<Self, InvalidValue> {
        Ok(Self::new(membership.voters, membership.members)?)
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct SnapshotMembership {
    log_id: Option<LogId>,
    membership: Membership,
}

impl Encode for RaftMembership {
    type Encoded = SnapshotMembership;

    fn to_encoded(&self) -> SnapshotMembership {
        SnapshotMembership { log_id: self.log_id().to_encoded(), membership: self.membership().to_encoded() }
    }

    fn from_encoded(stored: SnapshotMembership) -> Result<Self, InvalidValue> {
        Ok(Self::new(Encode::from_encoded(stored.log_id)?, Encode::from_encoded(stored.membership)?))
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Entry {
    log_id: LogId,
    payload: Payload,
}

#[derive(Debug, Serialize, Deserialize)]
enum Payload {
    Blank,
    Normal(Proposal),
    Membership(Membership),
}

impl Encode for RaftEntry {
    type Encoded = Entry;

    fn to_encoded(&self) -> Entry {
        let payload = match &self.payload {
            EntryPayload::Blank => Payload::Blank,
            EntryPayload::Normal(proposal) => Payload::Normal(proposal.clone()),
            EntryPayload::Membership(membership) => Payload::Membership(membership.to_encoded()),
        };
        Entry { log_id: self.log_id.to_encoded(), payload }
    }

    fn from_encoded(entry: Entry) -> Result<Self, InvalidValue> {
        let payload = match entry.payload {
            Payload::Blank => EntryPayload::Blank,
            Payload::Normal(proposal) => EntryPayload::Normal(proposal),
            Payload::Membership(membership) => EntryPayload::Membership(Encode::from_encoded(membership)?),
        };
        Ok(Self { log_id: Encode::from_encoded(entry.log_id)?, payload })
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Append {
    vote: Vote,
    prev_log_id: Option<LogId>,
    entries: Vec<Entry>,
    leader_commit: Option<LogId>,
}

impl Encode for AppendEntriesRequest<TypeConfig> {
    type Encoded = Append;

    fn to_encoded(&self) -> Append {
        Append {
            vote: self.vote.to_encoded(),
            prev_log_id: self.prev_log_id.to_encoded(),
            entries: self.entries.iter().map(Encode::to_encoded).collect(),
            leader_commit: self.leader_commit.to_encoded(),
        }
    }

    fn from_encoded(append: Append) -> Result<Self, InvalidValue> {
        Ok(Self {
            vote: Encode::from_encoded(append.vote)?,
            prev_log_id: Encode::from_encoded(append.prev_log_id)?,
            entries: append.entries.into_iter().map(Encode::from_encoded).collect::<Result<_, _>>()?,
            leader_commit: Encode::from_encoded(append.leader_commit)?,
        })
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Ballot {
    vote: Vote,
    is_granted: bool,
    last_log_id: Option<LogId>,
}

impl Encode for VoteResponse<TypeConfig> {
    type Encoded = Ballot;

    fn to_encoded(&self) -> Ballot {
        let (vote, last_log_id) = (self.vote.to_encoded(), self.last_log_id.to_encoded());
        Ballot { vote, is_granted: self.vote_granted, last_log_id }
    }

    fn from_encoded(ballot: Ballot) -> Result<Self, InvalidValue> {
        let vote = RaftVote::from_encoded(ballot.vote)?;
        Ok(Self::new(vote, Encode::from_encoded(ballot.last_log_id)?, ballot.is_granted))
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Transfer {
    from: Vote,
    to: u64,
    last_log_id: Option<LogId>,
}

impl Encode for TransferLeaderRequest<TypeConfig> {
    type Encoded = Transfer;

    fn to_encoded(&self) -> Transfer {
        let last_log_id = self.last_log_id().map(Encode::to_encoded);
        Transfer { from: self.from_leader().to_encoded(), to: *self.to_node_id(), last_log_id }
    }

    fn from_encoded(transfer: Transfer) -> Result<Self, InvalidValue> {
        let from = Encode::from_encoded(transfer.from)?;
        Ok(Self::new(from, transfer.to, Encode::from_encoded(transfer.last_log_id)?))
    }
}

impl Encode for SnapshotResponse<TypeConfig> {
    type Encoded = Vote;

    fn to_encoded(&self) -> Vote {
        self.vote.to_encoded()
    }

    fn from_encoded(vote: Vote) -> Result<Self, InvalidValue> {
        Encode::from_encoded(vote).map(Self::new)
    }
}
