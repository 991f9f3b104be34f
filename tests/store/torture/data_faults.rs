//! Data directory faults, and the recovery of rejected members as described in `members.md`.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use super::Stopwatch;
use super::cluster::Cluster;

/// Exit status of a node that was removed from its cluster.
const EXIT_REMOVED: i32 = 3;

/// Exit status of a node whose data directory does not match the cluster's record.
const EXIT_DATA_MISMATCH: i32 = 4;

const PROMOTION_TIMEOUT: Duration = Duration::from_secs(10);

/// Time within which a node must detect a wrong data directory while all other nodes run.
const REJECTION_TIMEOUT: Duration = Duration::from_secs(60);

/// Kills a node and restarts it with an empty data directory.
pub fn wipe(cluster: &mut Cluster, node: usize) {
    if let Some(kept) = move_data_aside(cluster, node) {
        std::fs::remove_dir_all(kept).expect("the folder that was lost");
        start_expecting_rejection(cluster, node);
    }
}

/// Replaces a node's data directory with a copy from before its last start.
pub fn roll_back(cluster: &mut Cluster, node: usize) {
    if !ensure_healthy(cluster) {
        return;
    }
    let copy = cluster.data_dir(node).with_extension("copy");
    cluster.kill(node);
    let status = Command::new("cp").arg("-a").arg(cluster.data_dir(node)).arg(&copy).status().expect("cp");
    assert!(status.success(), "cp of the folder of n{node}");
    cluster.launch(node);
    cluster.wait_until_healthy();
    match move_data_aside(cluster, node) {
        Some(kept) => {
            std::fs::remove_dir_all(kept).expect("the newer folder");
            std::fs::rename(&copy, cluster.data_dir(node)).expect("the older copy");
            start_expecting_rejection(cluster, node);
        }
        None => std::fs::remove_dir_all(copy).expect("the older copy"),
    }
}

/// Wipes two nodes at once. Both must be rejected, or two of three could bootstrap a new cluster. The first node then
/// gets its data back.
pub fn wipe_two(cluster: &mut Cluster, node: usize) {
    let other = (node + 1) % cluster.count();
    let Some(kept) = move_data_aside(cluster, node) else { return };
    cluster.kill(other);
    let lost = cluster.data_dir(other).with_extension("lost");
    std::fs::rename(cluster.data_dir(other), &lost).expect("access the directory");
    start_expecting_rejection(cluster, node);
    start_expecting_rejection(cluster, other);
    for node in [node, other] {
        wait_for_rejection(cluster, node).unwrap_or_else(|reason| panic!("{reason}"));
    }
    cluster.kill(node);
    // The rejected node has stored no data.
    remove(&cluster.data_dir(node));
    std::fs::rename(kept, cluster.data_dir(node)).expect("the folder comes back");
    cluster.nodes[node].refused = false;
    cluster.launch(node);
    std::fs::remove_dir_all(lost).expect("the folder that was lost");
}

/// Waits for each node with a wrong data directory to exit, then removes and rejoins it.
///
/// # Errors
/// A node was accepted, or exited for another reason.
pub fn replace_rejected_nodes(cluster: &mut Cluster) -> Result<(), String> {
    if !cluster.nodes.iter().any(|node| node.refused) {
        return Ok(());
    }
    // The other nodes must be running, but a concurrent fault may have stopped them.
    cluster.heal()?;
    for node in 0..cluster.count() {
        if cluster.nodes[node].refused {
            wait_for_rejection(cluster, node)?;
            cluster.remove_and_rejoin(node)?;
        }
    }
    Ok(())
}

/// Waits for a node with a wrong data directory to exit.
fn wait_for_rejection(cluster: &mut Cluster, node: usize) -> Result<(), String> {
    // A node with a failing disk may end before it learns of the rejection.
    if std::mem::take(&mut cluster.nodes[node].may_fail) {
        cluster.kill(node);
    }
    let mut watch = Stopwatch::start();
    loop {
        // Another fault may have killed the node.
        if !cluster.is_started(node) {
            cluster.launch(node);
        }
        match cluster.exit_code(node) {
            Some(EXIT_DATA_MISMATCH) => return Ok(()),
            Some(EXIT_REMOVED) if cluster.nodes[node].may_leave => return Ok(()),
            Some(other) => {
                return Err(format!(
                    "n{node} ended with {other} and not {EXIT_DATA_MISMATCH}:\n{}",
                    cluster.tail(node, 15)
                ));
            }
            None if watch.elapsed() > REJECTION_TIMEOUT => {
                let tail = cluster.tail(node, 15);
                return Err(format!("n{node} goes on with a folder that is not its own:\n{tail}"));
            }
            None => std::thread::sleep(Duration::from_millis(50)),
        }
    }
}

/// Makes all nodes healthy, because only running peers can detect a wrong data directory. Returns `false` if a node is
/// being removed or healing fails.
fn ensure_healthy(cluster: &mut Cluster) -> bool {
    if cluster.nodes.iter().any(|node| node.refused || node.may_leave) || cluster.heal().is_err() {
        return false;
    }
    cluster.wait_until_healthy();
    wait_until_all_vote(cluster)
}

/// Waits until a member that has just joined is a voter. Until that change is committed, a quorum needs both other
/// members, and wiping one of them would stop the cluster for good. Returns `false` after a timeout.
fn wait_until_all_vote(cluster: &Cluster) -> bool {
    let all_vote = |node: usize| {
        let node = &cluster.nodes[node];
        let has_quorum = node.get("/v2/members?quorum=true").is_ok_and(|reply| reply.status == 200);
        let statuses = node.get("/muster/v1/members").ok().filter(|reply| has_quorum && reply.status == 200);
        let members = statuses.and_then(|reply| reply.json()["members"].as_array().cloned());
        members.is_some_and(|members| members.iter().all(|member| member["role"] == "voter"))
    };
    let mut watch = Stopwatch::start();
    // The change takes two log entries, and the roles show the first. Each further check takes a round trip to a quorum.
    while !(0..2 * cluster.count()).all(|check| all_vote(check % cluster.count())) {
        if watch.elapsed() > PROMOTION_TIMEOUT {
            return false;
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    true
}

/// Heals the cluster, kills a node and moves its data directory aside. Returns the new path.
fn move_data_aside(cluster: &mut Cluster, node: usize) -> Option<PathBuf> {
    if !ensure_healthy(cluster) {
        return None;
    }
    cluster.kill(node);
    let kept = cluster.data_dir(node).with_extension("kept");
    std::fs::rename(cluster.data_dir(node), &kept).expect("access the directory");
    Some(kept)
}

fn start_expecting_rejection(cluster: &mut Cluster, node: usize) {
    cluster.nodes[node].refused = true;
    cluster.launch(node);
}

fn remove(directory: &Path) {
    if directory.exists() {
        std::fs::remove_dir_all(directory).expect("access the directory");
    }
}
