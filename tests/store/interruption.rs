//! A node that loses its quorum, starts without one, or has a task panic.

use std::os::unix::net::UnixDatagram;

use nix::sys::signal::Signal;

use crate::common::store::Cluster;
use crate::common::{TIMEOUT, wait_for};

#[test]
fn ttls_do_not_run_while_the_leader_has_no_quorum() {
    let cluster = Cluster::start(3, &[]);
    let index = cluster.leader();
    let leader = &cluster.nodes[index];
    let signal_followers = |signal| [1, 2].map(|step| cluster.nodes[(index + step) % 3].signal(signal));
    assert_eq!(leader.request("PUT", "/v2/keys/lease", Some("value=1&ttl=4")).status, 201);
    signal_followers(Signal::SIGSTOP);
    // The read fails after 7 s, longer than the TTL.
    assert!(leader.request("GET", "/v2/keys/lease", None).status >= 500);
    signal_followers(Signal::SIGCONT);
    let refreshed = leader.request("PUT", "/v2/keys/lease", Some("ttl=1&refresh=true&prevExist=true"));
    assert_eq!(refreshed.status, 200, "{}", refreshed.text());
    wait_for("the expiry", TIMEOUT, || leader.request("GET", "/v2/keys/lease", None).status == 404);
}

#[test]
fn node_without_quorum_notifies_systemd_of_readiness_and_status() {
    let mut cluster = Cluster::prepare(2, &[]);
    let path = cluster.directory().join("notify");
    let systemd = UnixDatagram::bind(&path).unwrap();
    systemd.set_read_timeout(Some(TIMEOUT)).unwrap();
    let expect = |message: &str| loop {
        let mut buffer = [0; 512];
        let length = systemd.recv(&mut buffer).unwrap_or_else(|error| panic!("no {message}: {error}"));
        if buffer[..length].starts_with(message.as_bytes()) {
            break;
        }
    };
    cluster.nodes[0].environment.push(("NOTIFY_SOCKET".into(), path.display().to_string()));
    cluster.nodes[0].launch();
    expect("STATUS=no leader: waiting to join");
    expect("READY=1");
    cluster.nodes[1].start();
    expect("STATUS=serving");
    cluster.nodes[1].kill();
    expect("STATUS=no leader");

    cluster.nodes[0].kill();
    cluster.nodes[0].launch();
    expect("STATUS=no leader: waiting for a quorum");
    expect("READY=1");
    assert_eq!(cluster.nodes[0].request("GET", "/health", None).status, 503);
}

#[test]
fn reads_do_not_hold_off_the_election_after_a_failed_leadership_transfer() {
    let mut cluster = Cluster::start(3, &[]);
    let index = cluster.leader();
    cluster.nodes[(index + 1) % 3].kill();
    let (leader, dead) = (&cluster.nodes[index], &cluster.nodes[(index + 1) % 3]);
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            // The dead member still counts as running for 2 s.
            leader.muster(&["member", "move-leader", dead.name()]);
            wait_for("a write", TIMEOUT, || {
                leader.request("PUT", "/v2/keys/k", Some("value=1")).status < 300
            });
        });
        wait_for("the writer", TIMEOUT * 2, || {
            leader.request("GET", "/v2/keys/k", None);
            writer.is_finished()
        });
    });
}

#[test]
fn a_new_member_at_a_reused_address_is_not_mistaken_for_its_predecessor() {
    let mut cluster = Cluster::start(1, &[]);
    cluster.add_node(&["--join", &cluster.nodes[0].url()]);
    let [first, second] = &mut cluster.nodes[..] else { unreachable!() };
    second.start();
    // Too many entries for one message, so that the successor sees the old membership for a while.
    for _ in 0..600 {
        assert!(first.request("PUT", "/v2/keys/k", Some("value=1")).status < 300);
    }
    first.muster(&["member", "remove", second.name()]);
    second.wait_for_exit(TIMEOUT);
    second.wipe();
    second.start();
    assert!(!second.log().contains("a peer expects a different member at this address"), "{}", second.log());
}

#[test]
fn a_panic_in_a_task_of_the_store_ends_the_node_and_names_the_task() {
    let mut cluster = Cluster::prepare(1, &[]);
    let request = cluster.directory().join("panic");
    let node = &mut cluster.nodes[0];
    node.environment.push(("MUSTER_TEST_PANIC_FILE".into(), request.display().to_string()));
    node.environment.push(("RUST_BACKTRACE".into(), "0".into()));
    for task in
        ["the write batcher", "the read batcher", "key expiry", "the election timer", "the election recorder"]
    {
        node.start();
        std::fs::write(&request, task).unwrap();
        assert_eq!(node.wait_for_exit(TIMEOUT).code(), Some(1));
        assert!(node.log().contains(&format!("{task} panicked")), "{}", node.log());
        std::fs::remove_file(&request).unwrap();
    }
}
