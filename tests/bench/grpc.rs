//! Benchmarks of the v3 API over gRPC. The few messages are encoded here, because the harness is built without Muster.

use std::cell::Cell;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use h2::client::SendRequest;
use h2::{RecvStream, SendStream};
use hyper::Request;
use tokio::net::TcpStream;
use tokio_util::bytes::Bytes;

use crate::servers::Cluster;

const CONNECTIONS: usize = 64;
const LOAD_DURATION: Duration = Duration::from_secs(5);

/// Number of keys that the PUT benchmark writes in turn.
const WRITTEN_KEYS: usize = 10_000;

const WATCHERS: usize = 10_000;

/// Connections that the watchers share.
const WATCH_CONNECTIONS: usize = 100;
const FANOUT_ROUNDS: usize = 9;

const PUT: &str = "/etcdserverpb.KV/Put";
const RANGE: &str = "/etcdserverpb.KV/Range";
const WATCH: &str = "/etcdserverpb.Watch/Watch";

/// Encodes a length-delimited protobuf field of less than 128 bytes.
fn field(number: u8, content: &[u8]) -> Vec<u8> {
    let length = u8::try_from(content.len()).ok().filter(|length| *length < 128).expect("a short field");
    [&[number << 3 | 2, length], content].concat()
}

fn frame(message: &[u8]) -> Vec<u8> {
    let length = u32::try_from(message.len()).expect("a short message").to_be_bytes();
    [&[0], &length[..], message].concat()
}

fn put_message(key: &str) -> Vec<u8> {
    [field(1, key.as_bytes()), field(2, &[b'x'; 100])].concat()
}

fn block_on<T>(work: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime").block_on(work)
}

struct Channel(SendRequest<Bytes>);

impl Channel {
    async fn open(port: u16) -> Self {
        let socket = TcpStream::connect(("127.0.0.1", port)).await.expect("connect");
        socket.set_nodelay(true).expect("set TCP_NODELAY");
        let (sender, connection) = h2::client::handshake(socket).await.expect("an HTTP/2 handshake");
        tokio::spawn(connection);
        Self(sender)
    }

    /// Starts a call with `frames`. The request ends after them if `is_unary`.
    async fn start(&self, path: &str, frames: Vec<u8>, is_unary: bool) -> (SendStream<Bytes>, RecvStream) {
        let request = Request::post(format!("http://h{path}")).header("content-type", "application/grpc");
        let request = request.header("te", "trailers").body(()).expect("a request");
        let mut sender = self.0.clone().ready().await.expect("an open connection");
        let (response, mut input) = sender.send_request(request, false).expect("a stream");
        input.send_data(frames.into(), is_unary).expect("send the messages");
        (input, response.await.expect("a response").into_body())
    }

    async fn call(&self, path: &str, message: &[u8]) {
        let (_, mut response) = self.start(path, frame(message), true).await;
        while receive(&mut response).await.is_some() {}
        let trailers = response.trailers().await.expect("the end of the response");
        assert!(trailers.is_some_and(|trailers| trailers["grpc-status"] == "0"), "{path} failed");
    }
}

async fn receive(response: &mut RecvStream) -> Option<Bytes> {
    let data = response.data().await?.expect("response data");
    response.flow_control().release_capacity(data.len()).expect("an open stream");
    Some(data)
}

/// Reads `count` messages from a stream that has no further one yet.
async fn receive_messages(response: &mut RecvStream, mut count: usize) {
    let (mut received, mut start) = (Vec::new(), 0);
    while count > 0 {
        match received[start..].split_first_chunk::<5>() {
            Some((&[_, a, b, c, d], rest)) if rest.len() >= u32::from_be_bytes([a, b, c, d]) as usize => {
                start += 5 + u32::from_be_bytes([a, b, c, d]) as usize;
                count -= 1;
            }
            _ => received.extend_from_slice(&receive(response).await.expect("a message")),
        }
    }
}

/// Calls `path` on all connections, spread over the nodes, with the messages numbered from 0 until `message` returns
/// `None`. Returns the calls per second.
fn load(
    cluster: &Cluster,
    connections: usize,
    path: &str,
    message: impl Fn(usize) -> Option<Vec<u8>>,
) -> f64 {
    block_on(async {
        let channels = join_all((0..connections).map(|n| Channel::open(cluster.port(n % 3)))).await;
        let (began, calls) = (Instant::now(), Cell::new(0));
        let client = async |channel: &Channel| {
            while let Some(message) = message(calls.get()) {
                calls.set(calls.get() + 1);
                channel.call(path, &message).await;
            }
        };
        join_all(channels.iter().map(client)).await;
        calls.get() as f64 / began.elapsed().as_secs_f64()
    })
}

pub fn puts(cluster: &mut Cluster) -> Vec<f64> {
    let end = Instant::now() + LOAD_DURATION;
    let message = |n| (Instant::now() < end).then(|| put_message(&format!("key/{}", n % WRITTEN_KEYS)));
    vec![load(cluster, CONNECTIONS, PUT, message)]
}

/// Measures linearizable reads of one key.
pub fn ranges(cluster: &mut Cluster) -> Vec<f64> {
    load(cluster, 1, PUT, |n| (n == 0).then(|| put_message("read")));
    let end = Instant::now() + LOAD_DURATION;
    vec![load(cluster, CONNECTIONS, RANGE, |_| (Instant::now() < end).then(|| field(1, b"read")))]
}

/// Returns the median time in milliseconds from a put until the last watcher of its key has the event. etcd's Go
/// client puts all watches of a connection on one stream; some other clients open a stream for each.
pub fn fanout(cluster: &Cluster, watches_per_stream: usize) -> Vec<f64> {
    let port = cluster.port(cluster.leader());
    block_on(async {
        let channels = join_all((0..WATCH_CONNECTIONS).map(|_| Channel::open(port))).await;
        let create = frame(&field(1, &field(1, b"fan"))).repeat(watches_per_stream);
        let watch = async |n: usize| {
            let (input, mut events) =
                channels[n % WATCH_CONNECTIONS].start(WATCH, create.clone(), false).await;
            receive_messages(&mut events, watches_per_stream).await;
            (input, events)
        };
        let mut streams = join_all((0..WATCHERS / watches_per_stream).map(watch)).await;
        let (writer, put, mut times) = (Channel::open(port).await, put_message("fan"), Vec::new());
        for _ in 0..FANOUT_ROUNDS {
            let began = Instant::now();
            let all_received =
                join_all(streams.iter_mut().map(|(_, events)| receive_messages(events, watches_per_stream)));
            let timed = async {
                all_received.await;
                began.elapsed().as_secs_f64() * 1e3
            };
            times.push(tokio::join!(timed, writer.call(PUT, &put)).0);
        }
        times.sort_by(f64::total_cmp);
        vec![times[FANOUT_ROUNDS / 2]]
    })
}

/// Writes `keys` keys of 100 bytes, and returns the resident memory of the largest node in MiB.
pub fn memory(cluster: &Cluster, keys: usize) -> Vec<f64> {
    load(cluster, 256, PUT, |n| (n < keys).then(|| put_message(&format!("large/{n:08}"))));
    let bytes = (0..3).map(|index| cluster.resident_bytes(index)).max().unwrap_or_default();
    vec![bytes as f64 / f64::from(1 << 20)]
}
