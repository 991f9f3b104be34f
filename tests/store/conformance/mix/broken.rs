//! Sends randomly corrupted requests, on which the node must neither panic nor exit.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::time::Duration;

use super::request::{Body, Request};
use super::rng::MixRng;
use super::{forms, paths, request_count, seed};
use crate::common::store::Cluster;

const REQUESTS: usize = 1500;

const RESPONSE_TIMEOUT: Duration = crate::common::TIMEOUT;

/// Byte sequences that often break HTTP parsers.
const TRICKY_FRAGMENTS: &[&[u8]] = &[
    b"\r\n",
    b"\n",
    b"\r",
    b"\0",
    b" ",
    b":",
    b"%",
    b"/",
    b"?",
    b"#",
    b"\xff",
    b"\xc3",
    b";",
    b"&",
    b"=",
    b"\r\n\r\n",
    b"HTTP/1.0",
    b"CONNECT h:1",
    b"*",
    b"http://",
    b"[::1",
    b"Transfer-Encoding: chunked\r\n",
    b"Content-Length: 99999999999999999999\r\n",
    b"Content-Length: 0\r\n",
    b"Expect: 100-continue\r\n",
    b"Upgrade: h2c\r\nConnection: Upgrade\r\n",
    b"ffffffffffffffff\r\n",
];

/// Generates a request and corrupts it in a few places.
fn corrupted_request(rng: &mut MixRng) -> Vec<u8> {
    let requests = if rng.one_in(2) { paths::generate(rng) } else { forms::generate(rng) };
    let request = &requests[0];
    let mut bytes = encode_request(request);
    for _ in 0..=rng.below(3) {
        let at = rng.below(bytes.len());
        let end = (at + rng.below(10)).min(bytes.len());
        match rng.below(4) {
            0 => bytes[at] ^= 1 << rng.below(8),
            1 => drop(bytes.drain(at..end)),
            2 => drop(
                bytes.splice(at..at, TRICKY_FRAGMENTS[rng.below(TRICKY_FRAGMENTS.len())].iter().copied()),
            ),
            _ => drop(
                bytes.splice(at..end, TRICKY_FRAGMENTS[rng.below(TRICKY_FRAGMENTS.len())].iter().copied()),
            ),
        }
        if bytes.is_empty() {
            break;
        }
    }
    bytes
}

fn encode_request(request: &Request) -> Vec<u8> {
    let request = Request { target: request.target.replace("{i", "{").replace("{o", "{"), ..request.clone() };
    let mut text = format!("{} {} HTTP/1.1\r\nHost: h\r\n", request.method, request.target).into_bytes();
    for (name, value) in &request.headers {
        text.extend(format!("{name}: {value}\r\n").bytes());
    }
    let body: &[u8] = match &request.body {
        Body::None => b"",
        Body::Sized(body) | Body::ExpectContinue(body) | Body::Chunked(body, _) => {
            &body[..body.len().min(2000)]
        }
    };
    text.extend(format!("Content-Length: {}\r\n\r\n", body.len()).bytes());
    text.extend(body);
    text
}

#[test]
fn mix_of_broken_requests_leaves_the_node_healthy() {
    let seed = seed();
    let count = request_count(REQUESTS);
    println!("MUSTER_TEST_SEED={seed} MUSTER_TEST_REQUESTS={count}");
    let mut rng = MixRng::new(seed);
    let cluster = Cluster::start(1, &[]);
    let address = cluster.nodes[0].url().trim_start_matches("http://").to_string();
    let log = || std::fs::read_to_string(cluster.directory().join("n0.log")).expect("the node's log");
    for number in 1..=count {
        let bytes = corrupted_request(&mut rng);
        let request_text = String::from_utf8_lossy(&bytes).into_owned();
        let mut stream = TcpStream::connect(&address).expect("the node listens");
        stream.set_read_timeout(Some(RESPONSE_TIMEOUT)).expect("set up the connection");
        // The node may reject the request and close the connection before reading all of it.
        let _ = stream.write_all(&bytes);
        let _ = stream.shutdown(Shutdown::Write);
        let mut answer = Vec::new();
        if let Err(error) = stream.read_to_end(&mut answer) {
            let closed = matches!(error.kind(), std::io::ErrorKind::ConnectionReset);
            assert!(closed, "request {number}: {error}\n{request_text:?}");
        }
        if number % 100 == 0 {
            let log = log();
            assert!(!log.contains("panicked"), "up to request {number}: {log}");
        }
    }
    assert!(cluster.nodes[0].is_healthy());
    assert!(!log().contains("panicked"), "{}", log());
}
