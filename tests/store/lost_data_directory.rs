//! A member with a lost, outdated or foreign data directory is rejected with an explanation, and acknowledged writes are
//! preserved.

use crate::common;

use std::path::{Path, PathBuf};
use std::process::Command;

use common::store::{Cluster, Node};
use common::{TIMEOUT, wait_for};
use nix::sys::signal::Signal;
use serde_json::Value;

/// Exit status of a node whose data directory does not match the cluster's record.
const EXIT_DATA_MISMATCH: Option<i32> = Some(4);

fn muster(url: &str, args: &[&str]) -> String {
    let mut command = Command::new(env!("CARGO_BIN_EXE_muster"));
    let command = command.args(["--endpoints", url]).args(args).env_remove("MUSTER_ENDPOINTS");
    let output = command.output().expect("muster runs");
    assert!(output.status.success(), "muster {args:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

fn member_id(url: &str, name: &str) -> String {
    let members: Value = serde_json::from_str(&muster(url, &["member", "ls", "-o", "json"])).expect("a list");
    let member = members.as_array().expect("members").iter().find(|member| member["name"] == name);
    member.expect("such a member")["id"].as_str().expect("an id").to_string()
}

#[track_caller]
fn wait_for_voter(url: &str, name: &str) {
    wait_for(&format!("{name} being a voter"), TIMEOUT, || {
        let list: Option<Value> = serde_json::from_str(&muster(url, &["member", "ls", "-o", "json"])).ok();
        let members = list.and_then(|list| list.as_array().cloned()).unwrap_or_default();
        members.iter().any(|m| m["name"] == name && m["role"] == "voter" && m["running"] == true)
    });
}

fn put(node: &Node, key: &str) {
    let answer = node.request("PUT", &format!("/v2/keys/{key}"), Some("value=x"));
    assert!(answer.status < 300, "{}", answer.text());
}

fn write_five_keys(node: &Node) {
    (0..5).for_each(|number| put(node, &format!("five/{number}")));
}

#[track_caller]
fn assert_five_keys(node: &Node) {
    for number in 0..5 {
        let got = node.request("GET", &format!("/v2/keys/five/{number}"), None);
        assert_eq!(got.status, 200, "{}: key {number} was acknowledged: {}", node.name(), got.text());
    }
}

/// Starts a node and asserts that it exits with the mismatch status and logs the given text.
#[track_caller]
fn assert_refused(node: &mut Node, expected: &str) {
    let before = node.log().len();
    node.launch();
    assert_eq!(node.wait_for_exit(TIMEOUT).code(), EXIT_DATA_MISMATCH, "{}", node.log());
    let logged = node.log()[before..].to_string();
    assert!(logged.contains(expected), "{expected:?} is not in the log:\n{logged}");
}

fn copy(from: &Path, to: &Path) {
    let status = Command::new("cp").arg("-a").arg(from).arg(to).status().expect("cp");
    assert!(status.success(), "cp {} {}", from.display(), to.display());
}

fn spare_path(node: &Node) -> PathBuf {
    node.data_dir().with_extension("aside")
}

/// Replaces a node's data directory with `by`.
fn replace_data_directory(node: &Node, by: &Path) {
    std::fs::remove_dir_all(node.data_dir()).expect("there was data");
    std::fs::rename(by, node.data_dir()).expect("access the directory");
}

#[test]
fn wiped_voter_is_rejected_and_acknowledged_writes_survive() {
    let mut cluster = Cluster::start(3, &[]);
    let [a, b, c] = [0, 1, 2];
    cluster.nodes[c].signal(Signal::SIGSTOP);
    wait_for("writes to be taken without c", TIMEOUT, || {
        cluster.nodes[a].request("PUT", "/v2/keys/ready", Some("value=x")).status < 300
    });
    write_five_keys(&cluster.nodes[a]);
    cluster.nodes[b].kill();
    cluster.nodes[b].wipe();
    let old = member_id(&cluster.nodes[a].url(), "n1");
    assert_refused(&mut cluster.nodes[b], &format!("muster member remove {old}"));
    cluster.nodes[a].kill();
    cluster.nodes[c].signal(Signal::SIGCONT);
    // Without a quorum, c must fail the read rather than report the keys as missing, whether or not b runs.
    assert_ne!(cluster.nodes[c].request("GET", "/v2/keys/five/0", None).status, 404);
    cluster.nodes[b].launch();
    wait_for("b to have asked", TIMEOUT, || {
        cluster.nodes[b].log().matches("has run before with a different data directory").count() > 1
    });
    assert_eq!(cluster.nodes[b].wait_for_exit(TIMEOUT).code(), EXIT_DATA_MISMATCH);
    assert_ne!(cluster.nodes[c].request("GET", "/v2/keys/five/0", None).status, 404);
    cluster.nodes[a].start();
    cluster.nodes[c].wait_until_healthy();
    assert_five_keys(&cluster.nodes[a]);
    assert_five_keys(&cluster.nodes[c]);
    // Follow the recovery procedure in members.md.
    let url = cluster.nodes[a].url();
    muster(&url, &["member", "remove", "n1"]);
    muster(&url, &["member", "add", "n1", &cluster.nodes[b].peer_url()]);
    // The node still has the flags from the initial bootstrap.
    cluster.nodes[b].start();
    wait_for_voter(&url, "n1");
    assert_ne!(member_id(&url, "n1"), old);
    assert_five_keys(&cluster.nodes[b]);
}

#[test]
fn two_wiped_followers_are_rejected_and_one_restored_gives_quorum() {
    let mut cluster = Cluster::start(3, &[]);
    let leader = cluster.leader();
    let (b, c) = ((leader + 1) % 3, (leader + 2) % 3);
    write_five_keys(&cluster.nodes[leader]);
    for index in [b, c] {
        cluster.nodes[index].kill();
        std::fs::rename(cluster.nodes[index].data_dir(), spare_path(&cluster.nodes[index]))
            .expect("access the directory");
    }
    for index in [b, c] {
        cluster.nodes[index].launch();
    }
    for index in [b, c] {
        assert_eq!(cluster.nodes[index].wait_for_exit(TIMEOUT).code(), EXIT_DATA_MISMATCH);
    }
    replace_data_directory(&cluster.nodes[b], &spare_path(&cluster.nodes[b]));
    cluster.nodes[b].start();
    cluster.nodes[leader].wait_until_healthy();
    assert_five_keys(&cluster.nodes[b]);
    let (url, name) = (cluster.nodes[leader].url(), cluster.nodes[c].name().to_string());
    assert_refused(&mut cluster.nodes[c], "has run before with a different data directory");
    muster(&url, &["member", "remove", &name]);
    let list = cluster.nodes[c].initial_cluster();
    cluster.nodes[c].remove_arguments(&["--initial-cluster", &list]);
    cluster.nodes[c].add_arguments(&["--join", &url]);
    cluster.nodes[c].start();
    wait_for_voter(&url, &name);
    assert_five_keys(&cluster.nodes[c]);
}

#[test]
fn wiped_majority_waits_for_a_slow_surviving_member() {
    let mut cluster = Cluster::start(3, &[]);
    let survivor = cluster.leader();
    write_five_keys(&cluster.nodes[survivor]);
    cluster.nodes[survivor].signal(Signal::SIGSTOP);
    for index in [(survivor + 1) % 3, (survivor + 2) % 3] {
        cluster.nodes[index].kill();
        cluster.nodes[index].wipe();
        cluster.nodes[index].launch();
    }
    // The two empty nodes have found each other and wait for the third.
    wait_for("the others to wait", TIMEOUT, || {
        let log = cluster.nodes[(survivor + 1) % 3].log();
        log.contains("waiting for initial members") && log.contains("does not respond")
    });
    cluster.nodes[survivor].signal(Signal::SIGCONT);
    for index in [(survivor + 1) % 3, (survivor + 2) % 3] {
        assert_eq!(cluster.nodes[index].wait_for_exit(TIMEOUT).code(), EXIT_DATA_MISMATCH);
    }
}

#[test]
fn member_left_out_of_new_bootstrap_exits_and_keeps_its_data() {
    let mut cluster = Cluster::start(3, &[]);
    let offline = cluster.leader();
    let others = [(offline + 1) % 3, (offline + 2) % 3];
    write_five_keys(&cluster.nodes[offline]);
    cluster.nodes.iter_mut().for_each(Node::kill);
    for index in others {
        cluster.nodes[index].wipe();
        cluster.nodes[index].launch();
    }
    for index in others {
        cluster.nodes[index].wait_until_healthy();
    }
    put(&cluster.nodes[others[0]], "new");
    assert_refused(&mut cluster.nodes[offline], "a new cluster was bootstrapped without this member");
    assert_refused(&mut cluster.nodes[offline], "a new cluster was bootstrapped without this member");
    assert_eq!(cluster.nodes[others[1]].request("GET", "/v2/keys/five/0", None).status, 404);
    // The rejected node's data is intact, and the node can join with an empty data directory.
    let saved = cluster.directory().join("saved");
    let (data, saved) =
        (cluster.nodes[offline].data_dir().display().to_string(), saved.display().to_string());
    muster(&cluster.nodes[others[0]].url(), &["backup", "--data-dir", &data, &saved]);
    assert!(std::fs::metadata(&saved).expect("a backup").len() > 0);
    cluster.nodes[offline].wipe();
    cluster.nodes[offline].start();
    assert_eq!(cluster.nodes[offline].request("GET", "/v2/keys/new", None).status, 200);
}

#[test]
fn majority_bootstraps_and_late_member_is_accepted_once() {
    let mut cluster = Cluster::prepare(3, &[]);
    for index in [0, 1] {
        cluster.nodes[index].launch();
    }
    for index in [0, 1] {
        cluster.nodes[index].wait_until_healthy();
    }
    put(&cluster.nodes[0], "a");
    // The third member is listed by name before its first start.
    member_id(&cluster.nodes[0].url(), "n2");
    cluster.nodes[2].start();
    assert_eq!(cluster.nodes[2].request("GET", "/v2/keys/a", None).status, 200);
    // The late member votes, so it forms a quorum with one of the first two.
    cluster.nodes[0].kill();
    put(&cluster.nodes[2], "b");
    cluster.nodes[0].start();
    cluster.nodes[2].kill();
    cluster.nodes[2].wipe();
    assert_refused(&mut cluster.nodes[2], "has run before with a different data directory");
}

#[test]
fn found_with_all_waits_for_and_logs_missing_members() {
    let mut cluster = Cluster::prepare(3, &["--found-with", "all"]);
    for index in [0, 1] {
        cluster.nodes[index].launch();
    }
    let missing = format!("n2 ({}) is unreachable", cluster.nodes[2].peer_url());
    wait_for("the first to say whom it waits for", TIMEOUT, || cluster.nodes[0].log().contains(&missing));
    assert!(!cluster.nodes[0].log().contains("accepted a bootstrap proposal"));
    cluster.nodes[2].start();
    for index in [0, 1] {
        cluster.nodes[index].wait_until_healthy();
    }
}

#[test]
fn wiped_joined_member_is_rejected_until_removed() {
    let mut cluster = Cluster::start(1, &[]);
    let url = cluster.nodes[0].url();
    let joined = cluster.add_node(&["--join", &url]);
    cluster.nodes[joined].start();
    wait_for_voter(&url, "n1");
    let old = member_id(&url, "n1");
    put(&cluster.nodes[joined], "a");
    let third = cluster.add_node(&["--join", &url]);
    cluster.nodes[third].start();
    wait_for_voter(&url, "n2");
    cluster.nodes[joined].kill();
    cluster.nodes[joined].wipe();
    assert_refused(&mut cluster.nodes[joined], "has run before with a different data directory");
    muster(&url, &["member", "remove", "n1"]);
    cluster.nodes[joined].start();
    wait_for_voter(&url, "n1");
    assert_ne!(member_id(&url, "n1"), old);
}

/// Bootstraps one node, joins two more and writes five keys. Returns the cluster and the indexes of the joined nodes.
fn start_grown_cluster() -> (Cluster, [usize; 2]) {
    let mut cluster = Cluster::start(1, &[]);
    let first = cluster.nodes[0].url();
    let others = [cluster.add_node(&["--join", &first]), cluster.add_node(&["--join", &first])];
    for (index, name) in others.iter().zip(["n1", "n2"]) {
        cluster.nodes[*index].start();
        wait_for_voter(&first, name);
    }
    write_five_keys(&cluster.nodes[0]);
    (cluster, others)
}

#[test]
fn wiped_first_member_is_rejected_after_others_joined() {
    let (mut cluster, others) = start_grown_cluster();
    let first = cluster.nodes[0].url();
    let old = member_id(&first, "n0");
    cluster.nodes[0].kill();
    cluster.nodes[0].wipe();
    assert_refused(&mut cluster.nodes[0], &format!("muster member remove {old}"));
    assert_refused(&mut cluster.nodes[0], "has run before with a different data directory");
    let url = cluster.nodes[others[0]].url();
    muster(&url, &["member", "remove", "n0"]);
    muster(&url, &["member", "add", "n0", &cluster.nodes[0].peer_url()]);
    // The node was added again, but its `--initial-cluster` lists no peer that could supply its new ID.
    cluster.nodes[0].launch();
    assert_eq!(cluster.nodes[0].wait_for_exit(TIMEOUT).code(), Some(1));
    assert!(cluster.nodes[0].log().contains("start this node with --join"), "{}", cluster.nodes[0].log());
    let list = cluster.nodes[0].initial_cluster();
    cluster.nodes[0].remove_arguments(&["--initial-cluster", &list]);
    cluster.nodes[0].add_arguments(&["--join", &url]);
    cluster.nodes[0].start();
    wait_for_voter(&url, "n0");
    assert_five_keys(&cluster.nodes[0]);
}

#[test]
fn new_single_node_bootstrap_does_not_stop_other_members() {
    let (mut cluster, others) = start_grown_cluster();
    others.iter().for_each(|index| cluster.nodes[*index].signal(Signal::SIGSTOP));
    cluster.nodes[0].kill();
    cluster.nodes[0].wipe();
    // The paused peers still accept connections, but a single-node bootstrap does not contact them.
    cluster.nodes[0].start();
    others.iter().for_each(|index| cluster.nodes[*index].signal(Signal::SIGCONT));
    cluster.nodes[others[0]].wait_until_healthy();
    // With the other original member down, the only reachable leader belongs to the new bootstrap.
    cluster.nodes[others[1]].kill();
    let before = cluster.nodes[others[0]].log().matches("a different bootstrap").count();
    wait_for("the member to detect the other bootstrap", TIMEOUT, || {
        let log = cluster.nodes[others[0]].log();
        log.matches("a different bootstrap").count() > before
            || before > 0 && !cluster.nodes[others[0]].is_healthy()
    });
    cluster.nodes[others[1]].start();
    cluster.nodes[others[0]].wait_until_healthy();
    others.iter().for_each(|index| assert_five_keys(&cluster.nodes[*index]));
}

#[test]
fn force_new_cluster_does_not_stop_a_running_majority() {
    let mut cluster = Cluster::start(3, &[]);
    let forced = cluster.leader();
    let others = [(forced + 1) % 3, (forced + 2) % 3];
    write_five_keys(&cluster.nodes[forced]);
    cluster.nodes[forced].kill();
    cluster.nodes[forced].add_arguments(&["--force-new-cluster"]);
    cluster.nodes[forced].start();
    wait_for("the leader to detect the forced cluster", TIMEOUT, || {
        others.iter().any(|index| {
            cluster.nodes[*index].log().contains("excluded from the cluster by --force-new-cluster")
        })
    });
    for index in others {
        cluster.nodes[index].wait_until_healthy();
        assert_five_keys(&cluster.nodes[index]);
    }
    put(&cluster.nodes[others[0]], "after");
}

#[test]
fn wiped_member_detects_grown_cluster_through_initial_cluster() {
    let (mut cluster, [b, c]) = start_grown_cluster();
    let first = cluster.nodes[0].url();
    let peer = |node: &Node| format!("{}={}", node.name(), node.peer_url());
    let list = cluster.nodes.iter().map(peer).collect::<Vec<_>>().join(",");
    for index in [b, c] {
        cluster.nodes[index].remove_arguments(&["--join", &first]);
        cluster.nodes[index].add_arguments(&["--initial-cluster", &list]);
    }
    let old = member_id(&first, "n2");
    cluster.nodes[c].kill();
    cluster.nodes[c].wipe();
    assert_refused(&mut cluster.nodes[c], &format!("muster member remove {old}"));
    muster(&first, &["member", "remove", "n2"]);
    muster(&first, &["member", "add", "n2", &cluster.nodes[c].peer_url()]);
    cluster.nodes[c].start();
    wait_for_voter(&first, "n2");
    assert_five_keys(&cluster.nodes[c]);
    // Even a majority of empty nodes is rejected while a member that remembers them is running.
    for index in [b, c] {
        cluster.nodes[index].kill();
        cluster.nodes[index].wipe();
        cluster.nodes[index].launch();
    }
    for index in [b, c] {
        assert_eq!(cluster.nodes[index].wait_for_exit(TIMEOUT).code(), EXIT_DATA_MISMATCH);
    }
}

#[test]
fn wiped_members_of_a_restored_cluster_are_rejected() {
    let mut cluster = Cluster::start(3, &[]);
    write_five_keys(&cluster.nodes[0]);
    let backup = cluster.directory().join("backup").display().to_string();
    muster(&cluster.nodes[0].url(), &["backup", &backup]);
    cluster.nodes.iter_mut().for_each(Node::kill);
    for node in &mut cluster.nodes {
        node.wipe();
        let (data, peer, list) =
            (node.data_dir().display().to_string(), node.peer_url(), node.initial_cluster());
        let words = ["restore", &backup, "--data-dir", &data, "--name", node.name()];
        let more = ["--initial-advertise-peer-urls", &peer, "--initial-cluster", &list];
        muster("http://127.0.0.1:9", &[&words[..], &more].concat());
    }
    cluster.nodes.iter_mut().for_each(Node::launch);
    cluster.nodes.iter_mut().for_each(Node::wait_until_healthy);
    let leader = cluster.leader();
    let others = [(leader + 1) % 3, (leader + 2) % 3];
    assert_five_keys(&cluster.nodes[others[0]]);
    for index in others {
        cluster.nodes[index].kill();
        cluster.nodes[index].wipe();
        cluster.nodes[index].launch();
    }
    for index in others {
        assert_eq!(cluster.nodes[index].wait_for_exit(TIMEOUT).code(), EXIT_DATA_MISMATCH);
    }
    let log = cluster.nodes[others[0]].log();
    assert!(log.contains("has run before with a different data directory"), "{log}");
}

#[test]
fn clone_of_running_member_exits_and_original_stays() {
    let mut cluster = Cluster::start(3, &[]);
    let leader = cluster.leader();
    let member = (leader + 1) % 3;
    write_five_keys(&cluster.nodes[leader]);
    let copied = cluster.add_node(&[]);
    cluster.nodes[member].signal(Signal::SIGSTOP);
    copy(cluster.nodes[member].data_dir(), cluster.nodes[copied].data_dir());
    cluster.nodes[member].signal(Signal::SIGCONT);
    assert_refused(&mut cluster.nodes[copied], "stop one of the two");
    cluster.nodes[member].kill();
    cluster.nodes[member].start();
    assert_five_keys(&cluster.nodes[member]);
    cluster.nodes[leader].kill();
    wait_for("writes with the member's vote", TIMEOUT, || {
        cluster.nodes[member].request("PUT", "/v2/keys/after", Some("value=x")).status < 300
    });
}

#[test]
fn member_of_earlier_bootstrap_exits_despite_replaced_peer() {
    let mut cluster = Cluster::start(3, &[]);
    let [a, b, c] = [0, 1, 2];
    let url = cluster.nodes[a].url();
    cluster.nodes[b].kill();
    cluster.nodes[b].wipe();
    muster(&url, &["member", "remove", "n1"]);
    muster(&url, &["member", "add", "n1", &cluster.nodes[b].peer_url()]);
    cluster.nodes[b].start();
    wait_for_voter(&url, "n1");
    cluster.nodes.iter_mut().for_each(Node::kill);
    for index in [a, b] {
        cluster.nodes[index].wipe();
        cluster.nodes[index].launch();
    }
    for index in [a, b] {
        cluster.nodes[index].wait_until_healthy();
    }
    assert_refused(&mut cluster.nodes[c], "a new cluster was bootstrapped without this member");
}

/// Starts a cluster, lets `make` copy a follower's data directory, writes more keys, then kills the follower and rolls
/// it back to the copy. Returns the follower's index too.
fn with_older_copy(make: impl Fn(&mut Node)) -> (Cluster, usize) {
    let mut cluster = Cluster::start(3, &[]);
    let leader = cluster.leader();
    let index = (leader + 1) % 3;
    put(&cluster.nodes[leader], "early");
    make(&mut cluster.nodes[index]);
    write_five_keys(&cluster.nodes[leader]);
    wait_for("the keys on the follower", TIMEOUT, || {
        cluster.nodes[index].request("GET", "/v2/keys/five/4?quorum=false", None).status == 200
    });
    cluster.nodes[index].kill();
    replace_data_directory(&cluster.nodes[index], &spare_path(&cluster.nodes[index]));
    (cluster, index)
}

#[test]
fn copy_from_before_the_last_restart_is_rejected() {
    let (mut cluster, index) = with_older_copy(|node| {
        node.kill();
        copy(node.data_dir(), &spare_path(node));
        node.start();
    });
    assert_refused(&mut cluster.nodes[index], "its data directory is an older copy");
    let other = (index + 1) % 3;
    wait_for("a peer to log the older copy", TIMEOUT, || {
        cluster
            .nodes
            .iter()
            .any(|node| node.log().contains("older copy") && node.name() != format!("n{index}"))
    });
    assert_five_keys(&cluster.nodes[other]);
    assert_refused(&mut cluster.nodes[index], "its data directory is an older copy");
}

#[test]
fn copy_that_lacks_acknowledged_entries_is_rejected() {
    let (mut cluster, index) = with_older_copy(|node| {
        node.signal(Signal::SIGSTOP);
        copy(node.data_dir(), &spare_path(node));
        node.signal(Signal::SIGCONT);
    });
    assert_refused(&mut cluster.nodes[index], "has lost acknowledged log entries");
    let logged = |node: &Node| node.log().contains("member lost acknowledged log entries");
    assert!(cluster.nodes.iter().any(logged), "the leader says nothing");
    assert_five_keys(&cluster.nodes[(index + 1) % 3]);
}

/// Starts a node on a copy of another member's data directory. `leads` makes that other member the leader.
fn assert_foreign_directory_is_rejected(leads: bool) {
    let mut cluster = Cluster::start(3, &[]);
    let leader = cluster.leader();
    let (a, b, c) = (leader, (leader + 1) % 3, (leader + 2) % 3);
    write_five_keys(&cluster.nodes[a]);
    cluster.nodes[b].kill();
    cluster.nodes[c].kill();
    let stolen = spare_path(&cluster.nodes[b]);
    copy(cluster.nodes[c].data_dir(), &stolen);
    replace_data_directory(&cluster.nodes[b], &stolen);
    cluster.nodes[c].start();
    if leads {
        let name = cluster.nodes[c].name().to_string();
        wait_for_voter(&cluster.nodes[a].url(), &name);
        muster(&cluster.nodes[a].url(), &["member", "move-leader", &name]);
    }
    assert_refused(&mut cluster.nodes[b], "each member needs its own data directory");
    put(&cluster.nodes[a], "after");
    assert_five_keys(&cluster.nodes[c]);
    for index in [a, c] {
        assert!(cluster.nodes[index].try_wait().is_none(), "{} has ended", cluster.nodes[index].name());
    }
}

#[test]
fn data_directory_of_another_member_is_rejected() {
    assert_foreign_directory_is_rejected(false);
}

#[test]
fn copy_of_leader_directory_is_rejected_and_leader_stays() {
    assert_foreign_directory_is_rejected(true);
}

#[test]
fn a_restored_directory_joins_no_other_cluster() {
    let mut cluster = Cluster::start(3, &[]);
    let (url, file) = (cluster.nodes[0].url(), cluster.directory().join("backup").display().to_string());
    write_five_keys(&cluster.nodes[0]);
    muster(&url, &["backup", &file]);
    let members =
        Vec::from_iter(cluster.nodes.iter().map(|node| format!("{}={}", node.name(), node.peer_url())))
            .join(",");
    let node = &mut cluster.nodes[1];
    node.kill();
    node.wipe();
    let (directory, peer_url) = (node.data_dir().display().to_string(), node.peer_url());
    let identity =
        ["--name", node.name(), "--initial-advertise-peer-urls", &peer_url, "--initial-cluster", &members];
    muster(&url, &[&["restore", &file, "--data-dir", &directory][..], &identity].concat());
    assert_refused(node, "was restored from a backup for cluster");
}

#[test]
fn a_removed_member_can_force_a_new_cluster() {
    let mut cluster = Cluster::start(3, &[]);
    let leader = cluster.leader();
    let (url, node) = (cluster.nodes[(leader + 1) % 3].url(), &mut cluster.nodes[leader]);
    write_five_keys(node);
    muster(&url, &["member", "remove", &member_id(&url, node.name())]);
    node.wait_for_exit(TIMEOUT);
    node.add_arguments(&["--force-new-cluster"]);
    node.start();
    put(node, "after");
    assert_five_keys(node);
}
