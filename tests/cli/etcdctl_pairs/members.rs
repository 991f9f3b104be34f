//! Compares etcdctl and the link on membership changes and on a degraded three-member cluster.

use std::path::Path;

use super::matrix::{CommandOutput, Programs, command, normalize, wait_with_input};
use crate::common::etcd::Etcd;
use crate::common::etcd_cluster::EtcdCluster;
use crate::common::ports::free_ports;
use crate::common::store::Cluster;
use crate::common::{TIMEOUT, http, wait_for};

fn run(program: &Path, url: &str, args: &[&str]) -> CommandOutput {
    let result = wait_with_input(command(program, url, args).spawn().expect("spawn the command"), "");
    CommandOutput { stdout: normalize(url, result.stdout), ..result }
}

/// Returns the output with its lines and member lists sorted, and the exit status.
fn sorted_output(result: &CommandOutput) -> (Vec<String>, i32) {
    let mut lines: Vec<String> = result
        .stdout
        .lines()
        .map(|line| match line.split_once("CLUSTER=\"") {
            Some((before, list)) => {
                let mut entries: Vec<&str> = list.trim_end_matches('"').split(',').collect();
                entries.sort_unstable();
                format!("{before}CLUSTER={entries:?}")
            }
            None => line.to_string(),
        })
        .collect();
    lines.sort();
    (lines, result.status)
}

/// Adds, updates and removes a member. Returns the output of each step.
fn run_member_changes(program: &Path, url: &str, peers: [&str; 2]) -> Vec<(Vec<String>, i32)> {
    let mut added = None;
    wait_for("the cluster to take a member", TIMEOUT, || {
        let result = wait_with_input(
            command(program, url, &["member", "add", "extra", peers[0]]).spawn().expect("spawn the command"),
            "",
        );
        let done = result.status == 0;
        added = Some(result);
        done
    });
    let added = added.expect("it was added");
    let id = added.stdout.split_once("with ID ").and_then(|(_, rest)| rest.split(' ').next()).expect("an id");
    // Mask the changed member first: the node that `normalize` queries may not have applied the change yet.
    let mask =
        |text: &str| text.replace(id, "CHANGED").replace(peers[0], "peerURLs").replace(peers[1], "peerURLs");
    let normal_added = CommandOutput { stdout: normalize(url, mask(&added.stdout)), ..added.clone() };
    let mut seen = vec![sorted_output(&normal_added)];
    let rows: [&[&str]; 10] = [
        &["member", "list"],
        &["member", "add", "again", peers[0]],
        &["member", "add", "bad", "no-url"],
        &["member", "update", id, peers[1]],
        &["member", "list"],
        &["member", "update", "1234", peers[0]],
        &["member", "remove", "extra"],
        &["member", "remove", "1234"],
        &["member", "remove", id],
        &["member", "remove", id],
    ];
    for args in rows {
        wait_for_equal_member_lists(url);
        let result = wait_with_input(command(program, url, args).spawn().expect("spawn the command"), "");
        let stdout = normalize(url, mask(&result.stdout));
        let mut result = CommandOutput { stdout, ..result };
        // Mask the server-specific member names.
        for n in 0..3 {
            result.stdout = result.stdout.replace(&format!("n{n}="), "NAME=");
        }
        seen.push(sorted_output(&result));
    }
    seen
}

#[test]
fn members_are_added_updated_and_removed() {
    if !Etcd::is_installed() {
        return;
    }
    let Some(programs) = Programs::find() else { return };
    let (etcd, cluster) = (EtcdCluster::start(), Cluster::start(3, &[]));
    let ports = free_ports(2);
    let peers = ports.iter().map(|port| format!("http://127.0.0.1:{port}")).collect::<Vec<_>>();
    let mut outcomes = Vec::new();
    for url in [etcd.url(0), cluster.nodes[0].url()] {
        for (name, program) in programs.both() {
            outcomes.push((
                format!("{name} with {url}"),
                run_member_changes(program, &url, [&peers[0], &peers[1]]),
            ));
        }
    }
    let (_, expected) = &outcomes[0];
    assert_eq!(
        expected.iter().map(|(_, status)| *status).collect::<Vec<_>>(),
        [0, 0, 1, 1, 0, 0, 1, 1, 1, 0, 1]
    );
    for (name, outcome) in &outcomes[1..] {
        for (n, (ours, theirs)) in outcome.iter().zip(expected).enumerate() {
            let args = |(lines, status): &(Vec<String>, i32)| {
                (
                    lines.join("\n").replace("n0=", "NAME=").replace("n1=", "NAME=").replace("n2=", "NAME="),
                    *status,
                )
            };
            assert_eq!(args(ours), args(theirs), "{name}: step {n}");
        }
    }
}

#[test]
fn cluster_with_dead_member_is_degraded() {
    if !Etcd::is_installed() {
        return;
    }
    let Some(programs) = Programs::find() else { return };
    let (mut etcd, mut cluster) = (EtcdCluster::start(), Cluster::start(3, &[]));
    etcd.kill(2);
    cluster.nodes[2].kill();
    for url in [etcd.url(0), cluster.nodes[0].url()] {
        let mut results = Vec::new();
        for (_, program) in programs.both() {
            // A new leader may have to be found first.
            let mut seen = None;
            wait_for("two members to be healthy", TIMEOUT, || {
                let result = run(program, &url, &["cluster-health"]);
                let settled = result.stdout.matches(" is healthy").count() == 2;
                seen = Some(result);
                settled
            });
            results.push(seen.expect("the condition held"));
        }
        assert_eq!(results[0].status, 5);
        assert!(results[0].stdout.ends_with("cluster is degraded\n"), "{:?}", results[0]);
        assert_eq!(results[0].stdout, results[1].stdout);
        assert_eq!(results[0].status, results[1].status);
    }
}

/// Waits until all started members list the same members. Each command asks a random one for its local list.
fn wait_for_equal_member_lists(url: &str) {
    let list = |url: &str| http::request(url, "GET", "/v2/members", None).expect("a response").json();
    wait_for("every member to apply the change", TIMEOUT, || {
        let first = list(url);
        let members = first["members"].as_array().expect("members");
        members.iter().filter_map(|member| member["clientURLs"][0].as_str()).all(|url| list(url) == first)
    });
}
