//! Watches that stay open on both servers while other requests run.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use crate::common::http::RawResponse;
use crate::store::conformance::compare::body_difference_within;
use crate::store::conformance::difference;
use crate::store::conformance::pair::{ServerPair, fill, shorten};

/// Maximum time by which one server's events may lag behind the other's.
const MAX_EVENT_LAG: Duration = Duration::from_secs(5);

/// Time to wait for late events.
const SETTLE_DELAY: Duration = Duration::from_millis(60);

/// Allowed difference between the times in two events.
const SLACK_SECONDS: i64 = 10;

struct WatchConnection {
    stream: TcpStream,
    bytes: Vec<u8>,
}

/// The part of a watch response received so far. `head` includes the body unless it is chunked.
#[derive(Debug, Default)]
struct WatchResponse {
    head: Option<RawResponse>,
    events: Vec<Vec<u8>>,
    ended: bool,
}

impl WatchConnection {
    fn open(url: &str, target: &str) -> Self {
        let mut stream =
            TcpStream::connect(url.trim_start_matches("http://")).expect("set up the connection");
        stream.set_nodelay(true).expect("set up the connection");
        stream
            .write_all(format!("GET {target} HTTP/1.1\r\nHost: h\r\n\r\n").as_bytes())
            .expect("send the request");
        Self { stream, bytes: Vec::new() }
    }

    /// Reads once with the given timeout and returns whether any bytes arrived.
    fn receive(&mut self, timeout: Duration) -> bool {
        self.stream.set_nonblocking(timeout.is_zero()).expect("set up the connection");
        // A read timeout must not be zero.
        self.stream
            .set_read_timeout(Some(timeout.max(Duration::from_millis(1))))
            .expect("set up the connection");
        let mut piece = [0; 8192];
        // A timeout and a closed connection both count as zero bytes.
        let count = self.stream.read(&mut piece).unwrap_or_default();
        self.bytes.extend_from_slice(&piece[..count]);
        count > 0
    }

    fn response(&self) -> WatchResponse {
        let mut response = WatchResponse::default();
        let end = self.bytes.windows(4).position(|part| part == b"\r\n\r\n");
        let Some(end) = end else { return response };
        let text = String::from_utf8_lossy(&self.bytes[..end]).into_owned();
        let mut lines = text.lines();
        let status = lines.next().and_then(|line| line.split(' ').nth(1)?.parse().ok()).unwrap_or_default();
        let header =
            |line: &str| line.split_once(": ").map(|(name, value)| (name.to_string(), value.to_string()));
        let mut head = RawResponse { status, headers: lines.filter_map(header).collect(), body: Vec::new() };
        let mut rest = &self.bytes[end + 4..];
        if let Some(length) = head.header("Content-Length").and_then(|text| text.parse::<usize>().ok()) {
            response.ended = rest.len() >= length;
            head.body = rest.to_vec();
        } else {
            while let Some((chunk, after)) = split_chunk(rest) {
                rest = after;
                response.ended = chunk.is_empty();
                if !response.ended {
                    response.events.push(chunk.to_vec());
                }
            }
        }
        response.head = Some(head);
        response
    }
}

/// Splits off the first chunk of a body, if it is complete.
fn split_chunk(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let line = bytes.windows(2).position(|part| part == b"\r\n")?;
    let size = usize::from_str_radix(std::str::from_utf8(&bytes[..line]).ok()?, 16).ok()?;
    let rest = &bytes[line + 2..];
    (rest.len() >= size + 2).then(|| (&rest[..size], &rest[size + 2..]))
}

/// The same watch on both servers.
pub struct OpenWatch {
    pub target: String,
    /// Index of the step that opened the watch.
    pub step: usize,
    ours: WatchConnection,
    theirs: WatchConnection,
    /// etcd's original response head, if its watch had to be reopened.
    first_head: Option<RawResponse>,
    compared: usize,
    /// Whether to compare only the first event. etcd sends no more on a stream that starts in the history.
    first_event_only: bool,
}

impl OpenWatch {
    /// Opens the watch on both servers, skipping etcd's spurious history events.
    pub fn open(pair: &ServerPair, step: usize, target: &str) -> Self {
        let target = fill(&format!("/v2/keys{target}"), pair.index);
        let [our_url, their_url] = pair.urls();
        let ours = WatchConnection::open(&our_url, &target);
        let theirs = WatchConnection::open(&their_url, &target);
        let first_event_only = target.contains("stream=true") && target.contains("waitIndex=");
        let mut listener =
            Self { target, step, ours, theirs, first_head: None, compared: 0, first_event_only };
        listener.wait_for_heads();
        listener.skip_spurious_events(&their_url);
        listener
    }

    /// Waits for both response heads, after which both watches are registered.
    fn wait_for_heads(&mut self) {
        let until = Instant::now() + MAX_EVENT_LAG;
        for connection in [&mut self.ours, &mut self.theirs] {
            while connection.response().head.is_none() && Instant::now() < until {
                connection.receive(Duration::from_millis(20));
            }
        }
    }

    /// Reopens etcd's watch after each spurious history event.
    fn skip_spurious_events(&mut self, url: &str) {
        let Some(since) = self.target.find("waitIndex=") else { return };
        for _ in 0..2000 {
            let response = self.initial_etcd_response();
            let Some(index) =
                response.events.first().and_then(|event| spurious_event_index(event, &self.target))
            else {
                return;
            };
            self.first_head = self.first_head.take().or(response.head);
            let end = self.target[since..].find('&').map_or(self.target.len(), |end| since + end);
            let again = format!("{}waitIndex={}{}", &self.target[..since], index + 1, &self.target[end..]);
            self.theirs = WatchConnection::open(url, &again);
        }
    }

    /// Returns etcd's immediate response. Its history events are a superset of Muster's, so this waits for etcd if
    /// Muster has sent one.
    fn initial_etcd_response(&mut self) -> WatchResponse {
        let until = Instant::now() + MAX_EVENT_LAG;
        loop {
            self.theirs.receive(Duration::from_millis(15));
            while self.ours.receive(Duration::ZERO) {}
            let (ours, theirs) = (self.ours.response(), self.theirs.response());
            let silent = theirs.events.is_empty() && !theirs.ended;
            if !silent || ours.events.is_empty() && !ours.ended || Instant::now() > until {
                return theirs;
            }
        }
    }

    /// Compares the events received so far. Returns `Ok(true)` if the watch has ended.
    ///
    /// # Errors
    /// The description of the difference, Muster's response and etcd's response.
    pub fn check(&mut self) -> Result<bool, (String, String, String)> {
        let until = Instant::now() + MAX_EVENT_LAG;
        loop {
            while self.ours.receive(Duration::ZERO) {}
            while self.theirs.receive(Duration::ZERO) {}
            let (ours, theirs) = (self.ours.response(), self.etcd_response());
            let in_sync = ours.events.len() == theirs.events.len() && ours.ended == theirs.ended;
            let enough = self.first_event_only
                && ours.head.is_some()
                && theirs.head.is_some()
                && !ours.events.is_empty();
            if in_sync || enough && !theirs.events.is_empty() || Instant::now() > until {
                return self.compare(&ours, &theirs);
            }
            std::thread::sleep(Duration::from_millis(2));
        }
    }

    /// Returns etcd's response without its duplicate events.
    fn etcd_response(&self) -> WatchResponse {
        let mut response = self.theirs.response();
        if self.target.contains("stream=") {
            response.events.dedup();
        }
        if let (Some(first), Some(_)) = (&self.first_head, &response.head) {
            response.head = Some(first.clone());
        }
        response
    }

    fn compare(
        &mut self,
        ours: &WatchResponse,
        theirs: &WatchResponse,
    ) -> Result<bool, (String, String, String)> {
        let show = |response: &WatchResponse| {
            let events = response.events.iter().map(|event| shorten(event)).collect::<String>();
            let body = response.head.as_ref().map(|head| shorten(&head.body)).unwrap_or_default();
            format!("{body}{events}{}", if response.ended { "(end)" } else { "(open)" })
        };
        let differ = |reason: String| Err((reason, show(ours), show(theirs)));
        let (Some(our_head), Some(their_head)) = (&ours.head, &theirs.head) else {
            return differ("one has sent no headers".into());
        };
        // Refreshes take no place in Muster's history, so it may reach further back than etcd's.
        if let Some(their_oldest) = oldest_index(&their_head.text())
            && (our_head.status == 200
                || oldest_index(&our_head.text()).is_some_and(|ours| ours < their_oldest))
        {
            return Ok(true);
        }
        if let Some(reason) = difference(our_head, their_head) {
            return differ(reason);
        }
        let late = theirs.events.first().and_then(|event| spurious_event_index(event, &self.target));
        if self.compared == 0 && late.is_some_and(|index| index <= their_head.index()) {
            // A spurious history event arrived too late to be skipped.
            return Ok(true);
        }
        let both = ours.events.iter().zip(&theirs.events);
        for (our_event, their_event) in both.skip(self.compared) {
            if let Some(reason) = body_difference_within(our_event, their_event, SLACK_SECONDS) {
                return differ(format!("an event of a watch: {reason}"));
            }
            if self.first_event_only {
                return Ok(true);
            }
        }
        if ours.events.len() != theirs.events.len() || ours.ended != theirs.ended {
            return differ(format!("{} events instead of {}", ours.events.len(), theirs.events.len()));
        }
        self.compared = ours.events.len();
        Ok(ours.ended)
    }
}

/// Returns the start of the history if `body` is error 401.
fn oldest_index(body: &str) -> Option<u64> {
    body.split_once("history has been cleared [")?.1.split_once('/')?.0.parse().ok()
}

pub fn wait_for_late_events() {
    std::thread::sleep(SETTLE_DELAY);
}

/// Returns the event's index if etcd wrongly returns it from its history: the key is hidden from the watch, or it is a
/// removed directory whose name is only a string prefix of the watched path.
fn spurious_event_index(event: &[u8], target: &str) -> Option<u64> {
    let event: serde_json::Value = serde_json::from_slice(event).ok()?;
    let key = event["node"]["key"].as_str()?;
    let path = target.strip_prefix("/v2/keys")?.split('?').next()?.trim_end_matches('/');
    let below = key.strip_prefix(path);
    let hidden = below.is_some_and(|rest| rest.contains("/_"));
    let gone = event["node"]["dir"].as_bool() == Some(true) && key != path;
    let mistaken = gone && path.strip_prefix(key).is_some_and(|rest| !rest.starts_with('/'));
    (hidden || mistaken).then(|| event["node"]["modifiedIndex"].as_u64()).flatten()
}

#[test]
fn spurious_etcd_events_are_recognized() {
    let event = |key: &str, dir: bool| {
        format!("{{\"action\":\"delete\",\"node\":{{\"key\":\"{key}\",\"dir\":{dir},\"modifiedIndex\":7}}}}")
            .into_bytes()
    };
    assert_eq!(spurious_event_index(&event("/d/_h/x", false), "/v2/keys/d?wait=true"), Some(7));
    assert_eq!(spurious_event_index(&event("/d/_h/x", false), "/v2/keys/d/_h?wait=true"), None);
    assert_eq!(spurious_event_index(&event("/d/_h", false), "/v2/keys/d/_h?wait=true"), None);
    assert_eq!(spurious_event_index(&event("/fo", true), "/v2/keys/foobar?wait=true"), Some(7));
    assert_eq!(spurious_event_index(&event("/fo", true), "/v2/keys/fo/bar?wait=true"), None);
    assert_eq!(spurious_event_index(&event("/fo", true), "/v2/keys/fo?wait=true"), None);
    assert_eq!(spurious_event_index(&event("/_r", false), "/v2/keys/?wait=true"), Some(7));
}
