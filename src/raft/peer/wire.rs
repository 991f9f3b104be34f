//! Messages and framing of the peer protocol.
//!
//! After the [`super::handshake`], each frame holds a 32-bit length, a 64-bit request number and a message, encoded for
//! the negotiated version (see [`muster_format`]). Requests are multiplexed, and responses may arrive in any order. New
//! variants and fields must be appended. An unknown request gets an error response and the connection stays open.

use std::collections::BTreeMap;
use std::io;

use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest, VoteResponse,
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio_util::bytes::{Buf, Bytes, BytesMut};
use tokio_util::codec::LengthDelimitedCodec;

use muster_format::{DecodeError, Version, max_supported_version, with_encoding_version};

use super::identity::PeerRejection;
use crate::membership::bootstrap_decision::{BootstrapState, DataDirStatus};
use crate::membership::progress::ReplicationProgress;
use crate::types::{BatchId, Peer, RaftLogId, RaftVote, TypeConfig};

/// Maximum size of a frame. The largest valid frame holds one entry with a value of about 10 MiB.
pub(crate) const MAX_FRAME_BYTES: usize = 64 << 20;

/// Maximum frame size on a connection whose peer has not yet identified itself as a member.
pub(crate) const MAX_HANDSHAKE_FRAME_BYTES: usize = 64 << 10;

/// Number of snapshot bytes sent in one `Chunk` request.
pub(crate) const SNAPSHOT_CHUNK_BYTES: usize = 256 << 10;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum PeerRequest {
    /// Raft's AppendEntries. On one connection they take effect in the order in which they were sent.
    Append {
        /// The leader's reading of the cluster clock, in nanoseconds.
        clock: i64,
        #[serde(with = "crate::types::encoding")]
        entries: AppendEntriesRequest<TypeConfig>,
    },
    /// Raft's RequestVote.
    Vote(VoteRequest),
    /// Raft's Pre-Vote: asks whether the sender could win an election.
    PreVote(VoteRequest),
    /// The leader asks the receiver to take over.
    Transfer(#[serde(with = "crate::types::encoding")] TransferLeaderRequest<TypeConfig>),
    /// Carries the bytes at `offset` of snapshot transfer `id`.
    Chunk {
        id: u64,
        offset: u64,
        #[serde(with = "muster_format::byte_string")]
        data: Bytes,
    },
    /// Ends snapshot transfer `id` and installs the snapshot.
    Install {
        id: u64,
        /// Vote of the sending leader.
        #[serde(with = "crate::types::encoding")]
        vote: RaftVote,
        /// Total file size in bytes.
        length: u64,
    },
    /// Asks the leader to commit a batch of encoded commands.
    Propose {
        ticket: BatchId,
        #[serde(with = "muster_format::byte_string")]
        commands: Bytes,
    },
    /// Asks the leader for the index that a linearizable read must wait for.
    ReadIndex,
    /// Asks for the member list and the sender's member id. Nodes that have not joined yet may send this request.
    Introduce {
        /// The caller's advertised peer URLs.
        peer_urls: Vec<String>,
    },
    /// Checks that the receiver still accepts the caller as a member. Also used as a ping; see [`LinkReport`].
    Belong,
    /// Asks the leader for every member's replication progress.
    Progress,
    /// Asks the leader to transfer leadership.
    MoveLeader {
        /// The new leader; `None` selects the most up-to-date voter.
        to: Option<u64>,
    },
    /// Asks for the receiver's [`BootstrapState`]. The fields identify the sender. Nodes that have not joined yet may
    /// send this request.
    Inquire {
        cluster: u64,
        member: u64,
        /// Data directory id.
        folder: u64,
        peer_urls: Vec<String>,
    },
    /// Asks the cluster to register the data directory of a joining member. Nodes that have not joined yet may send this
    /// request.
    Enter {
        member: u64,
        /// Data directory id.
        folder: u64,
        /// The caller's start epoch, a number that increases each time it starts.
        run: u64,
        /// Unique id of this registration in the Raft log, so that a retried request is applied only once.
        ticket: BatchId,
    },
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum PeerResponse {
    Append(AppendResponse),
    /// Response to `Vote` and `PreVote`.
    Vote(#[serde(with = "crate::types::encoding")] VoteResponse<TypeConfig>),
    /// Response to `Transfer`. The error says why the receiver will not take over leadership.
    Transfer(Result<(), String>),
    Chunk,
    Installed(#[serde(with = "crate::types::encoding")] SnapshotResponse<TypeConfig>),
    /// The batch is committed, and applied on the leader.
    Proposed,
    ReadIndex(u64),
    /// The receiver is not the leader. Holds the leader's id, if known.
    NotLeader(Option<u64>),
    /// The request failed, but may still have taken effect.
    Failed(String),
    /// Response to `Introduce`.
    Introduced(ClusterInfo),
    /// Response to `Belong`: the receiver accepts the caller as a member.
    Belongs,
    /// Response to any request: the receiver rejects the caller.
    Dismissed(PeerRejection),
    Progress(ReplicationProgress),
    /// Response to `MoveLeader`: the new leader, or why the transfer failed.
    Moved(Result<u64, String>),
    /// The receiver does not support this type of request.
    Unknown {
        /// Variant index of the request.
        kind: u32,
        /// Newest version that the receiver supports.
        version: Version,
    },
    /// Response to `Inquire`: the receiver's cluster id and bootstrap state.
    Word {
        cluster: u64,
        word: BootstrapState,
    },
    /// Response to `Enter`: the cluster has registered the caller's data directory.
    Entered(BootstrapInfo),
    /// Response to `Enter`: the cluster refused to register the caller's data directory.
    NotEntered(DataDirStatus),
    /// Response to `Propose`: the leader has no quorum and did not append the batch.
    NoQuorum,
}

/// The state of a member's links, as its own pings show it. It is the answer to a ping.
///
/// Each state is sent as a response that every version can read, and accepts as an answer to a ping.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LinkReport {
    /// Whether the member that asks has answered recent pings.
    pub reaches_caller: bool,
    /// Whether pings are answered in both directions between the member and a quorum.
    pub is_linked_to_quorum: bool,
}

impl LinkReport {
    /// `sender` is the id of the member that reports.
    pub(crate) fn to_response(self, sender: u64) -> PeerResponse {
        match (self.reaches_caller, self.is_linked_to_quorum) {
            (true, true) => PeerResponse::Belongs,
            (true, false) => PeerResponse::NoQuorum,
            (false, is_linked_to_quorum) => PeerResponse::NotLeader(is_linked_to_quorum.then_some(sender)),
        }
    }

    pub(crate) fn from_response(response: &PeerResponse) -> Self {
        Self {
            reaches_caller: matches!(response, PeerResponse::Belongs | PeerResponse::NoQuorum),
            is_linked_to_quorum: matches!(response, PeerResponse::Belongs | PeerResponse::NotLeader(Some(_))),
        }
    }
}

/// The encoding must not change.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct VoteRequest {
    #[serde(with = "crate::types::encoding")]
    pub vote: RaftVote,
    #[serde(with = "crate::types::encoding")]
    pub last_log_id: Option<RaftLogId>,
    /// Whether the leader has asked the candidate to take over.
    pub is_leadership_transfer: bool,
}

impl From<openraft::raft::VoteRequest<TypeConfig>> for VoteRequest {
    fn from(request: openraft::raft::VoteRequest<TypeConfig>) -> Self {
        let is_leadership_transfer = request.leadership_transfer_from.is_some();
        Self { vote: request.vote, last_log_id: request.last_log_id, is_leadership_transfer }
    }
}

/// The encoding must not change.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum AppendResponse {
    Success,
    /// The receiver has accepted the entries up to this one.
    PartialSuccess(#[serde(with = "crate::types::encoding")] Option<RaftLogId>),
    /// The receiver lacks the entry that precedes the request's entries.
    Conflict,
    HigherVote(#[serde(with = "crate::types::encoding")] RaftVote),
}

impl AppendResponse {
    /// Interprets the response to a request whose entries follow `prev` and end with `last`.
    pub(crate) fn into_result(
        self,
        prev: Option<RaftLogId>,
        last: Option<RaftLogId>,
    ) -> io::Result<AppendResult<TypeConfig>> {
        Ok(match self {
            Self::Success => Ok(last),
            Self::PartialSuccess(accepted) => Ok(accepted),
            Self::Conflict => {
                let log_id = prev.ok_or_else(|| unexpected_response_error(PeerResponse::Append(self)))?;
                Err(AppendError::Conflict { log_id, hint: None })
            }
            Self::HigherVote(vote) => Err(AppendError::HigherVote(vote)),
        })
    }
}

impl From<AppendResult<TypeConfig>> for AppendResponse {
    fn from(result: AppendResult<TypeConfig>) -> Self {
        match result {
            Ok(_) => Self::Success,
            Err(AppendError::Conflict { .. }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote),
        }
    }
}

/// Random ids that identify this bootstrap of the cluster and each member's data directory. A joining member uses them
/// to verify the identities that its peers present in handshakes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub(crate) struct BootstrapInfo {
    /// Random id chosen when the cluster was bootstrapped.
    pub incarnation: u64,
    /// Maps each member's id to its registered data directory id.
    pub folders: BTreeMap<u64, u64>,
}
muster_format::extendable!(BootstrapInfo);

/// Description of the cluster for a node that wants to join.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterInfo {
    pub cluster: u64,
    /// Id of the member registered at the caller's peer URLs, if any.
    pub member: Option<u64>,
    pub members: BTreeMap<u64, Peer>,
}

pub(crate) fn codec() -> LengthDelimitedCodec {
    LengthDelimitedCodec::builder().max_frame_length(MAX_FRAME_BYTES).new_codec()
}

/// Returns a codec with the smaller frame limit for unidentified peers.
pub(crate) fn handshake_codec() -> LengthDelimitedCodec {
    LengthDelimitedCodec::builder().max_frame_length(MAX_HANDSHAKE_FRAME_BYTES).new_codec()
}

/// Encodes a request number and message for `version`. Fails if the result exceeds [`MAX_FRAME_BYTES`].
pub(crate) fn encode<T: Serialize>(number: u64, message: &T, version: Version) -> io::Result<Bytes> {
    let mut head = Vec::with_capacity(256);
    head.extend_from_slice(&number.to_be_bytes());
    let bytes = with_encoding_version(version, || muster_format::encode_after(head, message))?;
    if bytes.len() > MAX_FRAME_BYTES {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "message too large"));
    }
    Ok(bytes.into())
}

/// Returns a frame's request number and the result of decoding its message. Fails if the number is truncated.
pub(crate) fn decode<T: DeserializeOwned>(mut frame: BytesMut) -> io::Result<(u64, Result<T, DecodeError>)> {
    if frame.len() < 8 {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "short frame"));
    }
    let number = frame.get_u64();
    Ok((number, muster_format::decode(&frame)))
}

/// Converts a failure response, or a response of the wrong type, into an I/O error.
pub(crate) fn unexpected_response_error(response: PeerResponse) -> io::Error {
    match response {
        PeerResponse::Failed(reason) => io::Error::other(reason),
        PeerResponse::Unknown { kind, version } => {
            let reason = format!("unknown request (kind {kind}): the peer runs version {version}");
            io::Error::new(io::ErrorKind::Unsupported, reason)
        }
        other => io::Error::new(io::ErrorKind::InvalidData, format!("unexpected response {other:?}")),
    }
}

pub(crate) fn response_for_decode_error(error: &DecodeError) -> PeerResponse {
    match error {
        DecodeError::UnknownKind { kind } => {
            PeerResponse::Unknown { kind: *kind, version: max_supported_version() }
        }
        DecodeError::UnknownFields { .. } | DecodeError::Malformed(_) => PeerResponse::Failed(format!(
            "a member at version {} cannot decode the request: {error}",
            max_supported_version()
        )),
    }
}

#[cfg(test)]
mod tests {
    use muster_format::CURRENT_VERSION;

    use super::*;

    #[test]
    fn messages_round_trip() {
        let batch_id = BatchId { node: 1, start_epoch: 2, seq: 3 };
        let request = PeerRequest::Propose { ticket: batch_id, commands: Bytes::from_static(b"abc") };
        let frame = encode(7, &request, CURRENT_VERSION).unwrap();
        let (number, back) = decode::<PeerRequest>(BytesMut::from(&frame[..])).unwrap();
        assert_eq!(number, 7);
        assert!(
            matches!(back, Ok(PeerRequest::Propose { ticket: t, commands }) if t == batch_id && commands == "abc")
        );
    }

    #[test]
    fn link_reports_round_trip() {
        for (reaches_caller, is_linked_to_quorum) in
            [(false, false), (false, true), (true, false), (true, true)]
        {
            let report = LinkReport { reaches_caller, is_linked_to_quorum };
            assert_eq!(LinkReport::from_response(&report.to_response(1)), report);
        }
    }

    #[test]
    fn short_frames_and_unknown_messages_are_reported() {
        let read = |bytes: &[u8]| decode::<PeerRequest>(BytesMut::from(bytes));
        assert!(read(b"short").is_err());
        let (number, unknown) = read(b"\0\0\0\0\0\0\0\x09\xff\x01and more").unwrap();
        let unknown = unknown.unwrap_err();
        assert_eq!((number, &unknown), (9, &DecodeError::UnknownKind { kind: 255 }));
        let answer = response_for_decode_error(&unknown);
        assert!(
            matches!(answer, PeerResponse::Unknown { kind: 255, version } if version == max_supported_version())
        );
        // Belong has no fields.
        let (_, unknown) = read(b"\0\0\0\0\0\0\0\x09\x09more").unwrap();
        std::assert_matches!(response_for_decode_error(&unknown.unwrap_err()), PeerResponse::Failed(_));
    }
}
