//! Membership changes in a running cluster.

use crate::common;

use std::process::{Command, Output};
use std::time::Duration;

use common::http::{self, Connection};
use common::store::{Cluster, Node};
use common::writer::Writer;
use common::{TIMEOUT, wait_for};
use serde_json::Value;

const EXIT_REMOVED: Option<i32> = Some(3);

/// Exit status of a node whose data directory does not match the cluster's record.
const EXIT_DATA_MISMATCH: Option<i32> = Some(4);

fn muster(url: &str, args: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_muster"));
    command
        .args(["--endpoints", url])
        .args(args)
        .env_remove("MUSTER_ENDPOINTS")
        .output()
        .expect("muster runs")
}

/// Runs a command that must succeed and returns its standard output.
#[track_caller]
fn run_ok(url: &str, args: &[&str]) -> String {
    let output = muster(url, args);
    let (out, err) = (text(&output.stdout), text(&output.stderr));
    assert!(output.status.success(), "muster {args:?}: {} {err}", output.status);
    out
}

/// Runs a command that must exit with status 1 and returns its standard error.
#[track_caller]
fn run_failing(url: &str, args: &[&str]) -> String {
    let output = muster(url, args);
    assert_eq!(output.status.code(), Some(1), "muster {args:?}: {}", text(&output.stdout));
    text(&output.stderr)
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// The member as `muster member ls` shows it.
fn listed_member(url: &str, name: &str) -> Option<Value> {
    let output = muster(url, &["member", "ls", "-o", "json"]);
    let members: Value = serde_json::from_slice(&output.stdout).ok()?;
    members.as_array()?.iter().find(|member| member["name"] == name).cloned()
}

#[track_caller]
fn wait_for_role(url: &str, name: &str, role: &str) {
    wait_for(&format!("{name} being a {role}"), TIMEOUT, || {
        listed_member(url, name).is_some_and(|member| member["role"] == role && member["running"] == true)
    });
}

fn member_id(url: &str, name: &str) -> String {
    listed_member(url, name).expect("such a member")["id"].as_str().expect("an id").to_string()
}

fn put(node: &Node, key: &str, value: &str) -> u64 {
    let answer = node.request("PUT", &format!("/v2/keys/{key}"), Some(&format!("value={value}")));
    assert!(answer.status < 300, "{}", answer.text());
    answer.index()
}

fn value(node: &Node, target: &str) -> Value {
    node.request("GET", &format!("/v2/keys/{target}"), None).json()["node"]["value"].clone()
}

#[test]
fn joining_node_catches_up_by_snapshot_and_becomes_voter() {
    let mut cluster = Cluster::start(3, &["--snapshot-count", "20"]);
    let mut connection = Connection::open(&cluster.nodes[0].url()).expect("set up the connection");
    for number in 0..400 {
        let target = format!("/v2/keys/n/{number}");
        assert_eq!(
            connection.request("PUT", &target, Some("value=x")).expect("receive a response").status,
            201
        );
    }
    cluster.nodes[cluster.leader()].write_until_log_is_purged();
    let url = cluster.nodes[0].url();
    let before = put(&cluster.nodes[0], "a", "1");
    let fourth = cluster.add_node(&["--join", &url]);
    cluster.nodes[fourth].start();
    wait_for_role(&url, "n3", "voter");
    let after = cluster.nodes[0].request("GET", "/v2/keys/a", None).index();
    assert_eq!(after, before + 2, "one for the member, one for its name");
    let listing = cluster.nodes[fourth].request("GET", "/v2/keys/n?quorum=false", None).json();
    assert_eq!(listing["node"]["nodes"].as_array().map(Vec::len), Some(400));
    let is_sent = cluster.nodes.iter().any(|node| node.log().contains("snapshot sent"));
    assert!(is_sent, "the leader's log is too short for a newcomer");
    // The member list is read locally, so let each node catch up first.
    cluster.nodes.iter().for_each(|node| assert_eq!(value(node, "a"), "1"));
    let lists: Vec<String> =
        cluster.nodes.iter().map(|node| node.request("GET", "/v2/members", None).text()).collect();
    assert!(
        lists.iter().all(|list| list == &lists[0] && list.matches("clientURLs").count() == 4),
        "{lists:?}"
    );
    assert!(!lists[0].contains("isLearner"));
    // The quorum is three of four, so this write needs the new member's vote.
    cluster.nodes[1].kill();
    put(&cluster.nodes[fourth], "b", "2");
    // `--join` is ignored once the node has data.
    cluster.nodes[fourth].kill();
    cluster.nodes[1].start();
    cluster.nodes[fourth].start();
    assert_eq!(value(&cluster.nodes[fourth], "b"), "2");
}

#[test]
fn join_retries_until_the_cluster_is_reachable() {
    let mut cluster = Cluster::start(1, &[]);
    let url = cluster.nodes[0].url();
    cluster.nodes[0].terminate();
    let second = cluster.add_node(&["--join", &url]);
    cluster.nodes[second].launch();
    wait_for("a join retry in the log", TIMEOUT, || {
        cluster.nodes[second].log().contains("cannot join the cluster yet")
    });
    cluster.nodes[0].start();
    cluster.nodes[second].wait_until_healthy();
    wait_for_role(&url, "n1", "voter");
}

#[test]
fn join_requires_credentials_if_auth_is_enabled() {
    let mut cluster = Cluster::start(1, &[]);
    let url = cluster.nodes[0].url();
    let password = "s3cret@/%:x";
    let body = format!("{{\"user\":\"root\",\"password\":\"{password}\"}}");
    assert_eq!(cluster.nodes[0].request("PUT", "/v2/auth/users/root", Some(&body)).status, 201);
    assert_eq!(cluster.nodes[0].request("PUT", "/v2/auth/enable", Some("")).status, 200);

    let host = url.trim_start_matches("http://");
    let (good, bad) =
        (format!("http://root:s3cret%40%2F%25:x@{host}"), format!("http://root:b4dword@{host}"));
    let none = cluster.add_node(&["--join", &url]);
    let wrong = cluster.add_node(&["--join", &bad]);
    for index in [none, wrong] {
        cluster.nodes[index].launch();
        assert_eq!(cluster.nodes[index].wait_for_exit(TIMEOUT).code(), Some(1));
        let log = cluster.nodes[index].log();
        assert!(log.contains("Insufficient credentials") && log.contains("MUSTER_PASSWORD"), "{log}");
    }
    let members = cluster.nodes[0].request("GET", "/v2/members", None).json();
    assert_eq!(members["members"].as_array().map(Vec::len), Some(1), "{members}");

    let by_url = cluster.add_node(&["--join", &format!("http://127.0.0.1:1,{good}")]);
    let by_flag = cluster.add_node(&["--join", &url, "--username", &format!("root:{password}")]);
    let by_variables = cluster.add_node(&["--join", &url, "--read-replica"]);
    let variables = [("MUSTER_USERNAME", "root"), ("MUSTER_PASSWORD", password)];
    let of_environment = variables.map(|(name, value)| (name.to_string(), value.to_string()));
    cluster.nodes[by_variables].environment.extend(of_environment);
    for (index, role) in [(by_url, "voter"), (by_flag, "voter"), (by_variables, "replica")] {
        cluster.nodes[index].start();
        wait_for_role(&url, cluster.nodes[index].name(), role);
    }
    // An unreachable join URL is logged without its password.
    let silent = cluster.add_node(&["--join", &good.replace(host, "127.0.0.1:1")]);
    cluster.nodes[silent].launch();
    wait_for("a join retry in the log", TIMEOUT, || {
        cluster.nodes[silent].log().contains("cannot join the cluster yet")
    });
    for node in &cluster.nodes {
        let log = node.log();
        assert!(!log.contains("s3cret") && !log.contains("b4dword"), "{log}");
    }
}

#[test]
fn node_unknown_to_existing_cluster_exits_with_advice() {
    let mut cluster = Cluster::start(1, &[]);
    let first = cluster.nodes[0].peer_url();
    let stranger = cluster.add_node(&["--initial-cluster-state", "existing"]);
    let list = format!("n0={first},n1={}", cluster.nodes[stranger].peer_url());
    cluster.nodes[stranger].add_arguments(&["--initial-cluster", &list]);
    cluster.nodes[stranger].launch();
    let status = cluster.nodes[stranger].wait_for_exit(TIMEOUT * 2);
    assert_eq!(status.code(), Some(1));
    let log = cluster.nodes[stranger].log();
    assert!(log.contains("yet; retrying") && log.contains("muster member add"), "{log}");
}

#[test]
fn a_read_replica_serves_and_never_votes_until_it_is_promoted() {
    let mut cluster = Cluster::start(1, &[]);
    let url = cluster.nodes[0].url();
    let replica = cluster.add_node(&["--join", &url, "--read-replica"]);
    cluster.nodes[replica].start();
    wait_for_role(&url, "n1", "replica");
    let list = cluster.nodes[0].request("GET", "/v2/members", None).json();
    let learners: Vec<&Value> = list["members"].as_array().expect("members").iter().collect();
    assert_eq!(learners.iter().filter(|member| member["isLearner"] == true).count(), 1, "{list}");

    let node = &cluster.nodes[replica];
    put(node, "a", "1");
    assert_eq!(value(&cluster.nodes[0], "a"), "1");
    put(&cluster.nodes[0], "a", "2");
    assert_eq!(value(node, "a"), "2", "a linearizable read");
    let mut watch = Connection::open(&node.url()).expect("set up the connection");
    watch.send("GET", "/v2/keys/a?wait=true", None).expect("a request");
    watch.read_head().expect("headers come at once");
    put(&cluster.nodes[0], "a", "3");
    let line = watch.chunk().expect("an event").expect("an event");
    assert!(text(&line).contains("\"value\":\"3\""));
    assert!(run_failing(&url, &["member", "move-leader", "n1"]).contains("is not a voter"));

    // The replica is not needed for a quorum.
    cluster.nodes[replica].kill();
    put(&cluster.nodes[0], "b", "1");
    cluster.nodes[replica].start();
    assert_eq!(listed_member(&url, "n1").expect("it is listed")["role"], "replica");
    run_ok(&url, &["member", "promote", "n1"]);
    wait_for_role(&url, "n1", "voter");
    assert!(run_failing(&url, &["member", "promote", "n1"]).contains("not a read replica"));
    run_ok(&url, &["member", "move-leader", "n1"]);
    wait_for("the promoted member to lead", TIMEOUT, || cluster.leader() == replica);
}

#[test]
fn removing_the_leader_under_load_loses_no_write() {
    let mut cluster = Cluster::start(3, &[]);
    let leader = cluster.leader();
    let mut urls: Vec<String> = cluster.nodes.iter().map(Node::url).collect();
    urls.rotate_left(leader);
    let name = cluster.nodes[leader].name().to_string();
    let leader_id = member_id(&urls[1], &name);
    let writer = Writer::start(urls.clone(), "w");
    let answer = cluster.nodes[leader].request("DELETE", &format!("/v2/members/{leader_id}"), None);
    assert_eq!((answer.status, answer.text()), (204, String::new()));
    assert_eq!(cluster.nodes[leader].wait_for_exit(TIMEOUT).code(), EXIT_REMOVED);
    wait_for("another leader", TIMEOUT, || cluster.leader() != leader);
    let written = writer.stop();
    for other in [1, 2].map(|step| (leader + step) % 3) {
        // A linearizable read makes the node apply every acknowledged write.
        assert_eq!(cluster.nodes[other].request("GET", "/v2/keys/w", None).status, 200);
        assert_eq!(
            written.missing_on(&cluster.nodes[other].url()),
            Vec::<u64>::new(),
            "of {}",
            written.count()
        );
    }
    assert_in_time!(written.longest_gap() < Duration::from_secs(10), "{:?}", written.longest_gap());

    // Restarted with its old data, the removed member exits again.
    let log = cluster.nodes[leader].log();
    assert!(log.contains("was permanently removed from its cluster"), "{log}");
    cluster.nodes[leader].launch();
    assert_eq!(cluster.nodes[leader].wait_for_exit(TIMEOUT).code(), EXIT_REMOVED);
    let again = run_failing(&urls[1], &["member", "remove", &leader_id]);
    assert!(again.contains("permanently removed"), "{again}");

    // With an empty data directory, the node can join under a new ID.
    cluster.nodes[leader].wipe();
    cluster.nodes[leader].add_arguments(&["--join", &urls[1]]);
    let list = cluster.nodes[leader].initial_cluster();
    cluster.nodes[leader].remove_arguments(&["--initial-cluster", &list]);
    cluster.nodes[leader].start();
    wait_for_role(&urls[1], &name, "voter");
    assert_ne!(member_id(&urls[1], &name), leader_id);
}

#[test]
fn wiped_member_rejoins_only_after_removal() {
    let mut cluster = Cluster::start(3, &[]);
    let url = cluster.nodes[0].url();
    let old = member_id(&url, "n2");
    cluster.nodes[2].kill();
    cluster.nodes[2].wipe();
    let list = cluster.nodes[2].initial_cluster();
    cluster.nodes[2].remove_arguments(&["--initial-cluster", &list]);
    cluster.nodes[2].add_arguments(&["--join", &url]);
    cluster.nodes[2].launch();
    assert_eq!(cluster.nodes[2].wait_for_exit(TIMEOUT).code(), EXIT_DATA_MISMATCH);
    let log = cluster.nodes[2].log();
    assert!(log.contains("has run before") && log.contains(&format!("muster member remove {old}")), "{log}");
    run_ok(&url, &["member", "remove", "n2"]);
    cluster.nodes[2].start();
    wait_for_role(&url, "n2", "voter");
    assert_ne!(member_id(&url, "n2"), old);
}

#[test]
fn removal_that_breaks_quorum_is_rejected_or_deferred_if_forced() {
    let mut cluster = Cluster::start(3, &[]);
    let leader = cluster.leader();
    let (dead, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let url = cluster.nodes[leader].url();
    let name = cluster.nodes[other].name().to_string();
    cluster.nodes[dead].kill();
    let member = member_id(&url, &name);
    let answer =
        || http::request(&url, "DELETE", &format!("/v2/members/{member}"), None).expect("receive a response");
    wait_for("the killed member to be listed as not running", TIMEOUT, || {
        listed_member(&url, cluster.nodes[dead].name()).is_some_and(|member| member["running"] == false)
    });
    let plain = answer();
    assert_eq!((plain.status, plain.text().as_str()), (500, r#"{"message":"Internal Server Error"}"#));
    let reason = run_failing(&url, &["member", "remove", &name]);
    assert!(reason.contains("only 1 of 2 voters") && reason.contains("--force"), "{reason}");
    run_ok(&url, &["member", "remove", &name, "--force"]);
    assert!(listed_member(&url, &name).is_none());
    put(&cluster.nodes[leader], "a", "1");
    // The removal completes once the remaining voters have a quorum.
    cluster.nodes[dead].start();
    assert_eq!(cluster.nodes[other].wait_for_exit(TIMEOUT).code(), EXIT_REMOVED);
    put(&cluster.nodes[dead], "a", "2");
    // Either of the last two members can be removed, but not both, even with `--force`.
    let name = cluster.nodes[dead].name().to_string();
    run_ok(&url, &["member", "remove", &name]);
    assert_eq!(cluster.nodes[dead].wait_for_exit(TIMEOUT).code(), EXIT_REMOVED);
    let last = cluster.nodes[leader].name().to_string();
    assert!(
        run_failing(&url, &["member", "remove", &last, "--force"]).contains("no running voter would remain")
    );
    // The etcd-compatible command must give the reason too, although etcd's API response has none.
    let last = member_id(&url, &last);
    let reason = run_failing(&url, &["kv", "member", "remove", &last]);
    assert!(
        reason.contains("no running voter would remain") && !reason.contains("may or may not"),
        "{reason}"
    );
    put(&cluster.nodes[leader], "a", "3");
    // Duplicate names are rejected, because neither member could start from a list with both.
    let name = cluster.nodes[leader].name().to_string();
    let reason = run_failing(&url, &["member", "add", &name, "http://127.0.0.1:9"]);
    assert!(reason.contains(&format!("member {last} is already named {name}")), "{reason}");
}

#[test]
fn force_new_cluster_keeps_the_survivors_data() {
    let mut cluster = Cluster::start(3, &[]);
    let leader = cluster.leader();
    let index = put(&cluster.nodes[leader], "a", "1");
    let survivor = (leader + 1) % 3;
    wait_for("the key on the survivor", TIMEOUT, || value(&cluster.nodes[survivor], "a?quorum=false") == "1");
    let cluster_id = |node: &Node| {
        let answer = node.request("GET", "/v2/keys/", None);
        answer.header("x-etcd-cluster-id").expect("an id").to_string()
    };
    let known = cluster_id(&cluster.nodes[survivor]);
    for node in &mut cluster.nodes {
        node.kill();
    }
    cluster.nodes[survivor].add_arguments(&["--force-new-cluster"]);
    cluster.nodes[survivor].start();
    let url = cluster.nodes[survivor].url();
    assert_eq!(value(&cluster.nodes[survivor], "a"), "1");
    assert_eq!(cluster_id(&cluster.nodes[survivor]), known);
    assert!(put(&cluster.nodes[survivor], "b", "2") > index);
    let list = cluster.nodes[survivor].request("GET", "/v2/members", None).json();
    assert_eq!(list["members"].as_array().map(Vec::len), Some(1), "{list}");

    cluster.nodes[survivor].remove_arguments(&["--force-new-cluster"]);
    cluster.nodes[survivor].terminate();
    cluster.nodes[survivor].start();
    assert_eq!(value(&cluster.nodes[survivor], "b"), "2");
    // The old leader restarts and learns that it was removed.
    cluster.nodes[leader].launch();
    assert_eq!(cluster.nodes[leader].wait_for_exit(TIMEOUT).code(), EXIT_REMOVED);
    // The cluster grows again.
    let fresh = cluster.add_node(&["--join", &url]);
    cluster.nodes[fresh].start();
    wait_for_role(&url, "n3", "voter");
    assert_eq!(value(&cluster.nodes[fresh], "a"), "1");

    let empty = cluster.add_node(&["--force-new-cluster"]);
    cluster.nodes[empty].launch();
    assert_eq!(cluster.nodes[empty].wait_for_exit(TIMEOUT).code(), Some(1));
    assert!(cluster.nodes[empty].log().contains("no data to start a cluster from"));
}

#[test]
fn a_member_that_serves_another_cluster_is_a_problem() {
    let mut cluster = Cluster::start(3, &[]);
    let leader = cluster.leader();
    let (url, forced) = (cluster.nodes[leader].url(), (leader + 1) % 3);
    cluster.nodes[forced].kill();
    cluster.nodes[forced].add_arguments(&["--force-new-cluster"]);
    cluster.nodes[forced].start();
    put(&cluster.nodes[forced], "a", "1");
    wait_for("the problem", TIMEOUT, || muster(&url, &["status"]).status.code() == Some(1));
    wait_for_split_cluster(&cluster.nodes[forced]);
}

#[test]
fn a_forced_member_reports_an_excluded_member_that_it_never_knew() {
    let mut cluster = Cluster::start(3, &[]);
    let leader = cluster.leader();
    let (url, forced) = (cluster.nodes[leader].url(), (leader + 1) % 3);
    cluster.nodes[forced].kill();
    let stranger = cluster.add_node(&["--join", &url]);
    cluster.nodes[stranger].start();
    wait_for_role(&url, "n3", "voter");
    for known in [leader, (leader + 2) % 3] {
        cluster.nodes[known].kill();
    }
    cluster.nodes[forced].add_arguments(&["--force-new-cluster"]);
    cluster.nodes[forced].start();
    wait_for_split_cluster(&cluster.nodes[forced]);
}

#[track_caller]
fn wait_for_split_cluster(forced: &Node) {
    wait_for("the problem on the forced side", TIMEOUT, || {
        text(&muster(&forced.url(), &["status", "-o", "json"]).stdout).contains("split_cluster")
    });
}

#[test]
fn the_raft_index_of_a_lone_member_counts_its_v3_writes() {
    let mut cluster = Cluster::start(3, &[]);
    let leader = cluster.leader();
    let (lagging, current) = ((leader + 1) % 3, (leader + 2) % 3);
    // A member serves the v3 API alone only if it has stored the cluster's version.
    for key in ["a", "b"] {
        run_ok(&cluster.nodes[lagging].url(), &["kv", "--api", "3", "put", key, "v"]);
    }
    cluster.nodes[lagging].kill();
    for number in 0..20 {
        run_ok(&cluster.nodes[leader].url(), &["kv", "--api", "3", "put", &format!("k{number}"), "v"]);
    }
    cluster.nodes[leader].kill();
    cluster.nodes[current].kill();
    let [behind, ahead] = [lagging, current].map(|number| {
        let node = &mut cluster.nodes[number];
        node.launch();
        let arguments = ["kv", "--api", "3", "endpoint", "status", "-w", "json"];
        wait_for("the lone member to answer", TIMEOUT, || muster(&node.url(), &arguments).status.success());
        let status = run_ok(&node.url(), &arguments);
        node.kill();
        let status: serde_json::Value = serde_json::from_str(&status).expect("JSON");
        status[0]["Status"]["raftIndex"].as_u64().unwrap_or_default()
    });
    // A follower may not have heard that the last writes are committed.
    assert!(ahead >= behind + 10, "{behind} and {ahead}");
}

#[test]
fn move_leader_transfers_leadership_to_the_target() {
    let cluster = Cluster::start(3, &[]);
    for step in [1, 2] {
        let to = (cluster.leader() + step) % 3;
        let name = cluster.nodes[to].name();
        // Any node accepts the request.
        let stdout = run_ok(&cluster.nodes[(to + 1) % 3].url(), &["member", "move-leader", name]);
        assert!(stdout.contains(name), "{stdout}");
        wait_for("the target to lead", TIMEOUT, || cluster.leader() == to);
    }
    let before = cluster.leader();
    run_ok(&cluster.nodes[before].url(), &["member", "move-leader"]);
    wait_for("another leader", TIMEOUT, || cluster.leader() != before);
    assert!(run_failing(&cluster.nodes[0].url(), &["member", "move-leader", "nobody"]).contains("member ls"));
    let stats = |node: &Node| node.request("GET", "/v2/stats/leader", None);
    let leader = cluster.leader();
    wait_for("both followers in the leader's statistics", TIMEOUT, || {
        let followers = stats(&cluster.nodes[leader]).json()["followers"].clone();
        followers.as_object().is_some_and(|followers| {
            followers.len() == 2
                && followers.values().all(|f| {
                    f["counts"]["success"].as_u64() > Some(0) && f["latency"]["average"].as_f64() > Some(0.0)
                })
        })
    });
    let follower = stats(&cluster.nodes[before]);
    assert_eq!((follower.status, follower.text().as_str()), (403, r#"{"message":"not current leader"}"#));
}

#[test]
fn a_member_is_reached_at_its_new_url() {
    let mut cluster = Cluster::start(3, &[]);
    let leader = cluster.leader();
    let (moved, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let url = cluster.nodes[leader].url();
    cluster.nodes[moved].terminate();
    cluster.nodes[moved].move_peer_port();
    let (name, new) = (cluster.nodes[moved].name().to_string(), cluster.nodes[moved].peer_url());
    let list = cluster.nodes[moved].initial_cluster();
    cluster.nodes[moved].remove_arguments(&["--initial-cluster", &list]);
    run_ok(&url, &["member", "update", &name, &new]);
    cluster.nodes[moved].start();
    // With another member down, the quorum needs the moved member.
    cluster.nodes[other].kill();
    put(&cluster.nodes[moved], "a", "1");
    assert_eq!(value(&cluster.nodes[leader], "a"), "1");
}

#[test]
fn etcdctl_adds_lists_changes_and_removes_members() {
    let mut cluster = Cluster::start(1, &[]);
    let url = cluster.nodes[0].url();
    let etcdctl = |args: &[&str]| {
        let mut command = Command::new("etcdctl");
        command.env("ETCDCTL_API", "2").args(["--endpoints", &url]).args(args).output()
    };
    if etcdctl(&["--version"]).is_err() {
        common::skip("no etcdctl on this machine (Debian: apt install etcd-client)");
        return;
    }
    let ctl = |args: &[&str]| {
        let output = etcdctl(args).expect("etcdctl runs");
        assert!(output.status.success(), "etcdctl {args:?}: {}", text(&output.stderr));
        text(&output.stdout)
    };
    let second = cluster.add_node(&[]);
    let peer = cluster.nodes[second].peer_url();
    let printed = ctl(&["member", "add", "n1", &peer]);
    let list =
        printed.lines().find_map(|line| line.strip_prefix("ETCD_INITIAL_CLUSTER=")).expect("a variable");
    let list = list.trim_matches('"');
    assert!(ctl(&["member", "list"]).contains(&format!("[unstarted]: peerURLs={peer}")));
    cluster.nodes[second].add_arguments(&["--initial-cluster", list, "--initial-cluster-state", "existing"]);
    cluster.nodes[second].start();
    wait_for_role(&url, "n1", "voter");
    let client = cluster.nodes[second].url();
    let line = format!("name=n1 peerURLs={peer} clientURLs={client} isLeader=false");
    assert!(ctl(&["member", "list"]).contains(&line));
    let member = member_id(&url, "n1");
    assert_eq!(
        ctl(&["member", "update", &member, &peer]),
        format!("Updated member with ID {member} in cluster\n")
    );
    assert_eq!(ctl(&["member", "remove", &member]), format!("Removed member {member} from cluster\n"));
    assert_eq!(cluster.nodes[second].wait_for_exit(TIMEOUT).code(), EXIT_REMOVED);
    let failed = etcdctl(&["member", "remove", &member]).expect("etcdctl runs");
    assert_eq!(failed.status.code(), Some(1));
}
