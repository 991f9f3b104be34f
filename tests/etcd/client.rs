//! Tests every client method against a real etcd, including watches across a server crash.

use crate::common;

use std::time::Duration;

use common::TIMEOUT;
use common::etcd::Etcd;
use muster::client::{Client, ClientError, DeleteOptions, GetOptions, KeyWatch, PutOptions, WatchEvent};
use muster::config::{ClientFragment, ClientSettings, HumanDuration};

fn client(endpoints: &[&str]) -> Client {
    let fragment = ClientFragment {
        endpoints: Some(endpoints.iter().map(|url| url.to_string()).collect()),
        request_timeout: Some(HumanDuration(Duration::from_secs(5))),
        ..ClientFragment::default()
    };
    Client::new(&ClientSettings::try_from(fragment).expect("valid settings")).expect("a client")
}

fn value(text: &str) -> PutOptions {
    PutOptions { value: Some(text.into()), ..PutOptions::default() }
}

async fn next_event(watch: &mut KeyWatch) -> WatchEvent {
    tokio::time::timeout(TIMEOUT, watch.next()).await.expect("an event in time").expect("an event")
}

#[tokio::test]
async fn conditional_writes_and_deletes_work() {
    let Some(etcd) = Etcd::start() else { return };
    let client = client(&[&etcd.url()]);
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

#[tokio::test]
async fn special_characters_round_trip() {
    let Some(etcd) = Etcd::start() else { return };
    let client = client(&[&etcd.url()]);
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

#[tokio::test]
async fn directories_are_listed_and_ordered_keys_sort_by_creation() {
    let Some(etcd) = Etcd::start() else { return };
    let client = client(&[&etcd.url()]);
    client.put("/d/sub", &PutOptions { dir: true, ..PutOptions::default() }).await.expect("a directory");
    let first = client.post("/d/queue", "first", None).await.expect("a job");
    let second = client.post("/d/queue", "second", Some(100)).await.expect("a job");
    assert!(first.node.key < second.node.key && first.action == "create");
    assert_eq!(second.node.ttl, Some(100));

    let all = GetOptions { recursive: true, sorted: true, quorum: Some(true) };
    let tree = client.get("/d", &all).await.expect("the tree").node;
    assert!(tree.dir && tree.value.is_none());
    assert_eq!(tree.nodes.iter().map(|node| node.key.as_str()).collect::<Vec<_>>(), ["/d/queue", "/d/sub"]);
    let jobs: Vec<_> = tree.nodes[0].nodes.iter().filter_map(|node| node.value.as_deref()).collect();
    assert_eq!(jobs, ["first", "second"]);
    let flat = client.get("/d", &GetOptions::default()).await.expect("the directory").node;
    assert!(flat.nodes.iter().all(|node| node.dir && node.nodes.is_empty()));
}

#[tokio::test]
async fn a_refresh_keeps_the_value_and_moves_the_expiry() {
    let Some(etcd) = Etcd::start() else { return };
    let client = client(&[&etcd.url()]);
    client.put("/beat", &PutOptions { ttl: Some(5), ..value("alive") }).await.expect("a key that expires");
    let refresh =
        PutOptions { refresh: true, ttl: Some(500), prev_exist: Some(true), ..PutOptions::default() };
    let refreshed = client.put("/beat", &refresh).await.expect("a refresh");
    assert_eq!((refreshed.node.value.as_deref(), refreshed.node.ttl), (Some("alive"), Some(500)));
    assert!(refreshed.node.expiration.is_some());
    assert!(client.put("/none", &refresh).await.expect_err("nothing to refresh").is_not_found());
}

#[tokio::test]
async fn members_leader_and_raw_paths_are_readable() {
    let Some(etcd) = Etcd::start() else { return };
    let client = client(&[&etcd.url()]);
    let members = client.members().await.expect("members");
    let leader = client.leader().await.expect("a leader");
    assert_eq!(members, std::slice::from_ref(&leader));
    assert_eq!((leader.name.as_str(), leader.client_urls), ("default", vec![etcd.url()]));
    let endpoint = &client.endpoints()[0];
    assert_eq!(client.get_raw(endpoint, "/health").await.expect("health").0, 200);
    assert_eq!(client.get_raw(endpoint, "/no/such/page").await.expect("a response").0, 404);
}

#[tokio::test]
async fn watch_delivers_each_change_once_in_order() {
    let Some(etcd) = Etcd::start() else { return };
    let client = client(&[&etcd.url()]);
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

#[tokio::test]
async fn watch_is_cancel_safe() {
    let Some(etcd) = Etcd::start() else { return };
    let client = client(&[&etcd.url()]);
    client.put("/w", &value("old")).await.expect("a key");
    let mut watch = client.watch("/w", false, None);
    assert_eq!(watch.index(), None);
    // Cancel the pending call several times, as `select!` would.
    for _ in 0..3 {
        assert!(tokio::time::timeout(Duration::from_millis(200), watch.next()).await.is_err());
    }
    client.put("/w", &value("new")).await.expect("a key");
    assert_eq!(next_event(&mut watch).await.node.value.as_deref(), Some("new"));
}

#[tokio::test]
async fn watch_survives_server_crash_without_loss() {
    let Some(mut etcd) = Etcd::start() else { return };
    let client = client(&[&etcd.url()]);
    client.put("/w", &value("0")).await.expect("a key");
    let mut watch = client.watch("/w", false, None);
    watch.start().await.expect("the watch opens");
    assert!(tokio::time::timeout(Duration::from_millis(300), watch.next()).await.is_err());
    etcd.kill();
    // The watch detects the crash and starts reconnecting.
    assert!(tokio::time::timeout(Duration::from_millis(500), watch.next()).await.is_err());
    assert!(
        client.get("/w", &GetOptions::linearizable()).await.expect_err("the server is down").is_unavailable()
    );
    etcd.restart();
    client.put("/w", &value("1")).await.expect("a key");
    client.put("/w", &value("2")).await.expect("a key");
    assert_eq!(next_event(&mut watch).await.node.value.as_deref(), Some("1"));
    assert_eq!(next_event(&mut watch).await.node.value.as_deref(), Some("2"));
}

#[tokio::test]
async fn watch_reports_cleared_history() {
    let Some(etcd) = Etcd::start() else { return };
    let client = client(&[&etcd.url()]);
    let start = client.put("/w", &value("0")).await.expect("a key").index;
    for n in 0..1100 {
        client.put("/elsewhere", &value(&n.to_string())).await.expect("a key");
    }
    let mut watch = client.watch("/w", false, Some(start));
    let error = tokio::time::timeout(TIMEOUT, watch.next())
        .await
        .expect("a result before the timeout")
        .expect_err("gone");
    assert!(
        matches!(&error, ClientError::HistoryCleared { refusal } if refusal.code == 401 && refusal.index > 1000)
    );
}

#[tokio::test]
async fn watch_reports_recreated_store() {
    let Some(mut etcd) = Etcd::start() else { return };
    let client = client(&[&etcd.url()]);
    let mut last = 0;
    for n in 0..30 {
        last = client.put("/w", &value(&n.to_string())).await.expect("a key").index;
    }
    let mut watch = client.watch("/w", false, Some(last));
    assert!(tokio::time::timeout(Duration::from_millis(300), watch.next()).await.is_err());
    etcd.kill();
    etcd.restart_empty();
    let error = tokio::time::timeout(TIMEOUT, watch.next())
        .await
        .expect("a result before the timeout")
        .expect_err("gone");
    assert!(matches!(&error, ClientError::HistoryCleared { .. }), "{error}");
}

#[tokio::test]
async fn dead_endpoint_is_skipped() {
    let Some(etcd) = Etcd::start() else { return };
    // Port 1 is closed.
    let client = client(&["http://127.0.0.1:1", &etcd.url()]);
    client.put("/a", &value("1")).await.expect("the second endpoint takes the write");
    assert_eq!(
        client.get("/a", &GetOptions::default()).await.expect("a key").node.value.as_deref(),
        Some("1")
    );
}
