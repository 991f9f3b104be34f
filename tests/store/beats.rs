//! Heartbeats of many machines, ten services on each: what they cost the store, that none is lost that beats, and that each is that does not.

use crate::common;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use common::store::Cluster;
use muster::client::{Client, GetOptions, PutOptions};
use muster::config::{ClientFragment, ClientSettings};
use muster::heartbeat::tracker::HeartbeatEvent;
use muster::heartbeat::watch::watch;
use muster::ids::MachineId;
use muster::model;
use tokio::task::JoinSet;
use tokio::time::sleep;

const BEATS: usize = 10;
const TTL: Duration = Duration::from_secs(10);
/// How long a machine's directory lives until its first refresh.
const REGISTERING: Duration = Duration::from_secs(600);
/// From the expiry of a key until a watcher has heard of it.
const NOTICE: Duration = Duration::from_secs(1);
/// How many connect to the store, for all machines together.
const CLIENTS: usize = 32;
/// Where Debian puts libfaketime.
const FAKETIME: &str = "/usr/lib/x86_64-linux-gnu/faketime/libfaketime.so.1";

/// A machine's agent, as far as the store sees it.
struct Machine {
    id: MachineId,
    client: Client,
    /// When the last refresh was sent that the store has answered.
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
        // Nobody refreshes it yet, and it takes its time to register thousands.
        let make = PutOptions { dir: true, ttl: Some(REGISTERING.as_secs()), ..PutOptions::default() };
        self.client.put(&dir, &make).await.expect("a directory");
        for beat in 0..BEATS {
            let value = r#"{"since":"2026-01-31T12:00:00Z","ttl":10,"source":"agent"}"#;
            let put = PutOptions { value: Some(value.into()), ..PutOptions::default() };
            let key = model::heartbeat_record::machine_heartbeat_key(
                &self.id,
                &format!("web@{beat}.service").parse().expect("a name"),
            );
            self.client.put(&key, &put).await.expect("a beat");
        }
    }

    /// One refresh for all of its beats, every third of their time. What fails is tried again soon.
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

/// Three nodes whose clocks jump when the file says so, if there is libfaketime.
fn cluster(clock: &Path) -> Cluster {
    std::fs::write(clock, "+0").expect("the clock");
    let mut cluster = Cluster::prepare(3, &[]);
    for node in &mut cluster.nodes {
        if Path::new(FAKETIME).exists() {
            let set = [
                ("LD_PRELOAD", FAKETIME.to_string()),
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
    Client::new(&ClientSettings::try_from(fragment).expect("good settings")).expect("a client")
}

/// Who was lost, and when a watcher heard of it.
type Lost = Arc<Mutex<BTreeMap<(MachineId, String), Instant>>>;

async fn listen(client: Client, lost: Lost) {
    let tell = |change: muster::heartbeat::tracker::HeartbeatChange| {
        if change.event == HeartbeatEvent::Lost {
            let who = (change.machine, change.name.to_string());
            lost.lock().expect("a lock").insert(who, Instant::now());
        }
        async { Ok::<(), Infallible>(()) }
    };
    let Err(never) = watch(&client, None, tell, |trouble| println!("  the watcher: {trouble}")).await;
    match never {}
}

/// So many machines beat for a while, during which the leader ends twice and the clocks jump. Then some of them die.
async fn site(machines: usize, lasts: Duration, dead: usize) {
    let folder = tempfile::tempdir().expect("a folder");
    let clock: PathBuf = folder.path().join("clock");
    let mut cluster = cluster(&clock);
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
    let lost = Lost::default();
    let listening = tokio::spawn(listen(client(&urls), lost.clone()));

    let look = async |cluster: &Cluster| {
        let answer = clients[0].get(model::MACHINES, &GetOptions::linearizable()).await.expect("an answer");
        let worked: Duration = cluster.nodes.iter().map(|node| node.cpu_time()).sum();
        (Instant::now(), answer.index, refreshes.load(Ordering::Relaxed), worked)
    };
    let before = look(&cluster).await;
    sleep(lasts / 3).await;
    let after = look(&cluster).await;
    let seconds = after.0.duration_since(before.0).as_secs_f64();
    let rate = |from: u64, to: u64| (to - from) as f64 / seconds;
    println!(
        "  {machines} machines, {} heartbeats: {:.0} writes a second",
        machines * BEATS,
        rate(before.1, after.1)
    );
    println!("  three nodes: {:.0} % of one processor", 100.0 * (after.3 - before.3).as_secs_f64() / seconds);
    // One refresh for each machine every third of the TTL, and one at either end of the time.
    let most = machines as f64 * (seconds / (TTL.as_secs_f64() / 3.0) + 1.0);
    assert!((after.2 - before.2) as f64 <= most, "{} refreshes in {seconds:.1} s", after.2 - before.2);

    for jump in ["+1h", "-1h"] {
        let leader = cluster.leader();
        cluster.nodes[leader].kill();
        std::fs::write(&clock, jump).expect("the clock");
        sleep(lasts / 6).await;
        cluster.nodes[leader].start();
        sleep(lasts / 6).await;
    }
    let early: BTreeSet<_> = lost.lock().expect("a lock").keys().cloned().collect();
    assert!(early.is_empty(), "{} were lost although they beat, such as {:?}", early.len(), early.first());

    all.iter().take(dead).for_each(|machine| machine.is_dead.store(true, Ordering::Relaxed));
    let began = Instant::now();
    while lost.lock().expect("a lock").len() < dead * BEATS {
        if began.elapsed() >= 3 * TTL {
            let left = clients[0].read_tree(model::MACHINES).await.expect("an answer").files;
            let heard = lost.lock().expect("a lock").clone();
            for machine in &all[..dead] {
                let heard = heard.keys().filter(|(id, _)| *id == machine.id).count();
                let there = left.keys().filter(|key| key.contains(machine.id.as_str())).count();
                if heard < BEATS {
                    println!("  {}: {heard} heard of, {there} in the store", machine.id);
                }
            }
            panic!("{} are missing", dead * BEATS - heard.len());
        }
        sleep(Duration::from_millis(50)).await;
    }
    let lost = std::mem::take(&mut *lost.lock().expect("a lock"));
    let last: BTreeMap<&MachineId, Instant> =
        all.iter().map(|machine| (&machine.id, *machine.refreshed.lock().expect("a lock"))).collect();
    let times = lost.iter().map(|((id, _), heard)| heard.duration_since(last[id]));
    let (first, latest) = (times.clone().min().expect("some"), times.max().expect("some"));
    println!("  {dead} machines lost: heard of {first:.2?} to {latest:.2?} after their last refresh");
    assert!(first >= TTL && latest <= TTL + NOTICE, "{first:?} {latest:?}");
    listening.abort();
    beating.abort_all();
}

/// How long it beats; the environment may say otherwise.
fn seconds(usual: u64) -> Duration {
    let said = std::env::var("MUSTER_TEST_SECONDS").ok().and_then(|text| text.parse().ok());
    Duration::from_secs(said.unwrap_or(usual))
}

#[tokio::test(flavor = "multi_thread")]
async fn who_beats_is_never_lost_and_who_does_not_is_in_time() {
    site(50, Duration::from_secs(12), 5).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes 11 min: cargo nextest run --profile long --test store ten_thousand_beats --run-ignored all"]
async fn ten_thousand_beats_cost_a_refresh_for_each_machine() {
    site(1000, seconds(600), 100).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn names_that_nobody_beats_for_any_more_leave_no_folder_behind() {
    let cluster = Cluster::start(1, &[]);
    let client = client(&[cluster.nodes[0].url()]);
    let put = async |key: &str, ttl: Option<u64>| {
        let options = PutOptions { value: Some("{}".into()), ttl, ..PutOptions::default() };
        client.put(key, &options).await.expect("a key");
    };
    for number in 0..20 {
        put(&format!("{}/once{number}/m1", model::HEARTBEATS), Some(1)).await;
    }
    put(&format!("{}/stays/m1", model::HEARTBEATS), None).await;
    put("/somebody/else/here", Some(1)).await;
    let names = async |folder: &str| -> Vec<String> {
        let found = client.get(folder, &GetOptions::linearizable()).await.expect("a folder").node;
        found.nodes.into_iter().map(|node| node.key).collect()
    };
    let until = Instant::now() + Duration::from_secs(30);
    let stays = [format!("{}/stays", model::HEARTBEATS)];
    while names(model::HEARTBEATS).await != stays {
        assert!(Instant::now() < until, "{:?}", names(model::HEARTBEATS).await);
        sleep(Duration::from_millis(200)).await;
    }
    assert_eq!(names("/somebody").await, ["/somebody/else"], "what is not Muster's is left alone");
}
