//! Messages of the Lease service.

use super::{Bytes, ResponseHeader};

service! {
    "etcdserverpb.Lease" {
        LeaseGrant(LeaseGrantRequest) -> LeaseGrantResponse,
        LeaseRevoke(LeaseRevokeRequest) -> LeaseRevokeResponse,
        LeaseKeepAlive(LeaseKeepAliveRequest) -> LeaseKeepAliveResponse,
        LeaseTimeToLive(LeaseTimeToLiveRequest) -> LeaseTimeToLiveResponse,
        LeaseLeases(LeaseLeasesRequest) -> LeaseLeasesResponse,
    }
}

messages! {
    LeaseGrantRequest {
        1 ttl: i64 [int64] as "TTL",
        2 id: i64 [int64] as "ID",
    }
    LeaseGrantResponse {
        1 header: Option<ResponseHeader> [message, optional],
        2 id: i64 [int64] as "ID",
        3 ttl: i64 [int64] as "TTL",
        4 error: String [string],
    }
    LeaseRevokeRequest {
        1 id: i64 [int64] as "ID",
    }
    LeaseRevokeResponse {
        1 header: Option<ResponseHeader> [message, optional],
    }
    LeaseKeepAliveRequest {
        1 id: i64 [int64] as "ID",
    }
    LeaseKeepAliveResponse {
        1 header: Option<ResponseHeader> [message, optional],
        2 id: i64 [int64] as "ID",
        3 ttl: i64 [int64] as "TTL",
    }
    LeaseTimeToLiveRequest {
        1 id: i64 [int64] as "ID",
        2 keys: bool [bool],
    }
    LeaseTimeToLiveResponse {
        1 header: Option<ResponseHeader> [message, optional],
        2 id: i64 [int64] as "ID",
        3 ttl: i64 [int64] as "TTL",
        4 granted_ttl: i64 [int64] as "grantedTTL",
        5 keys: Vec<Bytes> [bytes = "bytes", repeated],
    }
    LeaseLeasesRequest {}
    LeaseLeasesResponse {
        1 header: Option<ResponseHeader> [message, optional],
        2 leases: Vec<LeaseStatus> [message, repeated],
    }
    LeaseStatus {
        1 id: i64 [int64] as "ID",
    }
}
