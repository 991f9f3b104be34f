//! Intentional differences from etcd that a single request to one node can show. Each entry runs against both servers,
//! which keeps the table accurate.
//!
//! `contrib/doc/details/store.md` and `development/compatibility.md` describe these and the other differences: members, users,
//! read consistency, history size and slow readers.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use super::ServerPair;
use super::pair::Reply;
use crate::common::http::RawResponse;

/// Prefixes of the `/metrics` and `/debug/vars` bodies, whose contents are server-specific and tested separately (see
/// `contrib/doc/metrics.md`). Status, headers and the presence of a body are still compared.
const METRICS_BODY_PREFIXES: [&[u8]; 2] = [b"# HELP ", b"{\n\"cmdline\": "];

/// Removes two known differences from Muster's response: the contents of metrics pages, and the `Date` header, which
/// etcd omits when it rejects an invalid escape in a path.
pub fn normalize(ours: &mut RawResponse, theirs: &RawResponse) {
    let refused = theirs.status == 400 && theirs.header("Content-Type") == Some("text/plain; charset=utf-8");
    if refused && theirs.header("Connection") == Some("close") && theirs.header("Date").is_none() {
        ours.headers.retain(|(name, _)| name != "Date");
    }
    if METRICS_BODY_PREFIXES
        .iter()
        .any(|start| ours.body.starts_with(start) && theirs.body.starts_with(start))
    {
        ours.body.clone_from(&theirs.body);
    }
}

/// Returns whether Muster rejected a request and etcd's response was lost. etcd sometimes closes the connection on a
/// malformed request before its response arrives.
pub fn is_lost_rejection(ours: &Reply, theirs: &Reply) -> bool {
    let refused = |answer: &RawResponse| answer.status == 400 && answer.header("Connection") == Some("close");
    theirs.is_err() && ours.as_ref().is_ok_and(refused)
}

/// Returns whether a membership change timed out on etcd alone, and must be sent again. etcd's Raft drops a change that is
/// proposed before the previous one is applied (`pendingConfIndex` in raft/raft.go), which happens under load.
pub fn is_dropped_member_change(target: &str, ours: &RawResponse, theirs: &RawResponse) -> bool {
    target.starts_with("/v2/members") && theirs.status == 500 && ours.status != 500
}

const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time without data after which a response counts as complete.
const READ_TIMEOUT: Duration = Duration::from_millis(500);

struct KnownDifference {
    description: &'static str,
    reason: &'static str,
    /// Setup requests, sent before `request`.
    before: &'static [&'static str],
    /// The raw request; `{i}` stands for the current index.
    request: &'static str,
    /// Writes that are sent while `request` is pending.
    then: &'static [&'static str],
    /// A substring and its expected count in Muster's response; `theirs` is the same for etcd.
    ours: (&'static str, usize),
    theirs: (&'static str, usize),
}

const KNOWN_DIFFERENCES: [KnownDifference; 14] = [
    KnownDifference {
        description: "a recursive watch of the past does not show what is hidden",
        reason: "live it is hidden on both; a client that resumes must not see more than one that stayed",
        before: &["PUT ~/h/_x value=1", "PUT ~/h/y value=1"],
        request: "GET /v2/keys/h?recursive=true&wait=true&waitIndex={i-1}",
        then: &[],
        ours: ("\"key\":\"/h/y\"", 1),
        theirs: ("\"key\":\"/h/_x\"", 1),
    },
    KnownDifference {
        description: "a watch of the past is not told of a directory whose name only begins like its own",
        reason: "etcd compares text where it means paths",
        before: &["PUT ~/fo dir=true", "DELETE ~/fo?dir=true", "PUT ~/foobar value=1"],
        request: "GET /v2/keys/foobar?wait=true&waitIndex={i-1}",
        then: &[],
        ours: ("\"action\":\"set\"", 1),
        theirs: ("\"action\":\"delete\"", 1),
    },
    KnownDifference {
        description: "a stream that begins in the past goes on",
        reason: "etcd sends the first event and is silent for ever, which no client can use",
        before: &["PUT ~/s value=1", "PUT ~/s value=2"],
        request: "GET /v2/keys/s?stream=true&wait=true&waitIndex={i-1}",
        then: &["PUT ~/s value=3"],
        ours: ("\"action\":\"set\"", 3),
        theirs: ("\"action\":\"set\"", 1),
    },
    KnownDifference {
        description: "a stream hears of the removal of its own path once",
        reason: "etcd tells it twice",
        before: &["PUT ~/twice value=1"],
        request: "GET /v2/keys/twice?stream=true&wait=true",
        then: &["DELETE ~/twice"],
        ours: ("\"action\":\"delete\"", 1),
        theirs: ("\"action\":\"delete\"", 2),
    },
    KnownDifference {
        description: "the address of a redirection has its query in escapes",
        reason: "the HTTP library takes such bytes only so; they mean the same",
        before: &[],
        request: "GET /v2//keys?x=<",
        then: &[],
        ours: ("\r\nLocation: /v2/keys?x=%3C", 1),
        theirs: ("\r\nLocation: /v2/keys?x=<", 1),
    },
    KnownDifference {
        description: "a broken escape in the path is refused with a date",
        reason: "our HTTP library dates every answer; no client can depend on a date that is not there",
        before: &[],
        request: "GET /v2/keys/a%zz",
        then: &[],
        ours: ("\r\nDate: ", 1),
        theirs: ("\r\nDate: ", 0),
    },
    KnownDifference {
        description: "request lines may be longer than 4096 bytes",
        reason: "etcd 3.4 resets the connection, 2.3 does not; no client wants that",
        before: &[],
        request: "GET /v2/keys/{long}",
        then: &[],
        ours: (" 404 Not Found", 1),
        theirs: ("HTTP/1.1", 0),
    },
    KnownDifference {
        description: "a request with two Host headers, or none, is answered",
        reason: "Host has no meaning here; clients send one",
        before: &[],
        request: "GET /v2/keys/none HTTP/1.1\r\nHost: x",
        then: &[],
        ours: (" 404 Not Found", 1),
        theirs: (" 400 Bad Request", 1),
    },
    KnownDifference {
        description: "an expectation other than 100-continue is ignored",
        reason: "RFC 9110 allows both; clients know no other",
        before: &[],
        request: "GET /v2/keys/none HTTP/1.1\r\nExpect: x",
        then: &[],
        ours: (" 404 Not Found", 1),
        theirs: (" 417 Expectation Failed", 1),
    },
    KnownDifference {
        description: "a request that is no HTTP is refused without words",
        reason: "the HTTP library answers with an empty body; no client sends such",
        before: &[],
        request: "GET /v2/keys/none HTTP/1.1\r\na b: c",
        then: &[],
        ours: ("Content-Length: 0\r\n", 1),
        theirs: ("Content-Length: 0\r\n", 0),
    },
    KnownDifference {
        description: "a header that is folded over two lines is refused",
        reason: "RFC 9112 has servers refuse it: two that read it differently can be played off against each other",
        before: &[],
        request: "GET /v2/keys/none HTTP/1.1\r\nX-Folded: a\r\n b",
        then: &[],
        ours: (" 400 Bad Request", 1),
        theirs: (" 400 Bad Request", 0),
    },
    KnownDifference {
        description: "the key of etcd 0.4 that lists the machines can be read",
        reason: "old clients ask for it; servers since 2.0 do not have it, so no client of theirs does",
        before: &[],
        request: "GET /v2/keys/_etcd/machines HTTP/1.0",
        then: &[],
        ours: (" 200 OK", 1),
        theirs: (" 404 Not Found", 1),
    },
    KnownDifference {
        description: "there is a page that founds registries for discovery",
        reason: "as at etcd's discovery service, which is another program",
        before: &[],
        request: "GET /new?size=0 HTTP/1.0",
        then: &[],
        ours: (" 404 Not Found", 0),
        theirs: (" 404 Not Found", 1),
    },
    KnownDifference {
        description: "/v3 is not redirected to /v3/",
        reason: "neither is a route of the gateway",
        before: &[],
        request: "GET /v3",
        then: &[],
        ours: (" 404 Not Found", 1),
        theirs: (" 301 Moved Permanently", 1),
    },
];

#[test]
fn known_differences_hold_on_both_servers() {
    let Some(mut pair) = ServerPair::start() else { return };
    for entry in &KNOWN_DIFFERENCES {
        pair.align_indexes();
        pair.run(entry.before);
        let version = if entry.request.contains(" HTTP/") { "" } else { " HTTP/1.1" };
        let request = pair.fill_index(entry.request).replace("{long}", &"l".repeat(5000));
        let request = format!("{request}{version}\r\nHost: h\r\n\r\n");
        let mut streams = pair.urls().map(|url| {
            let mut stream =
                TcpStream::connect(url.trim_start_matches("http://")).expect("set up the connection");
            stream.set_read_timeout(Some(FIRST_BYTE_TIMEOUT)).expect("set up the connection");
            stream.write_all(request.as_bytes()).expect("send the request");
            // An error is expected if etcd resets the connection.
            let _ = stream.peek(&mut [0]);
            stream.set_read_timeout(Some(READ_TIMEOUT)).expect("set up the connection");
            stream
        });
        let before = streams.each_mut().map(read_available);
        pair.run(entry.then);
        let after = streams.each_mut().map(read_available);
        for (server, (part, count)) in [entry.ours, entry.theirs].into_iter().enumerate() {
            let whole = format!("{}{}", before[server], after[server]);
            let name = ["ours", "etcd"][server];
            let seen = whole.matches(part).count();
            assert_eq!(seen, count, "{name}: {} ({})\n{whole}", entry.description, entry.reason);
        }
    }
    pair.finish();
}

#[test]
fn metrics_bodies_are_ignored_only_if_both_servers_send_them() {
    let page = |body: &str| RawResponse { status: 200, headers: Vec::new(), body: body.into() };
    let levelled = |ours: &str, theirs: &str| {
        let (mut ours, theirs) = (page(ours), page(theirs));
        normalize(&mut ours, &theirs);
        ours.body == theirs.body
    };
    assert!(levelled("# HELP a x\na 1\n", "# HELP b y\nb 2\n"));
    assert!(levelled("{\n\"cmdline\": [\"muster\"]}", "{\n\"cmdline\": [\"etcd\"]}"));
    for (ours, theirs) in
        [("", "# HELP b y\n"), ("# HELP a x\n", ""), ("{}", "{\n\"cmdline\": []}"), ("a", "b")]
    {
        assert!(!levelled(ours, theirs), "{ours:?} {theirs:?}");
    }
}

/// Reads until the server closes the connection or the read times out.
fn read_available(stream: &mut TcpStream) -> String {
    let mut bytes = Vec::new();
    // A timeout error is expected here.
    let _ = stream.read_to_end(&mut bytes);
    String::from_utf8_lossy(&bytes).into_owned()
}
