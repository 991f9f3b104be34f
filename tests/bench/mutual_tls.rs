//! Measures writes over mutual TLS, compared with plaintext and under handshake load.

use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_util::sync::CancellationToken;

use crate::client::put;
use crate::load::{self, LoadResult, Until, quantile};
use crate::servers::Cluster;

/// Number of writing connections.
const WRITERS: usize = 64;

const HANDSHAKES_PER_SECOND: u32 = 200;

const ROUND_DURATION: Duration = Duration::from_secs(1);
const ROUNDS: usize = 5;

fn write(cluster: &Cluster) -> LoadResult {
    let endpoint = cluster.endpoint(cluster.leader());
    let value = "value=0123456789abcdef0123456789abcdef";
    let path = |n: usize| format!("/v2/keys/bench/{}", n.wrapping_mul(7919) % 10_000);
    load::run(endpoint, WRITERS, Until::Time(ROUND_DURATION), |n| put(&path(n), value))
}

#[expect(clippy::cast_precision_loss)]
fn rate(outcome: &LoadResult) -> f64 {
    outcome.responses.len() as f64 / ROUND_DURATION.as_secs_f64()
}

/// Returns writes per second over TLS, their p99 in milliseconds, and the ratio of TLS to plaintext throughput.
pub fn writes(cluster: &mut Cluster) -> Vec<f64> {
    let plain = Cluster::start(cluster.kind);
    let mut rates = [Vec::new(), Vec::new()];
    let mut p99s = Vec::new();
    for _ in 0..ROUNDS {
        let (secured, without) = (write(cluster), write(&plain));
        assert_eq!(secured.failed + without.failed, 0, "requests were refused");
        p99s.push(secured.quantile(0.99));
        rates[0].push(rate(&secured));
        rates[1].push(rate(&without));
    }
    let [secured, without] = rates.map(|rates| quantile(rates, 0.5));
    vec![secured, quantile(p99s, 0.5), secured / without]
}

/// Returns the ratio of write p99 with concurrent full handshakes to p99 without. A round counts as NaN if writes fail
/// or the server cannot sustain the connection rate.
pub fn handshakes(cluster: &mut Cluster) -> Vec<f64> {
    let mut times = [Vec::new(), Vec::new()];
    let wanted = HANDSHAKES_PER_SECOND as usize * ROUND_DURATION.as_secs() as usize;
    for _ in 0..ROUNDS {
        let without = write(cluster);
        let (stop, connected) = (CancellationToken::new(), AtomicUsize::new(0));
        let loaded = std::thread::scope(|scope| {
            let _stopped = stop.drop_guard_ref();
            scope.spawn(|| generate_handshakes(cluster, &stop, &connected));
            write(cluster)
        });
        let (connected, refused) = (connected.into_inner(), without.failed + loaded.failed);
        eprintln!(
            "{connected} new connections during {} writes, {refused} refused, {} without",
            loaded.responses.len(),
            without.responses.len()
        );
        let kept_up = refused == 0 && connected >= wanted * 8 / 10;
        times[0].push(without.quantile(0.99));
        times[1].push(if kept_up { loaded.quantile(0.99) } else { f64::NAN });
    }
    let [without, loaded] = times.map(|times| quantile(times, 0.5));
    vec![loaded / without]
}

/// Opens connections at a fixed rate, each with a full handshake and one request.
fn generate_handshakes(cluster: &Cluster, stop: &CancellationToken, connected: &AtomicUsize) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    let endpoint = cluster.endpoint(cluster.leader());
    let tls = TlsConnector::from(endpoint.tls.expect("a server that speaks TLS"));
    let one = async || {
        let mut stream = tls
            .connect(Ipv4Addr::LOCALHOST.into(), TcpStream::connect(("127.0.0.1", endpoint.port)).await?)
            .await?;
        stream.write_all(b"GET /version HTTP/1.1\r\nHost: h\r\nConnection: close\r\n\r\n").await?;
        stream.flush().await?;
        let mut response = [0; 12];
        stream.read_exact(&mut response).await?;
        connected.fetch_add(usize::from(response.ends_with(b"200")), Ordering::Relaxed);
        std::io::Result::Ok(())
    };
    let started = Instant::now();
    let all = async {
        let mut open = FuturesUnordered::new();
        for n in 0.. {
            let next = tokio::time::sleep_until(
                (started + Duration::from_secs(1) / HANDSHAKES_PER_SECOND * n).into(),
            );
            let mut next = std::pin::pin!(next);
            loop {
                tokio::select! {
                    () = &mut next => break,
                    // Failed connections are not counted.
                    Some(_) = open.next() => {}
                }
            }
            open.push(one());
        }
    };
    runtime.block_on(stop.run_until_cancelled(all));
}
