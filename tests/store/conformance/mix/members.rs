//! Generates membership requests that are rejected or change nothing.

use super::request::{Body, Request};
use super::rng::MixRng;

const IDS: &str = "{member} {member} 1 abc 0 0001 xyz 12345678901234567 -1 1g ABC %20 a/b leader";

/// Peer URLs that cannot add a member; a second member would cost etcd its quorum.
const URLS: &[&str] = &[
    "",
    "x",
    "http://",
    "http://h",
    "http://h:1/path",
    "ftp://h:1",
    "h:1",
    ":1",
    "http://h:x",
    "http://[::1",
    "{peer}",
    "{peer}/",
    "//h:1",
    "http://a b:1",
    "http://%zz:1",
    "https://h",
];

/// Bodies that are not a list of URLs.
const BODIES: &[&str] = &[
    "",
    "{",
    "}",
    "x",
    "[]",
    "null",
    "1",
    "{}",
    "{\"peerURLs\":null}",
    "{\"peerURLs\":[]}",
    "{\"PeerURLs\":[]}",
    "{\"peerURLs\":[\"\"]}",
    "{\"other\":1}",
    "true",
    "\"x\"",
    " ",
];

pub fn generate(rng: &mut MixRng) -> Vec<Request> {
    let id = rng.pick_word(IDS);
    let item = format!("/v2/members/{id}");
    let own = id == "{member}";
    vec![match rng.below(10) {
        0..=2 => {
            let request = Request::new("POST", rng.pick_word("/v2/members /v2/members /v2/members/"));
            with_body(rng, request, "{peer}")
        }
        // The existing member must keep its URL, because a new one would be accepted.
        3..=5 => {
            with_body(rng, Request::new("PUT", &item), if own { "{peer}" } else { "http://127.0.0.1:1" })
        }
        6 | 7 if !own => Request::new("DELETE", &item),
        8 => Request::new(rng.pick_word("PATCH HEAD OPTIONS TRACE"), &item),
        _ => Request::new(
            rng.pick_word("GET GET PUT DELETE HEAD PATCH"),
            rng.pick_word("/v2/members /v2/members/ /v2/members/leader"),
        ),
    }]
}

/// Adds a body that is invalid or contains only `url`.
fn with_body(rng: &mut MixRng, request: Request, url: &str) -> Request {
    let body = match rng.below(4) {
        0 => rng.pick(BODIES).to_string(),
        1 => format!("{{\"peerURLs\":[\"{url}\"]}}"),
        2 => format!("{{\"peerURLs\":[\"{}\"]}}", rng.pick(URLS)),
        _ => format!("{{\"peerURLs\":[\"{url}\",\"{}\"]}}", rng.pick(URLS)),
    };
    let kind = rng.pick(&[
        "application/json",
        "application/json",
        "application/json",
        "application/json",
        "application/json; charset=utf-8",
        "text/plain",
        "application/x-www-form-urlencoded",
        "",
    ]);
    if rng.one_in(12) {
        Request { body: Body::Sized(body.into()), ..request }
    } else {
        request.with_body(kind, Body::Sized(body.into()))
    }
}
