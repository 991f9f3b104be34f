//! Messages of the Maintenance service.

use super::{Bytes, ResponseHeader};

service! {
    "etcdserverpb.Maintenance" {
        Alarm(AlarmRequest) -> AlarmResponse,
        Status(StatusRequest) -> StatusResponse,
        Defragment(DefragmentRequest) -> DefragmentResponse,
        Hash(HashRequest) -> HashResponse,
        HashKV(HashKvRequest) -> HashKvResponse,
        Snapshot(SnapshotRequest) -> SnapshotResponse,
        MoveLeader(MoveLeaderRequest) -> MoveLeaderResponse,
        Downgrade(DowngradeRequest) -> DowngradeResponse,
    }
}

messages! {
    AlarmRequest {
        1 action: i32 [enumeration = "AlarmAction"] in AlarmAction,
        2 member_id: u64 [uint64] as "memberID",
        3 alarm: i32 [enumeration = "AlarmType"] in AlarmType,
    }
    AlarmMember {
        1 member_id: u64 [uint64] as "memberID",
        2 alarm: i32 [enumeration = "AlarmType"] in AlarmType,
    }
    AlarmResponse {
        1 header: Option<ResponseHeader> [message, optional],
        2 alarms: Vec<AlarmMember> [message, repeated],
    }
    StatusRequest {}
    StatusResponse {
        1 header: Option<ResponseHeader> [message, optional],
        2 version: String [string],
        3 db_size: i64 [int64] as "dbSize",
        4 leader: u64 [uint64],
        5 raft_index: u64 [uint64] as "raftIndex",
        6 raft_term: u64 [uint64] as "raftTerm",
        7 raft_applied_index: u64 [uint64] as "raftAppliedIndex",
        8 errors: Vec<String> [string, repeated],
        9 db_size_in_use: i64 [int64] as "dbSizeInUse",
        10 is_learner: bool [bool] as "isLearner",
        11 storage_version: String [string] as "storageVersion",
        12 db_size_quota: i64 [int64] as "dbSizeQuota",
        13 downgrade_info: Option<DowngradeInfo> [message, optional] as "downgradeInfo",
    }
    DowngradeInfo {
        1 enabled: bool [bool],
        2 target_version: String [string] as "targetVersion",
    }
    DefragmentRequest {}
    DefragmentResponse {
        1 header: Option<ResponseHeader> [message, optional],
    }
    HashRequest {}
    HashResponse {
        1 header: Option<ResponseHeader> [message, optional],
        2 hash: u32 [uint32],
    }
    HashKvRequest {
        1 revision: i64 [int64],
    }
    HashKvResponse {
        1 header: Option<ResponseHeader> [message, optional],
        2 hash: u32 [uint32],
        3 compact_revision: i64 [int64],
        4 hash_revision: i64 [int64],
    }
    SnapshotRequest {}
    SnapshotResponse {
        1 header: Option<ResponseHeader> [message, optional],
        2 remaining_bytes: u64 [uint64],
        3 blob: Bytes [bytes = "bytes"],
        4 version: String [string],
    }
    MoveLeaderRequest {
        1 target_id: u64 [uint64] as "targetID",
    }
    MoveLeaderResponse {
        1 header: Option<ResponseHeader> [message, optional],
    }
    DowngradeRequest {
        1 action: i32 [enumeration = "DowngradeAction"] in DowngradeAction,
        2 version: String [string],
    }
    DowngradeResponse {
        1 header: Option<ResponseHeader> [message, optional],
        2 version: String [string],
    }
}

enumeration! {
    AlarmAction {
        Get = 0 as "GET",
        Activate = 1 as "ACTIVATE",
        Deactivate = 2 as "DEACTIVATE",
    }
}

enumeration! {
    AlarmType {
        None = 0 as "NONE",
        NoSpace = 1 as "NOSPACE",
        Corrupt = 2 as "CORRUPT",
    }
}

enumeration! {
    DowngradeAction {
        Validate = 0 as "VALIDATE",
        Enable = 1 as "ENABLE",
        Cancel = 2 as "CANCEL",
    }
}
