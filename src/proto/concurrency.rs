//! Messages of the Lock and Election services. `Observe` takes the same request as `Leader` and streams its responses.

use super::{Bytes, KeyValue, ResponseHeader};

pub const OBSERVE_PATH: &str = "/v3electionpb.Election/Observe";

service! {
    "v3lockpb.Lock" {
        Lock(LockRequest) -> LockResponse,
        Unlock(UnlockRequest) -> UnlockResponse,
    }
}

service! {
    "v3electionpb.Election" {
        Campaign(CampaignRequest) -> CampaignResponse,
        Proclaim(ProclaimRequest) -> ProclaimResponse,
        Leader(LeaderRequest) -> LeaderResponse,
        Resign(ResignRequest) -> ResignResponse,
    }
}

messages! {
    LockRequest {
        1 name: Bytes [bytes = "bytes"],
        2 lease: i64 [int64],
    }
    LockResponse {
        1 header: Option<ResponseHeader> [message, optional],
        2 key: Bytes [bytes = "bytes"],
    }
    UnlockRequest {
        1 key: Bytes [bytes = "bytes"],
    }
    UnlockResponse {
        1 header: Option<ResponseHeader> [message, optional],
    }
    LeaderKey {
        1 name: Bytes [bytes = "bytes"],
        2 key: Bytes [bytes = "bytes"],
        3 rev: i64 [int64],
        4 lease: i64 [int64],
    }
    CampaignRequest {
        1 name: Bytes [bytes = "bytes"],
        2 lease: i64 [int64],
        3 value: Bytes [bytes = "bytes"],
    }
    CampaignResponse {
        1 header: Option<ResponseHeader> [message, optional],
        2 leader: Option<LeaderKey> [message, optional],
    }
    ProclaimRequest {
        1 leader: Option<LeaderKey> [message, optional],
        2 value: Bytes [bytes = "bytes"],
    }
    ProclaimResponse {
        1 header: Option<ResponseHeader> [message, optional],
    }
    LeaderRequest {
        1 name: Bytes [bytes = "bytes"],
    }
    LeaderResponse {
        1 header: Option<ResponseHeader> [message, optional],
        2 kv: Option<KeyValue> [message, optional],
    }
    ResignRequest {
        1 leader: Option<LeaderKey> [message, optional],
    }
    ResignResponse {
        1 header: Option<ResponseHeader> [message, optional],
    }
}
