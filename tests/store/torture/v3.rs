//! The torture's v3 clients. They send the same operations as the v2 clients through the JSON gateway, with revisions as
//! indexes. Watchers follow all keys and move to another node when their stream ends.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use muster_proto::{
    Bytes, Compare, CompareOperand, CompareTarget, DeleteRangeRequest, EventType, JsonMessage, JsonStyle,
    KeyValue, PutRequest, RangeRequest, RangeResponse, RequestOp, TxnOperation, TxnRequest, TxnResponse,
    TxnResult, WatchCreateRequest, WatchOperation, WatchRequest, WatchResponse, prefix_range_end,
};

use super::client::{Listing, Reply};
use super::history::{Operation, Outcome, Record, VersionedValue};
use super::seeded_rng::SeededRng;
use crate::common::http::{Connection, RawResponse};

const KEY_PREFIX: &str = "t/";

/// Revision of the first write to a new cluster.
const FIRST_REVISION: u64 = 2;

/// Time without events after which a watcher moves to another node.
const WATCH_IDLE_TIMEOUT: Duration = Duration::from_secs(2);

/// Sends a request and reads the head of the response.
fn post(connection: &mut Connection, route: &str, request: &impl JsonMessage) -> io::Result<RawResponse> {
    let body = request.to_json(JsonStyle::Gateway);
    let (host, length) = (connection.host(), body.len());
    let text = format!("POST /v3/{route} HTTP/1.1\r\nHost: {host}\r\nContent-Length: {length}\r\n\r\n{body}");
    connection.send_raw(text.as_bytes())?;
    connection.read_head()
}

/// Returns `None` if the store is unavailable.
///
/// # Panics
/// The store reports any other error.
fn call<R: JsonMessage>(
    connection: &mut Connection,
    route: &str,
    request: &impl JsonMessage,
) -> io::Result<Option<R>> {
    let head = post(connection, route, request)?;
    let response = connection.read_body("POST", head)?;
    assert!([200, 503].contains(&response.status), "{route}: {} {}", response.status, response.text());
    Ok((response.status == 200).then(|| R::from_json(&response.json()).expect("a valid response")))
}

fn number(text: &[u8]) -> u64 {
    String::from_utf8_lossy(text).parse().expect("a number that a client wrote")
}

fn key_number(kv: &KeyValue) -> u64 {
    number(&kv.key[KEY_PREFIX.len()..])
}

fn versioned_value(kv: &KeyValue) -> VersionedValue {
    VersionedValue { value: number(&kv.value), index: kv.mod_revision.cast_unsigned() }
}

/// Expresses an operation as a transaction that reads the key if its comparison fails.
fn transaction(key: u64, operation: Operation) -> TxnRequest {
    let key = Bytes::from(format!("{KEY_PREFIX}{key}"));
    let equals = |target: CompareTarget, operand| Compare {
        key: key.clone(),
        target: target.into(),
        target_union: Some(operand),
        ..Compare::default()
    };
    let put = |value: u64| {
        let value = value.to_string().into();
        TxnOperation::Put(PutRequest { key: key.clone(), value, prev_kv: true, ..PutRequest::default() })
    };
    let get = || TxnOperation::Range(RangeRequest { key: key.clone(), ..RangeRequest::default() });
    let (compare, success) = match operation {
        Operation::Get => (None, get()),
        Operation::Set(to) => (None, put(to)),
        Operation::Create(to) => {
            (Some(equals(CompareTarget::Create, CompareOperand::CreateRevision(0))), put(to))
        }
        Operation::Swap { from, to } => {
            (Some(equals(CompareTarget::Value, CompareOperand::Value(from.to_string().into()))), put(to))
        }
        Operation::SwapAt { at, to } => {
            (Some(equals(CompareTarget::Mod, CompareOperand::ModRevision(at.cast_signed()))), put(to))
        }
        Operation::Delete => {
            let request = DeleteRangeRequest { key: key.clone(), range_end: Bytes::new(), prev_kv: true };
            (None, TxnOperation::DeleteRange(request))
        }
    };
    let only = |request| vec![RequestOp { request: Some(request) }];
    TxnRequest { compare: compare.into_iter().collect(), success: only(success), failure: only(get()) }
}

pub fn send_operation(connection: &mut Connection, key: u64, operation: Operation) -> io::Result<Reply> {
    let Some(response): Option<TxnResponse> = call(connection, "kv/txn", &transaction(key, operation))?
    else {
        return Ok(Reply::default());
    };
    let index = response.header.as_ref().expect("a header").revision.cast_unsigned();
    let done = |before: Option<&KeyValue>| Outcome::Done { index, before: before.map(versioned_value) };
    let outcome = match response.responses[0].response.as_ref().expect("a result") {
        TxnResult::Put(put) => done(put.prev_kv.as_ref()),
        TxnResult::DeleteRange(delete) if delete.deleted == 0 => Outcome::Absent,
        TxnResult::DeleteRange(delete) => done(delete.prev_kvs.first()),
        TxnResult::Range(range) => match (range.kvs.first(), operation) {
            (None, _) => Outcome::Absent,
            (Some(kv), Operation::Get) => Outcome::Found(versioned_value(kv)),
            (Some(_), Operation::Create(_)) => Outcome::Exists,
            (Some(_), _) => Outcome::Differs,
        },
        TxnResult::Txn(_) => panic!("no nested transaction was sent: {response:?}"),
    };
    Ok(Reply { outcome: Some(outcome), index: Some(index) })
}

/// Reads all keys from the node at `url`.
pub fn list(url: &str, linearizable: bool) -> io::Result<Listing> {
    let request = RangeRequest {
        key: KEY_PREFIX.into(),
        range_end: prefix_range_end(KEY_PREFIX.as_bytes()),
        serializable: !linearizable,
        ..RangeRequest::default()
    };
    let response: Option<RangeResponse> = call(&mut Connection::open(url)?, "kv/range", &request)?;
    let response = response.ok_or_else(|| io::Error::other("the store is unavailable"))?;
    Ok(Listing {
        index: response.header.expect("a header").revision.cast_unsigned(),
        values: response.kvs.iter().map(|kv| (key_number(kv), versioned_value(kv))).collect(),
    })
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WatchedChange {
    pub revision: u64,
    pub key: u64,
    /// The new value; `None` if the key was deleted.
    pub value: Option<u64>,
}

/// Collects all changes until `stop` is set.
pub fn watch(urls: &[String], mut rng: SeededRng, stop: &AtomicBool) -> Vec<WatchedChange> {
    let mut changes = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        // Nodes are killed and cut off, so any stream may fail.
        let _ = continue_watch(&urls[rng.below(urls.len())], &mut changes);
        std::thread::sleep(Duration::from_millis(20));
    }
    changes
}

/// Appends the changes after the last one in `changes`, until the stream fails or is idle.
pub fn continue_watch(url: &str, changes: &mut Vec<WatchedChange>) -> io::Result<()> {
    let create = WatchCreateRequest {
        key: KEY_PREFIX.into(),
        range_end: prefix_range_end(KEY_PREFIX.as_bytes()),
        start_revision: changes.last().map_or(FIRST_REVISION, |last| last.revision + 1).cast_signed(),
        ..WatchCreateRequest::default()
    };
    let mut connection = Connection::open_with_timeout(url, WATCH_IDLE_TIMEOUT)?;
    let request = WatchRequest { request_union: Some(WatchOperation::Create(create)) };
    if post(&mut connection, "watch", &request)?.status != 200 {
        return Ok(());
    }
    let mut received = Vec::new();
    while let Some(chunk) = connection.chunk()? {
        received.extend(chunk);
        while let Some(end) = received.iter().position(|byte| *byte == b'\n') {
            let line: Vec<u8> = received.drain(..=end).collect();
            let message: serde_json::Value = serde_json::from_slice(&line).expect("a line of JSON");
            let Some(result) = message.get("result") else { return Ok(()) };
            let response = WatchResponse::from_json(result).expect("a watch response");
            assert_eq!(response.compact_revision, 0, "nothing compacts the history");
            for event in response.events {
                let kv = event.kv.as_ref().expect("a key");
                let value = (event.kind() == EventType::Put).then(|| number(&kv.value));
                let revision = kv.mod_revision.cast_unsigned();
                changes.push(WatchedChange { revision, key: key_number(kv), value });
            }
        }
    }
    Ok(())
}

/// Checks that a watcher got every revision exactly once and in order, and every acknowledged write as it was made.
/// Each of the torture's revisions changes one key.
pub fn check_watch(changes: &[WatchedChange], records: &[Record]) -> Result<(), String> {
    if let Some((wanted, change)) =
        (FIRST_REVISION..).zip(changes).find(|(wanted, it)| it.revision != *wanted)
    {
        return Err(format!("revision {wanted} was due, but {change:?} came"));
    }
    let by_revision: BTreeMap<u64, _> = changes.iter().map(|it| (it.revision, (it.key, it.value))).collect();
    for record in records {
        let Some(Outcome::Done { index, .. }) = record.told else { continue };
        let value = match record.act {
            Operation::Set(to)
            | Operation::Create(to)
            | Operation::Swap { to, .. }
            | Operation::SwapAt { to, .. } => Some(to),
            Operation::Get | Operation::Delete => None,
        };
        if by_revision.get(&index) != Some(&(record.key, value)) {
            return Err(format!("the watcher got {:?} for {record:?}", by_revision.get(&index)));
        }
    }
    Ok(())
}
