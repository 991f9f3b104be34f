//! Runs one torture test.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use super::Stopwatch;
use super::checker;
use super::client::{self, Client, KEY_PREFIX, Workload};
use super::cluster::Cluster;
use super::history::{History, Operation, Outcome, Record};
use super::nemesis::Nemesis;
use super::seeded_rng::SeededRng;
use super::ttl;
use super::verdict::Verdict;

const CLIENTS: usize = 6;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(30);

/// Time within which replicas must converge and keys expire after the last fault.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);

pub struct TortureConfig {
    pub seed: u64,
    pub nodes: usize,
    pub duration: Duration,
    /// Directory for data, logs and the history.
    pub directory: PathBuf,
}

pub fn run(config: &TortureConfig) -> Verdict {
    std::fs::create_dir_all(&config.directory).expect("a folder for the torture");
    let file = config.directory.join("history.jsonl");
    let mut verdict = Verdict { seed: config.seed, ..Verdict::default() };
    let mut cluster = Cluster::start(config.nodes, &config.directory);
    if !cluster.has_faketime() {
        println!("clocks stay right: there is no libfaketime (Debian: libfaketime)");
    }
    let history = History::new(Some(&file));
    let mut nemesis = Nemesis::new(SeededRng::new(config.seed, 1));
    let urls = cluster.urls();
    let (workload, stop) = (Workload::default(), AtomicBool::new(false));
    let lifetimes = std::thread::scope(|scope| {
        let _end = StopOnDrop(&stop);
        let mut clients = Vec::new();
        for number in 0..CLIENTS {
            let client = Client { number, urls: &urls, workload: &workload, history: &history, stop: &stop };
            let rng = SeededRng::new(config.seed, 100 + number as u64);
            clients.push(scope.spawn(move || client.run(rng)));
        }
        let (urls, ended) = (&urls, &stop);
        let ttl_checker =
            scope.spawn(move || ttl::run(urls, SeededRng::new(config.seed, 2), ended, SETTLE_TIMEOUT));
        let injected =
            catch_unwind(AssertUnwindSafe(|| inject_faults(config, &mut nemesis, &mut cluster, &history)));
        let injected = injected.unwrap_or_else(|_| Err("fault injection failed: see above".into()));
        stop.store(true, Ordering::Relaxed);
        verdict.check("no node ends without a reason", injected);
        let sane = clients.into_iter().all(|client| client.join().is_ok());
        verdict.check("every answer makes sense", if sane { Ok(()) } else { Err("see above".into()) });
        ttl_checker.join().expect("the lifetimes are watched")
    });
    verdict.faults = nemesis.fault_counts;
    verdict.check_ttls(&lifetimes);
    finish(&mut verdict, &mut cluster, &history);
    verdict
}

/// Stops the clients on drop, including after a panic.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

fn inject_faults(
    config: &TortureConfig,
    nemesis: &mut Nemesis,
    cluster: &mut Cluster,
    history: &History,
) -> Result<(), String> {
    let (mut watch, mut last_report) = (Stopwatch::start(), Instant::now());
    while watch.elapsed() < config.duration {
        nemesis.run_round(cluster, |description| history.annotate(description))?;
        if last_report.elapsed() >= PROGRESS_INTERVAL {
            last_report = Instant::now();
            let faults: usize = nemesis.fault_counts.values().sum();
            println!("{:>6} s  {} operations, {faults} faults", watch.elapsed().as_secs(), history.count());
        }
    }
    cluster.network.end_delay();
    cluster.heal()
}

/// Reads all keys from every node after the last fault and runs the checks.
fn finish(verdict: &mut Verdict, cluster: &mut Cluster, history: &History) {
    let healthy = catch_unwind(AssertUnwindSafe(|| cluster.wait_until_healthy()));
    if healthy.is_ok() {
        let agree = read_everywhere(cluster, history).and_then(|()| wait_for_convergence(cluster));
        verdict.check("every node's copy is the same in the end", agree);
    }
    verdict.check("all nodes serve in the end", healthy.map_err(|_| "see above".into()));
    let records = history.take();
    verdict.count_operations(&records);
    let keys = checker::linearizable(&records);
    let description =
        format!("linearizable: {} keys, each for itself", keys.as_ref().copied().unwrap_or_default());
    verdict.check(description, keys.map(drop));
    verdict.check("indexes rise in real time over all keys and nodes", checker::indexes_in_order(&records));
    let panics = cluster.grep_logs("panicked at");
    verdict.check("no node panics", if panics.is_empty() { Ok(()) } else { Err(panics.join("\n")) });
}

/// Reads all keys through every node and appends the reads to the history.
fn read_everywhere(cluster: &Cluster, history: &History) -> Result<(), String> {
    let mut keys = std::collections::BTreeSet::new();
    let mut found = Vec::new();
    for (node, one) in cluster.nodes.iter().enumerate() {
        let began = history.now();
        let answer =
            one.get(&format!("{KEY_PREFIX}?recursive=true&quorum=true")).map_err(|e| e.to_string())?;
        let (ended, body) = (history.now(), answer.json());
        let cells: std::collections::BTreeMap<u64, _> = body["node"]["nodes"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(|node| {
                Some((
                    node["key"].as_str()?.rsplit('/').next()?.parse().ok()?,
                    client::parse_versioned_value(node)?,
                ))
            })
            .collect();
        keys.extend(cells.keys().copied());
        found.push((node, began, ended, answer.index(), cells));
    }
    for (node, began, ended, index, cells) in found {
        // Keys are numbered consecutively, so a gap in the listing is a read of an absent key.
        for key in 0..=keys.last().copied().unwrap_or_default() {
            let told = cells.get(&key).map_or(Outcome::Absent, |cell| Outcome::Found(*cell));
            let client = CLIENTS + node;
            let (ended, told, index) = (Some(ended), Some(told), Some(index));
            history.add(Record { client, node, key, act: Operation::Get, began, ended, told, index });
        }
    }
    Ok(())
}

fn wait_for_convergence(cluster: &Cluster) -> Result<(), String> {
    let mut watch = Stopwatch::start();
    loop {
        let copies: Vec<_> = cluster
            .nodes
            .iter()
            .filter_map(|node| node.get(&format!("{KEY_PREFIX}?recursive=true&quorum=false")).ok())
            .map(|answer| answer.body)
            .collect();
        if copies.len() == cluster.count() && copies.iter().all(|copy| *copy == copies[0]) {
            return Ok(());
        }
        if watch.elapsed() >= SETTLE_TIMEOUT {
            return Err(format!("they differ after {SETTLE_TIMEOUT:?}"));
        }
        std::thread::sleep(Duration::from_millis(100));
    }
}

pub fn history_file(directory: &Path) -> PathBuf {
    directory.join("history.jsonl")
}
