//! Messages of the Watch service.

use super::{Bytes, KeyValue, ResponseHeader};

service! {
    "etcdserverpb.Watch" {
        Watch(WatchRequest) -> WatchResponse,
    }
}

messages! {
    WatchRequest {
        ; oneof request_union: WatchOperation [oneof = "WatchOperation", tags = "1, 2, 3"]
    }
    WatchCreateRequest {
        1 key: Bytes [bytes = "bytes"],
        2 range_end: Bytes [bytes = "bytes"],
        3 start_revision: i64 [int64],
        4 progress_notify: bool [bool],
        5 filters: Vec<i32> [enumeration = "WatchFilter", repeated] in WatchFilter,
        6 prev_kv: bool [bool],
        7 watch_id: i64 [int64],
        8 fragment: bool [bool],
    }
    WatchCancelRequest {
        1 watch_id: i64 [int64],
    }
    WatchProgressRequest {}
    WatchResponse {
        1 header: Option<ResponseHeader> [message, optional],
        2 watch_id: i64 [int64],
        3 created: bool [bool],
        4 canceled: bool [bool],
        5 compact_revision: i64 [int64],
        6 cancel_reason: String [string],
        7 fragment: bool [bool],
        11 events: Vec<Event> [message, repeated],
    }
    Event {
        1 kind: i32 [enumeration = "EventType"] as "type" in EventType,
        2 kv: Option<KeyValue> [message, optional],
        3 prev_kv: Option<KeyValue> [message, optional],
    }
}

oneof! {
    WatchOperation {
        1 create_request: Create(WatchCreateRequest) [message],
        2 cancel_request: Cancel(WatchCancelRequest) [message],
        3 progress_request: Progress(WatchProgressRequest) [message],
    }
}

enumeration! {
    WatchFilter {
        NoPut = 0 as "NOPUT",
        NoDelete = 1 as "NODELETE",
    }
}

enumeration! {
    EventType {
        Put = 0 as "PUT",
        Delete = 1 as "DELETE",
    }
}
