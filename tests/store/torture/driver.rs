//! Runs one torture test.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use super::Stopwatch;
use super::checker;
use super::client::{Api, Client, Workload};
use super::cluster::Cluster;
use super::history::{History, Operation, Outcome, Record};
use super::nemesis::Nemesis;
use super::seeded_rng::SeededRng;
use super::verdict::Verdict;
use super::{ttl, v3};

const V2_CLIENTS: usize = 6;
const V3_CLIENTS: usize = 4;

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
    let v3_history = History::new(Some(&config.directory.join("history-v3.jsonl")));
    let mut nemesis = Nemesis::new(SeededRng::new(config.seed, 1));
    let urls = cluster.urls();
    let (v2_workload, v3_workload, stop) = (Workload::default(), Workload::default(), AtomicBool::new(false));
    let (lifetimes, watched) = std::thread::scope(|scope| {
        let _end = StopOnDrop(&stop);
        let mut clients = Vec::new();
        for number in 0..V2_CLIENTS + V3_CLIENTS {
            let (api, workload, history) = match number < V2_CLIENTS {
                true => (Api::V2, &v2_workload, &history),
                false => (Api::V3, &v3_workload, &v3_history),
            };
            let client = Client { api, number, urls: &urls, workload, history, stop: &stop };
            let rng = SeededRng::new(config.seed, 100 + number as u64);
            clients.push(scope.spawn(move || client.run(rng)));
        }
        let (urls, ended) = (&urls, &stop);
        let ttl_checker =
            scope.spawn(move || ttl::run(urls, SeededRng::new(config.seed, 2), ended, SETTLE_TIMEOUT));
        let watcher = scope.spawn(move || v3::watch(urls, SeededRng::new(config.seed, 3), ended));
        let injected =
            catch_unwind(AssertUnwindSafe(|| inject_faults(config, &mut nemesis, &mut cluster, &history)));
        let injected = injected.unwrap_or_else(|_| Err("fault injection failed: see above".into()));
        stop.store(true, Ordering::Relaxed);
        verdict.check("no node ends without a reason", injected);
        let sane = clients.into_iter().all(|client| client.join().is_ok());
        verdict.check("every answer makes sense", if sane { Ok(()) } else { Err("see above".into()) });
        (ttl_checker.join().expect("the lifetimes are watched"), watcher.join().expect("the watcher ends"))
    });
    verdict.faults = nemesis.fault_counts;
    verdict.check_ttls(&lifetimes);
    finish(&mut verdict, &mut cluster, [(Api::V2, &history), (Api::V3, &v3_history)], watched);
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
fn finish(
    verdict: &mut Verdict,
    cluster: &mut Cluster,
    histories: [(Api, &History); 2],
    mut watched: Vec<v3::WatchedChange>,
) {
    let healthy = catch_unwind(AssertUnwindSafe(|| cluster.wait_until_healthy()));
    let urls = cluster.urls();
    for (api, history) in histories {
        if healthy.is_ok() {
            let agree = read_everywhere(api, &urls, history).and_then(|()| wait_for_convergence(api, &urls));
            verdict.check(format!("{api:?}: every node's copy is the same in the end"), agree);
        }
        let records = history.take();
        verdict.count_operations(&records);
        let keys = checker::linearizable(&records);
        let count = keys.as_ref().copied().unwrap_or_default();
        verdict.check(format!("{api:?}: linearizable: {count} keys, each for itself"), keys.map(drop));
        let in_order = checker::indexes_in_order(&records);
        verdict.check(format!("{api:?}: indexes rise in real time over all keys and nodes"), in_order);
        if api == Api::V3 {
            let last = records.iter().filter_map(|record| record.index).max();
            let mut watch = Stopwatch::start();
            while watched.last().map(|change| change.revision) < last && watch.elapsed() < SETTLE_TIMEOUT {
                // The stream ends with a read timeout.
                let _ = v3::continue_watch(&urls[0], &mut watched);
            }
            let description = format!("V3: a watcher gets each of {} changes once, in order", watched.len());
            verdict.check(description, v3::check_watch(&watched, &records));
        }
    }
    verdict.check("all nodes serve in the end", healthy.map_err(|_| "see above".into()));
    let panics = cluster.grep_logs("panicked at");
    verdict.check("no node panics", if panics.is_empty() { Ok(()) } else { Err(panics.join("\n")) });
}

/// Reads all keys through every node and appends the reads to the history.
fn read_everywhere(api: Api, urls: &[String], history: &History) -> Result<(), String> {
    let mut found = Vec::new();
    for (node, url) in urls.iter().enumerate() {
        let began = history.now();
        let listing = api.list(url, true).map_err(|error| error.to_string())?;
        found.push((node, began, history.now(), listing));
    }
    let last_key = found.iter().filter_map(|(.., listing)| listing.values.keys().last().copied()).max();
    let last_key = last_key.ok_or("no key was written")?;
    for (node, began, ended, listing) in found {
        // Keys are numbered consecutively, so a gap in the listing is a read of an absent key.
        for key in 0..=last_key {
            let told = listing.values.get(&key).map_or(Outcome::Absent, |cell| Outcome::Found(*cell));
            let client = V2_CLIENTS + V3_CLIENTS + node;
            let (ended, told, index) = (Some(ended), Some(told), Some(listing.index));
            history.add(Record { client, node, key, act: Operation::Get, began, ended, told, index });
        }
    }
    Ok(())
}

fn wait_for_convergence(api: Api, urls: &[String]) -> Result<(), String> {
    let mut watch = Stopwatch::start();
    loop {
        let copies: Vec<_> = urls.iter().filter_map(|url| api.list(url, false).ok()).collect();
        if copies.len() == urls.len() && copies.iter().all(|copy| copy.values == copies[0].values) {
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
