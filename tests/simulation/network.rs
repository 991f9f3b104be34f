//! Carries HTTP requests to the store model and answers them as a member would.

use std::io::{self, ErrorKind};
use std::time::Duration;

use futures_util::FutureExt;
use hyper::{Method, Response};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};
use url::Url;

use muster_base::process::SimulatedResponse;
use muster_keyspace::{CommandError, Key, KeyError};
use muster_store::StoreError;
use muster_store::http::{KeyRequestParams, KeysApiError, RequestForm, build_command};

use crate::faults::CallFault;
use crate::machine::{endpoint, number_at};
use crate::process::Process;
use crate::store::MemberState;
use crate::world::{World, now, seconds, with};

const CONNECT_TIMEOUT: Duration = seconds(1);
/// Time for which a member tries to reach the leader, even if its client has left.
const LEADER_TIMEOUT: Duration = seconds(7);
/// Time after which TCP gives up on a watch whose network is dead.
const DEAD_WATCH_TIMEOUT: Duration = seconds(6);

/// A connection to one process of a member.
#[derive(Clone)]
struct Connection {
    client: Process,
    member: usize,
    member_exits: u64,
}

struct KeyRequest {
    method: Method,
    key: Key,
    params: KeyRequestParams,
}

enum Request {
    Key(KeyRequest),
    Batch(Vec<KeyRequest>),
    Page(String),
}

impl KeyRequest {
    fn parse(method: Method, key: &str, query: &str, body: &[u8]) -> Self {
        let form = RequestForm::parse(Some(body), query).expect("a valid form");
        let params = KeyRequestParams::parse(&form, &method).expect("valid parameters");
        Self { method, key: Key::parse(key.as_bytes()).expect("a valid key"), params }
    }

    fn describe(&self) -> String {
        let verb = match &self.params {
            params if params.wait => "watch",
            params if params.refresh => "refresh",
            _ if self.method == Method::GET => "read",
            _ => "write",
        };
        format!("{verb} {}", String::from_utf8_lossy(self.key.as_bytes()))
    }
}

impl Request {
    fn parse(method: Method, url: &Url, body: &[u8]) -> Self {
        if let Some(path) = url.path().strip_prefix("/v2/keys") {
            let (key, _) = url::form_urlencoded::parse(path.as_bytes()).next().unwrap_or_default();
            return Self::Key(KeyRequest::parse(method, &key, url.query().unwrap_or_default(), body));
        }
        if url.path() != "/muster/v1/writes" {
            return Self::Page(url.path().into());
        }
        let batch: Value = serde_json::from_slice(body).expect("a valid batch");
        let parse = |write: &Value| {
            let [method, key, form] =
                ["method", "key", "form"].map(|field| write[field].as_str().expect("a string"));
            KeyRequest::parse(method.parse().expect("a method"), key, form, b"")
        };
        Self::Batch(batch["writes"].as_array().expect("a list of writes").iter().map(parse).collect())
    }

    fn describe(&self) -> String {
        match self {
            Self::Key(request) => request.describe(),
            Self::Batch(writes) => writes.iter().map(KeyRequest::describe).collect::<Vec<_>>().join(", "),
            Self::Page(path) => format!("get {path}"),
        }
    }

    fn needs_leader(&self) -> bool {
        match self {
            Self::Key(request) => !request.params.wait && request.params.quorum != Some(false),
            Self::Batch(_) => true,
            Self::Page(_) => false,
        }
    }
}

pub async fn send(client: Process, method: Method, url: Url, body: Vec<u8>) -> io::Result<SimulatedResponse> {
    let member = url.host_str().and_then(|host| number_at(host.parse().ok()?)).expect("a member's URL");
    let request = Request::parse(method, &url, &body);
    let connection = Connection::open(client, member).await?;
    let fault =
        with(|world| world.intercept(format!("{} {} via m{member}", connection.client, request.describe())));
    // The member works in a task of its own, which outlives the client.
    let response = tokio::task::spawn_local(connection.clone().serve(request, fault)).await?;
    wait_until(|world| world.has_route(&connection.client, member)).await;
    response
}

/// Waits for a condition on the network or the members.
async fn wait_until(condition: impl Fn(&World) -> bool) {
    while let Some(change) = with(|world| (!condition(world)).then(|| world.store.next_change(None))) {
        let _ = change.await;
    }
}

impl Connection {
    async fn open(client: Process, member: usize) -> io::Result<Self> {
        // Without a route, a new connection times out. A request on a pooled one waits in the socket.
        let route = wait_until(|world| world.has_route(&client, member));
        if with(|world| world.has_route(&client, member) || world.rng.percent(50)) {
            route.await;
        } else {
            timeout(CONNECT_TIMEOUT, route).await.map_err(|_| ErrorKind::NotConnected)?;
        }
        let (state, member_exits) =
            with(|world| (world.store.members[member].state, world.store.members[member].exits));
        if state == MemberState::Down {
            sleep(with(World::latency)).await;
            return Err(ErrorKind::NotConnected.into());
        }
        Ok(Self { client, member, member_exits })
    }

    fn is_reset(&self, world: &World) -> bool {
        world.store.members[self.member].exits != self.member_exits
    }

    async fn serve(self, request: Request, fault: Option<CallFault>) -> io::Result<SimulatedResponse> {
        sleep(with(|world| world.request_delay(fault.as_ref()))).await;
        wait_until(|world| world.store.members[self.member].state != MemberState::Hung).await;
        let leader = wait_until(|world| {
            !request.needs_leader() || world.store.reaches_leader(self.member) || self.is_reset(world)
        });
        let is_served = timeout(LEADER_TIMEOUT, leader).await.is_ok();
        if matches!(fault, Some(CallFault::LoseRequest)) || with(|world| self.is_reset(world)) {
            return Err(ErrorKind::ConnectionReset.into());
        }
        let response = if is_served {
            with(|world| self.execute(world, request))
        } else {
            error_response(StoreError::NoLeader)
        };
        sleep(with(|world| world.reply_delay(&self.client, fault.as_ref()))).await;
        if matches!(fault, Some(CallFault::LoseReply)) {
            Err(ErrorKind::ConnectionReset.into())
        } else {
            Ok(response)
        }
    }

    fn execute(&self, world: &mut World, request: Request) -> SimulatedResponse {
        let result = match request {
            Request::Page(path) => return self.page(world, &path),
            Request::Key(request) if request.params.wait => return self.open_watch(world, request),
            Request::Key(request) if request.method == Method::GET => read(world, &request),
            Request::Key(request) => self.write(world, request),
            Request::Batch(writes) => Ok(self.write_batch(world, writes)),
        };
        match result {
            Ok(body) => response(200, world.store.members[self.member].applied, body),
            Err(error) => error_response(StoreError::Refused(error)),
        }
    }

    fn write(&self, world: &mut World, request: KeyRequest) -> Result<Vec<u8>, CommandError> {
        let command = build_command(&request.method, request.key, request.params);
        Ok(world
            .commit(&command, Some(&self.client))?
            .output
            .event()
            .expect("a write has an event")
            .to_json_line())
    }

    /// Applies the writes in a random order, because the API promises none.
    fn write_batch(&self, world: &mut World, writes: Vec<KeyRequest>) -> Vec<u8> {
        let mut results = vec![Value::Null; writes.len()];
        let mut writes: Vec<_> = writes.into_iter().enumerate().collect();
        world.rng.shuffle(&mut writes);
        for (position, write) in writes {
            let (status, body) = match self.write(world, write) {
                Ok(body) => (hyper::StatusCode::OK, serde_json::from_slice(&body).expect("valid JSON")),
                Err(error) => KeysApiError::from(StoreError::Refused(error)).status_and_brief_json(),
            };
            results[position] =
                json!({ "status": status.as_u16(), "index": world.store.keyspace.index(), "body": body });
        }
        json!({ "results": results }).to_string().into()
    }

    fn page(&self, world: &World, path: &str) -> SimulatedResponse {
        let member = |number: usize| {
            let is_replica = number >= world.setup.voters;
            json!({
                "id": format!("a{number}"), "name": format!("m{number}"), "clientURLs": [endpoint(number)],
                "isLearner": is_replica, "role": if is_replica { "replica" } else { "voter" },
                "leader": world.store.leader == Some(number),
            })
        };
        let (status, body) = match path {
            "/health" if world.store.reaches_leader(self.member) => (200, json!({ "health": "true" })),
            "/health" => (503, json!({ "health": "false" })),
            "/v2/members" | "/muster/v1/members" => {
                (200, json!({ "members": Vec::from_iter((0..world.store.members.len()).map(member)) }))
            }
            "/muster/v1/journal" | "/muster/v1/rights" => (404, json!({})),
            _ if path.starts_with("/v2/auth/") => (404, json!({ "message": "not found" })),
            _ => panic!("the store model does not serve {path}"),
        };
        response(status, 0, body.to_string().into())
    }

    fn open_watch(&self, world: &World, request: KeyRequest) -> SimulatedResponse {
        let (store, index) = (&world.store, world.store.members[self.member].applied);
        let asked = if request.params.wait_index == 0 { index + 1 } else { request.params.wait_index };
        let oldest =
            store.keyspace.history().oldest_index(store.keyspace.index()).max(store.cleared_index + 1);
        if asked < oldest {
            return error_response(StoreError::Refused(CommandError {
                error: KeyError::HistoryCleared { oldest, asked },
                index,
            }));
        }
        response(200, index, Vec::new()).map(|_| self.clone().watch(request, asked).boxed())
    }

    /// Returns the body of a long poll for the events from index `next` on.
    async fn watch(self, request: KeyRequest, mut next: u64) -> io::Result<Vec<u8>> {
        let idle_at = now() + request.params.idle_timeout.expect("the client renews its polls");
        loop {
            let route = wait_until(|world| world.has_route(&self.client, self.member));
            if timeout(DEAD_WATCH_TIMEOUT, route).await.is_err() || with(|world| self.is_reset(world)) {
                return Err(ErrorKind::ConnectionReset.into());
            }
            if with(|world| world.store.members[self.member].state == MemberState::Hung) {
                let _ = with(|world| world.store.next_change(None)).await;
                continue;
            }
            let events = with(|world| self.take_events(world, &request, &mut next))?;
            if !events.is_empty() {
                let lag = with(|world| world.latency() + world.faults.watch_lag(&self.client, &request.key));
                // A lagging member still answers before the client takes the poll for idle.
                sleep(lag.min(idle_at.saturating_sub(now()))).await;
                return Ok(events);
            }
            if now() >= idle_at {
                return Ok(json!({ "action": "idle", "node": { "modifiedIndex": next - 1 } })
                    .to_string()
                    .into());
            }
            let _ = timeout(idle_at - now(), with(|world| world.store.next_change(Some(&request.key)))).await;
        }
    }

    fn take_events(&self, world: &World, request: &KeyRequest, next: &mut u64) -> io::Result<Vec<u8>> {
        let (keyspace, applied) = (&world.store.keyspace, world.store.members[self.member].applied);
        let mut body = Vec::new();
        while *next <= applied {
            let event = keyspace.history().next_event(
                request.key.as_bytes(),
                request.params.recursive,
                *next,
                keyspace.index(),
            );
            let event = event.map_err(|_| ErrorKind::ConnectionReset)?.filter(|event| event.index <= applied);
            *next = event.as_ref().map_or(applied, |event| event.index) + 1;
            body.extend(event.map(|event| event.to_json_line()).unwrap_or_default());
        }
        Ok(body)
    }
}

fn read(world: &mut World, request: &KeyRequest) -> Result<Vec<u8>, CommandError> {
    let clock = world.store.clock_nanos();
    let mut listing = world
        .store
        .keyspace
        .start_listing(&request.key, request.params.recursive, clock)?
        .containing(&request.params.contains);
    let mut body = Vec::new();
    while !listing.is_finished() {
        body.extend(listing.next_chunk(4096));
    }
    Ok(body)
}

fn error_response(error: StoreError) -> SimulatedResponse {
    let (status, body) = KeysApiError::from(error).status_and_brief_json();
    response(status.as_u16(), body["index"].as_u64().unwrap_or_default(), body.to_string().into())
}

fn response(status: u16, index: u64, body: Vec<u8>) -> SimulatedResponse {
    let head = Response::builder().status(status).header("x-etcd-index", index);
    let head = head.header("x-raft-index", index).header("x-raft-term", 1);
    head.body(async { Ok(body) }.boxed()).expect("a valid response")
}
