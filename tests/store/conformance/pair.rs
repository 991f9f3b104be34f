//! Runs Muster and etcd side by side with equal indexes, so that their responses can be compared directly.

use std::time::{Duration, Instant};

use super::compare::{SLACK_SECONDS, body_difference, difference, difference_within, equal_ignoring_order};
use super::identity::ServerIdentity;
use super::known_differences;
use crate::common::etcd::Etcd;
use crate::common::http::{Connection, RawResponse};
use crate::common::store::Cluster;

/// etcd's history size, so that both servers discard the same events.
const HISTORY_EVENTS: &str = "1000";

/// A Muster node and an etcd node.
pub struct ServerPair {
    cluster: Cluster,
    etcd: Etcd,
    ours: Connection,
    theirs: Connection,
    /// The current index of both servers.
    pub index: u64,
    identities: [ServerIdentity; 2],
    /// Allowed time difference in seconds. It grows on a slow machine.
    slack: i64,
    differences: Vec<String>,
}

pub struct EncodedRequest {
    pub method: String,
    /// The first line, the headers and the empty line.
    pub head: Vec<u8>,
    pub body: Vec<u8>,
    /// Whether the body is sent only after `100 Continue`.
    pub expect_continue: bool,
}

/// A response or a connection error.
pub type Reply = Result<RawResponse, String>;

impl ServerPair {
    /// Starts both servers and aligns their indexes. Returns `None` if etcd is not installed.
    pub fn start() -> Option<Self> {
        let etcd = Etcd::start()?;
        let cluster = Cluster::start(
            1,
            &["--history-events", HISTORY_EVENTS, "--journal=false", "--etcd-version=3.4.23"],
        );
        let ours = Connection::open(&cluster.nodes[0].url()).expect("a connection to ours");
        let theirs = Connection::open(&etcd.url()).expect("a connection to etcd");
        let identities = [cluster.nodes[0].url(), etcd.url()].map(|url| ServerIdentity::fetch(&url));
        let differences = Vec::new();
        let mut pair =
            Self { cluster, etcd, ours, theirs, index: 0, identities, slack: SLACK_SECONDS, differences };
        pair.align_indexes();
        Some(pair)
    }

    /// Returns the client URLs of Muster and etcd, in that order.
    pub fn urls(&self) -> [String; 2] {
        [self.cluster.nodes[0].url(), self.etcd.url()]
    }

    /// Returns the identities of Muster and etcd, in that order.
    pub fn identities(&self) -> &[ServerIdentity; 2] {
        &self.identities
    }

    /// Writes a hidden key on the server with the lower index until the indexes are equal.
    pub fn align_indexes(&mut self) {
        // Reconnect, because a connection may have broken.
        let [ours, theirs] = self.urls().map(|url| Connection::open(&url).expect("set up the connection"));
        (self.ours, self.theirs) = (ours, theirs);
        loop {
            let ours = self.ours.request("GET", "/v2/keys/", None).expect("ours answers").index();
            let theirs = self.theirs.request("GET", "/v2/keys/", None).expect("etcd answers").index();
            self.index = ours;
            let lower = match ours.cmp(&theirs) {
                std::cmp::Ordering::Less => &mut self.ours,
                std::cmp::Ordering::Equal => return,
                std::cmp::Ordering::Greater => &mut self.theirs,
            };
            lower.request("PUT", "/v2/keys/_level", Some("value=")).expect("a harmless write");
        }
    }

    /// Sends requests one after the other. One is `METHOD TARGET [FORM]`; `~` at the start of the target stands for
    /// `/v2/keys`, `{i}`, `{i+N}` and `{i-N}` for the index so far.
    pub fn run(&mut self, requests: &[&str]) -> &mut Self {
        for request in requests {
            self.request(request);
        }
        self
    }

    /// Replaces the index placeholders in a request.
    pub fn fill_index(&self, request: &str) -> String {
        fill(request, self.index)
    }

    /// Sends one request to both servers, compares the responses and returns etcd's.
    pub fn request(&mut self, request: &str) -> RawResponse {
        self.request_with_headers(&[], request)
    }

    /// Like `request`, with additional headers.
    pub fn request_with_headers(&mut self, extra_headers: &[(&str, &str)], request: &str) -> RawResponse {
        let request = self.fill_index(request);
        let mut words = request.splitn(3, ' ');
        let (method, target) = (words.next().expect("a method"), words.next().expect("a target"));
        let target = target.strip_prefix('~').map_or(target.to_string(), |rest| format!("/v2/keys{rest}"));
        let form = words.next();
        let kind = form.map(|_| ("Content-Type", "application/x-www-form-urlencoded"));
        let headers: Vec<_> = kind.into_iter().chain(extra_headers.iter().copied()).collect();
        self.exchange(method, &target, &headers, form.map(str::as_bytes))
    }

    /// Sends a request with any headers and body.
    pub fn exchange(
        &mut self,
        method: &str,
        target: &str,
        headers: &[(&str, &str)],
        body: Option<&[u8]>,
    ) -> RawResponse {
        let mut bytes = format!("{method} {target} HTTP/1.1\r\nHost: h\r\n").into_bytes();
        for (name, value) in headers {
            bytes.extend(format!("{name}: {value}\r\n").bytes());
        }
        if let Some(body) = body {
            bytes.extend(format!("Content-Length: {}\r\n", body.len()).bytes());
        }
        bytes.extend(b"\r\n");
        bytes.extend(body.unwrap_or_default());
        let description = format!("{method} {} {:?}", shorten(target.as_bytes()), body.map(shorten));
        let [mut ours, mut theirs] = self.send_raw(method, &bytes);
        if known_differences::is_dropped_member_change(target, &ours, &theirs) {
            [_, theirs] = self.send_raw(method, &bytes);
        }
        if !target.contains("sorted=") && equal_ignoring_order(&ours.body, &theirs.body, self.slack) {
            ours.body.clone_from(&theirs.body);
        }
        self.compare(&description, &ours, &theirs);
        theirs
    }

    /// Sends each server its own encoded request and reads both responses. Reopens connections that close or break.
    pub fn send_encoded(&mut self, wires: &[EncodedRequest; 2]) -> [Reply; 2] {
        let began = Instant::now();
        let urls = self.urls();
        let connections = [&mut self.ours, &mut self.theirs];
        for (connection, wire) in connections.into_iter().zip(wires) {
            // A server may reject the request and close early; its response is still readable.
            let _ = connection.send_raw(&wire.initial_bytes());
        }
        let mut replies = Vec::new();
        for ((connection, wire), url) in [&mut self.ours, &mut self.theirs].into_iter().zip(wires).zip(urls) {
            let reply = wire.read(connection);
            if reply.as_ref().map_or(true, |answer| answer.header("connection") == Some("close")) {
                *connection = Connection::open(&url).expect("another connection");
            }
            replies.push(reply.map_err(|error| error.kind().to_string()));
        }
        let took = i64::try_from(began.elapsed().as_secs()).expect("a short time");
        self.slack = self.slack.max(SLACK_SECONDS + took);
        let theirs = replies.pop().expect("two replies");
        [replies.pop().expect("two replies"), theirs]
    }

    /// Describes how two replies differ, ignoring server-specific values, and updates the current index.
    pub fn compare_replies(&mut self, replies: &[Reply; 2], sorted: bool) -> Option<String> {
        let [ours, theirs] = replies;
        let (Ok(ours), Ok(theirs)) = (ours, theirs) else {
            let same = ours.is_err() && theirs.is_err() || known_differences::is_lost_rejection(ours, theirs);
            return (!same).then(|| "only one of the connections broke".to_string());
        };
        let (mut ours, theirs) = (self.identities[0].normalize(ours), self.identities[1].normalize(theirs));
        known_differences::normalize(&mut ours, &theirs);
        if !sorted && equal_ignoring_order(&ours.body, &theirs.body, self.slack) {
            ours.body.clone_from(&theirs.body);
        }
        if let Some(index) = theirs.header("X-Etcd-Index").and_then(|t| t.parse().ok()) {
            self.index = if index == 0 { self.index } else { index };
        }
        difference_within(&ours, &theirs, self.slack)
    }

    /// Sends the same bytes to both servers and reads their responses. Reopens closed connections.
    pub fn send_raw(&mut self, method: &str, bytes: &[u8]) -> [RawResponse; 2] {
        let urls = self.urls();
        let mut answers = Vec::new();
        for (connection, url) in [&mut self.ours, &mut self.theirs].into_iter().zip(urls) {
            let request_text = shorten(bytes);
            connection.send_raw(bytes).unwrap_or_else(|e| panic!("{url}: {request_text}: {e}"));
            let head = connection.read_head().unwrap_or_else(|e| panic!("{url}: {request_text}: {e}"));
            let answer =
                connection.read_body(method, head).unwrap_or_else(|e| panic!("{url}: {request_text}: {e}"));
            if answer.header("connection") == Some("close") {
                *connection = Connection::open(&url).expect("another connection");
            }
            answers.push(answer);
        }
        let theirs = answers.pop().expect("two answers");
        [answers.pop().expect("two answers"), theirs]
    }

    /// Records any difference between two responses and updates the current index.
    pub fn compare(&mut self, description: &str, ours: &RawResponse, theirs: &RawResponse) {
        if let Some(reason) = difference_within(ours, theirs, self.slack) {
            self.add_difference(description, &reason, &shorten(&ours.body), &shorten(&theirs.body));
            self.align_indexes();
        } else if let Some(index) = theirs.header("X-Etcd-Index").and_then(|t| t.parse().ok()) {
            self.index = if index == 0 { self.index } else { index };
        }
    }

    fn add_difference(&mut self, description: &str, reason: &str, ours: &str, theirs: &str) {
        self.differences.push(format!("{description}\n  {reason}\n  ours   {ours}\n  etcd's {theirs}"));
    }

    /// Opens the same watch on both servers and compares the response heads.
    pub fn watch(&mut self, target: &str) -> Watch {
        let target = fill(&format!("/v2/keys{target}"), self.index);
        let [mut ours, mut theirs] =
            self.urls().map(|url| Connection::open(&url).expect("set up the connection"));
        let head = |connection: &mut Connection| {
            connection.send("GET", &target, None).expect("a request");
            connection.read_head().unwrap_or_else(|e| panic!("no headers of {target}: {e}"))
        };
        let heads = [head(&mut ours), head(&mut theirs)];
        if let Some(reason) = difference(&heads[0], &heads[1]) {
            self.add_difference(&format!("head of {target}"), &reason, "", "");
        }
        Watch { target, ours, theirs }
    }

    /// Compares the next event of a watch and returns etcd's.
    pub fn next_event(&mut self, watch: &mut Watch) -> String {
        let Watch { target, ours, theirs } = watch;
        let read = |connection: &mut Connection, server: &str| match connection.chunk() {
            Ok(Some(chunk)) => chunk,
            Ok(None) => format!("({server} ended)").into_bytes(),
            Err(error) => format!("({server}: {error})").into_bytes(),
        };
        let (ours, theirs) = (read(ours, "ours"), read(theirs, "etcd"));
        if let Some(reason) = body_difference(&ours, &theirs) {
            let description = format!("event of {target}");
            self.add_difference(&description, &reason, &shorten(&ours), &shorten(&theirs));
        }
        String::from_utf8_lossy(&theirs).into_owned()
    }

    /// Compares the last event of a watch, then checks that the response ends and the connection is reusable.
    pub fn last_event(&mut self, mut watch: Watch) -> String {
        let event = self.next_event(&mut watch);
        let ends = |connection: &mut Connection| {
            let end = connection.chunk().is_ok_and(|chunk| chunk.is_none());
            end && connection.request("GET", "/version", None).is_ok_and(|answer| answer.status == 200)
        };
        let (ours, theirs) = (ends(&mut watch.ours), ends(&mut watch.theirs));
        if !ours || !theirs {
            self.add_difference(&watch.target, "the answer ends", &ours.to_string(), &theirs.to_string());
        }
        event
    }

    pub fn differences(&self) -> usize {
        self.differences.len()
    }

    /// Keeps only the first `count` differences and realigns the indexes. Used if the machine was too slow for a valid
    /// comparison.
    pub fn truncate_differences(&mut self, count: usize) {
        self.differences.truncate(count);
        self.align_indexes();
    }

    /// Ends the comparison.
    ///
    /// # Panics
    /// If any difference was recorded.
    pub fn finish(&mut self) {
        let count = self.differences.len();
        assert!(count == 0, "{count} differences:\n{}", std::mem::take(&mut self.differences).join("\n"));
    }
}

impl EncodedRequest {
    /// Returns the bytes to send before the first response.
    fn initial_bytes(&self) -> Vec<u8> {
        if self.expect_continue { self.head.clone() } else { [&self.head[..], &self.body].concat() }
    }

    /// Reads the response, first sending the body if the server replies `100 Continue`.
    fn read(&self, connection: &mut Connection) -> std::io::Result<RawResponse> {
        let mut head = connection.read_head()?;
        let got_continue = head.status == 100;
        if got_continue {
            connection.send_raw(&self.body)?;
            head = connection.read_head()?;
        }
        let mut answer = connection.read_body(&self.method, head)?;
        if got_continue {
            answer.headers.push(("(the body was asked for)".into(), String::new()));
        }
        Ok(answer)
    }
}

/// The same watch on both servers.
pub struct Watch {
    target: String,
    ours: Connection,
    theirs: Connection,
}

impl Watch {
    /// Returns, for Muster and etcd, whether no event arrives within the timeout.
    pub fn is_silent(&mut self, timeout: Duration) -> [bool; 2] {
        [&mut self.ours, &mut self.theirs].map(|connection| {
            connection.set_read_timeout(timeout).expect("set up the connection");
            connection.chunk().is_err()
        })
    }
}

/// Replaces `{i}`, `{i+N}` and `{i-N}` with the index, and `{o…}` with the index padded to twenty digits.
pub fn fill(text: &str, index: u64) -> String {
    let mut out = String::new();
    let mut rest = text;
    while let Some(at) = ["{i", "{o"].iter().filter_map(|mark| rest.find(mark)).min() {
        let (before, after) = rest.split_at(at);
        let (step, behind) = after[2..].split_once('}').expect("a closing brace");
        let step: i64 = if step.is_empty() { 0 } else { step.parse().expect("a number") };
        let number = index.saturating_add_signed(step);
        out += before;
        out += &if after.starts_with("{o") { format!("{number:020}") } else { number.to_string() };
        rest = behind;
    }
    out + rest
}

pub fn shorten(bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(&bytes[..bytes.len().min(1500)]).into_owned();
    if bytes.len() > 1500 { format!("{text}… ({} bytes)", bytes.len()) } else { text }
}

/// Returns the status line and sorted headers of a response, without the server-specific ones.
pub fn status_lines(text: &str) -> Vec<String> {
    let own = ["date:", "content-length:", "x-raft-index:", "x-raft-term:", "x-etcd-cluster-id:"];
    let head = text.split("\r\n\r\n").next().unwrap_or_default();
    let mut lines: Vec<String> = head
        .lines()
        .filter(|line| !own.iter().any(|name| line.to_lowercase().starts_with(name)))
        .map(str::to_string)
        .collect();
    lines[1..].sort();
    lines
}
