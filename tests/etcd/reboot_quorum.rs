//! Which store members count toward the quorum that a reboot must keep.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::task::JoinSet;

use muster_client::Client;
use muster_config::RebootdSettings;
use muster_model::RecordTime;
use muster_model::records::reboot::{RebootGroup, RebootPhase, RebootRecord};
use muster_reboot::lock::RebootLock;
use muster_reboot::records::RebootRecords;

use crate::common::reboot::*;
use crate::common::store::{Cluster, Node};
use crate::common::{machines, wait_for};

/// Starts `voters` voters, followed by `replicas` read replicas. Coordinators treat only the node `local` as local,
/// because the others advertise the IPv4-mapped form of 127.0.0.1.
async fn start_store(voters: usize, replicas: usize, local: usize) -> (Cluster, Client) {
    let mut cluster = Cluster::prepare(voters, &[]);
    let first = cluster.nodes[0].url();
    for _ in 0..replicas {
        cluster.add_node(&["--join", &first, "--read-replica"]);
    }
    for (_, node) in cluster.nodes.iter_mut().enumerate().filter(|(index, _)| *index != local) {
        let url = node.url();
        let mapped = url.replace("127.0.0.1", "[::ffff:127.0.0.1]");
        node.remove_arguments(&["--listen-client-urls", "--advertise-client-urls", &url]);
        node.add_arguments(&["--listen-client-urls", &url, "--advertise-client-urls", &mapped]);
    }
    let (voters, replicas) = cluster.nodes.split_at_mut(voters);
    for nodes in [voters].into_iter().chain(replicas.chunks_mut(1)) {
        nodes.iter_mut().for_each(Node::launch);
        wait_for("healthy members", WAIT_TIMEOUT, || nodes.iter().all(Node::is_healthy));
    }
    let client = client_for_url(&first);
    machines::until("client URLs", async || {
        client.members().await.is_ok_and(|all| all.iter().all(|member| !member.client_urls.is_empty()))
    })
    .await;
    (cluster, client)
}

async fn start_reboot(client: &Client, keep_quorum: bool) -> (Arc<Machine>, JoinSet<()>) {
    let (machine, mut tasks) = (Machine::new("m1"), JoinSet::new());
    let settings = RebootdSettings { keep_quorum, ..settings() };
    tasks.spawn(run_machine(machine.clone(), Arc::default(), client.clone(), settings));
    request_reboot(client, &machine.id).await;
    (machine, tasks)
}

async fn until_blocked(client: &Client, machine: &Machine, text: &str) {
    until(client, text, |status| {
        assert_eq!(machine.boots(), 1, "the machine must not reboot");
        status.machines.iter().any(|line| line.wait_reason.as_ref().is_some_and(|it| it.contains(text)))
    })
    .await;
}

async fn until_rebooted(client: &Client, machine: &Machine) {
    until(client, "the end of the reboot", |status| {
        machine.boots() == 2 && status.machines.iter().all(|line| line.machine != machine.id)
    })
    .await;
}

#[tokio::test]
async fn read_replicas_neither_replace_a_voter_nor_block_one() {
    let (mut cluster, client) = start_store(3, 2, 0).await;
    cluster.nodes[1].terminate();
    let (machine, _tasks) = start_reboot(&client, true).await;
    until_blocked(&client, &machine, "1 of 3 members would remain, 2 are needed (n1 unreachable)").await;
    cluster.nodes[3..].iter_mut().for_each(Node::kill);
    cluster.nodes[1].launch();
    until_rebooted(&client, &machine).await;
}

#[tokio::test]
async fn a_member_that_has_not_caught_up_is_no_voter() {
    let (mut cluster, client) = start_store(3, 0, 0).await;
    let unstarted = cluster.add_node(&[]);
    client.add_member(&[cluster.nodes[unstarted].peer_url()], false).await.expect("a new member");
    let (machine, _tasks) = start_reboot(&client, true).await;
    until_rebooted(&client, &machine).await;
}

#[tokio::test]
async fn the_read_replica_of_a_single_voter_may_reboot() {
    let (_cluster, client) = start_store(1, 1, 1).await;
    let (machine, _tasks) = start_reboot(&client, true).await;
    until_rebooted(&client, &machine).await;
}

#[tokio::test]
async fn a_single_voter_is_healthy_without_its_read_replica() {
    let (mut cluster, client) = start_store(1, 1, 0).await;
    cluster.nodes[1].kill();
    let (machine, _tasks) = start_reboot(&client, false).await;
    until_rebooted(&client, &machine).await;
}

#[tokio::test]
async fn the_member_of_an_unlocked_machine_counts_while_it_is_healthy() {
    let (mut cluster, client) = start_store(3, 0, 0).await;
    let members = client.members().await.expect("the members");
    let record = RebootRecord {
        phase: RebootPhase::Checking,
        took_lock: true,
        store_member_id: members.into_iter().find(|member| member.name == "n1").map(|member| member.id),
        ..RebootRecord::new(RecordTime::new(jiff::Timestamp::UNIX_EPOCH), "boot".into(), "test".into())
    };
    let (other, lock) = (id("other"), RebootLock::new(client.clone(), &RebootGroup::default()));
    lock.set_max(2).await.expect("two slots");
    lock.acquire(&other).await.expect("a slot");
    let records = RebootRecords::new(client.clone(), RebootGroup::default());
    records.put_reboot_record(&other, &record).await.expect("a record");
    let (machine, _tasks) = start_reboot(&client, true).await;
    until_blocked(&client, &machine, "(n1 unreachable)").await;
    cluster.nodes[1].terminate();
    // A check that probed the member before it stopped must end before the slot is released.
    let checks = || machine.state_queries.load(Ordering::SeqCst);
    let before = checks();
    machines::until("a new check", async || checks() > before).await;
    lock.release(&other).await.expect("a free slot");
    until_blocked(&client, &machine, "if n1 will not return").await;
    cluster.nodes[1].launch();
    until_rebooted(&client, &machine).await;
}

#[tokio::test]
async fn releasing_a_slot_that_an_operator_took_resumes_the_rollout() {
    let (_cluster, client) = start_store(1, 0, 0).await;
    let (broken, lock) = (Machine::new("broken"), RebootLock::new(client.clone(), &RebootGroup::default()));
    *broken.state_after_boot.lock().expect("the state") = "degraded";
    lock.acquire(&broken.id).await.expect("a slot");
    let (machine, mut tasks) = start_reboot(&client, false).await;
    tasks.spawn(run_machine(broken.clone(), Arc::default(), client.clone(), settings()));
    request_reboot(&client, &broken.id).await;
    until(&client, "a stopped rollout", |status| status.machines.iter().any(|line| line.stuck)).await;
    lock.release(&broken.id).await.expect("a free slot");
    until_rebooted(&client, &machine).await;
}
