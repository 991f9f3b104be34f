//! Measures writes while clients repeatedly list a large directory on every node.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use crate::client::put;
use crate::load::{self, Until};
use crate::servers::{Cluster, ServerKind};

/// Keys below the directory.
const KEYS: usize = 150_000;

const VALUE_BYTES: usize = 800;

/// Number of readers, spread round-robin over the nodes.
const READERS: usize = 6;

/// How long the writes are measured without the readers, and with them.
const PHASE_DURATIONS: [Duration; 2] = [Duration::from_secs(5), Duration::from_secs(20)];

const MEMORY_SAMPLE_INTERVAL: Duration = Duration::from_millis(20);

const REQUEST: &[u8] = b"GET /v2/keys/list?recursive=true HTTP/1.1\r\nHost: h\r\nConnection: close\r\n\r\n";

/// Runs six readers of a 125 MiB listing. Returns the ratio of PUT p99 with readers to p99 without, the slowest PUT in
/// milliseconds, the number of leader changes, and a node's peak memory above idle in MiB.
#[expect(clippy::cast_precision_loss)]
pub fn measure(cluster: &mut Cluster) -> Vec<f64> {
    let leader = cluster.leader();
    let port = cluster.port(leader);
    let value = format!("value={}", "x".repeat(VALUE_BYTES));
    let filled = load::run(port, 64, Until::Count(KEYS), |n| put(&format!("/v2/keys/list/{n}"), &value));
    assert_eq!(filled.failed, 0, "requests were refused");
    let write = |time| load::run(port, 1, Until::Time(time), |_| put("/v2/keys/beside", "value=x"));
    let without = write(PHASE_DURATIONS[0]);
    let before: Vec<f64> = (0..3).map(|index| leader_changes(cluster, index)).collect();
    let idle: Vec<u64> = (0..3).map(|index| cluster.resident_bytes(index)).collect();
    let (stop, read) = (AtomicBool::new(false), AtomicUsize::new(0));
    let (with, extra_memory) = std::thread::scope(|scope| {
        for index in 0..READERS {
            let (port, stop, read) = (cluster.port(index % 3), &stop, &read);
            scope.spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    read.fetch_add(usize::from(list(port, stop)), Ordering::Relaxed);
                }
            });
        }
        let watcher = scope.spawn(|| {
            let mut extra_memory = 0;
            while !stop.load(Ordering::Relaxed) {
                let now = (0..3).map(|index| cluster.resident_bytes(index).saturating_sub(idle[index]));
                extra_memory = now.max().unwrap_or_default().max(extra_memory);
                std::thread::sleep(MEMORY_SAMPLE_INTERVAL);
            }
            extra_memory
        });
        let with = write(PHASE_DURATIONS[1]);
        stop.store(true, Ordering::Relaxed);
        (with, watcher.join().expect("the watcher ended"))
    });
    let elections = (0..3).map(|index| leader_changes(cluster, index) - before[index]).fold(0.0, f64::max);
    let read = read.into_inner();
    if cluster.kind == ServerKind::Muster {
        assert_eq!(with.failed, 0, "writes failed during the listings");
        assert!(read >= READERS, "{read} listings were read by {READERS} readers");
    }
    eprintln!(
        "{read} listings read; PUT p99 {:.2} ms without, {:.2} ms with; {} of {} failed",
        without.quantile(0.99),
        with.quantile(0.99),
        with.failed,
        with.responses.len()
    );
    let ratio = with.quantile(0.99) / without.quantile(0.99);
    vec![ratio, with.quantile(1.0), elections, extra_memory as f64 / (1 << 20) as f64]
}

/// Reads and discards the listing. Returns whether it was complete.
fn list(port: u16, stop: &AtomicBool) -> bool {
    let Ok(mut stream) = TcpStream::connect(("127.0.0.1", port)) else { return false };
    if stream.write_all(REQUEST).is_err() {
        return false;
    }
    let (mut piece, mut bytes) = (vec![0; 256 << 10], 0);
    loop {
        match stream.read(&mut piece) {
            Ok(0) => return bytes > KEYS * VALUE_BYTES,
            Ok(count) => bytes += count,
            Err(_) => return false,
        }
        if stop.load(Ordering::Relaxed) {
            return false;
        }
    }
}

fn leader_changes(cluster: &Cluster, index: usize) -> f64 {
    let page = cluster.get_body(index, "/metrics").unwrap_or_default();
    let line = page.lines().find_map(|line| line.strip_prefix("etcd_server_leader_changes_seen_total "));
    line.and_then(|value| value.parse().ok()).expect("the leader change metric exists")
}
