//! TTLs: accepted values, their representation, and expiry events.

use std::time::Duration;

use super::ServerPair;
use crate::common::wait_for;
use crate::common::{TIMEOUT, http};

/// Waits until a key has expired on both servers.
fn wait_until_gone(pair: &ServerPair, key: &str) {
    for url in pair.urls() {
        wait_for(&format!("{key} to expire on {url}"), TIMEOUT, || {
            http::request(&url, "GET", &format!("/v2/keys{key}"), None).is_ok_and(|a| a.status == 404)
        });
    }
}

#[test]
fn ttls_are_set_replaced_and_removed() {
    let Some(mut pair) = ServerPair::start() else { return };
    pair.run(&[
        "PUT ~/a?ttl=100 value=1",
        "GET ~/a",
        "PUT ~/a?ttl=200 value=2",
        "PUT ~/a value=3",
        "GET ~/a",
        "PUT ~/a?ttl= value=4",
        "PUT ~/a?ttl=100&prevExist=true value=5",
        "PUT ~/a?prevExist=true value=6",
        "PUT ~/a?ttl=100&prevValue=6 value=7",
        "PUT ~/a?prevValue=7 value=8",
        "PUT ~/c?ttl=100&prevExist=false value=1",
        "PUT ~/c/x?ttl=100 value=1",
        "PUT ~/d?ttl=100&dir=true",
        "PUT ~/d/x/y value=1",
        "GET ~/d?recursive=true",
        "PUT ~/d?prevExist=true",
        "GET ~/d",
        "PUT ~/p/q?ttl=100 value=1",
        "GET ~/p?recursive=true",
        "GET ~/p",
        "PUT ~/p/q?ttl=00100 value=1",
        "PUT ~/z ttl=100&value=x",
        "PUT ~/z?ttl=7 ttl=100&value=x",
        "PUT ~/f?ttl=100 value=file",
        "PUT ~/f dir=true",
        "GET ~/f",
    ])
    .finish();
}

#[test]
fn ttl_boundary_values_match_etcd() {
    let Some(mut pair) = ServerPair::start() else { return };
    pair.run(&[
        "PUT ~/long?ttl=7000000000 value=1",
        "GET ~/long",
        "PUT ~/never?ttl=9223372036 value=1",
        "GET ~/never",
        "PUT ~/never2?ttl=9223372037 value=1",
        "GET ~/never2",
        "PUT ~/bad?ttl=18446744073709551616 value=1",
    ]);
    for ttl in ["0", "18446744073709551615", "9223372036854775807", "1"] {
        pair.request(&format!("PUT ~/edge?ttl={ttl} value=1"));
        wait_until_gone(&pair, "/edge");
        pair.align_indexes();
    }
    pair.finish();
}

#[test]
fn expiry_takes_one_index_and_emits_one_event() {
    let Some(mut pair) = ServerPair::start() else { return };
    let file = pair.watch("/file?wait=true");
    let above = pair.watch("/?wait=true&recursive=true&waitIndex={i+2}");
    pair.run(&["PUT ~/file?ttl=1 value=%3C1"]);
    // The first watch receives the `set` event.
    pair.last_event(file);
    wait_until_gone(&pair, "/file");
    let event = pair.last_event(above);
    assert!(event.contains("\"action\":\"expire\""), "{event}");
    pair.run(&["GET ~/file", "PUT ~/dir?ttl=4&dir=true"]);
    let base = pair.index;
    pair.run(&["PUT ~/dir/x/y value=1", "PUT ~/dir/_h value=1"]);
    let mut watches: Vec<_> = ["/dir", "/dir/x/y", "/dir/_h", "/dir/none", "/?recursive=true"]
        .map(|path| {
            let mark = if path.contains('?') { '&' } else { '?' };
            pair.watch(&format!("{path}{mark}wait=true&waitIndex={}", base + 3))
        })
        .into();
    wait_until_gone(&pair, "/dir");
    let root = watches.pop().expect("the last");
    let mut none = watches.pop().expect("the one before");
    for watch in watches {
        let event = pair.last_event(watch);
        assert!(event.contains("\"key\":\"/dir\",\"dir\":true"), "{event}");
    }
    pair.last_event(root);
    assert_eq!(none.is_silent(Duration::from_millis(200)), [true, true]);
    pair.run(&["GET ~/dir", "GET ~/?recursive=true&sorted=true"]);
    pair.finish();
}

#[test]
fn keys_expire_in_deadline_order() {
    let Some(mut pair) = ServerPair::start() else { return };
    pair.run(&["PUT ~/o/c?ttl=7 value=1", "PUT ~/o/a?ttl=4 value=1", "PUT ~/o/b?ttl=4 value=1"]);
    let from = pair.index + 1;
    wait_until_gone(&pair, "/o/c");
    for step in 0..3 {
        let watch = pair.watch(&format!("/o?wait=true&recursive=true&waitIndex={}", from + step));
        pair.last_event(watch);
    }
    pair.run(&["PUT ~/o/d value=1"]).finish();
}

#[test]
fn refresh_delays_expiry_without_notifying_watchers() {
    let Some(mut pair) = ServerPair::start() else { return };
    pair.run(&["PUT ~/r?ttl=4 value=1"]);
    let watch = pair.watch("/r?wait=true");
    let past = pair.index + 1;
    pair.run(&["PUT ~/r?ttl=6&refresh=true", "PUT ~/r?ttl=6&refresh=true&prevExist=true"]);
    let event = pair.last_event(watch);
    assert!(event.contains("\"action\":\"expire\""), "{event}");
    let history = pair.watch(&format!("/r?wait=true&waitIndex={past}"));
    pair.last_event(history);
    pair.run(&["PUT ~/r value=2"]).finish();
}
