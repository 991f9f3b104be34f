//! Compares what random v3 calls reserve and are charged with what they use: allocated bytes, processor time on Raft's
//! thread, and processor time in all.

use std::future::poll_fn;
use std::net::TcpListener;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::Poll;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{FutureExt, StreamExt, stream};
use nix::time::ClockId;
use peak_alloc::PeakAlloc;
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::{Config, RngSeed, TestRunner, contextualize_config};

use muster_keyspace::v3::auth::V3Principal;
use muster_keyspace::v3::{RequestCost, V3Request, is_read_only};
use muster_proto::*;

use super::super::methods::METHODS;
use super::super::reply::append_grpc_frame;
use super::super::{Encoding, Reply, ReplyStream, RequestReader, V3Call, dispatch};
use super::workload::*;
use crate::node::run::start_without_serving;
use crate::{NodeRuntimes, Store};

#[global_allocator]
static ALLOCATOR: PeakAlloc = PeakAlloc;

const ROUNDS: usize = 40;
const USER: &str = "ann";

/// Memory that needs no reservation: the log's cache, a snapshot in progress, one page of events for each watch.
const FREE_BYTES: usize = 12 << 20;
/// Memory that each call may use without a reservation.
const FREE_BYTES_PER_CALL: usize = 96 << 10;

/// Processor time that Raft's thread may take in a test build: in any case, for each charged key, and for each byte of
/// a request.
const FREE_TIME: Duration = Duration::from_millis(100);
const TIME_PER_KEY: Duration = Duration::from_micros(10);
const TIME_PER_BYTE: Duration = Duration::from_nanos(40);

/// Processor time that all threads together may take in addition: in any case, for each watch, and for each byte that
/// is sent or received.
const FREE_TOTAL_TIME: Duration = Duration::from_millis(500);
const TIME_PER_WATCH: Duration = Duration::from_micros(100);
const TIME_PER_TRANSFERRED_BYTE: Duration = Duration::from_nanos(500);

fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> PutRequest {
    PutRequest { key: key.into(), value: value.into(), ..Default::default() }
}

/// The encoded messages of a call, with what the member charges for it.
struct Request {
    path: &'static str,
    frames: Bytes,
    apply_cost: RequestCost,
    read_cost: RequestCost,
}

fn encode<R: Rpc>(message: &R) -> Request {
    let mut frame = Vec::new();
    append_grpc_frame(&mut frame, message);
    Request {
        path: R::PATH,
        frames: frame.into(),
        apply_cost: Default::default(),
        read_cost: Default::default(),
    }
}

#[derive(Clone)]
struct Client {
    store: Arc<Store>,
    user: V3Principal,
    token: Option<String>,
    /// Bytes of all responses so far. All clients share the counter.
    received_bytes: Arc<AtomicUsize>,
}

impl Client {
    async fn open(&self, request: &Request) -> Result<Reply, V3Error> {
        let method = METHODS.iter().find(|method| method.path == request.path).unwrap();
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
        dispatch(method, call, &mut RequestReader::new(stream::iter([Ok(request.frames.clone())]).boxed()))
            .await
    }

    fn count(&self, chunk: Bytes) -> Bytes {
        self.received_bytes.fetch_add(chunk.len(), Ordering::Relaxed);
        chunk
    }

    /// Makes a call, and returns the last chunk of the response.
    async fn send(&self, request: &Request) -> Result<Bytes, V3Error> {
        match self.open(request).await? {
            Reply::Whole(bytes) => Ok(self.count(bytes)),
            Reply::Stream(mut chunks) => {
                let mut last = Bytes::new();
                while let Some(chunk) = poll_fn(|context| chunks.poll_chunk(context)).await? {
                    last = self.count(chunk);
                }
                Ok(last)
            }
        }
    }

    async fn call<R: Rpc>(&self, request: R) -> R::Response {
        Message::decode(&self.send(&encode(&request)).await.unwrap()[5..]).unwrap()
    }

    /// Opens a stream with a watch on each of `ranges` and on the key `l` from `revision` on.
    async fn watch(&self, ranges: Vec<(Bytes, Bytes)>, revision: i64) -> ReplyStream {
        let create = |(key, range_end), start_revision| {
            let create =
                WatchCreateRequest { key, range_end, start_revision, prev_kv: true, ..Default::default() };
            encode(&WatchRequest { request_union: Some(WatchOperation::Create(create)) })
        };
        let last = create(("l".into(), Bytes::new()), revision);
        let frames =
            ranges.into_iter().flat_map(|range| create(range, 0).frames).chain(last.frames.clone()).collect();
        let Ok(Reply::Stream(mut chunks)) = self.open(&Request { frames, ..last }).await else {
            panic!("no stream")
        };
        self.read_until(&mut chunks, b"the start").await;
        chunks
    }

    async fn read_until(&self, chunks: &mut ReplyStream, text: &[u8]) {
        // The text is in the last event, so it is near the end of its chunk.
        let has_text = |chunk: Bytes| chunk.windows(text.len()).rev().take(256).any(|bytes| bytes == text);
        while !has_text(self.count(poll_fn(|context| chunks.poll_chunk(context)).await.unwrap().unwrap())) {}
    }

    /// Enables auth, and returns root and a user without roles.
    async fn enable_auth(&self) -> [Self; 2] {
        for name in ["root", USER] {
            self.call(AuthUserAddRequest { name: name.into(), password: "p".into(), ..Default::default() })
                .await;
        }
        self.call(AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() }).await;
        self.call(AuthEnableRequest {}).await;
        let log_in = async |name: &str| {
            let token =
                self.call(AuthenticateRequest { name: name.into(), password: "p".into() }).await.token;
            Self { user: V3Principal::User(name.into()), token: Some(token), ..self.clone() }
        };
        [log_in("root").await, log_in(USER).await]
    }

    /// Replaces the roles of [`USER`].
    async fn set_roles(&self, UserShape { roles, permissions }: UserShape) {
        let old_roles = self.call(AuthRoleListRequest {}).await.roles;
        join_all(old_roles.into_iter().map(|role| self.call(AuthRoleDeleteRequest { role }))).await;
        let roles = Vec::from_iter((0..roles).map(|number| number.to_string()));
        for role in &roles {
            self.call(AuthRoleAddRequest { name: role.clone() }).await;
            self.call(AuthUserGrantRoleRequest { user: USER.into(), role: role.clone() }).await;
        }
        let rest = (key(permissions.count * permissions.width), "m".into());
        let mut grants = Vec::new();
        for ((key, range_end), role) in permissions.iter().map(bounds).chain([rest]).zip(roles.iter().cycle())
        {
            let perm = Some(Permission { perm_type: 2, key, range_end });
            grants.push(self.call(AuthRoleGrantPermissionRequest { name: role.clone(), perm }));
        }
        join_all(grants).await;
    }

    /// Restores the leases and keys that are gone.
    async fn fill(&self) {
        let state = self.store.node().state().read().keyspace.v3().clone();
        let leases = (1..=LEASES as i64).filter(|id| state.leases().get(*id).is_none());
        join_all(leases.map(|id| self.call(LeaseGrantRequest { id, ttl: 3600 }))).await;
        if state.current().key_count() > KEYS {
            return;
        }
        let missing = Vec::from_iter((0..KEYS).filter(|number| state.current().get(&key(*number)).is_none()));
        for numbers in missing.chunks(4000) {
            let put = |number: &usize| PutRequest { lease: initial_lease(*number), ..put(key(*number), "v") };
            self.call(txn(numbers.iter().map(put).map(TxnOperation::Put))).await;
        }
    }

    /// Builds a request. One that the member refuses is charged nothing, apart from its permission check.
    fn build(&self, shape: &RequestShape, old_revision: i64) -> Request {
        let (state, auth) =
            (self.store.node().state().read().keyspace.v3().clone(), self.store.auth_states());
        let (view, rights) = (state.current(), auth.rights(&self.user));
        let permission_cost = |write: &V3Request| match rights.check_request(write, state.leases()) {
            Err(V3Error::Other(..)) => RequestCost::MAX_APPLY,
            cost => cost.unwrap_or_default(),
        };
        let write = |request: Request, write: V3Request| {
            let cost = self.store.check_v3_write(&write).unwrap_or_default();
            Request { apply_cost: cost.apply + permission_cost(&write), read_cost: cost.result, ..request }
        };
        let accepted = |cost: RequestCost| cost.check_read().map(|()| cost).unwrap_or_default();
        match shape {
            RequestShape::Operations(operations) => match operations
                .build(old_revision.max(view.compact_revision()))
            {
                TxnOperation::Range(range) => {
                    Request { read_cost: accepted(view.select_cost(&range)), ..encode(&range) }
                }
                TxnOperation::Put(put) => write(encode(&put), V3Request::Put(put)),
                TxnOperation::DeleteRange(delete) => write(encode(&delete), V3Request::DeleteRange(delete)),
                TxnOperation::Txn(txn) if is_read_only(&txn) => {
                    let read_cost = accepted(view.read_only_txn_cost(&txn))
                        + permission_cost(&V3Request::Txn(txn.clone()));
                    Request { read_cost, ..encode(&txn) }
                }
                TxnOperation::Txn(txn) => write(encode(&txn), V3Request::Txn(txn)),
            },
            &RequestShape::LeaseKeys(id) => Request {
                read_cost: state.leases().keys_cost(id),
                ..encode(&LeaseTimeToLiveRequest { id, keys: true })
            },
            &RequestShape::LeaseKeepAlive(id) => write(
                encode(&LeaseKeepAliveRequest { id }),
                V3Request::LeaseKeepAlive(LeaseKeepAliveRequest { id }),
            ),
            &RequestShape::LeaseRevoke(id) => {
                write(encode(&LeaseRevokeRequest { id }), V3Request::LeaseRevoke(LeaseRevokeRequest { id }))
            }
            &RequestShape::MemberAdd { urls } => {
                encode(&MemberAddRequest { peer_urls: vec![String::new(); urls], is_learner: true })
            }
            RequestShape::Compact => {
                encode(&CompactionRequest { revision: view.revision(), physical: false })
            }
        }
    }
}

fn reserved_bytes(store: &Store) -> usize {
    store.limits().reserved_body_bytes()
        + store.limits().large_response_count() * (192 << 10)
        + store.v3.reserved_bytes()
}

/// Makes the calls and waits until `streams` have seen them. Returns their results, and the most memory that was reserved
/// at any time.
async fn run_calls(
    client: &Client,
    request: &Request,
    around: Surroundings,
    streams: &mut [ReplyStream],
) -> (Vec<Result<(), V3Error>>, usize) {
    let store = &client.store;
    let mut busy = Vec::new();
    for cost in
        [RequestCost::MAX_INLINE, RequestCost::MAX_READ].into_iter().filter(|_| around.are_threads_busy)
    {
        let threads = &store.v3.pools.for_cost(cost).threads;
        busy.push(threads.clone().acquire_many_owned(2).await.unwrap());
    }
    let calls = async {
        let mut calls =
            join_all((0..around.copies).map(|_| client.send(request).map(|result| result.map(drop)))).boxed();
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
        results
    };
    let watching = join_all(streams.iter_mut().map(|stream| client.read_until(stream, b"the end")));
    let (mut all, mut most) = (async { tokio::join!(calls, watching).0 }.boxed(), 0);
    let results = poll_fn(|context| {
        most = most.max(reserved_bytes(store));
        let polled = all.poll_unpin(context);
        most = most.max(reserved_bytes(store));
        polled
    });
    (results.await, most)
}

fn cpu_time(clock: ClockId) -> Duration {
    clock.now().unwrap().into()
}

/// Runs one round on Raft's thread. Returns whether a call succeeded, or a description of the round if it cost too much.
async fn run_round(
    root: &Client,
    client: &Client,
    request: Request,
    around: Surroundings,
) -> Result<bool, String> {
    let (clients, watcher, copies) = (&root.store.runtimes().clients, root.clone(), around.copies as u32);
    let open_watches = async move {
        let revision = watcher.call(put("l", "the start")).await.header.unwrap().revision;
        let ranges = Vec::from_iter(around.watches.iter().map(bounds));
        let mut streams = Vec::new();
        for ranges in ranges.chunks(ranges.len().div_ceil(around.streams)) {
            streams.push(watcher.watch(ranges.to_vec(), revision).await);
        }
        (
            streams,
            watcher.watch(Vec::from_iter(around.has_stalled_watch.then(|| bounds(0..KEYS))), revision).await,
        )
    };
    let (mut streams, _stalled) = clients.spawn(open_watches).await.unwrap();
    let (request_bytes, client) = (request.frames.len() as u32, client.clone());
    let apply_keys = (request.apply_cost + RequestCost::MAX_INLINE).visited_keys as u32;
    let allowed_on_raft = FREE_TIME + (TIME_PER_KEY * apply_keys + TIME_PER_BYTE * request_bytes) * copies;
    let read_time = TIME_PER_KEY * request.read_cost.visited_keys as u32 * copies;
    let clocks = [ClockId::CLOCK_THREAD_CPUTIME_ID, ClockId::CLOCK_PROCESS_CPUTIME_ID];
    root.received_bytes.store(0, Ordering::Relaxed);
    ALLOCATOR.reset_peak_usage();
    let (bytes_before, times_before) = (ALLOCATOR.current_usage(), clocks.map(cpu_time));
    let running =
        clients.spawn(async move { (run_calls(&client, &request, around, &mut streams).await, streams) });
    let ((results, reserved), _streams) = running.await.unwrap();
    let [on_raft, in_all] = [0, 1].map(|clock| cpu_time(clocks[clock]) - times_before[clock]);
    // What the calls have stored is limited by the quota.
    let used = ALLOCATOR.peak_usage().saturating_sub(bytes_before.max(ALLOCATOR.current_usage()));
    let allowed_bytes = reserved + FREE_BYTES + (around.copies + around.streams) * FREE_BYTES_PER_CALL;
    let transferred_bytes = request_bytes * copies + root.received_bytes.load(Ordering::Relaxed) as u32;
    let allowed_in_all = allowed_on_raft
        + read_time
        + FREE_TOTAL_TIME
        + TIME_PER_WATCH * around.watches.count as u32
        + TIME_PER_TRANSFERRED_BYTE * transferred_bytes;
    let report = format!(
        "{used} of {allowed_bytes} bytes; on Raft's thread {on_raft:.0?} of {allowed_on_raft:.0?}; in all {in_all:.0?} \
         of {allowed_in_all:.0?}; {:?}",
        results[0]
    );
    println!("{report}");
    let is_within_limits = used <= allowed_bytes && on_raft <= allowed_on_raft && in_all <= allowed_in_all;
    if is_within_limits { Ok(results.iter().any(Result::is_ok)) } else { Err(report) }
}

#[tokio::test]
async fn calls_use_no_more_than_they_reserve_and_are_charged() {
    let directory = tempfile::tempdir().unwrap();
    let ports = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let [clients, peers] = ports.map(|port| [format!("http://{}", port.local_addr().unwrap())]);
    let fragment: muster_config::StoreFragment = serde_json::from_value(serde_json::json!({
        "data_dir": directory.path(), "max_txn_ops": 2 * MAX_OPERATIONS, "listen_client_urls": clients,
        "advertise_client_urls": clients, "listen_peer_urls": peers, "initial_advertise_peer_urls": peers,
    }))
    .unwrap();
    let runtimes = NodeRuntimes::start().unwrap();
    let handles = runtimes.handles();
    // Dropping a runtime here would panic, and hide a failed assertion.
    std::mem::forget(runtimes);
    // This thread runs Raft, and nothing else.
    let store = start_without_serving(&fragment.try_into().unwrap(), handles.clone()).await;
    let mut runner =
        TestRunner::new(contextualize_config(Config { rng_seed: RngSeed::Fixed(1), ..Config::default() }));
    let anonymous = Client {
        store: store.clone(),
        user: V3Principal::Anonymous,
        token: None,
        received_bytes: Arc::default(),
    };
    let [root, user] = handles.clients.spawn(async move { anonymous.enable_auth().await }).await.unwrap();
    let (mut old_revision, mut successes, mut violations) = (0, 0, Vec::new());
    for _ in 0..ROUNDS {
        let (shape, around) = round().new_tree(&mut runner).unwrap().current();
        let round = format!("{shape:?}; {around:?}");
        println!("{round}");
        let needs_root = matches!(shape, RequestShape::MemberAdd { .. } | RequestShape::Compact);
        let user_shape = around.user.filter(|_| !needs_root);
        let (preparer, revision) = (root.clone(), store.node().state().read().keyspace.v3().revision());
        let preparing = handles.clients.spawn(async move {
            preparer.fill().await;
            if let Some(user_shape) = user_shape {
                preparer.set_roles(user_shape).await;
            }
        });
        preparing.await.unwrap();
        let client = if user_shape.is_some() { &user } else { &root };
        match run_round(&root, client, client.build(&shape, old_revision), around).await {
            Ok(has_succeeded) => successes += usize::from(has_succeeded),
            Err(report) => violations.push(format!("{report}; {round}")),
        }
        old_revision = revision;
    }
    store.node().stop().await;
    assert!(violations.is_empty(), "{violations:#?}");
    assert!(successes > ROUNDS / 3, "only {successes} rounds had a call that succeeded");
}
