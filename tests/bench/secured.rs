//! Writes over TLS with certificates on both sides, beside the same without TLS and beside many handshakes.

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
use crate::load::{self, Outcome, Until, quantile};
use crate::servers::Cluster;

/// Connections that write.
const WRITERS: usize = 64;

/// New connections a second beside them.
const HANDSHAKES: u32 = 200;

/// How long each part of a measurement lasts, and how many there are of each.
const PART: Duration = Duration::from_secs(1);
const PARTS: usize = 5;

fn write(cluster: &Cluster) -> Outcome {
    let door = cluster.door(cluster.leader());
    let value = "value=0123456789abcdef0123456789abcdef";
    let path = |n: usize| format!("/v2/keys/bench/{}", n.wrapping_mul(7919) % 10_000);
    load::run(door, WRITERS, Until::Time(PART), |n| put(&path(n), value))
}

#[expect(clippy::cast_precision_loss)]
fn rate(outcome: &Outcome) -> f64 {
    outcome.answers.len() as f64 / PART.as_secs_f64()
}

/// Writes a second over TLS, their 99th percentile in milliseconds, and what share of the writes without TLS they are.
pub fn writes(cluster: &mut Cluster) -> Vec<f64> {
    let plain = Cluster::start(cluster.kind);
    let mut rates = [Vec::new(), Vec::new()];
    let mut slow = Vec::new();
    for _ in 0..PARTS {
        let (secured, without) = (write(cluster), write(&plain));
        assert_eq!(secured.failed + without.failed, 0, "requests were refused");
        slow.push(secured.quantile(0.99));
        rates[0].push(rate(&secured));
        rates[1].push(rate(&without));
    }
    let [secured, without] = rates.map(|rates| quantile(rates, 0.5));
    vec![secured, quantile(slow, 0.5), secured / without]
}

/// The 99th percentile of writes beside new connections, each with a whole handshake, as a multiple of that without them. No
/// number if the server refuses writes meanwhile, or does not manage so many connections.
pub fn handshakes(cluster: &mut Cluster) -> Vec<f64> {
    let mut times = [Vec::new(), Vec::new()];
    let wanted = HANDSHAKES as usize * PART.as_secs() as usize;
    for _ in 0..PARTS {
        let without = write(cluster);
        let (stop, made) = (CancellationToken::new(), AtomicUsize::new(0));
        let beside = std::thread::scope(|scope| {
            let _stopped = stop.drop_guard_ref();
            scope.spawn(|| connect_again_and_again(cluster, &stop, &made));
            write(cluster)
        });
        let (made, refused) = (made.into_inner(), without.failed + beside.failed);
        eprintln!(
            "{made} new connections beside {} writes, {refused} refused, {} without",
            beside.answers.len(),
            without.answers.len()
        );
        let managed = refused == 0 && made >= wanted * 8 / 10;
        times[0].push(without.quantile(0.99));
        times[1].push(if managed { beside.quantile(0.99) } else { f64::NAN });
    }
    let [without, beside] = times.map(|times| quantile(times, 0.5));
    vec![beside / without]
}

/// Makes connections at a steady pace, each with a handshake that rests on no earlier one, and asks one thing on each.
fn connect_again_and_again(cluster: &Cluster, stop: &CancellationToken, made: &AtomicUsize) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    let door = cluster.door(cluster.leader());
    let tls = TlsConnector::from(door.tls.expect("a server that speaks TLS"));
    let one = async || {
        let mut stream = tls
            .connect(Ipv4Addr::LOCALHOST.into(), TcpStream::connect(("127.0.0.1", door.port)).await?)
            .await?;
        stream.write_all(b"GET /version HTTP/1.1\r\nHost: h\r\nConnection: close\r\n\r\n").await?;
        stream.flush().await?;
        let mut answer = [0; 12];
        stream.read_exact(&mut answer).await?;
        made.fetch_add(usize::from(answer.ends_with(b"200")), Ordering::Relaxed);
        std::io::Result::Ok(())
    };
    let began = Instant::now();
    let all = async {
        let mut open = FuturesUnordered::new();
        for n in 0.. {
            let next = tokio::time::sleep_until((began + Duration::from_secs(1) / HANDSHAKES * n).into());
            let mut next = std::pin::pin!(next);
            loop {
                tokio::select! {
                    () = &mut next => break,
                    // Whoever is refused is missing in the count.
                    Some(_) = open.next() => {}
                }
            }
            open.push(one());
        }
    };
    runtime.block_on(stop.run_until_cancelled(all));
}
