//! Lock sessions under store outages, deleted tickets and timeouts.

use std::process::Command;
use std::time::{Duration, Instant};

use tokio::time::{sleep, timeout};

use muster_client::{Client, DeleteOptions};
use muster_config::{ClientFragment, ClientSettings};
use muster_lock::queue::LockTicket;
use muster_lock::{LockLossReason, LockSession, LockSessionError, keep_alive, read_queue};
use muster_model as model;
use muster_model::RecordTime;

use crate::common;
use common::TIMEOUT;
use common::store::Cluster;

fn client(cluster: &Cluster) -> Client {
    let fragment =
        ClientFragment { endpoints: Some(vec![cluster.nodes[0].url()]), ..ClientFragment::default() };
    Client::new(&ClientSettings::try_from(fragment).expect("valid settings")).expect("a client")
}

async fn enqueue(cluster: &Cluster, name: &str, ttl: u64) -> LockSession {
    let ticket = LockTicket {
        machine: None,
        hostname: name.into(),
        pid: 1,
        since: RecordTime::new("2026-01-31T12:00:00Z".parse().expect("a time")),
        slots: 1,
        value: None,
        nonce: name.into(),
    };
    LockSession::enqueue(client(cluster), "job", ticket, ttl).await.expect("a place in the queue")
}

async fn ticket_count(cluster: &Cluster) -> usize {
    read_queue(&client(cluster), &model::lock_dir("job")).await.expect("the queue").0.len()
}

#[tokio::test(flavor = "multi_thread")]
async fn lock_waiter_survives_outage_longer_than_its_ttl() {
    let mut cluster = Cluster::start(1, &[]);
    let mut first = enqueue(&cluster, "first", 2).await;
    first.acquire(None, |_| {}).await.expect("a free lock");
    let mut second = enqueue(&cluster, "second", 2).await;
    let outage = async {
        let keep_alive = tokio::spawn(async move { keep_alive(&mut first, || {}).await });
        sleep(Duration::from_millis(500)).await;
        cluster.nodes[0].kill();
        let loss = timeout(TIMEOUT, keep_alive).await.expect("keep_alive returns in time").expect("no panic");
        assert_eq!(loss, LockLossReason::MayExpire);
        sleep(Duration::from_secs(3)).await;
        cluster.nodes[0].start();
    };
    let (acquired, ()) = tokio::join!(timeout(TIMEOUT, second.acquire(None, |_| {})), outage);
    acquired.expect("acquire returns in time").expect("the lock");
    assert_eq!(ticket_count(&cluster).await, 1);
    second.release().await.expect("receive a response");
    assert_eq!(ticket_count(&cluster).await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn deleted_ticket_is_detected_immediately() {
    let cluster = Cluster::start(1, &[]);
    // No refresh is due before the timeout, so only the watch can detect the deletion.
    let mut session = enqueue(&cluster, "only", 6000).await;
    session.acquire(None, |_| {}).await.expect("a free lock");
    let keep_alive = tokio::spawn(async move { keep_alive(&mut session, || {}).await });
    sleep(Duration::from_millis(500)).await;
    let began = Instant::now();
    let all = DeleteOptions { recursive: true, ..DeleteOptions::default() };
    client(&cluster).delete(model::LOCKS_DIR, &all).await.expect("it is there");
    let loss = timeout(TIMEOUT, keep_alive).await.expect("keep_alive returns in time").expect("no panic");
    assert_eq!(loss, LockLossReason::Lost);
    assert_in_time!(began.elapsed() < Duration::from_secs(5), "{:?}", began.elapsed());
}

#[tokio::test(flavor = "multi_thread")]
async fn zero_wait_acquires_free_lock_and_leaves_no_ticket() {
    let cluster = Cluster::start(1, &[]);
    let url = cluster.nodes[0].url();
    let run = |wait: &str| {
        let args = ["--endpoints", &url, "lock", "job", "--unguarded", "--wait", wait, "--", "true"];
        let output = Command::new(env!("CARGO_BIN_EXE_muster")).args(args).output().expect("it runs");
        (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
    };
    for _ in 0..5 {
        assert_eq!(run("0s"), (Some(0), String::new()));
    }
    let mut holder = enqueue(&cluster, "holder", 60).await;
    holder.acquire(Some(Instant::now().into()), |_| {}).await.expect("a free lock");
    for wait in ["0s", "1ms", "300ms"] {
        let (code, stderr) = run(wait);
        assert!(code == Some(75) && stderr.contains("timed out waiting for the lock"), "{wait}: {stderr}");
        assert_eq!(ticket_count(&cluster).await, 1, "{wait}");
    }
    let mut other = enqueue(&cluster, "other", 60).await;
    let late = other.acquire(Some(Instant::now().into()), |_| {}).await;
    std::assert_matches!(late, Err(LockSessionError::Timeout));
}
