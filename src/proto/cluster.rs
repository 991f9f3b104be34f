//! Messages of the Cluster service.

use super::ResponseHeader;

service! {
    "etcdserverpb.Cluster" {
        MemberAdd(MemberAddRequest) -> MemberAddResponse,
        MemberRemove(MemberRemoveRequest) -> MemberRemoveResponse,
        MemberUpdate(MemberUpdateRequest) -> MemberUpdateResponse,
        MemberList(MemberListRequest) -> MemberListResponse,
        MemberPromote(MemberPromoteRequest) -> MemberPromoteResponse,
    }
}

messages! {
    Member {
        1 id: u64 [uint64] as "ID",
        2 name: String [string],
        3 peer_urls: Vec<String> [string, repeated] as "peerURLs",
        4 client_urls: Vec<String> [string, repeated] as "clientURLs",
        5 is_learner: bool [bool] as "isLearner",
    }
    MemberAddRequest {
        1 peer_urls: Vec<String> [string, repeated] as "peerURLs",
        2 is_learner: bool [bool] as "isLearner",
    }
    MemberAddResponse {
        1 header: Option<ResponseHeader> [message, optional],
        2 member: Option<Member> [message, optional],
        3 members: Vec<Member> [message, repeated],
    }
    MemberRemoveRequest {
        1 id: u64 [uint64] as "ID",
    }
    MemberRemoveResponse {
        1 header: Option<ResponseHeader> [message, optional],
        2 members: Vec<Member> [message, repeated],
    }
    MemberUpdateRequest {
        1 id: u64 [uint64] as "ID",
        2 peer_urls: Vec<String> [string, repeated] as "peerURLs",
    }
    MemberUpdateResponse {
        1 header: Option<ResponseHeader> [message, optional],
        2 members: Vec<Member> [message, repeated],
    }
    MemberListRequest {
        1 linearizable: bool [bool],
    }
    MemberListResponse {
        1 header: Option<ResponseHeader> [message, optional],
        2 members: Vec<Member> [message, repeated],
    }
    MemberPromoteRequest {
        1 id: u64 [uint64] as "ID",
    }
    MemberPromoteResponse {
        1 header: Option<ResponseHeader> [message, optional],
        2 members: Vec<Member> [message, repeated],
    }
}
