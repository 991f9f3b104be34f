//! Thousands of watches on one node: memory use, event delivery and isolation from stalled readers.

use crate::common;

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::signal::Signal;
use nix::sys::socket::{setsockopt, sockopt};

use common::http::Connection;
use common::store::{Cluster, Node};
use common::{TIMEOUT, wait_for};

/// How many idle watches are held open, if the system allows it.
const WATCHES: u64 = 10_000;

/// Memory limit per idle watch, excluding kernel socket buffers. About 2 KiB was measured.
const MAX_BYTES_PER_WATCH: u64 = 5 << 10;

/// Raises the open file limit to its maximum and returns the number of watches that fit.
fn raise_open_files() -> u64 {
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE).expect("a limit");
    setrlimit(Resource::RLIMIT_NOFILE, hard, hard).expect("as many files as allowed");
    let possible = WATCHES.min(hard.saturating_sub(1000));
    if possible < WATCHES {
        eprintln!("only {possible} watches instead of {WATCHES}: the system allows {hard} open files");
    }
    possible
}

/// Returns the value of a metric. `name` includes any labels exactly as printed.
fn metric(node: &Node, name: &str) -> Option<f64> {
    let text = node.request("GET", "/metrics", None).text();
    let line = text.lines().find(|line| line.strip_prefix(name).is_some_and(|rest| rest.starts_with(' ')))?;
    line.rsplit(' ').next()?.parse().ok()
}

/// Sends a watch request without reading the response.
fn send_watch(node: &Node, target: &str) -> TcpStream {
    let host = node.url().trim_start_matches("http://").to_string();
    let mut stream = TcpStream::connect(&host).expect("set up the connection");
    stream.set_read_timeout(Some(TIMEOUT)).expect("set up the connection");
    let request = format!("GET /v2/keys{target} HTTP/1.1\r\nHost: {host}\r\n\r\n");
    stream.write_all(request.as_bytes()).expect("send the request");
    stream
}

/// Reads up to and including `end`.
fn read_until(stream: &mut TcpStream, end: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut buffer = [0; 4096];
    while !bytes.ends_with(end) {
        let count = stream.read(&mut buffer).expect("bytes");
        assert!(count > 0, "closed after {:?}", String::from_utf8_lossy(&bytes));
        bytes.extend_from_slice(&buffer[..count]);
    }
    bytes
}

#[test]
fn ten_thousand_idle_watches_use_little_memory_and_all_fire() {
    let count = raise_open_files();
    let cluster = Cluster::start(1, &[]);
    let node = &cluster.nodes[0];
    for n in 0..200 {
        node.request("PUT", &format!("/v2/keys/warm/{n}"), Some("value=x"));
    }
    let before = node.resident_bytes();
    let mut watches = Vec::new();
    while (watches.len() as u64) < count {
        let mut some: Vec<TcpStream> = (0..100).map(|_| send_watch(node, "/w?wait=true")).collect();
        for watch in &mut some {
            let head = read_until(watch, b"\r\n\r\n");
            assert!(head.starts_with(b"HTTP/1.1 200 OK\r\n"), "{}", String::from_utf8_lossy(&head));
        }
        watches.extend(some);
    }
    let each = node.resident_bytes().saturating_sub(before) / count;
    println!("{each} bytes for each of {count} watches");
    assert!(each < MAX_BYTES_PER_WATCH, "{each} bytes for each watch");
    assert_eq!(metric(node, "etcd_debugging_store_watchers"), Some(watches.len() as f64));

    let began = Instant::now();
    let put = node.request("PUT", "/v2/keys/w", Some("value=1"));
    let written = began.elapsed();
    let line = put.text();
    for watch in &mut watches {
        let response = read_until(watch, b"0\r\n\r\n");
        let body = format!("{:x}\r\n{line}\r\n0\r\n\r\n", line.len());
        assert_eq!(String::from_utf8_lossy(&response), body);
    }
    println!("written in {written:?}, all heard after {:?}", began.elapsed());
    // A watch that is over leaves its connection open for the next request.
    let first = &mut watches[0];
    first.write_all(b"GET /v2/keys/w HTTP/1.1\r\nHost: h\r\n\r\n").expect("send the request");
    assert!(read_until(first, b"}}\n").starts_with(b"HTTP/1.1 200 OK\r\n"));
    drop(watches);
    wait_for("the node to notice that all have gone", TIMEOUT, || {
        metric(node, "muster_http_connections").is_some_and(|open| open < 10.0)
    });
    assert_eq!(metric(node, "etcd_debugging_store_watchers"), Some(0.0));
}

#[test]
fn disconnected_watcher_is_removed() {
    let cluster = Cluster::start(1, &[]);
    let node = &cluster.nodes[0];
    let watches: Vec<Connection> = (0..50)
        .map(|n| {
            let mut connection = Connection::open(&node.url()).expect("set up the connection");
            connection
                .send("GET", &format!("/v2/keys/w/{n}?wait=true&stream=true"), None)
                .expect("send the request");
            connection.read_head().expect("headers");
            connection
        })
        .collect();
    assert_eq!(metric(node, "etcd_debugging_store_watchers"), Some(50.0));
    drop(watches);
    wait_for("the watches to be forgotten", TIMEOUT, || {
        metric(node, "etcd_debugging_store_watchers") == Some(0.0)
    });
}

#[test]
fn watches_are_interrupted_when_their_node_stops() {
    let mut cluster = Cluster::start(1, &[]);
    let open = |target: &str| {
        let mut connection = Connection::open(&cluster.nodes[0].url()).expect("set up the connection");
        connection.send("GET", &format!("/v2/keys{target}"), None).expect("send the request");
        assert_eq!(connection.read_head().expect("headers").status, 200);
        connection
    };
    let mut completed = open("/b?wait=true");
    cluster.nodes[0].request("PUT", "/v2/keys/b", Some("value=1"));
    while completed.chunk().expect("an event and its end").is_some() {}
    let mut watches = ["/a?wait=true", "/a?wait=true&stream=true"].map(open);
    cluster.nodes[0].terminate();
    for watch in &mut watches {
        assert!(watch.chunk().is_err(), "a complete response would pass for an event");
    }
    assert!(completed.read_head().is_err(), "a connection whose watch is over is closed");
}

/// Returns a form whose value is large enough to fill socket buffers quickly.
fn large_form(number: u64) -> String {
    format!("value={number}-{}", "x".repeat(64 << 10))
}

/// Opens a watch and reads only its headers.
fn open_stalled_watch(node: &Node, target: &str) -> TcpStream {
    let mut stream = send_watch(node, target);
    // A small receive buffer fills quickly.
    setsockopt(&stream, sockopt::RcvBuf, &4096).expect("a small buffer");
    read_until(&mut stream, b"\r\n\r\n");
    stream
}

#[test]
fn stalled_watcher_is_closed_and_does_not_delay_others() {
    let cluster = Cluster::start(1, &[]);
    let node = &cluster.nodes[0];
    let mut stalled = open_stalled_watch(node, "/s?wait=true&stream=true");
    let mut healthy = Connection::open(&node.url()).expect("set up the connection");
    healthy.send("GET", "/v2/keys/s?wait=true&stream=true", None).expect("send the request");
    healthy.read_head().expect("headers");
    let stop = AtomicBool::new(false);
    let slowest = Mutex::new(Duration::ZERO);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut connection = Connection::open(&node.url()).expect("set up the connection");
            let mut number = 0;
            while !stop.load(Ordering::Relaxed) {
                let began = Instant::now();
                let put = connection
                    .request("PUT", "/v2/keys/s", Some(&large_form(number)))
                    .expect("write succeeds");
                assert!(put.status < 300, "{}", put.text());
                // The healthy reader receives each event before the next write.
                let response = healthy.chunk().expect("an event").expect("the stream is still open");
                assert!(
                    response.windows(20).any(|part| part.starts_with(format!("\"{number}-x").as_bytes()))
                );
                let mut slowest = slowest.lock().expect("mutex poisoned");
                *slowest = began.elapsed().max(*slowest);
                number += 1;
                // Throttle the writes so that they do not fill the disk before the stalled watch times out.
                if number > 300 {
                    std::thread::sleep(Duration::from_millis(20));
                }
            }
        });
        let end = OnDrop(|| stop.store(true, Ordering::Relaxed));
        wait_for("the stuck reader to be closed", TIMEOUT, || {
            metric(node, "muster_watch_closed_total{reason=\"stalled\"}") == Some(1.0)
        });
        drop(end);
    });
    let slowest = slowest.into_inner().expect("mutex poisoned");
    println!("the slowest write and its event beside the stuck reader took {slowest:?}");
    assert_in_time!(slowest < Duration::from_secs(5), "a stuck reader held others up for {slowest:?}");
    let log = std::fs::read_to_string(cluster.directory().join("n0.log")).expect("a log");
    let line = log.lines().find(|line| line.contains("watch closed")).expect("a line in the log");
    let peer = stalled.local_addr().expect("an address").to_string();
    assert!(line.contains(&peer) && line.contains("key=/s") && line.contains("reason="), "{line}");
    // The final chunk is missing, which tells the client that events were lost.
    let mut rest = Vec::new();
    let ended = stalled.read_to_end(&mut rest);
    assert!(!rest.ends_with(b"0\r\n\r\n"), "{ended:?}");
    wait_for("its watch to be gone", TIMEOUT, || metric(node, "etcd_debugging_store_watchers") <= Some(1.0));
}

/// Opens a streaming watch and writes until its queue overflows. Returns the unread stream and the number of writes.
fn overflow_watch_queue(node: &Node) -> (Connection, u64) {
    let mut stream = Connection::open(&node.url()).expect("set up the connection");
    stream.send("GET", "/v2/keys/s?wait=true&stream=true", None).expect("send the request");
    stream.read_head().expect("headers");
    let mut writer = Connection::open(&node.url()).expect("set up the connection");
    // The huge values fill the socket buffers; the small ones then fill the watcher's queue.
    let huge = format!("value={}", "x".repeat(9 << 20));
    let mut count = 2;
    for _ in 0..count {
        writer.request("PUT", "/v2/keys/s", Some(&huge)).expect("write succeeds");
    }
    wait_for("the queue to overflow", TIMEOUT, || {
        for _ in 0..100 {
            writer.request("PUT", "/v2/keys/s", Some("value=1")).expect("write succeeds");
            count += 1;
        }
        metric(node, "etcd_debugging_store_watchers") == Some(0.0)
    });
    (stream, count)
}

#[test]
fn lagging_watcher_misses_no_events() {
    let cluster = Cluster::start(1, &[]);
    let node = &cluster.nodes[0];
    let (mut stream, count) = overflow_watch_queue(node);
    node.request("PUT", "/v2/keys/s", Some("value=last"));
    let mut last = None;
    for _ in 0..=count {
        let event = stream.chunk().expect("an event").expect("the stream is still open");
        let event: serde_json::Value = serde_json::from_slice(&event).expect("JSON");
        let index = event["node"]["modifiedIndex"].as_u64().expect("an index");
        assert!(last.is_none_or(|last| index == last + 1), "{index} after {last:?}");
        last = Some(index);
    }
    assert_eq!(last, Some(node.request("GET", "/v2/keys/s", None).index()));
}

#[test]
fn watcher_that_falls_out_of_history_is_closed() {
    let cluster = Cluster::start(1, &["--history-events", "50"]);
    let node = &cluster.nodes[0];
    let (mut stream, count) = overflow_watch_queue(node);
    for _ in 0..100 {
        node.request("PUT", "/v2/keys/s", Some("value=1"));
    }
    let mut received = 0;
    let end = loop {
        match stream.chunk() {
            Ok(Some(_)) => received += 1,
            end => break end,
        }
    };
    assert!(end.is_err(), "the body has an end, as if nothing were missing");
    // Buffered events may be lost when the connection closes.
    assert!(received < count, "{received} of {count}");
    assert_eq!(metric(node, "muster_watch_closed_total{reason=\"cleared\"}"), Some(1.0));
    let log = std::fs::read_to_string(cluster.directory().join("n0.log")).expect("a log");
    assert!(log.lines().any(|line| line.contains("watch closed") && line.contains("key=/s")), "{log}");
}

struct OnDrop<F: Fn()>(F);

impl<F: Fn()> Drop for OnDrop<F> {
    fn drop(&mut self) {
        (self.0)();
    }
}

#[test]
fn watch_survives_snapshot_installation() {
    let cluster = Cluster::start(3, &["--snapshot-count", "100"]);
    let leader = cluster.leader();
    let (working, node) = (&cluster.nodes[leader], &cluster.nodes[(leader + 1) % 3]);
    working.request("PUT", "/v2/keys/s/0", Some("value=x"));
    let first = working.request("GET", "/v2/keys/s/0", None).index();
    wait_for("the key to replicate", TIMEOUT, || {
        node.request("GET", "/v2/keys/s/0?quorum=false", None).status == 200
    });
    let open = |target: &str| {
        let mut connection = Connection::open(&node.url()).expect("set up the connection");
        connection.send("GET", &format!("/v2/keys{target}"), None).expect("send the request");
        assert_eq!(connection.read_head().expect("headers").status, 200);
        connection
    };
    let mut stream = open("/s?wait=true&stream=true&recursive=true");
    let mut one = open("/s/777?wait=true");
    node.signal(Signal::SIGSTOP);
    // The first round of events may wait in the follower's socket. Only a snapshot can deliver the second.
    for numbers in [1..=500, 501..=1000] {
        for number in numbers {
            assert_eq!(working.request("PUT", &format!("/v2/keys/s/{number}"), Some("value=x")).status, 201);
        }
        working.write_until_log_is_purged();
    }
    node.signal(Signal::SIGCONT);
    for number in 1..=1000 {
        let event = stream.chunk().expect("an event").expect("the stream is still open");
        let event: serde_json::Value = serde_json::from_slice(&event).expect("JSON");
        assert_eq!(event["node"]["key"], format!("/s/{number}"));
        assert!(event["node"]["modifiedIndex"].as_u64() > Some(first));
    }
    let event = one.chunk().expect("an event").expect("the stream is still open");
    assert!(String::from_utf8_lossy(&event).contains("\"key\":\"/s/777\""));
    wait_for("a snapshot to be installed", TIMEOUT, || {
        metric(node, "muster_snapshot_install_duration_seconds_count").is_some_and(|count| count > 0.0)
    });
    // The watch then receives live events again.
    working.request("PUT", "/v2/keys/s/last", Some("value=x"));
    let event = stream.chunk().expect("an event").expect("the stream is still open");
    assert!(String::from_utf8_lossy(&event).contains("\"key\":\"/s/last\""));
}

#[test]
fn history_is_limited_by_event_count() {
    let cluster = Cluster::start(1, &["--history-events", "50", "--journal=false"]);
    let node = &cluster.nodes[0];
    for number in 0..80 {
        node.request("PUT", "/v2/keys/h", Some(&format!("value={number}")));
    }
    let index = node.request("GET", "/v2/keys/h", None).index();
    let oldest = index - 49;
    let past = node.request("GET", &format!("/v2/keys/h?wait=true&waitIndex={oldest}"), None);
    assert_eq!(past.json()["node"]["modifiedIndex"], oldest);
    let cleared = node.request("GET", &format!("/v2/keys/h?wait=true&waitIndex={}", oldest - 1), None);
    assert_eq!((cleared.status, cleared.index()), (400, index));
    let cause = format!("the requested history has been cleared [{oldest}/{}]", oldest - 1);
    let body = format!(
        "{{\"errorCode\":401,\"message\":\"The event in requested index is outdated and cleared\",\"cause\":\"{cause}\",\"index\":{index}}}\n"
    );
    assert_eq!(cleared.text(), body);
    // A stream replays the entire history, even if that exceeds its queue.
    let mut stream = Connection::open(&node.url()).expect("set up the connection");
    let target = format!("/v2/keys/?wait=true&stream=true&recursive=true&waitIndex={oldest}");
    stream.send("GET", &target, None).expect("send the request");
    stream.read_head().expect("headers");
    for number in 0..50 {
        let event = stream.chunk().expect("an event").expect("the stream is still open");
        let event: serde_json::Value = serde_json::from_slice(&event).expect("JSON");
        assert_eq!(event["node"]["modifiedIndex"], oldest + number);
    }
}

#[test]
fn history_is_limited_by_bytes() {
    let cluster = Cluster::start(1, &["--history-bytes", "1000000", "--journal=false"]);
    let node = &cluster.nodes[0];
    let value = format!("value={}", "x".repeat(10_000));
    for _ in 0..200 {
        node.request("PUT", "/v2/keys/h", Some(&value));
    }
    let index = node.request("GET", "/v2/keys/h", None).index();
    let cleared = node.request("GET", "/v2/keys/h?wait=true&waitIndex=100", None);
    assert_eq!((cleared.status, &cleared.json()["errorCode"]), (400, &401.into()));
    let cause = cleared.json()["cause"].as_str().expect("a cause").to_string();
    let oldest: u64 =
        cause.split(['[', '/']).nth(1).and_then(|text| text.parse().ok()).expect("the oldest index");
    assert!(oldest > 100 && oldest < index - 20, "{cause}");
    let past = node.request("GET", &format!("/v2/keys/h?wait=true&waitIndex={oldest}"), None);
    assert_eq!(past.json()["node"]["modifiedIndex"], oldest);
    assert!(metric(node, "muster_history_bytes") <= Some(1e6));
}

#[test]
fn large_history_events_arrive_complete_and_in_order() {
    let cluster = Cluster::start(1, &[]);
    let node = &cluster.nodes[0];
    let value = |n: usize| n.to_string().repeat(300_000);
    for n in 0..4 {
        let put = node.request("PUT", "/v2/keys/large", Some(&format!("value={}", value(n))));
        assert!(put.status < 300, "{}", put.text());
        node.request("PUT", "/v2/keys/large", Some("value=small"));
    }
    let first = node.request("GET", "/v2/keys/large", None).json()["node"]["modifiedIndex"].as_u64();
    let first = first.expect("an index") - 7;
    let once = node.request("GET", &format!("/v2/keys/large?wait=true&waitIndex={first}"), None);
    assert!(once.json()["node"]["value"] == value(0), "the whole of it, and the end");
    let mut stream = Connection::open(&node.url()).expect("set up the connection");
    let target = format!("/v2/keys/large?wait=true&stream=true&waitIndex={first}");
    stream.send("GET", &target, None).expect("send the request");
    stream.read_head().expect("headers");
    for n in 0..4 {
        for expected in [value(n), "small".into()] {
            let line = stream.chunk().expect("an event").expect("more");
            let event: serde_json::Value = serde_json::from_slice(&line).expect("one event, and all of it");
            assert!(event["node"]["value"] == expected, "{n}");
        }
    }
}

#[test]
fn max_watchers_is_enforced() {
    let cluster = Cluster::start(1, &["--max-watchers", "3"]);
    let node = &cluster.nodes[0];
    let open = || {
        let mut connection = Connection::open(&node.url()).expect("set up the connection");
        connection.send("GET", "/v2/keys/w?wait=true", None).expect("send the request");
        let head = connection.read_head().expect("headers");
        (connection, head)
    };
    let watches: Vec<_> = (0..3).map(|_| open()).collect();
    let (mut connection, head) = open();
    let refused = connection.read_body("GET", head).expect("a body");
    assert_eq!((refused.status, &refused.json()["errorCode"]), (500, &300.into()), "{}", refused.text());
    assert!(refused.text().contains("max_watchers"), "{}", refused.text());
    // A watch that is served from the history does not count towards the limit.
    node.request("PUT", "/v2/keys/x", Some("value=1"));
    let index = node.request("GET", "/v2/keys/x", None).index();
    let past = node.request("GET", &format!("/v2/keys/x?wait=true&waitIndex={index}"), None);
    assert_eq!(past.status, 200);
    drop(watches);
    wait_for("a free watch slot", TIMEOUT, || open().1.status == 200);
}

#[test]
fn pipelined_requests_are_answered_after_the_watch() {
    let cluster = Cluster::start(1, &[]);
    let node = &cluster.nodes[0];
    let mut connection = Connection::open(&node.url()).expect("set up the connection");
    let ahead = "GET /v2/keys/w?wait=true HTTP/1.1\r\nHost: h\r\nContent-Length: 3\r\n\r\nabc\
                 GET /v2/keys/none HTTP/1.1\r\nHost: h\r\n\r\n";
    connection.send_raw(ahead.as_bytes()).expect("send the request");
    let head = connection.read_head().expect("headers at once");
    assert_eq!(head.status, 200);
    connection.send_raw(b"GET /version HTTP/1.1\r\nHost: h\r\n\r\n").expect("send the request");
    node.request("PUT", "/v2/keys/w", Some("value=1"));
    let response = connection.read_body("GET", head).expect("an event and its end");
    assert!(response.text().contains("\"value\":\"1\""), "{}", response.text());
    for status in [404, 200] {
        let head = connection.read_head().expect("receive a response");
        assert_eq!(connection.read_body("GET", head).expect("read the body").status, status);
    }
}

#[test]
fn an_idle_poll_ends_with_an_index_and_its_connection_serves_the_next_poll() {
    let cluster = Cluster::start(1, &[]);
    let node = &cluster.nodes[0];
    let unrelated = node.request("PUT", "/v2/keys/other", Some("value=1")).index();
    let mut connection = Connection::open_with_timeout(&node.url(), TIMEOUT).expect("set up the connection");
    let mut poll = |from: u64| {
        let target = format!("/v2/keys/quiet?wait=true&idleTimeout=1&waitIndex={from}");
        connection.request("GET", &target, None).expect("a response").json()
    };
    let idle = poll(unrelated);
    let index = idle["node"]["modifiedIndex"].as_u64().expect("an index");
    assert!(idle["action"] == "idle" && index >= unrelated, "{idle}");
    node.request("PUT", "/v2/keys/quiet", Some("value=new"));
    assert_eq!(poll(index + 1)["node"]["value"], "new");
}
