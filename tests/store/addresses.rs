//! Addresses of members and of the DNS server.

use std::net::UdpSocket;
use std::process::Command;

use crate::common::daemon::{Daemon, is_listening};
use crate::common::ports::free_ports;
use crate::common::store::Cluster;
use crate::common::{TIMEOUT, wait_for};

#[test]
fn a_starting_node_never_lists_zero_members() {
    let mut cluster = Cluster::prepare(3, &[]);
    cluster.nodes.iter_mut().for_each(|node| node.launch());
    std::thread::scope(|scope| {
        for node in &cluster.nodes {
            scope.spawn(|| {
                wait_for("the member list", TIMEOUT, || {
                    let reply = node.try_request("GET", "/v2/members", None).ok();
                    let Some(reply) = reply.filter(|reply| reply.status != 503) else { return false };
                    assert_eq!(reply.json()["members"].as_array().map(Vec::len), Some(3), "{}", reply.text());
                    true
                });
            });
        }
    });
}

#[test]
fn the_log_says_that_a_peer_name_does_not_resolve() {
    // The label is too long for DNS, so the lookup fails without asking a name server.
    let host = format!("{}.invalid", "x".repeat(64));
    let (url, expected) = (format!("http://{host}:2380"), format!("cannot resolve the host name {host}"));
    let mut bootstrapping = Cluster::prepare(1, &[]);
    let node = &mut bootstrapping.nodes[0];
    let members = node.initial_cluster();
    node.remove_arguments(&["--initial-cluster", &members]);
    node.add_arguments(&["--initial-cluster", &format!("{members},other={url}")]);
    node.launch();
    wait_for("the cause during bootstrap", TIMEOUT, || node.log().contains(&expected));

    let running = Cluster::start(1, &[]);
    running.nodes[0].muster(&["--timeout", "60s", "member", "add", "other", &url]);
    wait_for("the cause in a running cluster", TIMEOUT, || running.nodes[0].log().contains(&expected));
}

#[test]
fn dns_on_a_wildcard_address_replies_from_the_queried_address() {
    const QUERY: &[u8] = b"\x00\x07\x00\x00\x00\x01\x00\x00\x00\x00\x00\x00\x05other\x00\x00\x01\x00\x01";
    const FORMERR: u8 = 1;
    const REFUSED: u8 = 5;
    let directory = tempfile::tempdir().expect("a directory");
    let has_ipv6 = UdpSocket::bind("[::]:0").is_ok();
    for wildcard in std::iter::once("0.0.0.0").chain(has_ipv6.then_some("[::]")) {
        // A reserved port is free only for TCP on 127.0.0.1.
        let is_free_everywhere = |port: &u16| {
            let address = format!("{wildcard}:{port}");
            UdpSocket::bind(&address).is_ok() && std::net::TcpListener::bind(&address).is_ok()
        };
        let port = (0..10).flat_map(|_| free_ports(1)).find(is_free_everywhere).expect("a free port");
        let absent_store = format!("http://127.0.0.1:{}", free_ports(1)[0]);
        let mut command = Command::new(env!("CARGO_BIN_EXE_muster"));
        command.args(["--endpoints", &absent_store, "dns", "--listen", &format!("{wildcard}:{port}")]);
        let mut server = Daemon::start(&mut command, &directory.path().join("log"));
        server.wait_until("the DNS port", || is_listening(&format!("127.0.0.1:{port}")));
        let client = UdpSocket::bind("127.0.0.1:0").expect("a socket");
        client.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
        for (address, query, code) in [("127.0.0.2", QUERY, REFUSED), ("127.0.0.3", &QUERY[..14], FORMERR)] {
            client.send_to(query, (address, port)).expect("a query");
            let mut reply = [0; 512];
            let (length, source) = client.recv_from(&mut reply).expect("a reply");
            assert_eq!((source.ip().to_string().as_str(), reply[3] & 15), (address, code), "{wildcard}");
            // A reply to this response would be received in the next round.
            client.send_to(&reply[..length], source).expect("a response");
        }
    }
}
