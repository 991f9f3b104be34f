//! The v3 state across restarts, snapshots, backups and restores; lease expiry; the quota; automatic compaction.

use std::process::Command;

use muster_proto::*;

use crate::common::store::{Cluster, Node};
use crate::common::{TIMEOUT, wait_for};

const LEASE_ID: i64 = 7;

/// Calls a method through the gateway. An error is returned as its message.
fn call<R: Rpc>(node: &Node, route: &str, request: &R) -> Result<R::Response, String> {
    let reply = node.request("POST", &format!("/v3/{route}"), Some(&request.to_json(JsonStyle::Gateway)));
    if reply.status != 200 {
        return Err(reply.json()["error"].as_str().expect("an error message").into());
    }
    Ok(R::Response::from_json(&reply.json()).expect("a valid response"))
}

/// Returns the revision of the write.
fn put(node: &Node, key: &'static str, value: &str, lease: i64) -> Result<i64, String> {
    let request =
        PutRequest { key: key.into(), value: value.to_owned().into(), lease, ..PutRequest::default() };
    Ok(call(node, "kv/put", &request)?.header.expect("a header").revision)
}

fn keys_at(node: &Node, revision: i64) -> Result<Vec<KeyValue>, String> {
    let all = RangeRequest { key: "\0".into(), range_end: "\0".into(), revision, ..RangeRequest::default() };
    Ok(call(node, "kv/range", &all)?.kvs)
}

fn compact(node: &Node, revision: i64) {
    call(node, "kv/compaction", &CompactionRequest { revision, physical: true }).expect("a compaction");
}

/// Writes revisions 2 to 6, with a leased key and a deleted key, and compacts at revision 3.
fn fill(node: &Node) {
    call(node, "lease/grant", &LeaseGrantRequest { ttl: 900, id: LEASE_ID }).expect("a lease");
    for (key, value, lease) in [("a", "1", 0), ("gone", "2", 0), ("a", "3", 0), ("leased", "4", LEASE_ID)] {
        put(node, key, value, lease).expect("a put");
    }
    let delete = DeleteRangeRequest { key: "gone".into(), ..DeleteRangeRequest::default() };
    call(node, "kv/deleterange", &delete).expect("a delete");
    compact(node, 3);
}

/// Returns the answers to reads at the current revision and at each revision that [`fill`] made.
fn history(node: &Node) -> Vec<Result<Vec<KeyValue>, String>> {
    (0..=6).map(|revision| keys_at(node, revision)).collect()
}

fn assert_has_lease(node: &Node) {
    let lease = call(node, "lease/timetolive", &LeaseTimeToLiveRequest { id: LEASE_ID, keys: true })
        .expect("a lease");
    assert!(lease.granted_ttl == 900 && lease.ttl > 300 && lease.keys == ["leased"], "{lease:?}");
}

fn muster(arguments: &[&str]) -> String {
    let output = Command::new(env!("CARGO_BIN_EXE_muster")).args(arguments).output().expect("muster runs");
    assert!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[test]
fn snapshot_catch_up_and_restart_keep_keys_history_and_leases() {
    let mut cluster = Cluster::start(3, &["--snapshot-count", "100"]);
    keys_at(&cluster.nodes[0], 0).expect("the cluster serves v3");
    let leader = cluster.leader();
    let behind = (leader + 1) % 3;
    cluster.nodes[behind].kill();
    fill(&cluster.nodes[leader]);
    let expected = history(&cluster.nodes[leader]);
    assert_eq!(
        expected.iter().map(|keys| keys.as_ref().map_or(0, Vec::len)).collect::<Vec<_>>(),
        [2, 0, 0, 2, 2, 3, 2]
    );
    cluster.nodes[leader].write_until_log_is_purged();
    cluster.nodes[behind].start();
    assert_eq!(history(&cluster.nodes[behind]), expected);
    wait_for("a snapshot to be installed", TIMEOUT, || {
        let metrics = cluster.nodes[behind].request("GET", "/metrics", None).text();
        let count = metrics
            .lines()
            .find_map(|line| line.strip_prefix("muster_snapshot_install_duration_seconds_count "));
        count.is_some_and(|count| count != "0")
    });
    cluster.nodes.iter_mut().for_each(Node::kill);
    cluster.start_all();
    for node in &cluster.nodes {
        assert_eq!(history(node), expected);
        assert_has_lease(node);
    }
    call(&cluster.nodes[0], "lease/grant", &LeaseGrantRequest { ttl: 5, id: 8 }).expect("a short lease");
    // On a very slow computer the lease may have expired already.
    let _ = put(&cluster.nodes[0], "brief", "", 8);
    wait_for("the lease to expire", TIMEOUT, || keys_at(&cluster.nodes[behind], 0) == expected[0]);
}

#[test]
fn backup_restores_into_a_running_and_a_new_cluster() {
    let mut old = Cluster::start(1, &[]);
    let path = |name: &str| old.directory().join(name).display().to_string();
    let (live_file, offline_file, node) = (path("live"), path("offline"), &old.nodes[0]);
    fill(node);
    let expected = history(node);
    let summary = muster(&["--endpoints", &node.url(), "backup", &live_file]);
    assert!(summary.contains("V3 revision: 6\nV3 keys: 2\nV3 leases: 1\n"), "{summary}");
    old.nodes[0].terminate();
    muster(&["backup", "--data-dir", &old.nodes[0].data_dir().display().to_string(), &offline_file]);

    let flags = ["--name", "--data-dir", "--initial-advertise-peer-urls", "--initial-cluster"];
    let new = Cluster::start_prepared(1, &[], |arguments| {
        let pairs =
            arguments.chunks(2).filter(|pair| flags.contains(&&*pair[0])).flatten().map(String::as_str);
        muster(&["restore", "--keep-revision", &offline_file].into_iter().chain(pairs).collect::<Vec<_>>());
    });
    let node = &new.nodes[0];
    assert_eq!(history(node), expected);
    assert_has_lease(node);

    call(node, "lease/revoke", &LeaseRevokeRequest { id: LEASE_ID }).expect("a revocation");
    assert_eq!(put(node, "later", "", 0), Ok(8));
    muster(&["--endpoints", &node.url(), "restore", "--yes", "--keep-revision", &live_file]);
    assert_eq!(keys_at(node, 0), expected[0]);
    assert_has_lease(node);
    assert_eq!(keys_at(node, 8), Err(V3Error::Compacted.to_string()));
    assert_eq!(put(node, "later", "", 0), Ok(10));
}

#[test]
fn quota_raises_an_alarm_that_outlasts_the_compaction() {
    let cluster = Cluster::start(1, &["--quota-backend-bytes", "100000", "--max-request-bytes", "40000"]);
    let (node, no_space) = (&cluster.nodes[0], Err(V3Error::NoSpace.to_string()));
    assert_eq!(put(node, "a", &"x".repeat(40_000), 0), Err(V3Error::RequestTooLarge.to_string()));
    let results: Vec<_> = (0..4).map(|_| put(node, "a", &"x".repeat(30_000), 0)).collect();
    assert_eq!(results, [Ok(2), Ok(3), Ok(4), no_space.clone()]);
    compact(node, 4);
    assert_eq!(put(node, "b", "", 0), no_space);
    assert!(node.request("GET", "/metrics", None).text().contains("\nmuster_v3_alarms 1\n"));
    let status =
        Command::new(env!("CARGO_BIN_EXE_muster")).args(["--endpoints", &node.url(), "status"]).output();
    let status = String::from_utf8(status.expect("run muster status").stdout).expect("text");
    assert!(status.contains("Degraded") && status.contains("the alarm NOSPACE is raised"), "{status}");
    let has_event = |text: &str| {
        let mut timeline = Command::new(env!("CARGO_BIN_EXE_muster"));
        let output =
            timeline.args(["--endpoints", &node.url(), "timeline"]).output().expect("run muster timeline");
        String::from_utf8_lossy(&output.stdout).contains(text)
    };
    wait_for("the alarm's event", TIMEOUT, || has_event("the alarm NOSPACE is raised"));
    let raised = call(node, "maintenance/alarm", &AlarmRequest::default()).expect("the alarms").alarms;
    let [AlarmMember { member_id, alarm }] = raised[..] else { panic!("{raised:?}") };
    let disarm = AlarmRequest { action: AlarmAction::Deactivate.into(), member_id, alarm };
    call(node, "maintenance/alarm", &disarm).expect("disarm the alarm");
    wait_for("the end of the alarm", TIMEOUT, || has_event("the alarm NOSPACE was disarmed"));
    assert_eq!(put(node, "a", &"x".repeat(30_000), 0), Ok(5));
}

#[test]
fn periodic_compaction_drops_old_revisions() {
    let cluster = Cluster::start(1, &["--auto-compaction-retention", "1s"]);
    let node = &cluster.nodes[0];
    assert_eq!([put(node, "a", "1", 0), put(node, "a", "2", 0)], [Ok(2), Ok(3)]);
    wait_for("a compaction", TIMEOUT, || keys_at(node, 2) == Err(V3Error::Compacted.to_string()));
    assert_eq!(keys_at(node, 3).expect("the newest revision")[0].value, "2");
}

#[test]
fn v3_is_unavailable_until_every_initial_member_has_started() {
    let mut cluster = Cluster::prepare(3, &[]);
    cluster.nodes[..2].iter_mut().for_each(Node::launch);
    cluster.nodes[..2].iter_mut().for_each(Node::wait_until_healthy);
    wait_for("the error to name the missing member", TIMEOUT, || {
        let reply = cluster.nodes[0].request("POST", "/v3/kv/put", Some(r#"{"key":"YQ=="}"#));
        assert_eq!(reply.status, 503, "{}", reply.text());
        reply.text().contains("member n2 has never started with this release; start or remove it")
    });
    cluster.nodes[2].start();
    wait_for("a v3 write", TIMEOUT, || put(&cluster.nodes[0], "a", "1", 0).is_ok());
}
