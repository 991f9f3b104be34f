//! Messages of the KV service.

use super::Bytes;

service! {
    "etcdserverpb.KV" {
        Range(RangeRequest) -> RangeResponse,
        Put(PutRequest) -> PutResponse,
        DeleteRange(DeleteRangeRequest) -> DeleteRangeResponse,
        Txn(TxnRequest) -> TxnResponse,
        Compact(CompactionRequest) -> CompactionResponse,
    }
}

messages! {
    ResponseHeader {
        1 cluster_id: u64 [uint64],
        2 member_id: u64 [uint64],
        3 revision: i64 [int64],
        4 raft_term: u64 [uint64],
    }
    KeyValue {
        1 key: Bytes [bytes = "bytes"],
        2 create_revision: i64 [int64],
        3 mod_revision: i64 [int64],
        4 version: i64 [int64],
        5 value: Bytes [bytes = "bytes"],
        6 lease: i64 [int64],
    }
    RangeRequest {
        1 key: Bytes [bytes = "bytes"],
        2 range_end: Bytes [bytes = "bytes"],
        3 limit: i64 [int64],
        4 revision: i64 [int64],
        5 sort_order: i32 [enumeration = "SortOrder"] in SortOrder,
        6 sort_target: i32 [enumeration = "SortTarget"] in SortTarget,
        7 serializable: bool [bool],
        8 keys_only: bool [bool],
        9 count_only: bool [bool],
        10 min_mod_revision: i64 [int64],
        11 max_mod_revision: i64 [int64],
        12 min_create_revision: i64 [int64],
        13 max_create_revision: i64 [int64],
    }
    RangeResponse {
        1 header: Option<ResponseHeader> [message, optional],
        2 kvs: Vec<KeyValue> [message, repeated],
        3 more: bool [bool],
        4 count: i64 [int64],
    }
    PutRequest {
        1 key: Bytes [bytes = "bytes"],
        2 value: Bytes [bytes = "bytes"],
        3 lease: i64 [int64],
        4 prev_kv: bool [bool],
        5 ignore_value: bool [bool],
        6 ignore_lease: bool [bool],
    }
    PutResponse {
        1 header: Option<ResponseHeader> [message, optional],
        2 prev_kv: Option<KeyValue> [message, optional],
    }
    DeleteRangeRequest {
        1 key: Bytes [bytes = "bytes"],
        2 range_end: Bytes [bytes = "bytes"],
        3 prev_kv: bool [bool],
    }
    DeleteRangeResponse {
        1 header: Option<ResponseHeader> [message, optional],
        2 deleted: i64 [int64],
        3 prev_kvs: Vec<KeyValue> [message, repeated],
    }
    RequestOp {
        ; oneof request: TxnOperation [oneof = "TxnOperation", tags = "1, 2, 3, 4"]
    }
    ResponseOp {
        ; oneof response: TxnResult [oneof = "TxnResult", tags = "1, 2, 3, 4"]
    }
    Compare {
        1 result: i32 [enumeration = "CompareResult"] in CompareResult,
        2 target: i32 [enumeration = "CompareTarget"] in CompareTarget,
        3 key: Bytes [bytes = "bytes"],
        64 range_end: Bytes [bytes = "bytes"],
        ; oneof target_union: CompareOperand [oneof = "CompareOperand", tags = "4, 5, 6, 7, 8"]
    }
    TxnRequest {
        1 compare: Vec<Compare> [message, repeated],
        2 success: Vec<RequestOp> [message, repeated],
        3 failure: Vec<RequestOp> [message, repeated],
    }
    TxnResponse {
        1 header: Option<ResponseHeader> [message, optional],
        2 succeeded: bool [bool],
        3 responses: Vec<ResponseOp> [message, repeated],
    }
    CompactionRequest {
        1 revision: i64 [int64],
        2 physical: bool [bool],
    }
    CompactionResponse {
        1 header: Option<ResponseHeader> [message, optional],
    }
}

oneof! {
    TxnOperation {
        1 request_range: Range(RangeRequest) [message],
        2 request_put: Put(PutRequest) [message],
        3 request_delete_range: DeleteRange(DeleteRangeRequest) [message],
        4 request_txn: Txn(TxnRequest) [message],
    }
}

oneof! {
    TxnResult {
        1 response_range: Range(RangeResponse) [message],
        2 response_put: Put(PutResponse) [message],
        3 response_delete_range: DeleteRange(DeleteRangeResponse) [message],
        4 response_txn: Txn(TxnResponse) [message],
    }
}

oneof! {
    CompareOperand {
        4 version: Version(i64) [int64],
        5 create_revision: CreateRevision(i64) [int64],
        6 mod_revision: ModRevision(i64) [int64],
        7 value: Value(Bytes) [bytes = "bytes"],
        8 lease: Lease(i64) [int64],
    }
}

enumeration! {
    SortOrder {
        None = 0 as "NONE",
        Ascend = 1 as "ASCEND",
        Descend = 2 as "DESCEND",
    }
}

enumeration! {
    SortTarget {
        Key = 0 as "KEY",
        Version = 1 as "VERSION",
        Create = 2 as "CREATE",
        Mod = 3 as "MOD",
        Value = 4 as "VALUE",
    }
}

enumeration! {
    CompareResult {
        Equal = 0 as "EQUAL",
        Greater = 1 as "GREATER",
        Less = 2 as "LESS",
        NotEqual = 3 as "NOT_EQUAL",
    }
}

enumeration! {
    CompareTarget {
        Version = 0 as "VERSION",
        Create = 1 as "CREATE",
        Mod = 2 as "MOD",
        Value = 3 as "VALUE",
        Lease = 4 as "LEASE",
    }
}
