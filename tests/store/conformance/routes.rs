//! Routes outside the keys API: version, health, members, unsupported methods and unknown paths.

use super::{ServerPair, difference};
use crate::common::http;

#[test]
fn known_and_unknown_routes_match_etcd() {
    let Some(mut pair) = ServerPair::start() else { return };
    for path in
        ["/version", "/health", "/", "/v2", "/v2/", "/v2/leader", "/v2/keysX", "/v2/machines/", "/version/"]
    {
        for method in ["GET", "HEAD", "PUT", "POST", "DELETE", "PATCH", "OPTIONS"] {
            pair.request(&format!("{method} {path}"));
        }
    }
    for path in [
        "/v2/stats",
        "/v2/auth",
        "/favicon.ico",
        "/v2/members/x",
        "/v2/members/x/",
        "/v2/members/1/2",
        "/health/",
        "/v2/membersX",
        "/x?a=b",
    ] {
        pair.request(&format!("GET {path}"));
    }
    pair.finish();
}

#[test]
fn unsupported_methods_match_etcd() {
    let Some(mut pair) = ServerPair::start() else { return };
    for method in ["PATCH", "TRACE", "FOO", "get", "OPTIONS"] {
        for path in
            ["/v2/keys", "/v2/keys/", "/v2/keys/a", "/v2/machines", "/version", "/health", "/v2/stats/self"]
        {
            pair.request(&format!("{method} {path}"));
            pair.request(&format!("{method} {path}?ttl=x"));
        }
    }
    for method in ["PUT", "POST", "DELETE", "HEAD"] {
        for path in ["/v2/machines", "/version", "/health", "/v2/stats/self"] {
            if (method, path) != ("HEAD", "/v2/machines") {
                pair.request(&format!("{method} {path}"));
            }
        }
    }
    let origin = [("Origin", "http://other"), ("Access-Control-Request-Method", "PUT")];
    pair.exchange("OPTIONS", "/v2/keys/a", &origin, None);
    pair.exchange("GET", "/v2/keys/a", &origin, None);
    pair.exchange("OPTIONS", "/nowhere", &origin, None);
    pair.finish();
}

#[test]
fn log_level_route_matches_etcd() {
    let Some(mut pair) = ServerPair::start() else { return };
    for method in ["GET", "HEAD", "POST", "DELETE", "PATCH", "OPTIONS", "FOO"] {
        pair.request(&format!("{method} /config/local/log"));
    }
    for path in ["/config", "/config/local", "/config/local/log/", "/debug", "/debug/vars/", "/metrics/"] {
        pair.request(&format!("GET {path}"));
        pair.request(&format!("PUT {path}"));
    }
    for method in ["HEAD", "PUT", "POST", "DELETE"] {
        pair.request(&format!("{method} /debug/vars"));
    }
    for body in [
        "{\"Level\":\"INFO\"}",
        "{\"level\":\"debug\"}",
        "{\"LEVEL\":\"T\",\"x\":[1]}",
        "{\"Level\":\"WARN\"}",
        "{\"Level\":\"WARNING\"} and more",
        "{\"Level\":\"NO<>\\u0000\\u2028\\\"PE\"}",
        "{\"Level\":\"\"}",
        "{\"Level\":null}",
        "{\"Level\":5}",
        "{\"Level\":\"INFO\"",
        "{}",
        "null",
        "[]",
        "",
        "{\"Level\":\"INFO\"}",
    ] {
        let request = format!(
            "PUT /config/local/log HTTP/1.1\r\nHost: h\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        let [ours, theirs] = pair.send_raw("PUT", request.as_bytes());
        if let Some(reason) = difference(&ours, &theirs) {
            panic!("{body}: {reason}\n{}\n{}", ours.text(), theirs.text());
        }
    }
    pair.finish();
}

#[test]
fn single_member_list_matches_etcd() {
    let Some(mut pair) = ServerPair::start() else { return };
    for (method, path) in [
        ("GET", "/v2/members"),
        ("GET", "/v2/members/"),
        ("GET", "/v2/members/leader"),
        ("GET", "/v2/machines"),
        ("HEAD", "/v2/machines"),
    ] {
        let [mut ours, mut theirs] =
            pair.urls().map(|url| http::request(&url, method, path, None).expect("receive a response"));
        (ours, theirs) = (pair.identities()[0].normalize(&ours), pair.identities()[1].normalize(&theirs));
        if let Some(reason) = difference(&ours, &theirs) {
            panic!("{method} {path}: {reason}\n{}\n{}", ours.text(), theirs.text());
        }
        assert_eq!(ours.body.is_empty(), method == "HEAD");
    }
    pair.finish();
}
