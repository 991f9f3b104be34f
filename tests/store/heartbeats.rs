//! Heartbeats of many machines with ten services each: the load on the store, no false losses, and timely detection of
//! real ones.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::task::JoinSet;
use tokio::time::sleep;

use muster_base::ids::MachineId;
use muster_client::{Client, GetOptions, PutOptions};
use muster_config::{ClientFragment, ClientSettings};
use muster_heartbeat::tracker::HeartbeatEvent;
use muster_heartbeat::watch::watch;
use muster_model as model;

use crate::common;
use common::store::Cluster;

const HEARTBEATS_PER_MACHINE: usize = 10;
const TTL: Duration = Duration::from_secs(10);
/// TTL of a machine's directory before its first refresh.
const INITIAL_TTL: Duration = Duration::from_secs(600);
/// Maximum time from a key's expiry until a watcher receives the event.
const MAX_DETECTION_DELAY: Duration = Duration::from_secs(1);
/// Number of store clients, shared by all machines.
const CLIENTS: usize = 32;
const LIBFAKETIME_PATH: &str = "/usr/lib/x86_64-linux-gnu/faketime/libfaketime.so.1";

/// A simulated agent.
struct Machine {
    id: MachineId,
    client: Client,
    /// Time at which the last acknowledged refresh was sent.
    refreshed: Mutex<Instant>,
    is_dead: AtomicBool,
}

impl Machine {
    fn new(number: usize, client: Client) -> Self {
        let id = format!("{number:032x}").parse().expect("a machine id");
        Self { id, client, refreshed: Mutex::new(Instant::now()), is_dead: AtomicBool::new(false) }
    }

    async fn register(&self) {
        let dir = model::machine_dir(&self.id);
        // The long TTL covers the registration of thousands of keys, before any refresh.
        let make = PutOptions { dir: true, ttl: Some(INITIAL_TTL.as_secs()), ..PutOptions::default() };
        self.client.put(&dir, &make).await.expect("a directory");
        for beat in 0..HEARTBEATS_PER_MACHINE {
            let value = r#"{"since":"2026-01-31T12:00:00Z","ttl":10,"source":"agent"}"#;
            let put = PutOptions { value: Some(value.into()), ..PutOptions::default() };
            let key = model::records::heartbeat::machine_heartbeat_key(
                &self.id,
                &format!("web@{beat}.service").parse().expect("a name"),
            );
            self.client.put(&key, &put).await.expect("a beat");
        }
    }

    /// Refreshes all of the machine's heartbeats with one write every third of the TTL, retrying after failures.
    async fn run(&self, refreshes: &AtomicUsize) {
        let dir = model::machine_dir(&self.id);
        let refresh = PutOptions {
            dir: true,
            refresh: true,
            ttl: Some(TTL.as_secs()),
            prev_exist: Some(true),
            ..PutOptions::default()
        };
        while !self.is_dead.load(Ordering::Relaxed) {
            let sent = Instant::now();
            let answered = tokio::time::timeout(TTL / 4, self.client.put(&dir, &refresh)).await;
            if matches!(answered, Ok(Ok(_))) {
                *self.refreshed.lock().expect("a lock") = sent;
                refreshes.fetch_add(1, Ordering::Relaxed);
                sleep(TTL / 3).await;
            } else {
                sleep(Duration::from_millis(250)).await;
            }
        }
    }
}

/// Starts three nodes. If libfaketime is installed, the file `clock` sets their wall clock offset.
fn start_cluster_with_fake_clock(clock: &Path) -> Cluster {
    std::fs::write(clock, "+0").expect("the clock");
    let mut cluster = Cluster::prepare(3, &[]);
    for node in &mut cluster.nodes {
        if Path::new(LIBFAKETIME_PATH).exists() {
            let set = [
                ("LD_PRELOAD", LIBFAKETIME_PATH.to_string()),
                ("FAKETIME_TIMESTAMP_FILE", clock.display().to_string()),
                ("FAKETIME_DONT_FAKE_MONOTONIC", "1".into()),
                ("FAKETIME_CACHE_DURATION", "1".into()),
            ];
            node.environment.extend(set.map(|(name, value)| (name.to_string(), value)));
        }
        node.launch();
    }
    cluster.nodes.iter_mut().for_each(|node| node.wait_until_healthy());
    cluster
}

fn client(urls: &[String]) -> Client {
    let fragment = ClientFragment { endpoints: Some(urls.to_vec()), ..ClientFragment::default() };
    Client::new(&ClientSettings::try_from(fragment).expect("valid settings")).expect("a client")
}

/// Lost heartbeats, each with the time at which the watcher reported it.
type LostHeartbeats = Arc<Mutex<BTreeMap<(MachineId, String), Instant>>>;

async fn collect_losses(client: Client, lost: LostHeartbeats) {
    let on_change = |change: muster_heartbeat::tracker::HeartbeatChange| {
        if change.event == HeartbeatEvent::Lost {
            let heartbeat = (change.machine, change.name.to_string());
            lost.lock().expect("a lock").insert(heartbeat, Instant::now());
        }
        async { Ok::<(), !>(()) }
    };
    let Err(never) =
        watch(&client, None, async |_| Ok(()), on_change, |error| println!("  the watcher: {error}")).await;
    never
}

/// Runs heartbeats through two leader crashes and clock jumps, then stops `dead` machines and checks that their loss is
/// detected.
async fn run_scenario(machines: usize, duration: Duration, dead: usize) {
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let clock: PathBuf = directory.path().join("clock");
    let mut cluster = start_cluster_with_fake_clock(&clock);
    let urls: Vec<String> = cluster.nodes.iter().map(|node| node.url()).collect();
    let clients: Vec<Client> = (0..CLIENTS).map(|_| client(&urls)).collect();
    let all: Vec<Arc<Machine>> = (0..machines)
        .map(|number| Arc::new(Machine::new(number, clients[number % CLIENTS].clone())))
        .collect();
    let refreshes = Arc::new(AtomicUsize::new(0));
    let mut beating = JoinSet::new();
    let mut registering = JoinSet::new();
    for machine in &all {
        let (machine, refreshes) = (machine.clone(), refreshes.clone());
        registering.spawn(async move {
            machine.register().await;
            (machine, refreshes)
        });
    }
    while let Some(registered) = registering.join_next().await {
        let (machine, refreshes) = registered.expect("it is registered");
        beating.spawn(async move { machine.run(&refreshes).await });
    }
    let lost = LostHeartbeats::default();
    let listening = tokio::spawn(collect_losses(client(&urls), lost.clone()));

    let sample = async |cluster: &Cluster| {
        let answer = clients[0]
            .get(model::MACHINES_DIR, &GetOptions::linearizable())
            .await
            .expect("receive a response");
        let cpu_time: Duration = cluster.nodes.iter().map(|node| node.cpu_time()).sum();
        (Instant::now(), answer.index, refreshes.load(Ordering::Relaxed), cpu_time)
    };
    let before = sample(&cluster).await;
    sleep(duration / 3).await;
    let after = sample(&cluster).await;
    let seconds = after.0.duration_since(before.0).as_secs_f64();
    let rate = |from: u64, to: u64| (to - from) as f64 / seconds;
    println!(
        "  {machines} machines, {} heartbeats: {:.0} writes a second",
        machines * HEARTBEATS_PER_MACHINE,
        rate(before.1, after.1)
    );
    println!("  three nodes: {:.0} % of one processor", 100.0 * (after.3 - before.3).as_secs_f64() / seconds);
    // Allow one refresh per machine every third of the TTL, plus one for the interval's boundary.
    let max_refreshes = machines as f64 * (seconds / (TTL.as_secs_f64() / 3.0) + 1.0);
    assert!(
        (after.2 - before.2) as f64 <= max_refreshes,
        "{} refreshes in {seconds:.1} s",
        after.2 - before.2
    );

    for jump in ["+1h", "-1h"] {
        let leader = cluster.leader();
        cluster.nodes[leader].kill();
        std::fs::write(&clock, jump).expect("the clock");
        sleep(duration / 6).await;
        cluster.nodes[leader].start();
        sleep(duration / 6).await;
    }
    let early: BTreeSet<_> = lost.lock().expect("a lock").keys().cloned().collect();
    assert!(
        early.is_empty(),
        "{} live heartbeats were reported lost, such as {:?}",
        early.len(),
        early.first()
    );

    all.iter().take(dead).for_each(|machine| machine.is_dead.store(true, Ordering::Relaxed));
    let began = Instant::now();
    while lost.lock().expect("a lock").len() < dead * HEARTBEATS_PER_MACHINE {
        if began.elapsed() >= crate::common::TIMEOUT {
            let left = clients[0].read_tree(model::MACHINES_DIR).await.expect("receive a response").files;
            let reported = lost.lock().expect("a lock").clone();
            for machine in &all[..dead] {
                let reported = reported.keys().filter(|(id, _)| *id == machine.id).count();
                let stored = left.keys().filter(|key| key.contains(machine.id.as_str())).count();
                if reported < HEARTBEATS_PER_MACHINE {
                    println!("  {}: {reported} heard of, {stored} in the store", machine.id);
                }
            }
            panic!("{} are missing", dead * HEARTBEATS_PER_MACHINE - reported.len());
        }
        sleep(Duration::from_millis(50)).await;
    }
    let lost = std::mem::take(&mut *lost.lock().expect("a lock"));
    let last: BTreeMap<&MachineId, Instant> =
        all.iter().map(|machine| (&machine.id, *machine.refreshed.lock().expect("a lock"))).collect();
    let times = lost.iter().map(|((id, _), reported)| reported.duration_since(last[id]));
    let (first, latest) = (times.clone().min().expect("some"), times.max().expect("some"));
    println!("  {dead} machines lost: detected {first:.2?} to {latest:.2?} after their last refresh");
    assert!(first >= TTL, "{first:?}");
    assert_in_time!(latest <= TTL + MAX_DETECTION_DELAY, "{latest:?}");
    listening.abort();
    beating.abort_all();
}

/// Returns the test duration, which `MUSTER_TEST_SECONDS` overrides.
fn test_duration(default_seconds: u64) -> Duration {
    let configured = std::env::var("MUSTER_TEST_SECONDS").ok().and_then(|text| text.parse().ok());
    Duration::from_secs(configured.unwrap_or(default_seconds))
}

#[tokio::test(flavor = "multi_thread")]
async fn only_stopped_heartbeats_are_reported_lost_and_on_time() {
    run_scenario(50, Duration::from_secs(12), 5).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes 11 minutes; tests/run --long runs it"]
async fn long_ten_thousand_beats_cost_a_refresh_for_each_machine() {
    run_scenario(1000, test_duration(600), 100).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn empty_heartbeat_directories_are_removed() {
    let cluster = Cluster::start(1, &[]);
    let client = client(&[cluster.nodes[0].url()]);
    let put = async |key: &str, ttl: Option<u64>| {
        let options = PutOptions { value: Some("{}".into()), ttl, ..PutOptions::default() };
        client.put(key, &options).await.expect("a key");
    };
    for number in 0..20 {
        put(&format!("{}/once{number}/m1", model::HEARTBEATS_DIR), Some(1)).await;
    }
    put(&format!("{}/stays/m1", model::HEARTBEATS_DIR), None).await;
    put("/somebody/else/here", Some(1)).await;
    let names = async |directory: &str| -> Vec<String> {
        let found =
            client.get(directory, &GetOptions::linearizable()).await.expect("access the directory").node;
        found.nodes.into_iter().map(|node| node.key).collect()
    };
    let until = Instant::now() + Duration::from_secs(30);
    let stays = [format!("{}/stays", model::HEARTBEATS_DIR)];
    while names(model::HEARTBEATS_DIR).await != stays {
        assert!(Instant::now() < until, "{:?}", names(model::HEARTBEATS_DIR).await);
        sleep(Duration::from_millis(200)).await;
    }
    assert_eq!(names("/somebody").await, ["/somebody/else"], "what is not Muster's is left alone");
}
