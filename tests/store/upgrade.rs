//! Rolling upgrades and downgrades under writes.
//!
//! With `MUSTER_TEST_NEXT_VERSION` set, a test build simulates version 0.5, which adds a command and a field for member
//! remarks. This avoids building a second binary.

use crate::common;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use common::store::{Cluster, Node};
use common::writer::Writer;
use common::{TIMEOUT, wait_for};

/// Longest allowed gap between writes: one second for an election and one for a busy machine.
const MAX_WRITE_GAP: Duration = Duration::from_secs(2);

/// Restarts a node as the next version or as this one, and waits until it serves.
fn restart_with_next_version(node: &mut Node, next: bool) {
    node.terminate();
    set_next_version(node, next);
    node.start();
}

fn set_next_version(node: &mut Node, next: bool) {
    node.environment.retain(|(name, _)| name != "MUSTER_TEST_NEXT_VERSION");
    if next {
        node.environment.push(("MUSTER_TEST_NEXT_VERSION".into(), "1".into()));
    }
}

fn version_info(node: &Node) -> serde_json::Value {
    node.request("GET", "/muster/v1/version", None).json()
}

fn cluster_version(node: &Node) -> String {
    version_info(node)["cluster"].as_str().expect("a version").to_string()
}

/// Starts three nodes and waits until all know that the cluster has this build's version.
fn start_current_cluster(flags: &[&str]) -> Cluster {
    let cluster = Cluster::start(3, flags);
    wait_for("this version", TIMEOUT, || cluster.nodes.iter().all(|node| cluster_version(node) == "0.4"));
    cluster
}

/// Returns how many remarks, the simulated feature of version 0.5, the node has stored.
fn remark_count(node: &Node) -> usize {
    version_info(node)["remarks"].as_array().map_or(0, Vec::len)
}

fn member_list(node: &Node) -> String {
    node.muster(&["member", "ls"])
}

/// Reads every file in a directory tree.
fn contents(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    for entry in std::fs::read_dir(directory).expect("access the directory") {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            found.extend(contents(&path));
        } else {
            let bytes = std::fs::read(&path).expect("access the file");
            found.insert(path, bytes);
        }
    }
    found
}

#[track_caller]
fn assert_no_lost_writes(writer: Writer, cluster: &Cluster) {
    let written = writer.stop();
    assert_in_time!(written.count() > 20, "{} writes", written.count());
    for node in &cluster.nodes {
        wait_for("everything on every node", TIMEOUT, || written.missing_on(&node.url()).is_empty());
    }
    println!("{} writes, the longest gap {:?}", written.count(), written.longest_gap());
    assert_in_time!(written.longest_gap() < MAX_WRITE_GAP, "{:?}", written.longest_gap());
}

fn writer(cluster: &Cluster, directory: &str) -> Writer {
    Writer::start(cluster.nodes.iter().map(Node::url).collect(), directory)
}

#[test]
fn rolling_upgrade_is_reversible_until_all_members_upgraded() {
    let mut cluster = start_current_cluster(&["--snapshot-count", "500"]);
    let writing = writer(&cluster, "up-and-back");
    restart_with_next_version(&mut cluster.nodes[0], true);
    restart_with_next_version(&mut cluster.nodes[1], true);
    assert!(
        member_list(&cluster.nodes[2]).contains("Cluster version: 0.4, upgrade blocked by n2\n"),
        "{}",
        member_list(&cluster.nodes[2])
    );
    restart_with_next_version(&mut cluster.nodes[0], false);
    restart_with_next_version(&mut cluster.nodes[1], false);
    assert_no_lost_writes(writing, &cluster);
    for node in &cluster.nodes {
        assert_eq!((cluster_version(node).as_str(), remark_count(node)), ("0.4", 0));
    }

    let writing = writer(&cluster, "up");
    for node in &mut cluster.nodes {
        assert_eq!(cluster_version(node), "0.4");
        restart_with_next_version(node, true);
    }
    for node in &cluster.nodes {
        wait_for("the next version and what is new in it", TIMEOUT, || {
            cluster_version(node) == "0.5" && remark_count(node) == 3
        });
    }
    assert!(
        member_list(&cluster.nodes[0]).contains("Cluster version: 0.5\n"),
        "{}",
        member_list(&cluster.nodes[0])
    );
    // Restart again, now with version 0.5 records in the log and snapshots.
    (0..3).for_each(|index| restart_with_next_version(&mut cluster.nodes[index], true));
    assert_no_lost_writes(writing, &cluster);
    for node in &cluster.nodes {
        assert_eq!((cluster_version(node).as_str(), remark_count(node)), ("0.5", 3));
    }
    assert_newer_data_is_rejected_and_unchanged(&mut cluster);
    assert_outdated_joiner_is_rejected(&mut cluster);
}

fn assert_newer_data_is_rejected_and_unchanged(cluster: &mut Cluster) {
    let directory = cluster.directory().join("n1");
    let node = &mut cluster.nodes[1];
    node.terminate();
    set_next_version(node, false);
    let before = contents(&directory);
    node.launch();
    assert_eq!(node.wait_for_exit(TIMEOUT).code(), Some(1));
    assert!(
        node.log().contains("needs Muster 0.5 or later, but this binary supports only up to 0.4"),
        "{}",
        node.log()
    );
    let after = contents(&directory);
    assert_eq!(before.keys().collect::<Vec<_>>(), after.keys().collect::<Vec<_>>());
    for (path, bytes) in &before {
        assert!(after[path] == *bytes, "{} has changed", path.display());
    }
    set_next_version(node, true);
    node.start();
}

fn assert_outdated_joiner_is_rejected(cluster: &mut Cluster) {
    let url = cluster.nodes[0].url();
    let index = cluster.add_node(&["--join", &url]);
    let node = &mut cluster.nodes[index];
    node.launch();
    assert_eq!(node.wait_for_exit(TIMEOUT).code(), Some(1));
    assert!(
        node.log().contains("too old for the cluster") && node.log().contains("Muster 0.5 or later"),
        "{}",
        node.log()
    );
}

/// The node was down when the cluster version rose, so its data directory does not record the new version.
#[test]
fn downgraded_node_exits_if_cluster_version_has_risen() {
    let mut cluster = start_current_cluster(&[]);
    restart_with_next_version(&mut cluster.nodes[2], true);
    cluster.nodes[2].terminate();
    for node in &mut cluster.nodes[..2] {
        restart_with_next_version(node, true);
    }
    wait_for("the next version", TIMEOUT, || cluster_version(&cluster.nodes[0]) == "0.5");
    let node = &mut cluster.nodes[2];
    set_next_version(node, false);
    node.launch();
    assert_eq!(node.wait_for_exit(TIMEOUT).code(), Some(1));
    assert!(node.log().contains("start Muster 0.5 or later"), "{}", node.log());
    set_next_version(node, true);
    node.start();
    wait_for("the version 0.5 records", TIMEOUT, || remark_count(&cluster.nodes[2]) == 3);
}

#[test]
#[ignore = "tests/run --long runs it with MUSTER_RELEASED_BIN"]
fn a_cluster_of_the_released_binary_is_upgraded_and_downgraded_one_member_at_a_time() {
    let released = std::env::var_os("MUSTER_RELEASED_BIN").expect("MUSTER_RELEASED_BIN");
    let mut cluster = Cluster::prepare(3, &["--snapshot-count", "50"]);
    let current = cluster.nodes[0].program[0].clone();
    cluster.nodes.iter_mut().for_each(|node| node.program[0].clone_from(&released));
    cluster.start_all();
    // The cluster can go back as long as one member keeps the released version.
    for (round, (binary, members)) in [(&current, 2), (&released, 2), (&current, 3)].into_iter().enumerate() {
        for index in 0..members {
            let writing = writer(&cluster, &format!("{round}-{index}"));
            cluster.nodes[index].terminate();
            // Enough for the member to need a snapshot.
            for _ in 0..600 {
                assert!(
                    cluster.nodes[(index + 1) % 3].request("PUT", "/v2/keys/k", Some("value=1")).status < 300
                );
            }
            cluster.nodes[index].program[0].clone_from(binary);
            cluster.nodes[index].start();
            let leader = cluster.leader();
            cluster.nodes[leader].kill();
            cluster.nodes[(leader + 1) % 3].wait_until_healthy();
            cluster.nodes[leader].start();
            assert_no_lost_writes(writing, &cluster);
        }
    }
    assert!(cluster.nodes.iter().any(|node| node.log().contains("snapshot sent")));
    wait_for("this version", TIMEOUT, || cluster_version(&cluster.nodes[0]) == "0.4");
    // The released binary cannot join a cluster of a newer version.
    if muster_format::CURRENT_VERSION == muster_format::MIN_PEER_VERSION {
        assert_a_joiner_follows_a_forced_cluster(released);
    }
}

/// A removed member forces a new cluster. A member that runs `binary` must then replay its log with the same result.
fn assert_a_joiner_follows_a_forced_cluster(binary: OsString) {
    let mut cluster = start_current_cluster(&[]);
    let removed = cluster.leader();
    cluster.nodes[(removed + 1) % 3].muster(&["member", "remove", cluster.nodes[removed].name()]);
    let node = &mut cluster.nodes[removed];
    node.wait_for_exit(TIMEOUT);
    node.add_arguments(&["--force-new-cluster"]);
    node.start();
    assert_eq!(node.request("PUT", "/v2/keys/forced", Some("value=1")).status, 201);
    let url = node.url();
    let joiner = cluster.add_node(&["--join", &url]);
    let joiner = &mut cluster.nodes[joiner];
    joiner.program[0] = binary;
    joiner.start();
    let reply = joiner.request("GET", "/v2/keys/forced", None);
    assert_eq!(reply.status, 200, "{}", reply.text());
}
