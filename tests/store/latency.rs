//! Members with default settings on a busy computer, or on a network that delays, drops and throttles packets.

use std::process::Command;
use std::time::Duration;

use crate::common::busy::BusyProcess;
use crate::common::daemon::Daemon;
use crate::common::network::{Loss, Network};
use crate::common::store::{Cluster, Node};
use crate::common::writer::Writer;
use crate::common::{TIMEOUT, wait_for};

/// The longest round trip that default settings are promised to work with.
const MAX_ROUND_TRIP: Duration = Duration::from_millis(400);

#[track_caller]
fn write_and_read(writer: &Node, reader: &Node, value: &str) {
    let written = writer.request("PUT", "/v2/keys/k", Some(&format!("value={value}")));
    assert!(written.status < 300, "write through {}: {}", writer.name(), written.text());
    let read = reader.request("GET", "/v2/keys/k", None).json();
    assert_eq!(read["node"]["value"], value, "read through {}: {read}", reader.name());
}

#[track_caller]
fn wait_until_listed(node: &Node, text: &str) {
    wait_for(&format!("member ls to say {text:?}"), TIMEOUT, || {
        node.muster(&["member", "ls"]).contains(text)
    });
}

#[test]
fn a_cluster_forms_and_fails_over_beside_forty_busy_processes() {
    let _busy: Vec<_> = (0..40).map(|_| BusyProcess::start()).collect();
    let mut cluster = Cluster::start(3, &[]);
    for round in 0..30 {
        write_and_read(&cluster.nodes[round % 3], &cluster.nodes[(round + 1) % 3], &round.to_string());
    }
    let leader = cluster.leader();
    cluster.nodes[leader].kill();
    let [one, other] = [1, 2].map(|offset| &cluster.nodes[(leader + offset) % 3]);
    wait_for("a new leader", TIMEOUT, || one.is_healthy());
    write_and_read(one, other, "after");
}

mod privileged {
    use super::*;

    fn peer_port(node: &Node) -> String {
        node.peer_url().rsplit(':').next().expect("a port").into()
    }

    #[test]
    fn a_distant_member_joins_a_single_node_and_both_serve() {
        let Some(mut network) = Network::enter_new(2) else { return };
        network.delay(&[1], MAX_ROUND_TRIP);
        let mut cluster = Cluster::prepare(1, &[]);
        cluster.move_to_network(&network);
        cluster.nodes[0].start();
        cluster.add_node(&["--join", &cluster.nodes[0].url()]);
        cluster.move_to_network(&network);
        cluster.nodes[1].start();
        wait_until_listed(&cluster.nodes[0], "voter ");
        write_and_read(&cluster.nodes[0], &cluster.nodes[1], "one");
        write_and_read(&cluster.nodes[1], &cluster.nodes[0], "two");
        assert!(cluster.nodes[0].log().contains("member has high latency"), "{}", cluster.nodes[0].log());
    }

    #[test]
    fn a_distant_member_takes_over_and_removes_a_near_one_that_died() {
        let Some(mut network) = Network::enter_new(3) else { return };
        let mut cluster = Cluster::start_on(&network, &[]);
        let near = cluster.leader();
        let (distant, dead) = ((near + 1) % 3, (near + 2) % 3);
        network.delay(&[distant], MAX_ROUND_TRIP);
        cluster.nodes[dead].kill();
        let [near, distant, dead] = [near, distant, dead].map(|place| &cluster.nodes[place]);
        write_and_read(near, distant, "one");
        let moved = near.muster(&["member", "move-leader", distant.name()]);
        wait_for(&format!("the new leader after {moved:?}"), TIMEOUT, || {
            near.leader_name().as_deref() == Some(distant.name())
        });
        write_and_read(near, distant, "two");
        wait_until_listed(near, "voter, not running");
        let removed = near.muster(&["--timeout", "30s", "member", "remove", dead.name()]);
        assert!(!near.muster(&["member", "ls"]).contains(&dead.peer_url()), "{removed}");
        write_and_read(distant, near, "three");
    }

    #[test]
    fn the_lease_guard_restarts_through_a_distant_follower_with_the_v3_api() {
        let Some(mut network) = Network::enter_new(2) else { return };
        let cluster = Cluster::start_on(&network, &[]);
        let follower = 1 - cluster.leader();
        let mut guard = Command::new(env!("CARGO_BIN_EXE_muster"));
        guard.args(["--endpoints", &cluster.nodes[follower].url(), "guard"]);
        guard.env("MUSTER_CONFIG", "/dev/null").env("MUSTER_CLIENT_API", "3");
        // The second guard finds the key of the first one, and must also revoke its lease.
        for (log, round_trip) in [("first.log", Duration::ZERO), ("second.log", MAX_ROUND_TRIP)] {
            network.delay(&[follower], round_trip);
            Daemon::start(&mut guard, &cluster.directory().join(log)).wait_for_log("lease guard is active");
        }
    }

    #[test]
    fn a_wiped_member_is_rejected_by_a_distant_member_without_a_quorum() {
        let Some(mut network) = Network::enter_new(2) else { return };
        network.delay(&[1], MAX_ROUND_TRIP);
        let mut cluster = Cluster::prepare(1, &[]);
        cluster.move_to_network(&network);
        cluster.nodes[0].start();
        cluster.add_node(&["--join", &cluster.nodes[0].url()]);
        cluster.move_to_network(&network);
        cluster.nodes[1].start();
        wait_until_listed(&cluster.nodes[0], "voter ");
        write_and_read(&cluster.nodes[0], &cluster.nodes[1], "one");
        let wiped = &mut cluster.nodes[1];
        wiped.kill();
        wiped.wipe();
        wiped.launch();
        assert_eq!(wiped.wait_for_exit(TIMEOUT).code(), Some(4), "{}", wiped.log());
        assert!(!wiped.log().contains("timed out after"), "{}", wiped.log());
    }

    #[test]
    fn bootstrap_and_failover_tolerate_latency_and_packet_loss() {
        let Some(mut network) = Network::enter_new(3) else { return };
        network.delay(&[0, 1, 2], MAX_ROUND_TRIP);
        network.set_uniform_loss(5);
        let mut cluster = Cluster::start_on(&network, &[]);
        // Several losses in a row can make any single request time out.
        let write = |node: &Node, key: &str| {
            wait_for(key, TIMEOUT, || node.request("PUT", key, Some("value=1")).status < 300);
        };
        let leader = cluster.leader();
        write(&cluster.nodes[leader], "/v2/keys/before");
        cluster.nodes[leader].kill();
        write(&cluster.nodes[(leader + 1) % 3], "/v2/keys/after");
        for key in ["/v2/keys/before", "/v2/keys/after"] {
            wait_for("a read", TIMEOUT, || {
                let status = cluster.nodes[(leader + 2) % 3].request("GET", key, None).status;
                assert_ne!(status, 404, "{key} was acknowledged");
                status == 200
            });
        }
    }

    #[test]
    fn an_isolated_leader_serves_no_stale_read_and_is_listed_as_unreachable() {
        let Some(mut network) = Network::enter_new(3) else { return };
        network.delay(&[0, 1, 2], Duration::from_millis(20));
        let cluster = Cluster::start_on(&network, &[]);
        let old = cluster.leader();
        let (isolated, other) = (&cluster.nodes[old], &cluster.nodes[(old + 1) % 3]);
        write_and_read(isolated, other, "old");
        let both_ways = (0..3).flat_map(|node| [(old, node), (node, old)]);
        network
            .drop_packets(&both_ways.map(|(from, to)| Loss { from, to, percent: 100 }).collect::<Vec<_>>());
        write_and_read(other, other, "new");
        let read = isolated.request("GET", "/v2/keys/k", None);
        assert!(read.status >= 500, "{}", read.text());
        wait_until_listed(other, "voter, unreachable from here");
        wait_for("the log to name the cause", TIMEOUT, || {
            isolated.log().contains("member became unreachable")
        });
        assert!(isolated.log().contains("no leader with a quorum"), "{}", isolated.log());
    }

    #[test]
    fn a_leader_whose_port_refuses_its_followers_briefly_is_not_deposed() {
        let Some(network) = Network::enter_new(3) else { return };
        let cluster = Cluster::start_on(&network, &["--election-timeout", "3000"]);
        let place = cluster.leader();
        let (leader, followers) = (&cluster.nodes[place], [(place + 1) % 3, (place + 2) % 3]);
        let term =
            || leader.request("PUT", "/v2/keys/k", Some("value=1")).header("x-raft-term").map(String::from);
        let before = term();
        let port = peer_port(leader);
        network.reset_connections(&followers.map(|from| Loss { from, to: place, percent: 100 }), &port);
        let followers = followers.map(|it| &cluster.nodes[it]);
        for follower in followers {
            wait_for("a refusal", TIMEOUT, || follower.log().contains("member became unreachable"));
        }
        network.reset_connections(&[], port);
        for follower in followers {
            write_and_read(follower, leader, follower.name());
            assert!(!follower.log().contains("the leader's process has ended"), "{}", follower.log());
        }
        assert!(before.is_some() && term() == before, "{}", leader.log());
    }

    #[test]
    fn a_leader_whose_port_keeps_refusing_its_followers_steps_down() {
        let Some(network) = Network::enter_new(3) else { return };
        let cluster = Cluster::start_on(&network, &[]);
        let place = cluster.leader();
        let (leader, followers) = (&cluster.nodes[place], [(place + 1) % 3, (place + 2) % 3]);
        let port = peer_port(leader);
        network.reset_connections(&followers.map(|from| Loss { from, to: place, percent: 100 }), &port);
        let [one, other] = followers.map(|follower| &cluster.nodes[follower]);
        wait_for("a write", TIMEOUT, || one.request("PUT", "/v2/keys/k", Some("value=1")).status < 300);
        write_and_read(other, one, "refused");
        assert!(leader.log().contains("too few followers can connect"), "{}", leader.log());
        network.reset_connections(&[], port);
        wait_for("the former leader", TIMEOUT, || leader.is_healthy());
        write_and_read(leader, other, "healed");
    }

    #[test]
    fn a_leader_keeps_serving_if_no_follower_can_take_over() {
        let Some(network) = Network::enter_new(3) else { return };
        let cluster = Cluster::start_on(&network, &[]);
        let place = cluster.leader();
        let leader = &cluster.nodes[place];
        let followers = [(place + 1) % 3, (place + 2) % 3];
        let losses = followers.map(|from| (0..3).map(move |to| Loss { from, to, percent: 100 }));
        let ports = format!("{{ {} }}", Vec::from_iter(cluster.nodes.iter().map(peer_port)).join(", "));
        network.reset_connections(&losses.into_iter().flatten().collect::<Vec<_>>(), ports);
        // The follower gives up after 7 s, longer than the leader takes to step down.
        assert!(cluster.nodes[followers[0]].request("GET", "/v2/keys/", None).status >= 500);
        wait_for("a write", TIMEOUT, || leader.request("PUT", "/v2/keys/k", Some("value=1")).status < 300);
        assert!(!leader.log().contains("too few followers can connect"), "{}", leader.log());
    }

    #[test]
    fn round_trip_above_election_timeout_is_reported() {
        let Some(mut network) = Network::enter_new(2) else { return };
        network.delay(&[1], Duration::from_millis(150));
        let cluster =
            Cluster::start_on(&network, &["--heartbeat-interval", "20", "--election-timeout", "100"]);
        let node = &cluster.nodes[0];
        wait_for("the advice of status", TIMEOUT, || {
            node.muster(&["status"]).contains("set store.election_timeout = 1000")
        });
        wait_for("the event", TIMEOUT, || {
            node.muster(&["timeline"]).contains("exceeds the election timeout: ")
        });
        assert!(node.log().contains("raise store.election_timeout"), "{}", node.log());
    }

    #[test]
    fn a_member_behind_a_slow_link_catches_up_with_one_snapshot_under_writes() {
        let Some(network) = Network::enter_new(2) else { return };
        let mut cluster = Cluster::prepare(1, &["--snapshot-count", "50"]);
        cluster.move_to_network(&network);
        cluster.start_all();
        cluster.add_node(&["--join", &cluster.nodes[0].url()]);
        cluster.move_to_network(&network);
        let [leader, slow] = &mut cluster.nodes[..] else { unreachable!() };
        let large = format!("value={}", "x".repeat(500_000));
        assert_eq!(leader.request("PUT", "/v2/keys/large", Some(&large)).status, 201);
        let writers = ["a", "b"].map(|directory| Writer::start(vec![leader.url()], directory));
        wait_for("a snapshot well after the first purge", TIMEOUT, || {
            let files = std::fs::read_dir(leader.data_dir().join("snapshots")).unwrap().flatten();
            files
                .filter_map(|file| file.file_name().to_str()?.strip_suffix(".snap")?.parse().ok())
                .any(|index: u64| index > 500)
        });
        // The transfer takes at least 4 s, in which the writers cause several snapshots.
        network.limit_bandwidth(1, Some(1000));
        slow.start();
        for written in writers.map(Writer::stop) {
            wait_for("every write", TIMEOUT, || written.missing_on(&slow.url()).is_empty());
        }
        assert_eq!(leader.log().matches("snapshot sent").count(), 1);
    }
}
