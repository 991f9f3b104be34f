//! One connection to another member: made when first needed, made anew when it broke, many requests open at a time.

use std::collections::HashMap;
use std::convert::Infallible;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, Shared};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, SinkExt, StreamExt};
use tokio::io::AsyncWriteExt;
use tokio::sync::{mpsc, oneshot};
use tokio_util::codec::{FramedRead, FramedWrite, LengthDelimitedCodec};
use tokio_util::task::AbortOnDropHandle;

use super::card::{Card, Dismissal, Refusal};
use super::dial::{Address, CONNECT_TIMEOUT, Dialer};
use super::gate::Gate;
use super::hello;
use super::hello::{Hello, PREFACE, Refused, Welcome};
use super::wire;
use super::wire::{PeerRequest, PeerResponse};
use crate::format::{LOWEST, Version};
use crate::raft::versions::Versions;
use crate::trust::{Stream, WriteHalf};

/// Most requests without a reply on one connection. Limits the memory that a suspended member costs.
const MAX_UNANSWERED_REQUESTS: usize = 8192;

/// Delays between the pings that follow an overdue reply. TCP repairs a lost packet at once if another one follows it, and
/// otherwise only after 200 ms.
const LOSS_PROBE_DELAYS: [Duration; 3] =
    [Duration::from_millis(8), Duration::from_millis(16), Duration::from_millis(48)];

/// Throughput of the slowest supported link between two members.
const MIN_LINK_BYTES_PER_SECOND: u32 = 16 << 10;

/// Delay after which a member's next address is tried beside those that have not answered yet.
const NEXT_ADDRESS_DELAY: Duration = Duration::from_millis(500);

/// A way to one member. Clones share the connection.
#[derive(Clone)]
pub struct Channel(Arc<Inner>);

struct Inner {
    connector: Connector,
    /// Where the member is reached.
    addresses: Mutex<Vec<Address>>,
    /// The latest attempt to connect; the open connection is its result.
    attempt: Mutex<Option<Attempt>>,
}

/// An attempt to connect, shared by all callers. It runs as a task, so a caller's timeout does not cancel it.
type Attempt = Shared<BoxFuture<'static, Result<Connection, Arc<io::Error>>>>;

/// Opens connections to one member.
#[derive(Clone)]
struct Connector {
    hello: Hello,
    /// Whom this member has to do with; a stranger has none.
    gate: Option<Arc<Gate>>,
    versions: Versions,
    dialer: Dialer,
}

/// An open connection.
#[derive(Clone)]
pub struct Connection(Arc<Open>);

struct Open {
    /// Hears of refusals; a stranger has none.
    gate: Option<Arc<Gate>>,
    frames: mpsc::UnboundedSender<Bytes>,
    /// What both sides have agreed on.
    version: Version,
    waiting: Arc<Mutex<Waiting>>,
    _tasks: [AbortOnDropHandle<()>; 2],
}

/// Requests without an answer yet.
#[derive(Debug, Default)]
struct Waiting {
    next: u64,
    closed: bool,
    requests: HashMap<u64, oneshot::Sender<PeerResponse>>,
}

impl Channel {
    /// A way to the member `to`, at any of `addresses`, in one of `versions`, if `gate` has to do with who answers there.
    pub fn new(
        to: u64,
        gate: Arc<Gate>,
        dialer: Dialer,
        addresses: Vec<Address>,
        versions: Versions,
    ) -> Self {
        let hello = Hello::new(gate.card().clone(), to);
        Self::of(Connector { hello, gate: Some(gate), versions, dialer }, addresses)
    }

    /// A way to `host:port` for somebody who says `hello` and has to do with whoever answers.
    #[cfg(test)]
    pub fn saying(hello: Hello, addresses: Vec<String>, versions: Versions) -> Self {
        let addresses =
            addresses.iter().filter_map(|address| Address::of(&format!("http://{address}"))).collect();
        Self::of(Connector { hello, gate: None, versions, dialer: Dialer::default() }, addresses)
    }

    fn of(connector: Connector, addresses: Vec<Address>) -> Self {
        Self(Arc::new(Inner { connector, addresses: Mutex::new(addresses), attempt: Mutex::default() }))
    }

    /// New connections go to `addresses`.
    pub fn readdress(&self, addresses: Vec<Address>) {
        *self.0.addresses.lock().expect("peer addresses lock poisoned") = addresses;
    }

    /// The open connection, made now if there is none.
    ///
    /// # Errors
    /// No address could be reached in time, or one of the two ends refuses the other.
    pub async fn connection(&self) -> io::Result<Connection> {
        if self.has_lost_entries() {
            let what =
                format!("member {:x} is not spoken to: {}", self.0.connector.hello.to, Refusal::LostEntries);
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, what));
        }
        self.attempt().await.map_err(|error| io::Error::new(error.kind(), error.to_string()))
    }

    /// Starts connecting, unless a connection is open.
    pub fn connect_in_background(&self) {
        drop(self.attempt());
    }

    /// The open connection, if there is one.
    pub fn open_connection(&self) -> Option<Connection> {
        let attempt = self.0.attempt.lock().expect("peer connection lock poisoned").clone()?;
        attempt.now_or_never()?.ok().filter(|connection| !connection.is_closed() && !self.has_lost_entries())
    }

    fn has_lost_entries(&self) -> bool {
        let Connector { hello, gate, .. } = &self.0.connector;
        gate.as_ref().is_some_and(|gate| gate.has_lost(hello.to))
    }

    /// Returns the latest attempt if it is under way or its connection is open; otherwise starts a new one.
    fn attempt(&self) -> Attempt {
        let mut latest = self.0.attempt.lock().expect("peer connection lock poisoned");
        let usable = |attempt: &&Attempt| match Attempt::clone(attempt).now_or_never() {
            None => true,
            Some(Ok(connection)) => !connection.is_closed(),
            Some(Err(_)) => false,
        };
        if let Some(attempt) = latest.as_ref().filter(usable) {
            return attempt.clone();
        }
        let addresses = self.0.addresses.lock().expect("peer addresses lock poisoned").clone();
        let task = AbortOnDropHandle::new(tokio::spawn(self.0.connector.clone().connect_to_any(addresses)));
        let attempt = async { task.await.map_err(io::Error::other)?.map_err(Arc::new) };
        latest.insert(attempt.boxed().shared()).clone()
    }

    /// Sends a request and waits for its answer for at most `limit`.
    ///
    /// # Errors
    /// No connection, it broke, no answer in time, or a refusal ([`dismissed`]).
    pub async fn call(&self, request: &PeerRequest, limit: Duration) -> io::Result<PeerResponse> {
        let work = async { self.connection().await?.send(request)?.1.await };
        match tokio::time::timeout(limit, work).await {
            Ok(result) => result,
            Err(_) => Err(io::Error::new(io::ErrorKind::TimedOut, "no answer in time")),
        }
    }
}

impl Connector {
    /// Connects to the first of `addresses` that answers.
    async fn connect_to_any(self, addresses: Vec<Address>) -> io::Result<Connection> {
        let mut last = io::Error::new(io::ErrorKind::NotFound, "the member has no address");
        let (mut untried, mut attempts) = (addresses.into_iter(), FuturesUnordered::new());
        loop {
            if let Some(address) = untried.next() {
                attempts.push(self.connect(address));
            }
            let is_last = untried.len() == 0;
            tokio::select! {
                ended = attempts.next() => match ended {
                    Some(Ok(connection)) => return Ok(connection),
                    Some(Err(error)) => last = error,
                    None => return Err(last),
                },
                () = tokio::time::sleep(NEXT_ADDRESS_DELAY), if !is_last => {}
            }
        }
    }

    async fn connect(&self, address: Address) -> io::Result<Connection> {
        let connecting = tokio::time::timeout(CONNECT_TIMEOUT, self.connect_and_greet(&address));
        let connected = connecting.await.unwrap_or_else(|_| {
            Err(io::Error::new(io::ErrorKind::TimedOut, format!("no connection within {CONNECT_TIMEOUT:?}")))
        });
        connected.map_err(|error| io::Error::new(error.kind(), format!("{address}: {error}")))
    }

    async fn connect_and_greet(&self, address: &Address) -> io::Result<Connection> {
        let Self { hello, gate, versions, dialer } = self;
        let stream = dialer.connect(address).await?;
        let (connection, card) = Connection::open(stream, hello, versions, gate.clone()).await?;
        let Some(gate) = gate else { return Ok(connection) };
        let judged = if card.member == hello.to {
            gate.admit(&card).await
        } else {
            Err(Refusal::OtherMember(hello.to))
        };
        if let Err(refusal) = judged {
            gate.say(hello.to, refusal, "this member has nothing to do with another one");
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, refusal));
        }
        gate.was_taken(card.member);
        Ok(connection)
    }
}

/// Time that `bytes` need on the slowest supported link.
pub fn transfer_time(bytes: usize) -> Duration {
    Duration::from_secs(bytes as u64) / MIN_LINK_BYTES_PER_SECOND
}

/// The refusal that an error stands for, if it is one.
pub fn dismissed(error: &io::Error) -> Option<Dismissal> {
    error.get_ref()?.downcast_ref::<Dismissal>().copied()
}

/// Takes note of a refusal, and gives it as an error. That another member answers says something of the place that was
/// called, and nothing of who called.
fn note(gate: Option<&Arc<Gate>>, dismissal: Dismissal) -> io::Error {
    match (gate, dismissal.refusal) {
        (Some(gate), refusal @ Refusal::OtherMember(_)) => {
            gate.say(dismissal.by, refusal, "another member answers where one is looked for");
        }
        (Some(gate), _) => gate.was_told(dismissal),
        (None, _) => {}
    }
    io::Error::new(io::ErrorKind::PermissionDenied, dismissal)
}

/// Passes an answer on, unless it is a refusal, which is noted.
fn heed(gate: Option<&Arc<Gate>>, response: PeerResponse) -> io::Result<PeerResponse> {
    match response {
        PeerResponse::Dismissed(dismissal) => Err(note(gate, dismissal)),
        response => Ok(response),
    }
}

async fn write(
    mut queue: mpsc::UnboundedReceiver<Bytes>,
    mut sink: FramedWrite<WriteHalf, LengthDelimitedCodec>,
) {
    while let Some(frame) = queue.recv().await {
        if sink.feed(frame).await.is_err() {
            return;
        }
        while let Ok(frame) = queue.try_recv() {
            if sink.feed(frame).await.is_err() {
                return;
            }
        }
        if SinkExt::<Bytes>::flush(&mut sink).await.is_err() {
            return;
        }
    }
}

/// Ends every wait: a dropped sender is an error on the waiting side.
fn close(waiting: &Mutex<Waiting>) {
    let mut waiting = waiting.lock().expect("open requests lock poisoned");
    waiting.closed = true;
    waiting.requests.clear();
}

impl Connection {
    /// Says `hello` on a new connection, and waits until the other has said who it is and both agree on a version.
    ///
    /// # Errors
    /// The connection breaks, or the other refuses.
    pub async fn open(
        stream: Stream,
        hello: &Hello,
        versions: &Versions,
        gate: Option<Arc<Gate>>,
    ) -> io::Result<(Self, Card)> {
        let (read, mut write_half) = stream.into_split();
        write_half.write_all(PREFACE).await?;
        let mut sink = FramedWrite::new(write_half, wire::codec());
        let mut source = FramedRead::new(read, wire::greeting_codec());
        // Of no version yet: both sides must understand these two.
        sink.send(wire::encode(0, &hello.speaking(versions), LOWEST)?).await?;
        let welcome = source.next().await.unwrap_or_else(|| Err(io::ErrorKind::UnexpectedEof.into()))?;
        let unreadable = |error| Refused { why: format!("its answer cannot be read: {error}"), needed: None };
        let welcome = wire::decode::<Welcome>(welcome)?.1.map_err(unreadable)?;
        let card = match &welcome {
            Welcome::Agreed { card, .. } => card.clone(),
            Welcome::Refused { .. } => Card::default(),
            Welcome::Unwelcome(dismissal) => return Err(note(gate.as_ref(), *dismissal)),
        };
        let version = hello::accept(welcome, versions)?;
        source.decoder_mut().set_max_frame_length(wire::FRAME_LIMIT);

        let (frames, queue) = mpsc::unbounded_channel::<Bytes>();
        let waiting = Arc::new(Mutex::new(Waiting::default()));
        let told = waiting.clone();
        let writer = tokio::spawn(async move {
            write(queue, sink).await;
            close(&told);
        });
        let told = waiting.clone();
        let reader = tokio::spawn(async move {
            while let Some(Ok(frame)) = source.next().await {
                let Ok((number, response)) = wire::decode::<PeerResponse>(frame) else { break };
                let response = response.unwrap_or_else(|error| {
                    PeerResponse::Failed(format!("the answer cannot be read: {error}"))
                });
                let waiter = told.lock().expect("open requests lock poisoned").requests.remove(&number);
                if let Some(waiter) = waiter {
                    // The caller may have given up; then nobody needs the answer.
                    let _ = waiter.send(response);
                }
            }
            close(&told);
        });
        let tasks = [AbortOnDropHandle::new(writer), AbortOnDropHandle::new(reader)];
        Ok((Self(Arc::new(Open { gate, frames, version, waiting, _tasks: tasks })), card))
    }

    /// Number of requests that have no reply yet.
    pub fn unanswered(&self) -> usize {
        self.0.waiting.lock().expect("open requests lock poisoned").requests.len()
    }

    fn is_closed(&self) -> bool {
        self.0.waiting.lock().expect("open requests lock poisoned").closed
    }

    /// Sends a ping after each of [`LOSS_PROBE_DELAYS`] in which nothing followed request number `last_sent`.
    async fn probe_for_loss(&self, mut last_sent: u64) -> Infallible {
        for delay in LOSS_PROBE_DELAYS {
            tokio::time::sleep(delay).await;
            let mut waiting = self.0.waiting.lock().expect("open requests lock poisoned");
            if waiting.next == last_sent
                && let Ok(ping) = wire::encode(last_sent + 1, &PeerRequest::Belong, self.0.version)
            {
                waiting.next += 1;
                // The request itself reports a broken connection. The ping's reply has no waiter and is dropped.
                let _ = self.0.frames.send(ping);
            }
            last_sent = waiting.next;
        }
        std::future::pending().await
    }

    /// Queues a request at once, so that calls keep their order, and gives its length in bytes and a future of the
    /// answer.
    ///
    /// # Errors
    /// The request cannot be encoded or the connection is closed.
    pub fn send(
        &self,
        request: &PeerRequest,
    ) -> io::Result<(usize, impl Future<Output = io::Result<PeerResponse>> + Send + use<>)> {
        let (tell, told) = oneshot::channel();
        let number = {
            let mut waiting = self.0.waiting.lock().expect("open requests lock poisoned");
            if waiting.closed {
                return Err(io::Error::new(io::ErrorKind::NotConnected, "the connection is closed"));
            }
            if waiting.requests.len() >= MAX_UNANSWERED_REQUESTS {
                // The next request opens a new connection.
                waiting.closed = true;
                waiting.requests.clear();
                return Err(io::Error::other(format!("{MAX_UNANSWERED_REQUESTS} requests have no reply")));
            }
            waiting.next += 1;
            let number = waiting.next;
            waiting.requests.insert(number, tell);
            number
        };
        let queued = wire::encode(number, request, self.0.version).and_then(|frame| {
            let length = frame.len();
            self.0
                .frames
                .send(frame)
                .map(|()| length)
                .map_err(|_| io::Error::new(io::ErrorKind::NotConnected, "the connection is closed"))
        });
        let length = match queued {
            Ok(length) => length,
            Err(error) => {
                self.0.waiting.lock().expect("open requests lock poisoned").requests.remove(&number);
                return Err(error);
            }
        };
        // The handle keeps the connection's tasks alive until the answer is there.
        let connection = self.clone();
        let answer = async move {
            let answer = tokio::select! {
                biased;
                answer = told => answer,
                never = connection.probe_for_loss(number), if connection.0.gate.is_some() => match never {},
            };
            let answer =
                answer.map_err(|_| io::Error::new(io::ErrorKind::ConnectionReset, "the connection broke"))?;
            heed(connection.0.gate.as_ref(), answer)
        };
        Ok((length, answer))
    }
}
