//! Tests of the translation between the two APIs, without a server.

use muster_proto::{
    Event, EventType, KeyValue, LeaseTimeToLiveResponse, RequestOp, ResponseHeader, TxnOperation, TxnResponse,
};

use super::cluster::has_lease_expiry_fix;
use super::events::to_v2_events;
use super::leases::remaining_seconds;
use super::path::{KeyPath, to_bytes};
use super::plan::{MAX_REATTACHED_KEYS, check_delete, check_put, put_txn};
use super::state::{PathSnapshot, file_and_marker_keys};
use crate::{ClientError, DeleteOptions, KeyNode, PutOptions};

fn path(key: &str) -> KeyPath {
    KeyPath::parse(key).unwrap()
}

fn entry(key: &str, lease: i64) -> KeyValue {
    KeyValue {
        key: to_bytes(key),
        value: to_bytes("v"),
        lease,
        create_revision: 3,
        mod_revision: 5,
        version: 1,
    }
}

/// Returns the `PathSnapshot` of `key` in a store that contains the `(key, lease id)` pairs in `stored`.
fn state(key: &str, stored: &[(&str, i64)]) -> PathSnapshot {
    let path = path(key);
    let stored = || stored.iter().map(|(key, lease)| entry(key, *lease));
    let entries = stored().filter(|entry| file_and_marker_keys(&path).any(|key| key == entry.key));
    let entries = entries.map(|entry| (entry.key.clone(), entry)).collect();
    let header = ResponseHeader { revision: 9, ..Default::default() };
    let mut state = PathSnapshot { path, header, entries, contents: Vec::new(), more_after: None };
    state.add_page(
        stored().filter(|entry| entry.key.starts_with(format!("{key}/").as_bytes())).collect(),
        false,
    );
    state
}

fn describe(operations: &[RequestOp]) -> Vec<String> {
    let text = |key: &[u8]| String::from_utf8_lossy(key).into_owned();
    let describe_one = |operation: &RequestOp| match operation.request.as_ref().unwrap() {
        TxnOperation::Put(put) => vec![format!("put {} {}", text(&put.key), put.lease)],
        TxnOperation::DeleteRange(range) => {
            vec![format!("delete {}..{}", text(&range.key), text(&range.range_end))]
        }
        TxnOperation::Txn(nested) => describe(&nested.success),
        TxnOperation::Range(_) => Vec::new(),
    };
    operations.iter().flat_map(describe_one).collect()
}

fn put(state: &PathSnapshot, options: &PutOptions, lease: Option<i64>) -> Result<Vec<String>, ClientError> {
    Ok(describe(&put_txn(state, &check_put(state, options)?, lease)?.success))
}

#[test]
fn only_keys_below_musters_roots_are_used() {
    assert_eq!(path("muster//a/./b/../c/").as_str(), "/muster/a/c");
    for key in ["/", "/mustering", "/muster/../registry/pods", "/coreos.com/network", "/muster/a#deleted"] {
        assert!(KeyPath::parse(key).is_err(), "{key}");
    }
    assert!(KeyPath::parse(&format!("/muster{}", "/a".repeat(24))).is_err());
    for key in ["/muster", "/muster/a/b"] {
        assert!(
            file_and_marker_keys(&path(key))
                .chain([path(key).watch_range(true).0])
                .all(|key| key.starts_with(b"/muster/"))
        );
    }
}

#[test]
fn a_key_and_its_new_parents_share_the_lease_of_their_directory() {
    let state = state("/muster/m/1/units/a", &[("/muster/m/1/", 7)]);
    let written = put(&state, &PutOptions::default(), None).unwrap();
    assert_eq!(written, ["put /muster/m/ 0", "put /muster/m/1/units/ 7", "put /muster/m/1/units/a 7"]);
    assert_eq!(put(&state, &PutOptions::default(), Some(8)).unwrap()[2], "put /muster/m/1/units/a 8");
}

#[test]
fn an_inherited_lease_is_not_the_keys_own() {
    let stored = [("/muster/m/", 7), ("/muster/m/a", 7), ("/muster/m/b", 8)];
    let own = |key| state(key, &stored).own_lease();
    assert_eq!([own("/muster/m"), own("/muster/m/a"), own("/muster/m/b")], [Some(7), None, Some(8)]);
}

#[test]
fn a_new_ttl_moves_the_contents_that_have_none_of_their_own() {
    let refresh = PutOptions { dir: true, refresh: true, prev_exist: Some(true), ..Default::default() };
    let stored = [("/muster/m/", 7), ("/muster/m/a", 7), ("/muster/m/b", 8), ("/muster/m/c", 0)];
    let written = put(&state("/muster/m", &stored), &refresh, Some(9)).unwrap();
    assert_eq!(written, ["put /muster/m/ 9", "put /muster/m/a 9", "put /muster/m/c 9"]);
    let full = |keys| put(&state("/muster/m", &vec![("/muster/m/a", 0); keys]), &refresh, Some(9));
    assert!(full(MAX_REATTACHED_KEYS).is_ok());
    assert!(full(MAX_REATTACHED_KEYS + 1).unwrap_err().to_string().contains("more than 3840 keys"));
}

#[test]
fn deleting_leaves_a_tombstone_or_the_directory() {
    let delete = |lease| {
        let checked =
            check_delete(&state("/muster/d/a", &[("/muster/d/a", lease)]), &DeleteOptions::default());
        describe(&checked.unwrap().txn.success)
    };
    assert_eq!(delete(7), ["delete /muster/d/a..", "put /muster/d/a#deleted 7"]);
    assert_eq!(delete(0), ["delete /muster/d/a..", "put /muster/d/ 0"]);
}

#[test]
fn a_listing_is_a_tree_without_hidden_keys() {
    fn names(node: &KeyNode) -> Vec<String> {
        let own = format!("{}{}", node.key, node.ttl.map_or(String::new(), |lease| format!("@{lease}")));
        [own].into_iter().chain(node.nodes.iter().flat_map(names)).collect()
    }
    let stored = ["_h/x", "a-b", "a/", "a/x", "a/x#deleted", "a/y", "b//c", "u/v"]
        .map(|name| format!("/muster/{name}"));
    let stored: Vec<_> = stored.iter().map(String::as_str).zip([0, 0, 7, 7, 7, 8, 0, 0]).collect();
    let list = |recursive| {
        let listing = state("/muster", &stored)
            .node_with_children(recursive, &mut |node, lease| node.ttl = Some(lease));
        names(&listing.unwrap())[1..].join(" ").replace("/muster/", "")
    };
    assert_eq!(list(true), "a@7 a/x a/y@8 a-b u u/v");
    assert_eq!(list(false), "a@7 a-b u");
}

#[test]
fn the_next_page_skips_a_subdirectory_unless_the_read_is_recursive() {
    let mut state = state("/muster/d", &[]);
    state.add_page(vec![entry("/muster/d/a/x", 0)], true);
    assert_eq!(state.next_page_start(true).unwrap(), "/muster/d/a/x\0");
    assert_eq!(state.next_page_start(false).unwrap(), "/muster/d/a0");
}

#[test]
fn an_incomplete_response_is_not_an_empty_directory() {
    let empty = TxnResponse { header: Some(Default::default()), ..Default::default() };
    assert!(PathSnapshot::parse(&path("/muster/machines"), empty).is_none());
}

#[test]
fn events_of_one_revision_become_v2_events() {
    let removed = |key: &str, lease| Event {
        kind: EventType::Delete as i32,
        kv: Some(entry(key, 0)),
        prev_kv: Some(entry(key, lease)),
    };
    let written = |key: &str, value| Event {
        kv: Some(KeyValue { value: to_bytes(value), ..entry(key, 0) }),
        ..Default::default()
    };
    let seen = |events: &[Event]| {
        let events = to_v2_events(&path("/muster/m"), true, events).into_iter();
        events.map(|event| format!("{} {}", event.action, event.node.key)).collect::<Vec<_>>()
    };
    let machine =
        [removed("/muster/m/1/info", 7), removed("/muster/m/1/", 7), removed("/muster/m/1/units/", 7)];
    assert_eq!(seen(&machine), ["expire /muster/m/1"]);
    assert_eq!(seen(&[&machine[..], &[written("/muster/m/1#deleted", "")]].concat()), ["delete /muster/m/1"]);
    assert_eq!(
        seen(&[removed("/muster/m/a", 7), removed("/muster/m/b", 0)]),
        ["expire /muster/m/a", "delete /muster/m/b"]
    );
    assert_eq!(seen(&[written("/muster/m/d/", ""), written("/muster/m/d/a", "")]), ["set /muster/m/d/a"]);
    assert!(
        seen(&[
            removed("/muster/m/1#deleted", 7),
            written("/muster/m.bak", "v"),
            written("/muster/m/_a", "v")
        ])
        .is_empty()
    );
}

#[test]
fn remaining_ttls_are_rounded_up() {
    let remaining = |ttl, granted_ttl| {
        remaining_seconds(&LeaseTimeToLiveResponse { ttl, granted_ttl, ..Default::default() })
    };
    assert_eq!([remaining(4, 10), remaining(0, 10), remaining(11, 10), remaining(-1, 0)], [5, 1, 10, 0]);
}

#[test]
fn old_versions_may_revoke_leases_early() {
    assert!(["3.4.31", "3.5.13", "3.6.0-rc.1", "4.0.0"].into_iter().all(has_lease_expiry_fix));
    assert!(!["3.3.27", "3.4.30", "3.5.12", "3.6", ""].into_iter().any(has_lease_expiry_fix));
}
