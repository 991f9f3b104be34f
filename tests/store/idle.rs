//! Work done by a node that is idle or receives only TTL refreshes.

use std::thread::sleep;
use std::time::{Duration, Instant};

use crate::common::http::Connection;
use crate::common::store::Cluster;
use crate::common::{TIMEOUT, wait_for};

#[test]
fn an_idle_leader_wakes_only_for_heartbeats() {
    let cluster = Cluster::start(1, &[]);
    let node = &cluster.nodes[0];
    assert_eq!(node.request("PUT", "/v2/keys/a", Some("value=1&ttl=1000")).status, 201);
    let switches = || node.voluntary_switches("muster") + node.voluntary_switches("clients");
    assert!(switches() > 0);
    wait_for("a second with ten heartbeats and few other wake-ups", TIMEOUT, || {
        let before = switches();
        sleep(Duration::from_secs(1));
        switches() - before <= 15
    });
}

#[test]
fn periodic_refreshes_share_log_entries() {
    const REFRESH: Option<&str> = Some("refresh=true&ttl=1000");
    let cluster = Cluster::start(1, &[]);
    let node = &cluster.nodes[0];
    let raft_index = || -> u128 {
        let response = node.request("PUT", "/v2/keys/a", Some("value=1&ttl=1000"));
        response.header("X-Raft-Index").unwrap().parse().unwrap()
    };
    let mut connections: Vec<_> = (0..80).map(|_| Connection::open(&node.url()).unwrap()).collect();
    let mut refresh_all = |spacing| {
        for connection in &mut connections {
            connection.send("PUT", "/v2/keys/a", REFRESH).unwrap();
            sleep(spacing);
        }
        for connection in &mut connections {
            let head = connection.read_head().unwrap();
            assert_eq!(connection.read_body("PUT", head).unwrap().status, 200);
        }
    };
    raft_index();
    refresh_all(Duration::ZERO);
    // Only a client that pauses between refreshes is delayed.
    sleep(Duration::from_millis(100));
    let (before, started_at) = (raft_index(), Instant::now());
    refresh_all(Duration::from_millis(5));
    let entries = raft_index() - before;
    // A burst of ten entries, then one per 100 ms. Allow twice as many.
    assert!(entries <= 20 + started_at.elapsed().as_millis() / 50, "{entries} entries for 80 refreshes");
}
