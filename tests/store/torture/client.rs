//! Clients that send one operation at a time to a random node and record the outcome.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use serde_json::Value;

use super::history::{History, Operation, Outcome, Record, VersionedValue};
use super::seeded_rng::SeededRng;
use super::v3;
use crate::common::http::{Connection, RawResponse};

/// Request timeouts, assigned to clients alternately. The longer one exceeds the store's own timeout, so that those
/// clients receive the store's error responses.
const REQUEST_TIMEOUTS: [Duration; 2] = [Duration::from_millis(2500), Duration::from_millis(8500)];

const ACTIVE_KEYS: usize = 5;

/// Number of operations after which a key is replaced, to bound the linearizability search.
const MAX_OPERATIONS_PER_KEY: u32 = 48;

/// Number of unanswered operations after which a key is replaced.
const MAX_UNANSWERED_PER_KEY: u32 = 4;

const KEY_PREFIX: &str = "/v2/keys/t";

/// State shared by the clients: the active keys and the last value seen for each.
pub struct Workload {
    keys: Mutex<Keys>,
    values: AtomicU64,
}

struct Keys {
    next: u64,
    current: Vec<ActiveKey>,
}

struct ActiveKey {
    key: u64,
    operations: u32,
    unanswered: u32,
    seen: Option<VersionedValue>,
}

impl Default for Workload {
    fn default() -> Self {
        let mut keys = Keys { next: 0, current: Vec::new() };
        (0..ACTIVE_KEYS).for_each(|_| keys.add());
        Self { keys: Mutex::new(keys), values: AtomicU64::new(1) }
    }
}

impl Keys {
    fn add(&mut self) {
        self.current.push(ActiveKey { key: self.next, operations: 0, unanswered: 0, seen: None });
        self.next += 1;
    }
}

impl Workload {
    /// Picks the next key and operation.
    fn next_operation(&self, rng: &mut SeededRng) -> (u64, Operation) {
        let mut keys = self.keys.lock().unwrap_or_else(PoisonError::into_inner);
        let at = rng.below(keys.current.len());
        let slot = &mut keys.current[at];
        slot.operations += 1;
        let (key, seen) = (slot.key, slot.seen);
        if slot.operations >= MAX_OPERATIONS_PER_KEY || slot.unanswered >= MAX_UNANSWERED_PER_KEY {
            keys.current.remove(at);
            keys.add();
        }
        drop(keys);
        let fresh = || self.values.fetch_add(1, Ordering::Relaxed);
        let act = match (rng.below(100), seen) {
            (0..35, _) => Operation::Get,
            (35..58, _) => Operation::Set(fresh()),
            (58..73, Some(cell)) => Operation::Swap { from: cell.value, to: fresh() },
            (73..86, Some(cell)) => Operation::SwapAt { at: cell.index, to: fresh() },
            (86..93, _) => Operation::Delete,
            _ => Operation::Create(fresh()),
        };
        (key, act)
    }

    fn observe(&self, record: &Record) {
        let mut keys = self.keys.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(slot) = keys.current.iter_mut().find(|slot| slot.key == record.key) else { return };
        match (record.act, record.told) {
            (_, None) => slot.unanswered += 1,
            (_, Some(Outcome::Found(cell))) => slot.seen = Some(cell),
            (
                Operation::Set(to)
                | Operation::Create(to)
                | Operation::Swap { to, .. }
                | Operation::SwapAt { to, .. },
                Some(Outcome::Done { index, .. }),
            ) => {
                slot.seen = Some(VersionedValue { value: to, index });
            }
            (_, Some(_)) => {}
        }
    }
}

/// The API through which a client works. Each has its own keys, indexes and history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Api {
    V2,
    V3,
}

impl Api {
    fn send(self, connection: &mut Connection, key: u64, act: Operation) -> io::Result<Reply> {
        if self == Self::V3 {
            return v3::send_operation(connection, key, act);
        }
        let response = send_operation(connection, key, act)?;
        let outcome = parse_outcome(act, &response);
        let has_index = outcome.is_some_and(|outcome| outcome != Outcome::Untouched);
        Ok(Reply { outcome, index: has_index.then(|| response.index()) })
    }

    /// Reads all keys from the node at `url`.
    pub fn list(self, url: &str, linearizable: bool) -> io::Result<Listing> {
        if self == Self::V3 {
            return v3::list(url, linearizable);
        }
        let target = format!("{KEY_PREFIX}?recursive=true&quorum={linearizable}");
        let response = Connection::open(url)?.request("GET", &target, None)?;
        if response.status != 200 {
            return Err(io::Error::other(response.text()));
        }
        let entry = |node: &Value| {
            Some((node["key"].as_str()?.rsplit('/').next()?.parse().ok()?, parse_versioned_value(node)?))
        };
        let body = response.json();
        let values = body["node"]["nodes"].as_array().into_iter().flatten().filter_map(entry).collect();
        Ok(Listing { index: response.index(), values })
    }
}

/// The response to an operation. Both fields are `None` if the outcome is unknown.
#[derive(Default)]
pub struct Reply {
    pub outcome: Option<Outcome>,
    pub index: Option<u64>,
}

/// The values of all keys at one index.
pub struct Listing {
    pub index: u64,
    pub values: BTreeMap<u64, VersionedValue>,
}

pub struct Client<'a> {
    pub api: Api,
    pub number: usize,
    /// Client URLs of all nodes.
    pub urls: &'a [String],
    pub workload: &'a Workload,
    pub history: &'a History,
    pub stop: &'a AtomicBool,
}

impl Client<'_> {
    /// Sends operations until `stop` is set.
    ///
    /// # Panics
    /// The store returns an invalid response.
    pub fn run(&self, mut rng: SeededRng) {
        let mut connections: BTreeMap<usize, Connection> = BTreeMap::new();
        let timeout = REQUEST_TIMEOUTS[self.number % REQUEST_TIMEOUTS.len()];
        while !self.stop.load(Ordering::Relaxed) {
            let node = rng.below(self.urls.len());
            let connection = match connections.remove(&node) {
                Some(connection) => Ok(connection),
                None => Connection::open_with_timeout(&self.urls[node], timeout),
            };
            let Ok(mut connection) = connection else {
                // Nothing was sent, so nothing can have happened.
                std::thread::sleep(Duration::from_millis(5));
                continue;
            };
            let (key, act) = self.workload.next_operation(&mut rng);
            let began = self.history.now();
            let reply = self.api.send(&mut connection, key, act);
            let ended = self.history.now();
            let is_connected = reply.is_ok();
            let Reply { outcome: told, index } = reply.unwrap_or_default();
            let ended = told.map(|_| ended);
            let record = Record { client: self.number, node, key, act, began, ended, told, index };
            self.workload.observe(&record);
            self.history.add(record);
            if is_connected {
                connections.insert(node, connection);
            }
            std::thread::sleep(Duration::from_millis(rng.below(6) as u64));
        }
    }
}

fn send_operation(connection: &mut Connection, key: u64, act: Operation) -> io::Result<RawResponse> {
    let target = format!("{KEY_PREFIX}/{key}");
    let put = |connection: &mut Connection, condition: String, value: u64| {
        connection.request("PUT", &format!("{target}{condition}"), Some(&format!("value={value}")))
    };
    match act {
        Operation::Get => connection.request("GET", &format!("{target}?quorum=true"), None),
        Operation::Set(to) => put(connection, String::new(), to),
        Operation::Create(to) => put(connection, "?prevExist=false".into(), to),
        Operation::Swap { from, to } => put(connection, format!("?prevValue={from}"), to),
        Operation::SwapAt { at, to } => put(connection, format!("?prevIndex={at}"), to),
        Operation::Delete => connection.request("DELETE", &target, None),
    }
}

/// Parses a response. Returns `None` if the outcome is unknown.
///
/// # Panics
/// The response is invalid.
fn parse_outcome(act: Operation, answer: &RawResponse) -> Option<Outcome> {
    let body = answer.json();
    if answer.status >= 500 {
        // "no leader" guarantees that the write was not applied; clients rely on that to retry.
        let untouched = body["cause"].as_str().is_some_and(|cause| cause.ends_with("no leader"));
        return (untouched && act != Operation::Get).then_some(Outcome::Untouched);
    }
    if answer.status < 300 {
        let node = &body["node"];
        if act == Operation::Get {
            return Some(Outcome::Found(
                parse_versioned_value(node).unwrap_or_else(|| panic!("no value: {body}")),
            ));
        }
        let index = node["modifiedIndex"].as_u64().unwrap_or_else(|| panic!("no index: {body}"));
        return Some(Outcome::Done { index, before: parse_versioned_value(&body["prevNode"]) });
    }
    match body["errorCode"].as_u64() {
        Some(100) => Some(Outcome::Absent),
        Some(101) => Some(Outcome::Differs),
        Some(105) => Some(Outcome::Exists),
        _ => panic!("an unexpected answer to {act:?}: {} {body}", answer.status),
    }
}

/// Extracts the value and modified index from a response node.
fn parse_versioned_value(node: &Value) -> Option<VersionedValue> {
    let value = node["value"].as_str()?.parse().expect("a value that a client wrote");
    Some(VersionedValue { value, index: node["modifiedIndex"].as_u64()? })
}
