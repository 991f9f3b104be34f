//! A watch gets every event once, or is told that it cannot.

use nix::sys::signal::Signal;
use serde_json::{Value, json};

use super::{JsonStream, TIMEOUT, base64, call, metric, number, put, wait_for_metric};
use crate::common::store::Cluster;
use crate::common::wait_for;

const WATCHERS: &str = "etcd_debugging_mvcc_watcher_total";

fn all_keys() -> Value {
    json!({"key": "AA==", "range_end": "AA=="})
}

#[test]
fn slow_reader_continues_from_the_history_or_learns_of_the_compaction() {
    let cluster = Cluster::start(1, &[]);
    let (node, url) = (&cluster.nodes[0], cluster.nodes[0].url());
    let [mut slow, mut too_slow] = [(); 2].map(|()| JsonStream::watch(&url, &all_keys()));
    let (value, mut last) = ("x".repeat(200_000), 0);
    while metric(node, "muster_v3_watch_overflows_total") < 2 {
        last = put(&url, "a", &value);
        assert!(last < 500, "the queues never overflow");
    }
    assert_eq!(slow.revisions_until(last), Vec::from_iter(2..=last));
    last = put(&url, "a", "live again");
    assert_eq!(slow.revisions_until(last), [last]);

    call(&url, "kv/compaction", &json!({"revision": last}));
    let mut next = 2;
    let end = loop {
        let message = too_slow.next()["result"].take();
        let Some(events) = message["events"].as_array() else { break message };
        for event in events {
            assert_eq!(number(&event["kv"]["mod_revision"]), next);
            next += 1;
        }
    };
    assert_eq!((&end["canceled"], number(&end["compact_revision"])), (&json!(true), last));
}

#[test]
fn compactions_that_a_follower_applies_with_their_writes_cancel_nothing() {
    let cluster = Cluster::start(3, &[]);
    let leader = cluster.leader();
    let (url, follower) = (cluster.nodes[leader].url(), &cluster.nodes[(leader + 1) % 3]);
    let mut watch = JsonStream::watch(&follower.url(), &all_keys());
    follower.signal(Signal::SIGSTOP);
    let mut last = 0;
    for _ in 0..3 {
        put(&url, "a", "1");
        last = put(&url, "a", "2");
        call(&url, "kv/compaction", &json!({"revision": last}));
    }
    follower.signal(Signal::SIGCONT);
    assert_eq!(watch.revisions_until(last), Vec::from_iter(2..=last));
}

#[test]
fn watch_continues_across_an_installed_snapshot() {
    let cluster = Cluster::start(3, &["--snapshot-count", "20"]);
    let leader = cluster.leader();
    let (url, follower) = (cluster.nodes[leader].url(), &cluster.nodes[(leader + 1) % 3]);
    let mut watch = JsonStream::watch(&follower.url(), &all_keys());
    follower.signal(Signal::SIGSTOP);
    // The first round of events may wait in the follower's socket. Only a snapshot can deliver the second.
    let mut written = Vec::new();
    for _ in 0..2 {
        written.extend((0..50).map(|_| put(&url, "a", "1")));
        cluster.nodes[leader].write_until_log_is_purged();
    }
    follower.signal(Signal::SIGCONT);
    let last = written[written.len() - 1];
    assert_eq!(watch.revisions_until(last), written);
    wait_for("a snapshot to be installed", TIMEOUT, || {
        metric(follower, "muster_snapshot_install_duration_seconds_count") > 0
    });
    put(&url, "a", "live again");
    assert_eq!(watch.revisions_until(last + 1), [last + 1]);
}

#[test]
fn only_matching_watches_get_an_event_and_a_disconnect_removes_them() {
    let cluster = Cluster::start(1, &[]);
    let (node, url) = (&cluster.nodes[0], cluster.nodes[0].url());
    let create =
        |id: i64| json!({"create_request": {"key": base64(&format!("k{}", id % 100)), "watch_id": id}});
    let mut stream = JsonStream::open(&url, "watch", &Vec::from_iter((1..=300).map(create)));
    assert!((1..=300).all(|id| number(&stream.next()["result"]["watch_id"]) == id));
    put(&url, "k7", "1");
    put(&url, "other", "1");
    put(&url, "k70", "1");
    let mut ids = Vec::from_iter((0..6).map(|_| number(&stream.next()["result"]["watch_id"])));
    ids.sort_unstable();
    assert_eq!(ids, [7, 70, 107, 170, 207, 270]);
    assert_eq!(metric(node, WATCHERS), 300);
    drop(stream);
    wait_for_metric(node, WATCHERS, 0);
    wait_for_metric(node, "muster_v3_streams", 0);
}

#[test]
fn quiet_watch_is_told_the_revision_if_it_asks() {
    let cluster = Cluster::start(1, &["--watch-progress-interval", "100ms"]);
    let url = cluster.nodes[0].url();
    let create = |id: i64| json!({"create_request": {"key": base64("quiet"), "watch_id": id, "progress_notify": id == 2}});
    let mut stream = JsonStream::open(&url, "watch", &[create(1), create(2)]);
    assert!((0..2).all(|_| stream.next()["result"]["created"] == true));
    let revision = put(&url, "other", "1");
    wait_for("a notification with the new revision", TIMEOUT, || {
        let progress = stream.next()["result"].take();
        assert!(progress["watch_id"] == "2" && progress["events"].is_null(), "{progress}");
        number(&progress["header"]["revision"]) == revision
    });
}

#[test]
fn large_revision_is_fragmented_on_request() {
    let cluster = Cluster::start(1, &[]);
    let url = cluster.nodes[0].url();
    for key in ["a", "b", "c"] {
        put(&url, key, &"x".repeat(600_000));
    }
    let watch = |fragment: bool| {
        JsonStream::watch(
            &url,
            &json!({"key": "AA==", "range_end": "AA==", "prev_kv": true, "fragment": fragment}),
        )
    };
    let (mut whole, mut fragmented) = (watch(false), watch(true));
    call(&url, "kv/deleterange", &all_keys());
    let shape = |message: Value| {
        (message["result"]["events"].as_array().map(Vec::len), message["result"]["fragment"] == true)
    };
    assert_eq!(shape(whole.next()), (Some(3), false));
    assert_eq!([shape(fragmented.next()), shape(fragmented.next())], [(Some(2), true), (Some(1), false)]);
}

#[test]
fn restore_cancels_watches_and_shutdown_ends_the_stream() {
    let mut cluster = Cluster::start(1, &[]);
    let backup = cluster.directory().join("backup").display().to_string();
    let node = &mut cluster.nodes[0];
    put(&node.url(), "a", "1");
    node.muster(&["backup", &backup]);
    let mut watch = JsonStream::watch(&node.url(), &all_keys());
    node.muster(&["restore", "--yes", &backup]);
    let end = watch.next()["result"].take();
    assert!(end["canceled"] == true && number(&end["compact_revision"]) > 2, "{end}");
    node.terminate();
    assert_eq!(watch.next()["error"]["message"], "etcdserver: server stopped");
}

#[test]
fn expired_lease_deletes_its_keys() {
    let cluster = Cluster::start(1, &[]);
    let url = cluster.nodes[0].url();
    let mut watch = JsonStream::watch(&url, &json!({"key": base64("a"), "filters": ["NOPUT"]}));
    // On a busy machine the lease may expire before the put.
    wait_for("a key with a lease", TIMEOUT, || {
        let lease = call(&url, "lease/grant", &json!({"TTL": 2}))["ID"].take();
        let body = json!({"key": base64("a"), "lease": lease}).to_string();
        cluster.nodes[0].request("POST", "/v3/kv/put", Some(&body)).status == 200
    });
    assert_eq!(watch.next()["result"]["events"][0]["type"], "DELETE");
}
