//! `contrib/bench distance`: three members of Muster and three of etcd, with default settings, under delay, packet loss
//! and processor load.

use std::time::{Duration, Instant};

use crate::common::busy::BusyProcess;
use crate::common::http::Connection;
use crate::common::network::Network;
use crate::common::store::{Cluster, Node};

const CLIENTS_PER_MEMBER: usize = 4;

/// Default of `MUSTER_BENCH_CONDITIONS`. Each word has the round trip in milliseconds, the percentage of packets lost in
/// each direction, and the number of busy processes.
const CONDITIONS: &str = "120,0,0 200,0,0 400,0,0 0,5,0 400,5,0 0,0,40";

fn parse_condition(word: &str) -> [u32; 3] {
    let numbers: Option<Vec<u32>> = word.split(',').map(|number| number.parse().ok()).collect();
    let condition = numbers.and_then(|numbers| numbers.try_into().ok());
    condition
        .unwrap_or_else(|| panic!("MUSTER_BENCH_CONDITIONS: expected ROUND_TRIP,LOSS,BUSY, not {word:?}"))
}

/// Sends one request after the other until `end`. Returns when each ended, and whether it succeeded.
fn run_client(node: &Node, method: &str, end: Instant) -> Vec<(Instant, bool)> {
    let mut connection = Connection::open(&node.url()).expect("the member listens");
    let mut results = Vec::new();
    while Instant::now() < end {
        let reply =
            connection.request(method, "/v2/keys/k?quorum=true", (method == "PUT").then_some("value=1"));
        results.push((Instant::now(), reply.expect("the member replies").status < 300));
    }
    results
}

/// Returns table cells: requests a second, the longest time without a success, failed requests.
fn measure(cluster: &Cluster, method: &str, length: Duration) -> String {
    let start = Instant::now();
    let end = start + length;
    let results: Vec<(Instant, bool)> = std::thread::scope(|scope| {
        let nodes = cluster.nodes.iter().flat_map(|node| [node; CLIENTS_PER_MEMBER]);
        let clients: Vec<_> = nodes.map(|node| scope.spawn(move || run_client(node, method, end))).collect();
        clients.into_iter().flat_map(|client| client.join().expect("no client panics")).collect()
    });
    let failed = results.iter().filter(|(_, ok)| !ok).count();
    let mut times: Vec<Instant> =
        results.iter().filter(|(at, ok)| *ok && *at <= end).map(|(at, _)| *at).collect();
    let rate = times.len() as f64 / length.as_secs_f64();
    times.extend([start, end]);
    times.sort_unstable();
    let gap = times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or_default();
    format!("{rate:.1} | {} ms | {failed}", gap.as_millis())
}

pub fn run() {
    let seconds = std::env::var("MUSTER_BENCH_SECONDS").map_or(Ok(15), |text| text.parse());
    let length = Duration::from_secs(seconds.expect("MUSTER_BENCH_SECONDS is a number"));
    println!(
        "| round trip | loss | busy | store | writes/s | longest gap | failed | reads/s | longest gap | failed |"
    );
    let conditions = std::env::var("MUSTER_BENCH_CONDITIONS").unwrap_or_else(|_| CONDITIONS.into());
    for [round_trip_ms, loss, busy] in conditions.split_whitespace().map(parse_condition) {
        for store in ["Muster", "etcd"] {
            let mut network = Network::enter_new(3).expect("network namespaces");
            network.delay(&[0, 1, 2], Duration::from_millis(round_trip_ms.into()));
            let mut cluster = Cluster::prepare(3, &[]);
            if store == "etcd" {
                cluster
                    .nodes
                    .iter_mut()
                    .for_each(|node| node.program = ["etcd".into(), "--enable-v2".into()]);
            }
            cluster.move_to_network(&network);
            cluster.start_all();
            network.set_uniform_loss(loss);
            let _busy: Vec<_> = (0..busy).map(|_| BusyProcess::start()).collect();
            let [writes, reads] = ["PUT", "GET"].map(|method| measure(&cluster, method, length));
            println!("| {round_trip_ms} ms | {loss} % | {busy} | {store} | {writes} | {reads} |");
        }
    }
}
