//! The Cluster, Maintenance, Lock and Election services.

use std::process::Command;

use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::common::daemon::Daemon;
use crate::common::etcd::Etcd;
use crate::common::store::Cluster;
use crate::common::{TIMEOUT, wait_for};
use crate::v3::gateway::{Gateway, base64, compare, end, first_message, messages};

fn etcdctl(url: &str, arguments: &[&str]) -> Command {
    let mut command = Command::new("etcdctl");
    command.env("ETCDCTL_API", "3").args(["--endpoints", url, "--dial-timeout=60s"]).args(arguments);
    command
}

fn contender(name: &str, lease: i64, value: &str) -> Value {
    json!({"name": base64(name), "lease": lease, "value": base64(value)})
}

fn wait_for_queue_length(server: &Gateway, name: &str, length: usize) {
    let range = json!({"key": base64(&format!("{name}/")), "range_end": base64(&format!("{name}0"))});
    wait_for("the queue", TIMEOUT, || {
        server.ok("kv/range", range.clone())["kvs"].as_array().map_or(0, Vec::len) == length
    });
}

fn grant_leases(server: &Gateway, ids: std::ops::RangeInclusive<i64>) {
    for id in ids {
        server.ok("lease/grant", json!({"ID": id, "TTL": 600}));
    }
}

#[test]
fn answers_equal_etcds() {
    let Some(etcd) = Etcd::start() else { return };
    let cluster = Cluster::start(1, &[]);
    let servers = [etcd.url(), cluster.nodes[0].url()].map(Gateway::new);
    let name = |name: &str| json!({"name": base64(name)});
    let leader = |rev: i64| json!({"name": base64("e"), "key": base64("e/ff"), "rev": rev, "lease": 255});
    let requests = [
        ("lease/grant", json!({"ID": 255, "TTL": 600})),
        ("lock/lock", json!({"name": base64("l"), "lease": 255})),
        ("lock/lock", json!({"name": base64("l"), "lease": 255})),
        ("lock/lock", json!({"name": base64("l"), "lease": 7})),
        ("lock/unlock", json!({})),
        ("lock/unlock", json!({"key": base64("l/ff")})),
        ("election/leader", name("e")),
        ("election/campaign", contender("e", 255, "1")),
        ("election/proclaim", json!({})),
        ("election/proclaim", json!({"leader": leader(1), "value": base64("2")})),
        ("election/proclaim", json!({"leader": leader(4), "value": base64("2")})),
        ("election/leader", name("e")),
        ("election/observe", name("e")),
        ("election/resign", json!({"leader": leader(1)})),
        ("election/resign", json!({"leader": leader(4)})),
        ("election/leader", name("e")),
        ("maintenance/transfer-leadership", json!({"targetID": 5})),
        ("cluster/member/add", json!({"peerURLs": ["no URL"]})),
        ("cluster/member/promote", json!({"ID": 5})),
        ("cluster/member/update", json!({"ID": 5, "peerURLs": ["http://127.0.0.1:1"]})),
    ];
    compare(&servers, requests);
}

#[test]
fn a_lock_passes_from_etcdctl_to_the_waiters_in_order() {
    if !Etcd::is_installed() {
        return;
    }
    let cluster = Cluster::start(1, &[]);
    let server = Gateway::new(cluster.nodes[0].url());
    grant_leases(&server, 1..=4);
    let mut holder = etcdctl(&server.url, &["lock", "l", "--ttl", "600"]);
    let mut holder = Daemon::start(&mut holder, &cluster.directory().join("etcdctl.log"));
    wait_for_queue_length(&server, "l", 1);
    let [cancelled, expired, mut third, mut fourth] = [1, 2, 3, 4].map(|lease| {
        let waiter = server.start("lock/lock", json!({"name": base64("l"), "lease": lease}));
        wait_for_queue_length(&server, "l", lease + 1);
        waiter
    });
    end(cancelled);
    server.ok("lease/revoke", json!({"ID": 2}));
    assert_eq!(first_message(expired)["message"], "mutex: session is expired");
    wait_for_queue_length(&server, "l", 3);
    assert!(third.try_wait().expect("a status").is_none());
    holder.terminate();
    assert_eq!(first_message(third)["key"], base64("l/3"));
    assert!(fourth.try_wait().expect("a status").is_none());
    server.ok("lock/unlock", json!({"key": base64("l/3")}));
    assert_eq!(first_message(fourth)["key"], base64("l/4"));
}

#[test]
fn an_abandoned_call_leaves_the_key_of_its_retry() {
    let cluster = Cluster::start(3, &[]);
    grant_leases(&Gateway::new(cluster.nodes[0].url()), 1..=2);
    for (name, is_granted) in [("held", true), ("awaited", false)] {
        let leader = cluster.leader();
        let (server, follower) =
            (Gateway::new(cluster.nodes[leader].url()), &cluster.nodes[(leader + 1) % 3]);
        let request = |lease: i64| json!({"name": base64(name), "lease": lease});
        let key = |lease: i64| json!({"key": base64(&format!("{name}/{lease}"))});
        let version = || server.ok("kv/range", key(2))["kvs"][0]["version"].clone();
        server.ok("lock/lock", request(1));
        let abandoned = Gateway::new(follower.url()).start("lock/lock", request(2));
        wait_for_queue_length(&Gateway::new(follower.url()), name, 2);
        follower.signal(Signal::SIGSTOP);
        end(abandoned);
        if is_granted {
            server.ok("lock/unlock", key(1));
            server.ok("lock/lock", request(2));
        }
        let retry = server.start("lock/lock", request(2));
        wait_for("the retry", TIMEOUT, || is_granted || version() == "2");
        follower.signal(Signal::SIGCONT);
        // The cleanup has no visible effect to wait for, so let later writes pass through the same member.
        for _ in 0..5 {
            Gateway::new(follower.url()).call("kv/put", json!({"key": base64("other")}));
        }
        assert!(!version().is_null(), "{name}");
        server.ok("lock/unlock", key(1));
        assert_eq!(first_message(retry)["key"], key(2)["key"]);
    }
}

#[test]
fn an_observer_sees_each_leader_and_value() {
    let cluster = Cluster::start(1, &[]);
    let server = Gateway::new(cluster.nodes[0].url());
    grant_leases(&server, 1..=2);
    let mut observer = server.start("election/observe", json!({"name": base64("e")}));
    let mut values = messages(&mut observer).map(|message| message["result"]["kv"]["value"].clone());
    let leader = server.ok("election/campaign", contender("e", 1, "first"))["leader"].clone();
    assert_eq!(values.next().expect("a leader"), base64("first"));
    let successor = server.start("election/campaign", contender("e", 2, "second"));
    wait_for_queue_length(&server, "e", 2);
    server.ok("election/proclaim", json!({"leader": leader, "value": base64("changed")}));
    server.ok("election/resign", json!({"leader": leader}));
    assert_eq!(first_message(successor)["leader"]["key"], base64("e/2"));
    assert_eq!(values.take(2).collect::<Vec<_>>(), [base64("changed"), base64("second")]);
    end(observer);
}

#[test]
fn a_learner_joins_is_promoted_leads_and_leaves() {
    let mut cluster = Cluster::start(1, &[]);
    let first = Gateway::new(cluster.nodes[0].url());
    first.ok("kv/put", json!({"key": base64("k")}));
    let index = cluster.add_node(&["--initial-cluster-state", "existing"]);
    let peer_urls = json!([cluster.nodes[index].peer_url()]);
    let added = first.ok("cluster/member/add", json!({"peerURLs": peer_urls, "isLearner": true}));
    let id = json!({"ID": added["member"]["ID"]});
    let hex_id = format!("{:x}", id["ID"].as_str().and_then(|id| id.parse::<u64>().ok()).expect("an id"));
    assert!(cluster.nodes[0].request("GET", "/v2/members", None).text().contains(&hex_id));
    assert!(
        first
            .error("cluster/member/add", json!({"peerURLs": peer_urls}))
            .ends_with("Peer URLs already exists")
    );
    assert!(first.error("cluster/member/promote", id.clone()).ends_with("in sync with leader"));

    let members = format!("n0={},n1={}", cluster.nodes[0].peer_url(), cluster.nodes[index].peer_url());
    cluster.nodes[index].add_arguments(&["--initial-cluster", &members]);
    cluster.nodes[index].start();
    let second = Gateway::new(cluster.nodes[index].url());
    second.ok("kv/range", json!({"key": base64("k")}));
    assert_eq!(second.ok("maintenance/status", json!({}))["isLearner"], true);
    let hashes = [&first, &second].map(|member| member.ok("maintenance/hashkv", json!({}))["hash"].clone());
    assert!(hashes[0].is_number() && hashes[0] == hashes[1], "{hashes:?}");

    wait_for("the promotion", TIMEOUT, || first.error("cluster/member/promote", id.clone()).is_empty());
    assert!(first.error("cluster/member/promote", id.clone()).ends_with("can only promote a learner member"));
    wait_for("the new leader", TIMEOUT, || {
        first.call("maintenance/transfer-leadership", json!({"targetID": id["ID"]}));
        first.call("maintenance/status", json!({}))["leader"] == id["ID"]
    });
    let old_id = first.ok("maintenance/status", json!({}))["header"]["member_id"].clone();
    let remaining = second.ok("cluster/member/remove", json!({"ID": old_id}));
    assert_eq!(remaining["members"].as_array().map(Vec::len), Some(1));
}

#[test]
fn etcdctl_saves_a_snapshot_that_restores_both_keyspaces() {
    if !Etcd::is_installed() {
        return;
    }
    let [source, target] = [(); 2].map(|()| Cluster::start(1, &[]));
    let value = base64(&"v".repeat(90_000));
    Gateway::new(source.nodes[0].url()).ok("kv/put", json!({"key": base64("k"), "value": value}));
    source.nodes[0].muster(&["kv", "set", "/old", "api"]);
    let file = source.directory().join("saved.db").display().to_string();
    let saved = etcdctl(&source.nodes[0].url(), &["snapshot", "save", &file]).output().expect("etcdctl runs");
    assert!(saved.status.success(), "{saved:?}");
    target.nodes[0].muster(&["restore", &file, "--yes"]);
    assert_eq!(target.nodes[0].muster(&["kv", "get", "/old"]).trim(), "api");
    let restored = Gateway::new(target.nodes[0].url()).ok("kv/range", json!({"key": base64("k")}));
    assert_eq!(restored["kvs"][0]["value"], value);
}

#[test]
fn alarms_are_raised_reported_and_cleared() {
    let cluster = Cluster::start(1, &[]);
    let server = Gateway::new(cluster.nodes[0].url());
    let alarm = |action: &str| json!({"action": action, "alarm": "NOSPACE", "memberID": 5});
    server.ok("maintenance/alarm", alarm("ACTIVATE"));
    assert_eq!(
        server.ok("maintenance/alarm", json!({}))["alarms"],
        json!([{"memberID": "5", "alarm": "NOSPACE"}])
    );
    assert_eq!(server.ok("maintenance/status", json!({}))["errors"], json!(["memberID:5 alarm:NOSPACE "]));
    server.ok("maintenance/alarm", alarm("DEACTIVATE"));
    assert_eq!(server.ok("maintenance/alarm", json!({}))["alarms"], Value::Null);
    assert!(
        server.error("maintenance/downgrade", json!({"version": "3.3"})).contains("cannot be downgraded")
    );
}
