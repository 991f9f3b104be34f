//! Heartbeats against a real etcd.

use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use muster_client::{Client, GetOptions, KeyWatch};
use muster_config::{ClientFragment, ClientSettings};
use muster_heartbeat::list::list_heartbeats;
use muster_heartbeat::sender::{HeartbeatOutcome, HeartbeatSender};
use muster_heartbeat::tracker::{HeartbeatChange, HeartbeatEvent};
use muster_heartbeat::watch::watch;
use muster_model::HEARTBEATS_DIR;
use muster_model::records::heartbeat::{HeartbeatName, HeartbeatRecord, HeartbeatSource};

use crate::common;
use common::TIMEOUT;
use common::etcd::Etcd;

fn client(etcd: &Etcd) -> Client {
    let fragment = ClientFragment { endpoints: Some(vec![etcd.url()]), ..ClientFragment::default() };
    Client::new(&ClientSettings::try_from(fragment).expect("valid settings")).expect("a client")
}

fn heartbeat_sender(client: &Client, ttl: u64) -> HeartbeatSender {
    let machine = "m1".parse().expect("an id");
    HeartbeatSender::new(client.clone(), &name("web"), &machine, ttl, HeartbeatSource::Beat)
}

fn name(text: &str) -> HeartbeatName {
    text.parse().expect("a name")
}

async fn next_action(events: &mut KeyWatch) -> String {
    let event = tokio::time::timeout(TIMEOUT, events.next()).await.expect("an event in time");
    event.expect("an event").action
}

async fn beat_value(client: &Client) -> HeartbeatRecord {
    let response =
        client.get("/muster/heartbeats/web/m1", &GetOptions::linearizable()).await.expect("the key");
    serde_json::from_str(response.node.value.as_deref().expect("a value")).expect("a beat")
}

/// Spawns a heartbeat watcher that forwards its events to a channel.
fn spawn_watcher(client: &Client) -> (mpsc::UnboundedReceiver<HeartbeatEvent>, JoinHandle<()>) {
    let (sender, receiver) = mpsc::unbounded_channel();
    let client = client.clone();
    let task = tokio::spawn(async move {
        let forward = |change: HeartbeatChange| {
            // Whether the watch began before a first beat is a matter of chance.
            if change.event != HeartbeatEvent::Alive {
                sender.send(change.event).expect("the test listens");
            }
            std::future::ready(Ok::<_, !>(()))
        };
        match watch(&client, None, async |_| Ok(()), forward, |error| eprintln!("{error}")).await {
            Ok(never) | Err(never) => never,
        }
    });
    (receiver, task)
}

async fn next_event(events: &mut mpsc::UnboundedReceiver<HeartbeatEvent>) -> HeartbeatEvent {
    tokio::time::timeout(TIMEOUT, events.recv())
        .await
        .expect("an event before the timeout")
        .expect("the watcher lives")
}

#[tokio::test]
async fn heartbeat_expires_within_one_second_after_ttl() {
    let Some(etcd) = Etcd::start() else { return };
    let client = client(&etcd);
    let sender = heartbeat_sender(&client, 5);
    assert_eq!(sender.beat().await.expect("the first beat"), HeartbeatOutcome::Created);
    let mut events = client.watch(HEARTBEATS_DIR, true, None);
    tokio::time::sleep(Duration::from_secs(1)).await;
    let before = Instant::now();
    assert_eq!(sender.beat().await.expect("the last beat"), HeartbeatOutcome::Refreshed);
    let after = Instant::now();
    assert_eq!(next_action(&mut events).await, "expire");
    assert!(before.elapsed() >= Duration::from_secs(5), "after {:?}", before.elapsed());
    assert_in_time!(after.elapsed() <= Duration::from_secs(6), "after {:?}", after.elapsed());
}

#[tokio::test]
async fn refresh_keeps_value_and_notifies_no_watcher() {
    let Some(etcd) = Etcd::start() else { return };
    let client = client(&etcd);
    let first = heartbeat_sender(&client, 20).with_pid(Some(7));
    first.beat().await.expect("the first beat");
    let since = beat_value(&client).await;
    let index = list_heartbeats(&client, None).await.expect("a list").index;
    for _ in 0..3 {
        first.beat().await.expect("a beat");
    }
    // A TTL change produces an event, because the value contains the TTL.
    heartbeat_sender(&client, 30).beat().await.expect("a beat with another TTL");
    let mut events = client.watch(HEARTBEATS_DIR, true, Some(index));
    assert_eq!(next_action(&mut events).await, "compareAndSwap");
    assert_eq!((since.ttl, since.pid), (20, Some(7)));
    let now = beat_value(&client).await;
    assert_eq!((now.ttl, now.pid, now.source), (30, None, HeartbeatSource::Beat));
    let lines = list_heartbeats(&client, Some("web")).await.expect("a list").heartbeats;
    assert_eq!((lines.len(), lines[0].state), (1, "alive"));
    assert!(lines[0].remaining_ttl.is_some_and(|left| (28..=30).contains(&left)));
}

#[tokio::test]
async fn watcher_reports_lost_back_and_stopped() {
    let Some(etcd) = Etcd::start() else { return };
    let client = client(&etcd);
    let sender = heartbeat_sender(&client, 1);
    sender.beat().await.expect("a beat");
    let (mut events, watcher) = spawn_watcher(&client);
    assert_eq!(next_event(&mut events).await, HeartbeatEvent::Lost);
    // This heartbeat must not expire before it is stopped.
    let sender = heartbeat_sender(&client, 600);
    sender.beat().await.expect("a beat");
    assert_eq!(next_event(&mut events).await, HeartbeatEvent::Back);
    sender.stop().await.expect("completion");
    assert_eq!(next_event(&mut events).await, HeartbeatEvent::Stopped);
    sender.stop().await.expect("a repeated end");
    watcher.abort();
}

#[tokio::test]
async fn watcher_resyncs_after_store_is_recreated() {
    let Some(mut etcd) = Etcd::start() else { return };
    let client = client(&etcd);
    let long_lived = heartbeat_sender(&client, 600);
    long_lived.beat().await.expect("a beat");
    let (mut events, watcher) = spawn_watcher(&client);
    // The loss of this second heartbeat proves that the watcher has loaded the first.
    let other = HeartbeatSender::new(
        client.clone(),
        &name("other"),
        &"m1".parse().expect("an id"),
        1,
        HeartbeatSource::Beat,
    );
    other.beat().await.expect("a beat");
    assert_eq!(next_event(&mut events).await, HeartbeatEvent::Lost);
    etcd.kill();
    etcd.restart_empty();
    assert_eq!(next_event(&mut events).await, HeartbeatEvent::Lost);
    long_lived.beat().await.expect("a beat");
    assert_eq!(next_event(&mut events).await, HeartbeatEvent::Back);
    watcher.abort();
}

fn muster(etcd: &Etcd, arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_muster"))
        .args(["--endpoints", &etcd.url(), "heartbeat"])
        .args(arguments)
        .stdin(Stdio::null())
        .output()
        .expect("muster runs")
}

#[tokio::test]
async fn heartbeat_is_removed_on_success_and_left_to_expire_on_failure() {
    let Some(etcd) = Etcd::start() else { return };
    let client = client(&etcd);
    let beats = async || list_heartbeats(&client, None).await.expect("a list").heartbeats;

    // The command itself waits for its own heartbeat.
    let alive = format!(
        "until curl -sf {}/v2/keys/muster/heartbeats/sh/m1 > /dev/null; do sleep 0.05; done; exit",
        etcd.url()
    );
    let run = |status: &str| {
        let script = format!("{alive} {status}");
        muster(&etcd, &["--ttl", "60s", "--machine", "m1", "--", "sh", "-c", &script]).status.code()
    };
    assert_eq!(run("0"), Some(0));
    assert_eq!(beats().await, []);
    assert_eq!(run("3"), Some(3));
    let is_expiring = async || beats().await.iter().all(|beat| beat.remaining_ttl <= Some(1));
    assert!(is_expiring().await);
    assert_eq!(
        muster(&etcd, &["--ttl", "25h", "--machine", "m1", "--", "/bin/false"]).status.code(),
        Some(1)
    );
    assert!(is_expiring().await);
    assert_eq!(run("0"), Some(0));
    assert_eq!(muster(&etcd, &["--machine", "m1", "--", "/no/such/program"]).status.code(), Some(127));
}

#[tokio::test]
async fn beat_command_creates_heartbeat() {
    let Some(etcd) = Etcd::start() else { return };
    let beat = ["beat", "worker", "--ttl", "60s", "--machine", "m1"];
    assert!(muster(&etcd, &beat).status.success());
    assert!(muster(&etcd, &beat).status.success());
    let ls = muster(&etcd, &["ls"]);
    let text = String::from_utf8(ls.stdout).expect("text");
    assert!(text.lines().any(|line| line.starts_with("worker  m1") && line.contains("alive")), "{text}");
    for (command, status) in [
        ("beat worker --ttl 1h --machine m2", 0),
        ("rm worker --machine m1", 0),
        ("ls worker", 0),
        ("rm worker", 0),
        ("ls worker", 1),
        ("ls worker -o env", 0),
        ("rm worker", 1),
    ] {
        assert_eq!(
            muster(&etcd, &Vec::from_iter(command.split(' '))).status.code(),
            Some(status),
            "{command}"
        );
    }
    let wrong = muster(&etcd, &["beat", "worker", "--ttl", "1500ms"]);
    assert_eq!(wrong.status.code(), Some(64));
}
