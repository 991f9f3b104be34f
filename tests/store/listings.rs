//! Large responses must block no other request, use little memory and be aborted if the client reads too slowly. Also
//! covers request bodies that never complete.

use crate::common;

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use common::http::Connection;
use common::store::{Cluster, Node};
use common::{TIMEOUT, wait_for};
use socket2::SockRef;

/// Writes about `bytes` bytes of values below `/large`.
fn fill(node: &Node, bytes: usize) {
    const VALUE_BYTES: usize = 8 << 10;
    let keys = bytes / VALUE_BYTES;
    std::thread::scope(|scope| {
        for part in 0..8 {
            scope.spawn(move || {
                let mut connection =
                    Connection::open_with_timeout(&node.url(), TIMEOUT).expect("set up the connection");
                for n in (part..keys).step_by(8) {
                    let form = format!("value={}", "v".repeat(VALUE_BYTES));
                    let answer = connection.request("PUT", &format!("/v2/keys/large/{n}"), Some(&form));
                    assert_eq!(answer.expect("receive a response").status, 201);
                }
            });
        }
    });
}

fn connect_raw(node: &Node) -> TcpStream {
    let stream = TcpStream::connect(node.url().trim_start_matches("http://")).expect("set up the connection");
    stream.set_read_timeout(Some(TIMEOUT)).expect("set up the connection");
    stream
}

fn metric(node: &Node, name: &str) -> u64 {
    let text = node.request("GET", "/metrics", None).text();
    let line = text.lines().find_map(|line| line.strip_prefix(&format!("{name} ")));
    line.and_then(|value| value.parse().ok()).unwrap_or_else(|| panic!("no {name}"))
}

#[test]
fn large_response_is_complete_and_connection_is_reusable() {
    let cluster = Cluster::start(1, &[]);
    let node = &cluster.nodes[0];
    fill(node, 1 << 20);
    let mut connection = Connection::open_with_timeout(&node.url(), TIMEOUT).expect("set up the connection");
    let chunked =
        connection.request("GET", "/v2/keys/large?recursive=true", None).expect("receive a response");
    assert_eq!((chunked.status, chunked.header("transfer-encoding")), (200, Some("chunked")));
    assert_eq!(chunked.header("content-type"), Some("application/json"));
    let nodes = chunked.json()["node"]["nodes"].as_array().expect("a listing").clone();
    assert_eq!(nodes.len(), (1 << 20) / (8 << 10));
    assert!(nodes.iter().all(|node| node["value"].as_str().is_some_and(|value| value.len() == 8 << 10)));
    assert_eq!(chunked.index(), node.request("GET", "/v2/keys/none", None).json()["index"].as_u64().unwrap());

    // A small response on the same connection still has a `Content-Length`.
    let small = connection.request("GET", "/v2/keys/large/7", None).expect("receive a response");
    assert!(small.header("content-length").is_some() && small.status == 200);
    let again = connection.request("GET", "/v2/keys/large", None).expect("receive a response");
    assert_eq!(again.body, chunked.body);

    // A pipelined request is answered after the large response.
    connection.send("GET", "/v2/keys/large", None).expect("send the request");
    connection.send("GET", "/version", None).expect("send the request");
    let head = connection.read_head().expect("a head");
    assert_eq!(connection.read_body("GET", head).expect("a body").body, chunked.body);
    let head = connection.read_head().expect("a head");
    let version = connection.read_body("GET", head).expect("a body");
    assert!(version.text().contains("etcdserver"));

    // HTTP/1.0 has no chunked encoding, so closing the connection ends the body.
    let mut old = connect_raw(node);
    old.write_all(b"GET /v2/keys/large?recursive=true HTTP/1.0\r\n\r\n").expect("send the request");
    let mut answer = Vec::new();
    old.read_to_end(&mut answer).expect("an end");
    assert!(answer.ends_with(&chunked.body));
    let head = String::from_utf8_lossy(&answer[..answer.len() - chunked.body.len()]).into_owned();
    assert!(head.ends_with("\r\n\r\n") && !head.to_lowercase().contains("transfer-encoding"), "{head}");

    let head = connection.request("HEAD", "/v2/keys/large", None).expect("receive a response");
    assert_eq!((head.status, head.header("content-length")), (200, None));
    // `Connection: close` is honoured.
    let mut last = connect_raw(node);
    last.write_all(b"GET /v2/keys/large HTTP/1.1\r\nHost: h\r\nConnection: close\r\n\r\n")
        .expect("send the request");
    let mut answer = Vec::new();
    last.read_to_end(&mut answer).expect("an end");
    assert!(answer.ends_with(b"0\r\n\r\n"));
}

#[test]
fn large_value_with_escapes_round_trips() {
    let cluster = Cluster::start(1, &[]);
    let node = &cluster.nodes[0];
    let value = "a\u{2028}\u{1F600}\"<\n".repeat(100_000);
    let form: String = value.bytes().map(|byte| format!("%{byte:02x}")).collect();
    let put = node.request("PUT", "/v2/keys/big", Some(&format!("value={form}")));
    assert_eq!(put.status, 201);
    let got = node.request("GET", "/v2/keys/big", None);
    assert_eq!(got.json()["node"]["value"].as_str(), Some(value.as_str()));
    assert_eq!(got.text().replace("\"action\":\"get\"", "\"action\":\"set\""), put.text());
}

/// Writes sequentially while the condition holds and returns the sorted latencies.
fn write_while(node: &Node, keep_going: impl Fn() -> bool) -> Vec<Duration> {
    let mut connection = Connection::open_with_timeout(&node.url(), TIMEOUT).expect("set up the connection");
    let mut latencies = Vec::new();
    while keep_going() {
        let began = Instant::now();
        let answer =
            connection.request("PUT", "/v2/keys/beside", Some("value=x")).expect("receive a response");
        assert!(answer.status < 300, "{}", answer.text());
        latencies.push(began.elapsed());
    }
    latencies.sort();
    latencies
}

fn p99(sorted: &[Duration]) -> Duration {
    sorted[(sorted.len() - 1) * 99 / 100]
}

#[test]
fn large_listings_do_not_block_writes() {
    let cluster = Cluster::start(3, &[]);
    let leader = cluster.leader();
    fill(&cluster.nodes[leader], 24 << 20);
    let until = Instant::now() + Duration::from_secs(4);
    let baseline = write_while(&cluster.nodes[leader], || Instant::now() < until);
    let changes = |node: &Node| metric(node, "etcd_server_leader_changes_seen_total");
    let before: Vec<u64> = cluster.nodes.iter().map(changes).collect();
    let idle: Vec<u64> = cluster.nodes.iter().map(Node::resident_bytes).collect();
    let (stop, read) = (AtomicBool::new(false), AtomicU64::new(0));
    let peak: Vec<AtomicU64> = idle.iter().map(|bytes| AtomicU64::new(*bytes)).collect();
    let under_load = std::thread::scope(|scope| {
        for index in 0..6 {
            let (node, stop, read) = (&cluster.nodes[index % 3], &stop, &read);
            scope.spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    let mut reader =
                        Connection::open_with_timeout(&node.url(), TIMEOUT).expect("set up the connection");
                    let answer = reader
                        .request("GET", "/v2/keys/large?recursive=true", None)
                        .expect("receive a response");
                    assert!(answer.status == 200 && answer.body.ends_with(b"}}\n"));
                    read.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        let until = Instant::now() + TIMEOUT;
        let under_load = write_while(&cluster.nodes[leader], || {
            for (node, peak) in cluster.nodes.iter().zip(&peak) {
                peak.fetch_max(node.resident_bytes(), Ordering::Relaxed);
            }
            read.load(Ordering::Relaxed) < 12 && Instant::now() < until
        });
        stop.store(true, Ordering::Relaxed);
        under_load
    });
    let after: Vec<u64> = cluster.nodes.iter().map(changes).collect();
    let growth_mib: Vec<u64> =
        peak.iter().zip(&idle).map(|(peak, idle)| (peak.load(Ordering::Relaxed) - idle) >> 20).collect();
    println!(
        "p99 {:?} without, {:?} with, longest {:?}; {growth_mib:?} MiB",
        p99(&baseline),
        p99(&under_load),
        under_load.last()
    );
    assert!(read.load(Ordering::Relaxed) >= 12, "the listings come to an end");
    assert_in_time!((cluster.leader(), after) == (leader, before), "the leader changed");
    assert_in_time!(p99(&under_load) < 10 * p99(&baseline).max(Duration::from_millis(50)));
    assert!(growth_mib.iter().all(|growth_mib| *growth_mib <= 200), "{growth_mib:?} MiB");
}

#[test]
fn stalled_readers_use_little_memory_and_are_disconnected() {
    let cluster = Cluster::start(1, &[]);
    let node = &cluster.nodes[0];
    fill(node, 8 << 20);
    node.request("PUT", "/v2/keys/small/one", Some("value=1"));
    let idle = node.resident_bytes();
    let send_request = || {
        let mut stream = connect_raw(node);
        stream.write_all(b"GET /v2/keys/large HTTP/1.0\r\n\r\n").expect("send the request");
        stream
    };
    let mut steady = send_request();
    let stalled: Vec<TcpStream> = (0..64).map(|_| send_request()).collect();
    wait_for("all answers to begin", TIMEOUT, || metric(node, "muster_http_large_answers") == 65);
    let began = Instant::now();
    for _ in 0..20 {
        let sent_at = Instant::now();
        assert_eq!(node.request("GET", "/v2/keys/small", None).status, 200);
        assert_in_time!(sent_at.elapsed() < Duration::from_secs(3), "{:?}", sent_at.elapsed());
    }
    let growth_mib = node.resident_bytes().saturating_sub(idle) >> 20;
    assert!(growth_mib < 64, "{growth_mib} MiB for answers that nobody takes");
    // A slow but steady reader gets the full response, even though it takes longer than the stall timeout.
    let mut received = Vec::new();
    let mut piece = vec![0; 128 << 10];
    loop {
        let count = steady.read(&mut piece).expect("it is not closed");
        if count == 0 {
            break;
        }
        received.extend_from_slice(&piece[..count]);
        std::thread::sleep(
            Duration::from_secs(1) * u32::try_from(count).expect("the number fits") / (500 << 10),
        );
    }
    assert!(received.ends_with(b"}}\n"), "{} bytes", received.len());
    println!("{growth_mib} MiB, the steady one had its answer after {:?}", began.elapsed());
    wait_for("the stalled readers to be closed", TIMEOUT, || {
        metric(node, "muster_http_slow_readers_total") == 64
    });
    assert_eq!(metric(node, "muster_http_large_answers"), 0);
    let log = node.log();
    assert!(log.contains("large response aborted") && log.contains("key=\"/large\""), "{log}");
    for mut stream in stalled {
        let ended = stream.read_to_end(&mut Vec::new());
        assert!(ended.is_err(), "an aborted response must not look complete");
    }
}

/// Declares a 10 MiB form, sends 64 KiB of it and then trickles single bytes. Returns the response.
fn trickle_body(node: &Node, stop: &AtomicBool, target: &str) -> String {
    let mut stream = connect_raw(node);
    let head = format!(
        "PUT {target} HTTP/1.1\r\nHost: h\r\nContent-Type: application/x-www-form-urlencoded\r\nContent-Length: {}\r\n\r\n",
        10 << 20
    );
    let begun = format!("{head}value={}", "x".repeat(64 << 10));
    stream.write_all(begun.as_bytes()).expect("send the request");
    let mut writer = stream.try_clone().expect("the same connection");
    std::thread::scope(|scope| {
        scope.spawn(move || {
            while !stop.load(Ordering::Relaxed) && writer.write_all(b"x").is_ok() {
                std::thread::sleep(Duration::from_millis(200));
            }
        });
        let mut answer = vec![0; 4096];
        let count = stream.read(&mut answer).unwrap_or_default();
        stop.store(true, Ordering::Relaxed);
        String::from_utf8_lossy(&answer[..count]).into_owned()
    })
}

#[test]
fn trickled_bodies_time_out_without_blocking_other_writes() {
    let cluster = Cluster::start(1, &[]);
    let node = &cluster.nodes[0];
    let began = Instant::now();
    let form = |bytes: usize| format!("value={}", "x".repeat(bytes - 6));
    std::thread::scope(|scope| {
        let drips: Vec<_> = (0..20)
            .map(|_| scope.spawn(|| trickle_body(node, &AtomicBool::new(false), "/v2/keys/drip")))
            .collect();
        let mut written = 0;
        while drips.iter().any(|drip| !drip.is_finished()) {
            for bytes in [100, 1 << 20, 10 << 20] {
                let sent_at = Instant::now();
                let answer = node.request("PUT", "/v2/keys/good", Some(&form(bytes)));
                assert!([200, 201].contains(&answer.status), "{}", answer.text());
                // Waiting for buffer space would take seven seconds.
                assert_in_time!(
                    sent_at.elapsed() < Duration::from_secs(6),
                    "{bytes} took {:?}",
                    sent_at.elapsed()
                );
            }
            written += 1;
            std::thread::sleep(Duration::from_secs(1));
        }
        assert!(written > 5, "{written} rounds beside the drips");
        for drip in drips {
            let answer = drip.join().expect("a client");
            assert!(answer.contains("\"errorCode\":210"), "{answer}");
            assert!(answer.to_lowercase().contains("connection: close"), "{answer}");
        }
        assert_in_time!(began.elapsed() < Duration::from_secs(50), "{:?}", began.elapsed());
    });
}

/// Sends a request with a body of `bytes` bytes, except for the last byte.
fn send_all_but_last_byte(node: &Node, bytes: usize) -> TcpStream {
    let mut stream = connect_raw(node);
    let head = "PUT /v2/keys/held HTTP/1.1\r\nHost: h\r\nContent-Type: application/x-www-form-urlencoded\r\n";
    let form = "x".repeat(bytes - 1);
    stream
        .write_all(format!("{head}Content-Length: {bytes}\r\n\r\n{form}").as_bytes())
        .expect("send the request");
    stream
}

#[test]
fn exhausted_body_budget_is_a_server_error() {
    let cluster = Cluster::start(1, &[]);
    let node = &cluster.nodes[0];
    // Fill the 64 MiB body budget with six bodies of 10 MiB and one of 4 MiB.
    let mut held: Vec<TcpStream> = (0..6).map(|_| send_all_but_last_byte(node, 10 << 20)).collect();
    let mut last = send_all_but_last_byte(node, 4 << 20);
    let body = "x".repeat(100 << 10);
    let send_request = |method: &str, target: &str, kind: &str| {
        let mut stream = connect_raw(node);
        let head = format!("{method} {target} HTTP/1.0\r\nContent-Type: {kind}\r\n");
        stream
            .write_all(format!("{head}Content-Length: {}\r\n\r\n{body}", body.len()).as_bytes())
            .expect("send the request");
        let mut answer = String::new();
        stream.read_to_string(&mut answer).expect("receive a response");
        answer
    };
    // An earlier request would compete with those bodies for the budget.
    wait_for("the body budget to fill", TIMEOUT, || {
        metric(node, "muster_http_large_bodies_bytes") == 64 << 20
    });
    let refused = send_request("PUT", "/v2/keys/a", "application/x-www-form-urlencoded");
    assert!(refused.contains("too many requests"), "{refused}");
    std::thread::scope(|scope| {
        let pages = [
            ("PUT", "/muster/v1/restore/1/0", "application/octet-stream"),
            ("POST", "/v2/members", "application/json"),
            ("PUT", "/v2/auth/users/u", "application/json"),
        ];
        let answers = pages
            .map(|(method, target, kind)| (target, scope.spawn(move || send_request(method, target, kind))));
        for (target, answer) in answers {
            let answer = answer.join().expect("receive a response");
            let is_busy =
                answer.contains(" 503 ") && answer.contains("too many large requests are in progress");
            assert!(is_busy, "{target}: {answer}");
        }
    });
    // The pending requests kept their buffers and can complete.
    for stream in held.iter_mut().chain([&mut last]) {
        stream.write_all(b"x").expect("send the request");
        let mut answer = [0; 64];
        let count = stream.read(&mut answer).expect("receive a response");
        assert!(String::from_utf8_lossy(&answer[..count]).contains(" 20"), "{:?}", &answer[..count]);
    }
    assert!(!send_request("PUT", "/muster/v1/restore/1/0", "application/octet-stream").contains(" 503 "));
}

#[test]
fn unread_large_write_responses_use_little_memory() {
    let cluster = Cluster::start(1, &[]);
    let node = &cluster.nodes[0];
    let form = format!("value={}", "x".repeat((10 << 20) - 6));
    let put = node.request("PUT", "/v2/keys/large", Some(&form));
    assert_eq!((put.status, put.header("transfer-encoding")), (201, Some("chunked")));
    assert_eq!(put.json()["node"]["value"].as_str().map(str::len), Some((10 << 20) - 6));
    let idle = node.resident_bytes();
    let send_request = |query: &str| {
        let mut stream = connect_raw(node);
        let request = format!("PUT /v2/keys/large?{query} HTTP/1.1\r\nHost: h\r\nContent-Length: 0\r\n\r\n");
        stream.write_all(request.as_bytes()).expect("send the request");
        stream
    };
    let refreshes = (0..30).map(|_| send_request("refresh=true&ttl=1000&prevExist=true"));
    let stalled: Vec<TcpStream> =
        refreshes.chain((0..30).map(|_| send_request("prevValue=no&value=x"))).collect();
    wait_for("all answers to begin", TIMEOUT, || metric(node, "muster_http_large_answers") == 60);
    let growth_mib = node.resident_bytes().saturating_sub(idle) >> 20;
    println!("{growth_mib} MiB for 60 answers of 10 and 20 MiB");
    assert!(growth_mib < 100, "{growth_mib} MiB");
    // A client that reads gets the complete response.
    let refreshed = node.request("PUT", "/v2/keys/large?refresh=true&ttl=1000&prevExist=true", Some(""));
    let refreshed = refreshed.json();
    assert!(refreshed["node"]["value"] == refreshed["prevNode"]["value"] && refreshed["node"]["ttl"] == 1000);
    let failed = node.request("PUT", "/v2/keys/large?prevValue=no", Some("value=x"));
    assert_eq!((failed.status, failed.header("x-etcd-index").is_some()), (412, true));
    let cause = failed.json()["cause"].as_str().map(str::len);
    assert_eq!(cause, Some("[no != ]".len() + (10 << 20) - 6));
    wait_for("the stalled readers to be closed", TIMEOUT, || {
        metric(node, "muster_http_slow_readers_total") == 60
    });
    for mut stream in stalled {
        assert!(stream.read_to_end(&mut Vec::new()).is_err(), "an aborted response must not look complete");
    }
}

#[test]
fn listing_starts_only_after_the_request_is_complete() {
    let cluster = Cluster::start(1, &[]);
    let node = &cluster.nodes[0];
    fill(node, 1 << 20);
    let mut open: Vec<TcpStream> = (0..5)
        .map(|_| {
            let mut stream = connect_raw(node);
            stream
                .write_all(b"GET /v2/keys/large HTTP/1.0\r\nContent-Length: 10\r\n\r\n12345")
                .expect("send the request");
            stream
        })
        .collect();
    for _ in 0..3 {
        assert_eq!(node.request("GET", "/v2/keys/large", None).status, 200);
        // The completed response is released shortly afterwards.
        let none = || metric(node, "muster_http_large_answers") == 0;
        wait_for("no large response to be active", common::time_limit(Duration::from_secs(10)), none);
    }
    for stream in &mut open {
        stream.write_all(b"67890").expect("send the request");
        let mut answer = Vec::new();
        stream.read_to_end(&mut answer).expect("receive a response");
        assert!(String::from_utf8_lossy(&answer[..16]).contains(" 200 ") && answer.ends_with(b"}}\n"));
    }
}

#[test]
fn only_a_listing_that_retains_too_much_memory_is_aborted() {
    let cluster = Cluster::start(1, &[]);
    let node = &cluster.nodes[0];
    // The slow readers need nine minutes for this, so that they outlast the writes on a busy computer too.
    fill(node, 64 << 20);
    let form = format!("value={}", "x".repeat((10 << 20) - 6));
    // A write is refused while the log waits for a snapshot.
    let overwrite = |query: &str| {
        wait_for("a write", TIMEOUT, || {
            node.request("PUT", &format!("/v2/keys/over{query}"), Some(&form)).status < 300
        });
    };
    // Reads fast enough to avoid the stall timeout and returns whether the listing completed.
    let read_slowly = |stop: &AtomicBool| {
        let mut stream = connect_raw(node);
        stream.write_all(b"GET /v2/keys/large HTTP/1.0\r\n\r\n").expect("send the request");
        let mut piece = vec![0; 16 << 10];
        loop {
            match stream.read(&mut piece) {
                Ok(0) => return true,
                Ok(count) if !stop.load(Ordering::Relaxed) => {
                    let pause =
                        Duration::from_secs(1) * u32::try_from(count).expect("the number fits") / (120 << 10);
                    std::thread::sleep(pause);
                }
                Ok(_) => {}
                Err(_) => return false,
            }
        }
    };
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let old = scope.spawn(|| read_slowly(&stop));
        wait_for("the listing to start", TIMEOUT, || metric(node, "muster_http_large_answers") == 1);
        let mut writes = 0;
        while !old.is_finished() {
            // The equally large response to the write also keeps its value in memory.
            overwrite("");
            writes += 1;
            assert!(writes < 80, "it goes on after {writes} writes");
        }
        assert!(!old.join().expect("the reader"), "it is reset");
        assert!(writes > 45, "{writes} writes are fewer than 512 MiB");
        let young = scope.spawn(|| read_slowly(&stop));
        wait_for("the listing to start", TIMEOUT, || metric(node, "muster_http_large_answers") == 1);
        // A listing does not retain values that were both written and replaced after it started.
        for _ in 0..60 {
            overwrite("?noValueOnSuccess=true");
        }
        assert!(!young.is_finished());
        stop.store(true, Ordering::Relaxed);
        assert!(young.join().expect("the reader"), "it comes to its end");
    });
    assert_eq!(metric(node, "muster_http_slow_readers_total"), 1);
    let log = node.log();
    assert!(log.contains("the response keeps too much overwritten data in memory"), "{log}");
}

#[test]
fn large_response_limit_does_not_affect_small_responses() {
    const MAX_LARGE_RESPONSES: usize = 512;
    let cluster = Cluster::start(1, &[]);
    let node = &cluster.nodes[0];
    fill(node, 4 << 20);
    node.request("PUT", "/v2/keys/small/one", Some("value=1"));
    let mut readers: Vec<TcpStream> = (0..MAX_LARGE_RESPONSES)
        .map(|_| {
            let mut stream = connect_raw(node);
            SockRef::from(&stream).set_recv_buffer_size(64 << 10).expect("set up the connection");
            stream.write_all(b"GET /v2/keys/large HTTP/1.0\r\n\r\n").expect("send the request");
            stream.set_nonblocking(true).expect("set up the connection");
            stream
        })
        .collect();
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            // Read slowly, but fast enough to avoid the stall timeout.
            let mut piece = vec![0; 80 << 10];
            while !done.load(Ordering::Relaxed) {
                for reader in &mut readers {
                    let _ = reader.read(&mut piece);
                }
                std::thread::sleep(Duration::from_secs(1));
            }
        });
        wait_for("all answers to begin", TIMEOUT, || {
            metric(node, "muster_http_large_answers")
                == u64::try_from(MAX_LARGE_RESPONSES).expect("the number fits")
        });
        let sent_at = Instant::now();
        let refused = node.request("GET", "/v2/keys/large", None);
        let small = node.request("GET", "/v2/keys/small", None);
        done.store(true, Ordering::Relaxed);
        assert_eq!((refused.status, refused.json()["errorCode"].as_u64()), (500, Some(300)));
        assert!(refused.text().contains("too many requests") && sent_at.elapsed() > Duration::from_secs(6));
        assert_eq!((small.status, metric(node, "muster_http_busy_total")), (200, 1));
    });
    drop(readers);
    wait_for("requests to be accepted again", TIMEOUT, || {
        node.request("GET", "/v2/keys/large", None).status == 200
    });
}

#[test]
fn unauthorized_large_bodies_do_not_use_the_body_budget() {
    let cluster = Cluster::start(1, &[]);
    let node = &cluster.nodes[0];
    let root = r#"{"user":"root","password":"pw"}"#;
    assert_eq!(node.request("PUT", "/v2/auth/users/root", Some(root)).status, 201);
    assert_eq!(node.request("PUT", "/v2/auth/enable", None).status, 200);
    let basic = "Authorization: Basic cm9vdDpwdw==\r\n";
    let send_request = |method: &str, target: &str, header: &str, body: &str| {
        let mut stream = connect_raw(node);
        let head = format!("{method} {target} HTTP/1.0\r\n{header}Content-Length: {}\r\n", body.len());
        let kind = "Content-Type: application/x-www-form-urlencoded\r\n\r\n";
        stream.write_all(format!("{head}{kind}{body}").as_bytes()).expect("send the request");
        let mut answer = Vec::new();
        stream.read_to_end(&mut answer).expect("receive a response");
        String::from_utf8_lossy(&answer).into_owned()
    };
    let revoke = r#"{"role":"guest","revoke":{"kv":{"read":["/*"],"write":["/*"]}}}"#;
    let revoked = send_request("PUT", "/v2/auth/roles/guest", basic, revoke);
    assert!(revoked.contains(" 200 "), "{revoked}");

    let stop = AtomicBool::new(false);
    let large = format!("value={}", "x".repeat(1 << 20));
    std::thread::scope(|scope| {
        let drips: Vec<_> =
            (0..7).map(|_| scope.spawn(|| trickle_body(node, &stop, "/v2/keys/drip"))).collect();
        for _ in 0..5 {
            let began = Instant::now();
            let answer = send_request("PUT", "/v2/keys/large", basic, &large);
            assert!(answer.contains(" 201 ") || answer.contains(" 200 "), "{answer}");
            assert_in_time!(began.elapsed() < Duration::from_secs(6), "{:?}", began.elapsed());
        }
        for drip in drips {
            let answer = drip.join().expect("a client");
            assert!(answer.is_empty() || answer.contains("\"errorCode\":110"), "{answer}");
        }
    });
    // As in etcd, form errors take precedence over permission errors.
    let refused = send_request("PUT", "/v2/keys/a", "", "value=1&ttl=x");
    assert!(refused.contains("\"errorCode\":202"), "{refused}");
    assert!(send_request("PUT", "/v2/keys/a", "", "value=1").contains("\"errorCode\":110"));
    assert!(send_request("PUT", "/v2/keys/a", "", &large).contains("\"errorCode\":110"));
    assert!(send_request("PUT", "/v2/keys/a", basic, &large).contains(" 201 "));
}

#[test]
fn pending_proposals_gauge_drops_after_client_disconnects() {
    let mut cluster = Cluster::start(3, &[]);
    let survivor = (cluster.leader() + 1) % 3;
    for other in (0..3).filter(|other| *other != survivor) {
        cluster.nodes[other].kill();
    }
    let node = &cluster.nodes[survivor];
    let mut stream = connect_raw(node);
    let form = "Content-Type: application/x-www-form-urlencoded\r\nContent-Length: 7\r\n\r\nvalue=1";
    stream
        .write_all(format!("PUT /v2/keys/a HTTP/1.1\r\nHost: h\r\n{form}").as_bytes())
        .expect("send the request");
    wait_for("the write to wait", TIMEOUT, || metric(node, "etcd_server_proposals_pending") == 1);
    SockRef::from(&stream).set_linger(Some(Duration::ZERO)).expect("set up the connection");
    drop(stream);
    wait_for("no proposal to be pending", TIMEOUT, || metric(node, "etcd_server_proposals_pending") == 0);
}
