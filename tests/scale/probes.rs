//! Clients that measure the longest response time while a scenario runs.

use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use tokio::net::UdpSocket;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::machines::runtime;
use crate::store::member_client;
use crate::workload::{POLL_INTERVAL, put_value};

pub const DNS_ADDRESS: &str = "127.0.0.1:8600";
const DNS_TIMEOUT: Duration = Duration::from_secs(1);

/// A query for the A records of `m1.machine.muster` (RFC 1035, section 4.1).
const DNS_QUERY: &[u8] = b"\0\x01\0\0\0\x01\0\0\0\0\0\0\x02m1\x07machine\x06muster\0\0\x01\0\x01";

/// Repeats a request on its own thread. The response time includes retries until the request succeeds.
pub struct LatencyProbe {
    stop: CancellationToken,
    thread: JoinHandle<Duration>,
}

impl LatencyProbe {
    pub fn put(member: usize) -> Self {
        let client = member_client(member);
        Self::start(async move || client.put("/probe", &put_value("x")).await.is_ok())
    }

    pub fn dns() -> Self {
        Self::start(query_dns)
    }

    fn start(request: impl AsyncFn() -> bool + Send + 'static) -> Self {
        let stop = CancellationToken::new();
        let stopped = stop.clone();
        let thread = std::thread::spawn(move || {
            runtime().block_on(async {
                let mut longest = Duration::ZERO;
                loop {
                    let started = Instant::now();
                    while !request().await {
                        sleep(POLL_INTERVAL).await;
                    }
                    longest = longest.max(started.elapsed());
                    if stopped.run_until_cancelled(sleep(POLL_INTERVAL)).await.is_none() {
                        return longest;
                    }
                }
            })
        });
        Self { stop, thread }
    }

    /// Waits for the current request and returns the longest response time. At least one request has then succeeded.
    pub fn finish(self) -> Duration {
        self.stop.cancel();
        self.thread.join().expect("the probe does not panic")
    }
}

/// Returns whether the server responds with at least one record.
async fn query_dns() -> bool {
    let socket = UdpSocket::bind("127.0.0.1:0").await.expect("bind a socket");
    socket.send_to(DNS_QUERY, DNS_ADDRESS).await.expect("send the query");
    let mut response = [0; 512];
    let received = timeout(DNS_TIMEOUT, socket.recv(&mut response)).await;
    let answer_count = u16::from_be_bytes([response[6], response[7]]);
    matches!(received, Ok(Ok(_))) && answer_count > 0
}
