//! Compares what v3 calls reserve and are charged with what they use: allocated bytes, and time on Raft's thread.

use std::future::poll_fn;
use std::net::TcpListener;
use std::sync::{Arc, OnceLock};
use std::task::Poll;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{FutureExt, StreamExt, stream};
use nix::time::ClockId;
use peak_alloc::PeakAlloc;
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::{Config, RngSeed, TestRunner};

use muster_keyspace::v3::{RequestCost, V3Request};
use muster_proto::*;

use super::methods::METHODS;
use super::reply::append_grpc_frame;
use super::{Encoding, Reply, RequestReader, V3Call, dispatch};
use crate::node::run::start_without_serving;
use crate::{NodeRuntimes, Store};

#[global_allocator]
static ALLOCATOR: PeakAlloc = PeakAlloc;

const KEYS: usize = 120_000;
const LEASE: i64 = 7;

/// Memory that needs no reservation: the log's cache, a snapshot in progress, one page of events for each watch.
const FREE_BYTES: usize = 12 << 20;
/// Memory that each call may use without a reservation.
const FREE_BYTES_PER_CALL: usize = 96 << 10;

/// Processor time that Raft's thread may take in a test build: in any case, for each charged key, and for each byte.
const FREE_TIME: Duration = Duration::from_millis(100);
const TIME_PER_KEY: Duration = Duration::from_micros(10);
const TIME_PER_BYTE: Duration = Duration::from_nanos(40);

const KINDS: [&str; 11] = [
    "range",
    "nested reads",
    "nested writes",
    "many puts",
    "large put",
    "delete",
    "delete with previous values",
    "lease keys",
    "revoke",
    "member add",
    "compact",
];

/// What surrounds the calls of one round.
#[derive(Clone, Copy, Debug)]
struct Surroundings {
    copies: usize,
    /// Whether the open watch covers the keys, or only another key.
    watches_keys: bool,
    /// Whether a second watch covers the keys and is never read.
    has_stalled_watch: bool,
    /// Whether the calls must wait for a thread.
    are_threads_busy: bool,
    is_root: bool,
}

fn surroundings() -> impl Strategy<Value = Surroundings> {
    (prop_oneof![Just(1), 100..200usize], any::<[bool; 4]>()).prop_map(|(copies, flags)| {
        let [watches_keys, has_stalled_watch, are_threads_busy, is_root] = flags;
        Surroundings { copies, watches_keys, has_stalled_watch, are_threads_busy, is_root }
    })
}

/// Returns reads of all keys, now or at `old_revision`.
fn range(old_revision: i64) -> impl Strategy<Value = RangeRequest> {
    (prop_oneof![Just(0), Just(old_revision)], 0..2i64, 0..3, 0..5).prop_map(
        |(revision, limit, sort_order, sort_target)| RangeRequest {
            key: "k".into(),
            range_end: "l".into(),
            revision,
            limit,
            sort_order,
            sort_target,
            ..Default::default()
        },
    )
}

fn txn(operations: impl IntoIterator<Item = TxnOperation>) -> TxnRequest {
    let success = operations.into_iter().map(|operation| RequestOp { request: Some(operation) }).collect();
    TxnRequest { success, ..Default::default() }
}

fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> PutRequest {
    PutRequest { key: key.into(), value: value.into(), ..Default::default() }
}

/// An encoded request with its method, and the write that it proposes.
struct Request(&'static str, Bytes, Option<V3Request>);

fn encode<R: Rpc>(request: &R) -> Request {
    let mut frame = Vec::new();
    append_grpc_frame(&mut frame, request);
    Request(R::PATH, frame.into(), None)
}

fn request(kind: &str, range: RangeRequest, revision: i64) -> Request {
    let write = |request: TxnRequest| {
        let Request(path, frame, _) = encode(&request);
        Request(path, frame, Some(V3Request::Txn(request)))
    };
    let empty = || vec![TxnOperation::Txn(txn(vec![TxnOperation::Txn(txn([])); 64])); 60].into_iter();
    let delete = |prev_kv| DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv };
    match kind {
        "range" => encode(&range),
        "nested reads" => {
            let few = RangeRequest { range_end: "k001".into(), ..range };
            encode(&txn(empty().chain([TxnOperation::Range(few)])))
        }
        "nested writes" => write(txn(empty().chain([TxnOperation::Put(put("k", ""))]))),
        "many puts" => write(txn((0..500).map(|number| TxnOperation::Put(put(format!("k{number:06}"), ""))))),
        "large put" => encode(&put("k", vec![0; 100_000])),
        "delete" => encode(&delete(false)),
        "delete with previous values" => encode(&delete(true)),
        "lease keys" => encode(&LeaseTimeToLiveRequest { id: LEASE, keys: true }),
        "revoke" => {
            let Request(path, frame, _) = encode(&LeaseRevokeRequest { id: LEASE });
            Request(path, frame, Some(V3Request::LeaseRevoke(LeaseRevokeRequest { id: LEASE })))
        }
        "member add" => encode(&MemberAddRequest { peer_urls: vec![String::new(); 8000], is_learner: true }),
        "compact" => encode(&CompactionRequest { revision, physical: false }),
        other => unreachable!("{other}"),
    }
}

#[derive(Clone)]
struct Client {
    store: Arc<Store>,
    token: Option<String>,
}

impl Client {
    async fn open(&self, request: &Request) -> Result<Reply, V3Error> {
        let method = METHODS.iter().find(|method| method.path == request.0).unwrap();
        let headers = self.token.iter().map(|token| ("token".parse().unwrap(), token.parse().unwrap()));
        let call = V3Call {
            store: self.store.clone(),
            method: method.path,
            encoding: Encoding::Protobuf,
            headers: headers.collect(),
            certificate: None,
            peer: ([127, 0, 0, 1], 1).into(),
            requires_leader: false,
            deadline: None,
            stop: Default::default(),
            ends_on_disconnect: None,
            caller: OnceLock::new(),
        };
        dispatch(method, call, &mut RequestReader::new(stream::iter([Ok(request.1.clone())]).boxed())).await
    }

    /// Makes a call, and returns the last chunk of the response.
    async fn send(&self, request: &Request) -> Result<Bytes, V3Error> {
        match self.open(request).await? {
            Reply::Whole(bytes) => Ok(bytes),
            Reply::Stream(mut chunks) => {
                let mut last = Bytes::new();
                while let Some(chunk) = poll_fn(|context| chunks.poll_chunk(context)).await? {
                    last = chunk;
                }
                Ok(last)
            }
        }
    }

    async fn call<R: Rpc>(&self, request: R) -> R::Response {
        Message::decode(&self.send(&encode(&request)).await.unwrap()[5..]).unwrap()
    }

    async fn watch(&self, key: &'static str) -> super::ReplyStream {
        let create = WatchCreateRequest {
            key: key.into(),
            range_end: "m".into(),
            prev_kv: true,
            ..Default::default()
        };
        let request = WatchRequest { request_union: Some(WatchOperation::Create(create)) };
        let Ok(Reply::Stream(mut chunks)) = self.open(&encode(&request)).await else { panic!("no stream") };
        poll_fn(|context| chunks.poll_chunk(context)).await.unwrap();
        chunks
    }

    /// Enables auth, and returns root and a user with hundreds of permissions.
    async fn enable_auth(&self) -> [Self; 2] {
        for name in ["root", "ann"] {
            self.call(AuthUserAddRequest { name: name.into(), password: "p".into(), ..Default::default() })
                .await;
            self.call(AuthRoleAddRequest { name: name.into() }).await;
            self.call(AuthUserGrantRoleRequest { user: name.into(), role: name.into() }).await;
        }
        let ranges =
            (0..300).map(|number| (format!("a{number}"), String::new())).chain([("k".into(), "m".into())]);
        join_all(ranges.map(|(key, end): (String, String)| {
            let perm = Some(Permission { perm_type: 2, key: key.into(), range_end: end.into() });
            self.call(AuthRoleGrantPermissionRequest { name: "ann".into(), perm })
        }))
        .await;
        self.call(AuthEnableRequest {}).await;
        let log_in = async |name: &str| {
            let token =
                self.call(AuthenticateRequest { name: name.into(), password: "p".into() }).await.token;
            Self { store: self.store.clone(), token: Some(token) }
        };
        [log_in("root").await, log_in("ann").await]
    }

    fn revision(&self) -> i64 {
        self.store.node().state().read().keyspace.v3().revision()
    }

    /// Puts the keys again if any are gone, every fourth with the lease. Returns a revision before most of them.
    async fn fill(&self) -> Option<i64> {
        if self.store.node().state().read().keyspace.v3().current().key_count() >= KEYS {
            return None;
        }
        let revision = self.revision() + 1;
        // The lease may still exist.
        let _ = self.send(&encode(&LeaseGrantRequest { id: LEASE, ttl: 3600 })).await;
        for first in (0..KEYS).step_by(4000) {
            let put = |number| PutRequest {
                lease: if number % 4 == 0 { LEASE } else { 0 },
                ..put(format!("k{number:06}"), "v")
            };
            self.call(txn((first..first + 4000).map(put).map(TxnOperation::Put))).await;
        }
        Some(revision)
    }
}

fn reserved_bytes(store: &Store) -> usize {
    store.limits().reserved_body_bytes()
        + store.limits().large_response_count() * (192 << 10)
        + store.v3.reserved_bytes()
}

/// Makes the calls and waits until an open watch has seen them. Returns how many succeeded, and the most memory that was
/// reserved at any time.
async fn run_calls(client: &Client, request: &Request, around: Surroundings) -> (usize, usize) {
    let store = &client.store;
    let mut watch = client.watch(if around.watches_keys { "k" } else { "l" }).await;
    let _stalled = if around.has_stalled_watch { Some(client.watch("k").await) } else { None };
    let mut busy = Vec::new();
    for cost in
        [RequestCost::MAX_INLINE, RequestCost::MAX_READ].into_iter().filter(|_| around.are_threads_busy)
    {
        let threads = &store.v3.pools.for_cost(cost).threads;
        busy.push(threads.clone().acquire_many_owned(2).await.unwrap());
    }
    let calls = async {
        let mut calls =
            join_all((0..around.copies).map(|_| client.send(request).map(|result| result.is_ok()))).boxed();
        let first_poll = poll_fn(|context| Poll::Ready(calls.poll_unpin(context))).await;
        let results = match first_poll {
            Poll::Ready(results) => results,
            Poll::Pending => {
                let release = async {
                    // Ten writes take long enough for the calls to reach their wait.
                    for _ in 0..10 {
                        client.call(put("l", "")).await;
                    }
                    drop(busy);
                };
                tokio::join!(calls, release).0
            }
        };
        client.call(put("l", "the end")).await;
        results.into_iter().filter(|is_ok| *is_ok).count()
    };
    let watching = async {
        let is_end = |chunk: Bytes| chunk.windows(7).any(|bytes| bytes == b"the end");
        while !is_end(poll_fn(|context| watch.poll_chunk(context)).await.unwrap().unwrap()) {}
    };
    let (mut all, mut most) = (async { tokio::join!(calls, watching).0 }.boxed(), 0);
    let succeeded = poll_fn(|context| {
        most = most.max(reserved_bytes(store));
        let polled = all.poll_unpin(context);
        most = most.max(reserved_bytes(store));
        polled
    });
    (succeeded.await, most)
}

/// Returns the processor time that Raft's thread may spend on one copy of `request`.
fn charged_time(store: &Store, request: &Request) -> Duration {
    let cost = request.2.as_ref().map(|write| store.check_v3_write(write).unwrap().apply);
    let cost = cost.unwrap_or_default() + RequestCost::MAX_INLINE;
    TIME_PER_KEY * cost.visited_keys as u32 + TIME_PER_BYTE * request.1.len() as u32
}

#[tokio::test]
async fn calls_use_no_more_than_they_reserve_and_are_charged() {
    let directory = tempfile::tempdir().unwrap();
    let ports = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let [clients, peers] = ports.map(|port| [format!("http://{}", port.local_addr().unwrap())]);
    let fragment: muster_config::StoreFragment = serde_json::from_value(serde_json::json!({
        "data_dir": directory.path(), "max_txn_ops": 5000, "listen_client_urls": clients,
        "advertise_client_urls": clients, "listen_peer_urls": peers, "initial_advertise_peer_urls": peers,
    }))
    .unwrap();
    let runtimes = NodeRuntimes::start().unwrap();
    let handles = runtimes.handles();
    // Dropping a runtime here would panic, and hide a failed assertion.
    std::mem::forget(runtimes);
    let store = start_without_serving(&fragment.try_into().unwrap(), handles.clone()).await;
    // This thread runs Raft, and nothing else.
    let raft_time = || Duration::from(ClockId::CLOCK_THREAD_CPUTIME_ID.now().unwrap());
    let anonymous = Client { store: store.clone(), token: None };
    let [root, user] = handles.clients.spawn(async move { anonymous.enable_auth().await }).await.unwrap();
    let mut runner = TestRunner::new(Config { rng_seed: RngSeed::Fixed(1), ..Config::default() });
    let (mut old_revision, mut violations) = (0, Vec::new());
    for kind in KINDS.into_iter().chain(KINDS) {
        let filler = root.clone();
        old_revision =
            handles.clients.spawn(async move { filler.fill().await }).await.unwrap().unwrap_or(old_revision);
        old_revision = old_revision.max(store.node().state().read().keyspace.v3().compact_revision());
        let (mut around, range) =
            (surroundings(), range(old_revision)).new_tree(&mut runner).unwrap().current();
        if kind == "range" || kind == "lease keys" {
            around.copies = around.copies.min(4);
        }
        let needs_root = ["member add", "compact"].contains(&kind);
        let client = if around.is_root || needs_root { root.clone() } else { user.clone() };
        let request = request(kind, range.clone(), root.revision());
        let allowed_time = FREE_TIME + charged_time(&store, &request) * around.copies as u32;
        ALLOCATOR.reset_peak_usage();
        let (bytes_before, time_before) = (ALLOCATOR.current_usage(), raft_time());
        let running = handles.clients.spawn(async move { run_calls(&client, &request, around).await });
        let (succeeded, reserved) = running.await.unwrap();
        let time = raft_time() - time_before;
        // What the calls have stored is limited by the quota.
        let used = ALLOCATOR.peak_usage().saturating_sub(bytes_before.max(ALLOCATOR.current_usage()));
        let round = format!(
            "{kind}: {used} bytes used, {reserved} reserved; {time:?} of {allowed_time:?}; {around:?}"
        );
        println!("{round}");
        assert!(succeeded > 0 || kind == "member add", "{round}; {range:?}");
        if used > reserved + FREE_BYTES + around.copies * FREE_BYTES_PER_CALL || time > allowed_time {
            violations.push(round);
        }
    }
    store.node().stop().await;
    assert!(violations.is_empty(), "{violations:#?}");
}
