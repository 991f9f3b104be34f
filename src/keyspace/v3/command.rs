//! The replicated v3 requests. Append new variants at the end; see [`muster_format`].

use serde::{Deserialize, Serialize};

use muster_proto::{
    AlarmRequest, CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, LeaseKeepAliveRequest,
    LeaseRevokeRequest, Message, PutRequest, TxnOperation, TxnRequest,
};

use super::auth::{V3AuthCommand, V3Principal};

/// A v3 write as it is stored in the Raft log. Its encoding must not change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct V3Command {
    pub request: V3Request,
    /// The sender, whose permissions are checked when the command is applied.
    pub user: V3Principal,
}

/// A request that changes the v3 state. It must pass [`validate_request`](super::validate_request) before it is proposed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum V3Request {
    Put(#[serde(with = "protobuf")] PutRequest),
    DeleteRange(#[serde(with = "protobuf")] DeleteRangeRequest),
    Txn(#[serde(with = "protobuf")] TxnRequest),
    Compact(#[serde(with = "protobuf")] CompactionRequest),
    LeaseGrant(#[serde(with = "protobuf")] LeaseGrantRequest),
    LeaseRevoke(#[serde(with = "protobuf")] LeaseRevokeRequest),
    LeaseKeepAlive(#[serde(with = "protobuf")] LeaseKeepAliveRequest),
    Alarm(#[serde(with = "protobuf")] AlarmRequest),
    Auth(V3AuthCommand),
}

impl V3Request {
    /// Returns the approximate size of the request in the Raft log.
    pub fn approx_bytes(&self) -> usize {
        match self {
            Self::Put(put) => put.encoded_len(),
            Self::DeleteRange(delete) => delete.encoded_len(),
            Self::Txn(txn) => txn.encoded_len(),
            Self::Auth(command) => command.approx_bytes(),
            Self::Compact(_)
            | Self::LeaseGrant(_)
            | Self::LeaseRevoke(_)
            | Self::LeaseKeepAlive(_)
            | Self::Alarm(_) => 24,
        }
    }

    /// Whether the request can add data. Such requests are refused while the NOSPACE alarm is raised.
    pub fn can_add_data(&self) -> bool {
        match self {
            Self::Put(_) | Self::LeaseGrant(_) => true,
            Self::Txn(txn) => {
                any_operation_matches(txn, &|operation| matches!(operation, TxnOperation::Put(_)))
            }
            _ => false,
        }
    }
}

/// Whether no branch of `txn` writes, so that [`V3View::txn`](super::V3View::txn) can run it without the Raft log.
pub fn is_read_only(txn: &TxnRequest) -> bool {
    !any_operation_matches(txn, &|operation| {
        matches!(operation, TxnOperation::Put(_) | TxnOperation::DeleteRange(_))
    })
}

fn any_operation_matches(txn: &TxnRequest, matches: &impl Fn(&TxnOperation) -> bool) -> bool {
    txn.success.iter().chain(&txn.failure).filter_map(|op| op.request.as_ref()).any(|operation| {
        match operation {
            TxnOperation::Txn(nested) => any_operation_matches(nested, matches),
            other => matches(other),
        }
    })
}

/// Serde adapter that stores a message as one byte string in protobuf form.
mod protobuf {
    use serde::{Deserialize, Deserializer, Serializer};

    use muster_proto::Message;

    pub(crate) fn serialize<S: Serializer>(message: &impl Message, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&message.encode_to_vec())
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>, M: Message + Default>(
        deserializer: D,
    ) -> Result<M, D::Error> {
        M::decode(<&[u8]>::deserialize(deserializer)?).map_err(serde::de::Error::custom)
    }
}
