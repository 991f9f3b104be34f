//! The basic benchmarks. Each measures one cluster and returns one or more values.

use std::time::{Duration, Instant};

use nix::sys::signal::Signal;

use crate::client::{Connection, put};
use crate::load::{self, Until, quantile};
use crate::servers::{Cluster, ServerKind};
use crate::table::Row;
use crate::wrk::{self, Request};

/// Number of keys in the working set.
const KEYS: usize = 10_000;

const VALUE: &str = "value=0123456789abcdef0123456789abcdef";

fn key(n: usize) -> String {
    format!("/v2/keys/bench/{}", n.wrapping_mul(7919) % KEYS)
}

fn expect_no_failures(outcome: load::LoadResult) -> load::LoadResult {
    assert_eq!(outcome.failed, 0, "requests were refused");
    outcome
}

/// Writes every key that the reads ask for.
pub fn fill(cluster: &Cluster) {
    let port = cluster.port(cluster.leader());
    expect_no_failures(load::run(port, 64, Until::Count(KEYS), |n| {
        put(&format!("/v2/keys/bench/{n}"), VALUE)
    }));
}

/// Returns the throughput of small PUTs, then their median and p99 latency from a separate run.
pub fn puts(cluster: &Cluster, connections: usize) -> Vec<f64> {
    let rate = put_rate(cluster, connections);
    let port = cluster.port(cluster.leader());
    let until = Until::Time(wrk::RUN_DURATION);
    let outcome = expect_no_failures(load::run(port, connections, until, |n| put(&key(n), VALUE)));
    vec![rate, outcome.quantile(0.5), outcome.quantile(0.99)]
}

/// Returns the throughput of small PUTs.
pub fn put_rate(cluster: &Cluster, connections: usize) -> f64 {
    let requests = (0..KEYS).map(|n| Request::put(key(n), VALUE));
    wrk::rate(cluster.port(cluster.leader()), connections, requests)
}

/// Returns the throughput of linearizable or local GETs.
pub fn gets(cluster: &Cluster, connections: usize, quorum: bool) -> Vec<f64> {
    let requests = (0..KEYS).map(|n| Request::get(format!("{}?quorum={quorum}", key(n))));
    vec![wrk::rate(cluster.port(cluster.leader()), connections, requests)]
}

/// Returns the throughput of a workload with nine local reads per write.
pub fn mixed(cluster: &Cluster, connections: usize) -> Vec<f64> {
    let requests = (0..KEYS).map(|n| match n % 10 {
        0 => Request::put(key(n), VALUE),
        _ => Request::get(format!("{}?quorum=false", key(n))),
    });
    vec![wrk::rate(cluster.port(cluster.leader()), connections, requests)]
}

/// Returns the throughput of TTL refreshes, cycling through all keys.
pub fn refreshes(cluster: &Cluster) -> Vec<f64> {
    let port = cluster.port(cluster.leader());
    let path = |n| format!("/v2/keys/beat/{n}");
    expect_no_failures(load::run(port, 64, Until::Count(KEYS), |n| put(&path(n), "value=up&ttl=600")));
    let requests = (0..KEYS).map(|n| Request::put(path(n), "ttl=600&refresh=true&prevExist=true"));
    vec![wrk::rate(port, 64, requests)]
}

/// Returns the PUT throughput of etcd's v3 JSON gateway.
pub fn gateway(cluster: &Cluster, connections: usize) -> Vec<f64> {
    let body = r#"{"key":"L2JlbmNoL2tleQ==","value":"MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY="}"#;
    let requests = std::iter::once(Request::post("/v3/kv/put".into(), body));
    vec![wrk::rate(cluster.port(cluster.leader()), connections, requests)]
}

/// Stops the leader with `signal` while four clients write through the followers. Returns the longest gap between
/// successful writes that overlaps the following second, in milliseconds.
pub fn failover_gap(cluster: &mut Cluster, signal: Signal) -> Vec<f64> {
    let leader = cluster.leader();
    let others: Vec<u16> = (0..3).filter(|index| *index != leader).map(|index| cluster.port(index)).collect();
    let started = Instant::now();
    let deadline = started + Duration::from_secs(8);
    let (signalled_at, mut successes) = std::thread::scope(|scope| {
        let writer = |port: u16| {
            scope.spawn(move || {
                let mut seen = Vec::new();
                let mut connection = None;
                while Instant::now() < deadline {
                    let open = connection.take().map_or_else(|| Connection::open(port), Ok);
                    let Ok(mut open) = open else { continue };
                    if open.request(&put("/v2/keys/gap", VALUE)).is_ok_and(|response| response.status < 300) {
                        seen.push(started.elapsed());
                        connection = Some(open);
                    }
                }
                seen
            })
        };
        let writers: Vec<_> = others.iter().cycle().take(4).map(|port| writer(*port)).collect();
        std::thread::sleep(Duration::from_secs(1));
        let signalled_at = started.elapsed();
        cluster.stop_node(leader, signal);
        let successes = writers.into_iter().flat_map(|writer| writer.join().expect("a writer ended"));
        (signalled_at, successes.collect::<Vec<Duration>>())
    });
    cluster.launch(leader);
    while !cluster.is_healthy(leader) {
        std::thread::sleep(Duration::from_millis(20));
    }
    successes.sort();
    assert!(
        successes.first().is_some_and(|first| *first < signalled_at),
        "no write succeeded before the leader was stopped"
    );
    // If writes never resume, the gap lasts until the end of the measurement.
    successes.push(deadline - started);
    let near = |pair: &&[Duration]| pair[1] > signalled_at && pair[0] < signalled_at + Duration::from_secs(1);
    let gaps = successes.windows(2).filter(near);
    let gaps = gaps.map(|pair| pair[1].saturating_sub(pair[0]).as_secs_f64() * 1e3);
    let longest = gaps.fold(f64::NAN, f64::max);
    vec![longest]
}

/// Returns the resident memory of the largest node, in MiB.
#[expect(clippy::cast_precision_loss)]
fn largest_memory(cluster: &Cluster) -> f64 {
    (0..3).map(|index| cluster.resident_bytes(index)).max().unwrap_or_default() as f64 / (1 << 20) as f64
}

/// Returns the memory of a new cluster, and after 300,000 PUTs to 6,400 keys.
pub fn memory(cluster: &mut Cluster) -> Vec<f64> {
    let (port, idle) = (cluster.port(cluster.leader()), largest_memory(cluster));
    expect_no_failures(load::run(port, 64, Until::Count(300_000), |n| put(&key(n % 6400), VALUE)));
    vec![idle, largest_memory(cluster)]
}

/// Loads `keys` keys and returns memory use in MiB, start-up time in milliseconds and the slowdown of writes during a
/// snapshot.
pub fn large_store(cluster: &mut Cluster, keys: usize) -> Vec<f64> {
    let leader = cluster.leader();
    let port = cluster.port(leader);
    let value = format!("value={}", "x".repeat(100));
    let path = |n: usize| format!("/v2/keys/large/{}/{n}", n / 1000);
    expect_no_failures(load::run(port, 256, Until::Count(keys), |n| put(&path(n), &value)));
    expect_no_failures(load::run(port, 64, Until::Time(SNAPSHOT_ROUND), |n| put(&key(n), VALUE)));
    let memory = largest_memory(cluster);
    let index = (leader + 1) % 3;
    cluster.stop_node(index, Signal::SIGTERM);
    let started = Instant::now();
    cluster.launch(index);
    while !cluster.is_healthy(index) {
        std::thread::sleep(Duration::from_millis(2));
    }
    let start = started.elapsed().as_secs_f64() * 1e3;
    vec![memory, start, snapshot_slowdown(cluster)]
}

/// Duration of one round of writes. Rounds repeat until enough writes have overlapped a snapshot.
const SNAPSHOT_ROUND: Duration = Duration::from_secs(20);
const SNAPSHOT_ROUNDS: usize = 15;
const MIN_SNAPSHOT_WRITES: usize = 300;

/// Returns the ratio of PUT p99 during the leader's snapshots to p99 at other times. etcd stores snapshots elsewhere and
/// takes them on all nodes at once, so its value is NaN.
fn snapshot_slowdown(cluster: &mut Cluster) -> f64 {
    if cluster.kind == ServerKind::Etcd {
        return f64::NAN;
    }
    // By default, a large store takes snapshots too rarely for this measurement.
    cluster.restart_with("--snapshot-count=10000");
    let leader = cluster.leader();
    let directory = cluster.data_dir(leader).join("snapshots");
    let (mut during, mut without) = (Vec::new(), Vec::new());
    // A slow machine may take long until the next snapshot is due.
    for _ in 0..SNAPSHOT_ROUNDS {
        let (overlapping, others) = writes_by_snapshot(cluster, leader, &directory);
        during.extend(overlapping);
        without.extend(others);
        if during.len() >= MIN_SNAPSHOT_WRITES {
            break;
        }
        eprintln!("{} writes during a snapshot so far; continuing", during.len());
    }
    assert!(
        !during.is_empty(),
        "no snapshot was written in {SNAPSHOT_ROUNDS} x {SNAPSHOT_ROUND:?} of writes"
    );
    quantile(during, 0.99) / quantile(without, 0.99)
}

/// Writes for one round. Returns the latencies during and outside the leader's snapshots, in milliseconds.
fn writes_by_snapshot(cluster: &Cluster, leader: usize, directory: &std::path::Path) -> (Vec<f64>, Vec<f64>) {
    let done = std::sync::atomic::AtomicBool::new(false);
    let started = Instant::now();
    let (outcome, writing) = std::thread::scope(|scope| {
        let watcher = scope.spawn(|| {
            let mut writing: Vec<Duration> = Vec::new();
            while !done.load(std::sync::atomic::Ordering::Relaxed) {
                if is_writing_snapshot(directory) {
                    writing.push(started.elapsed());
                }
                std::thread::sleep(Duration::from_millis(2));
            }
            writing
        });
        let until = Until::Time(SNAPSHOT_ROUND);
        let outcome = expect_no_failures(load::run(cluster.port(leader), 64, until, |n| put(&key(n), VALUE)));
        done.store(true, std::sync::atomic::Ordering::Relaxed);
        (outcome, watcher.join().expect("the watcher ended"))
    });
    let near = |at: &Duration| {
        let index = writing.partition_point(|seen| seen < at);
        writing[index.saturating_sub(1)..]
            .iter()
            .take(2)
            .any(|seen| seen.abs_diff(*at) < Duration::from_millis(5))
    };
    let millis = |took: &Duration| took.as_secs_f64() * 1e3;
    let (during, without): (Vec<_>, Vec<_>) = outcome.responses.iter().partition(|(at, _)| near(at));
    let times = |answers: Vec<(Duration, Duration)>| answers.iter().map(|(_, took)| millis(took)).collect();
    (times(during), times(without))
}

/// Whether the directory contains a partial snapshot file.
fn is_writing_snapshot(directory: &std::path::Path) -> bool {
    let Ok(entries) = std::fs::read_dir(directory) else { return false };
    entries.flatten().any(|entry| entry.file_name().to_string_lossy().contains("part"))
}

/// Prints the values of one run to standard error.
pub fn print_progress(row: &Row, kind: ServerKind, pair: usize, values: &[f64]) {
    let shown: Vec<String> = values.iter().map(|value| format!("{value:.2}")).collect();
    eprintln!("{} · {kind:?} · run {pair}: {}", row.name, shown.join(", "));
}
