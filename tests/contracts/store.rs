//! What a client sees of the store. The same cases run on the simulation's model and on a real store.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use muster_client::{Client, DeleteOptions, GetOptions, KeyWatch, PutOptions, WatchEvent, WriteOp};

const TIMEOUT: Duration = Duration::from_secs(120);
/// Time for which a case waits for something that must not happen.
const SILENCE: Duration = Duration::from_millis(500);

/// A store of three voters.
pub trait Members {
    /// Returns a client that uses only this member.
    fn client(&self, member: usize) -> Client;
    fn leader(&self) -> usize;
    fn set_hung(&self, member: usize, is_hung: bool);
}

/// Runs the cases that hold for etcd too.
pub async fn run_without_faults(client: &Client) {
    conditional_writes_and_deletes_work(client).await;
    special_characters_round_trip(client).await;
    directories_are_listed_and_ordered_keys_sort_by_creation(client).await;
    a_refresh_keeps_the_value_and_moves_the_expiry(client).await;
    watch_delivers_each_change_once_in_order(client).await;
    watch_is_cancel_safe(client).await;
    the_writes_of_a_batch_are_independent(client).await;
    a_directory_expires_with_its_keys(client).await;
}

pub async fn run_with_faults(members: &impl Members) {
    assert_eq!(members.client(0).voters().await.expect("the voters").len(), 3);
    a_hung_member_keeps_its_watches_open_and_silent(members).await;
    a_write_outlives_its_client(members).await;
    time_stands_still_without_a_leader(members).await;
}

pub fn value(text: &str) -> PutOptions {
    PutOptions { value: Some(text.into()), ..PutOptions::default() }
}

pub async fn next_event(watch: &mut KeyWatch) -> WatchEvent {
    tokio::time::timeout(TIMEOUT, watch.next()).await.expect("an event in time").expect("an event")
}

async fn conditional_writes_and_deletes_work(client: &Client) {
    let quorum = GetOptions::linearizable();

    let created = client.put("/a/b", &value("one")).await.expect("a new key");
    assert_eq!(
        (created.action.as_str(), created.node.value.as_deref(), created.prev_node),
        ("set", Some("one"), None)
    );
    assert!(created.index >= 1 && created.raft_index >= created.index && created.raft_term >= 1);

    let read = client.get("a/b", &quorum).await.expect("the key");
    assert_eq!((read.node.key.as_str(), read.node.modified_index), ("/a/b", created.node.modified_index));

    let missing = client.get("/a/none", &quorum).await.expect_err("no such key");
    assert!(
        missing.is_not_found()
            && missing.etcd_error().is_some_and(|api| api.cause == "/a/none" && api.index > 0)
    );

    let again = PutOptions { prev_exist: Some(false), ..value("two") };
    assert!(client.put("/a/b", &again).await.expect_err("it exists").is_already_exists());

    let swap = PutOptions { prev_index: Some(created.node.modified_index), ..value("two") };
    let swapped = client.put("/a/b", &swap).await.expect("the index holds");
    assert_eq!(swapped.prev_node.and_then(|node| node.value).as_deref(), Some("one"));
    assert!(client.put("/a/b", &swap).await.expect_err("the index moved").is_compare_failed());
    let by_value = PutOptions { prev_value: Some("two".into()), ..value("three") };
    assert_eq!(client.put("/a/b", &by_value).await.expect("the value holds").action, "compareAndSwap");

    let wrong = DeleteOptions { prev_value: Some("x".into()), ..DeleteOptions::default() };
    assert!(client.delete("/a/b", &wrong).await.expect_err("another value").is_compare_failed());
    let dir_left = client.delete("/a", &DeleteOptions { dir: true, ..DeleteOptions::default() }).await;
    assert_eq!(dir_left.expect_err("not empty").etcd_error().map(|api| api.code), Some(108));
    let gone = client.delete("/a", &DeleteOptions { recursive: true, ..DeleteOptions::default() }).await;
    assert_eq!(gone.expect("the tree is gone").action, "delete");
}

async fn special_characters_round_trip(client: &Client) {
    for key in [
        "/sp ace",
        "/a?b=c&d#e",
        "/100%41",
        "/gr\u{fc}n/\u{1F980}",
        "/new\nline",
        "/plus+;:@=",
        "/unit@1.service",
    ] {
        let text = format!("{key} & = + % ; \u{e4}\u{1F980}\r\n\t\"\\\u{2028}</b>");
        client.put(key, &value(&text)).await.unwrap_or_else(|error| panic!("{key}: {error}"));
        let read =
            client.get(key, &GetOptions::default()).await.unwrap_or_else(|error| panic!("{key}: {error}"));
        assert_eq!((read.node.key.as_str(), read.node.value), (key, Some(text)));
    }
}

async fn directories_are_listed_and_ordered_keys_sort_by_creation(client: &Client) {
    client.put("/d/sub", &PutOptions { dir: true, ..PutOptions::default() }).await.expect("a directory");
    let first = client.post("/d/queue", "first", None).await.expect("a job");
    let second = client.post("/d/queue", "second", Some(100)).await.expect("a job");
    assert!(first.node.key < second.node.key && first.action == "create");
    assert_eq!(second.node.ttl, Some(100));

    let all = GetOptions { recursive: true, sorted: true, ..GetOptions::linearizable() };
    let tree = client.get("/d", &all).await.expect("the tree").node;
    assert!(tree.dir && tree.value.is_none());
    assert_eq!(tree.nodes.iter().map(|node| node.key.as_str()).collect::<Vec<_>>(), ["/d/queue", "/d/sub"]);
    let jobs: Vec<_> = tree.nodes[0].nodes.iter().filter_map(|node| node.value.as_deref()).collect();
    assert_eq!(jobs, ["first", "second"]);
    let flat = client.get("/d", &GetOptions::default()).await.expect("the directory").node;
    assert!(flat.nodes.iter().all(|node| node.dir && node.nodes.is_empty()));
}

async fn a_refresh_keeps_the_value_and_moves_the_expiry(client: &Client) {
    client.put("/beat", &PutOptions { ttl: Some(5), ..value("alive") }).await.expect("a key that expires");
    let refresh =
        PutOptions { refresh: true, ttl: Some(500), prev_exist: Some(true), ..PutOptions::default() };
    let refreshed = client.put("/beat", &refresh).await.expect("a refresh");
    assert_eq!((refreshed.node.value.as_deref(), refreshed.node.ttl), (Some("alive"), Some(500)));
    assert!(refreshed.node.expiration.is_some());
    assert!(client.put("/none", &refresh).await.expect_err("nothing to refresh").is_not_found());
}

async fn watch_delivers_each_change_once_in_order(client: &Client) {
    let start = client.put("/w/zero", &value("0")).await.expect("a key").index;
    for n in 1..=20 {
        client.put(&format!("/w/{n}"), &value(&n.to_string())).await.expect("a key");
        client.put("/elsewhere", &value("x")).await.expect("a key");
    }
    let mut watch = client.watch("/w", true, Some(start));
    assert_eq!(watch.index(), Some(start));
    for n in 1..=20 {
        let event = next_event(&mut watch).await;
        assert_eq!(event.node.value, Some(n.to_string()));
        assert_eq!(watch.index(), Some(event.node.modified_index));
    }
    client.delete("/w/3", &DeleteOptions::default()).await.expect("removed");
    let event = next_event(&mut watch).await;
    assert_eq!((event.action.as_str(), event.node.key.as_str()), ("delete", "/w/3"));
    assert_eq!(event.prev_node.and_then(|node| node.value).as_deref(), Some("3"));
}

async fn watch_is_cancel_safe(client: &Client) {
    client.put("/c", &value("old")).await.expect("a key");
    let mut watch = client.watch("/c", false, None);
    assert_eq!(watch.index(), None);
    // Cancel the pending call several times, as `select!` would.
    for _ in 0..3 {
        assert!(tokio::time::timeout(Duration::from_millis(200), watch.next()).await.is_err());
    }
    client.put("/c", &value("new")).await.expect("a key");
    assert_eq!(next_event(&mut watch).await.node.value.as_deref(), Some("new"));
}

async fn the_writes_of_a_batch_are_independent(client: &Client) {
    let writes = [
        WriteOp::Delete("/b/none".into(), DeleteOptions::default()),
        WriteOp::Put("/b/new".into(), value("1")),
    ];
    let results = client.write_all(&writes).await;
    assert!(results[0].as_ref().is_err_and(|error| error.is_not_found()));
    let stored = client.get("/b/new", &GetOptions::linearizable()).await.expect("the key").node;
    assert_eq!(results[1].as_ref().expect("the write").node, stored);
}

async fn a_directory_expires_with_its_keys(client: &Client) {
    let written = client.put("/e/key", &value("1")).await.expect("a key").index;
    let mut watch = client.watch("/e", true, Some(written));
    let (began, ttl) = (
        Instant::now(),
        PutOptions { dir: true, ttl: Some(2), prev_exist: Some(true), ..PutOptions::default() },
    );
    client.put("/e", &ttl).await.expect("a TTL");
    assert_eq!(
        [next_event(&mut watch).await.action, next_event(&mut watch).await.action],
        ["update", "expire"]
    );
    assert!(began.elapsed() >= Duration::from_secs(1));
    assert!(!client.read_tree("/e").await.expect("a listing").exists);
}

/// Writes a key, and retries during an election.
async fn put_patiently(client: &Client, key: &str, options: &PutOptions) {
    timeout(TIMEOUT, async {
        while client.put(key, options).await.is_err() {
            sleep(SILENCE).await
        }
    })
    .await
    .expect("a leader");
}

async fn a_hung_member_keeps_its_watches_open_and_silent(members: &impl Members) {
    let (leader, follower) = (members.leader(), (members.leader() + 1) % 3);
    let mut watch = members.client(follower).watch("/silent", false, None);
    watch.start().await.expect("the watch opens");
    members.set_hung(follower, true);
    sleep(SILENCE).await;
    put_patiently(&members.client(leader), "/silent", &value("1")).await;
    assert!(timeout(SILENCE, watch.next()).await.is_err());
    members.set_hung(follower, false);
    assert_eq!(next_event(&mut watch).await.node.key, "/silent");
}

/// The store may also drop such a write, so the case is repeated until one takes effect.
async fn a_write_outlives_its_client(members: &impl Members) {
    for attempt in 0..10 {
        let (leader, key) = (members.leader(), format!("/late/{attempt}"));
        let client = members.client((leader + 1) % 3);
        let hang_others =
            |is_hung| [leader, (leader + 2) % 3].map(|member| members.set_hung(member, is_hung));
        hang_others(true);
        let has_left = timeout(SILENCE, client.put(&key, &value("1"))).await.is_err();
        hang_others(false);
        put_patiently(&client, "/after", &value("1")).await;
        if has_left && client.get(&key, &GetOptions::linearizable()).await.is_ok() {
            return;
        }
    }
    panic!("no abandoned write took effect");
}

async fn time_stands_still_without_a_leader(members: &impl Members) {
    let (client, began, outage) = (members.client(0), Instant::now(), Duration::from_secs(6));
    put_patiently(&client, "/ttl", &PutOptions { ttl: Some(1000), ..value("1") }).await;
    (0..3).for_each(|member| members.set_hung(member, true));
    sleep(outage).await;
    (0..3).for_each(|member| members.set_hung(member, false));
    put_patiently(&client, "/after", &value("2")).await;
    let left =
        client.get("/ttl", &GetOptions::linearizable()).await.expect("the key").node.ttl.expect("a TTL");
    assert!(
        Duration::from_secs(1000 - left.unsigned_abs()) + outage / 2 < began.elapsed(),
        "{left} s are left"
    );
}
