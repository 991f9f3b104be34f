//! Helpers shared by the integration tests. Tests on real machines are in `lab`.

#![allow(dead_code)] // each test file is a crate of its own and uses a part of this

pub mod busy;
pub mod certs;
pub mod daemon;
pub mod dns;
pub mod enrolled;
pub mod etcd;
pub mod etcd_cluster;
pub mod http;
pub mod lab;
pub mod machines;
pub mod network;
pub mod ports;
pub mod reboot;
pub mod relay;
pub mod seeded_rng;
pub mod store;
pub mod writer;

use std::time::{Duration, Instant};

/// Prints why a test is skipped on this machine.
///
/// # Panics
/// If `MUSTER_TEST_NEEDS_ALL` is set, as it is by `tests/run`.
#[track_caller]
pub fn skip(reason: &str) {
    assert!(std::env::var_os("MUSTER_TEST_NEEDS_ALL").is_none(), "this test must not be skipped: {reason}");
    eprintln!("skipped: {reason}");
}

/// Waits until `condition` holds.
///
/// # Panics
/// After `limit`, with `what` in the message.
#[track_caller]
pub fn wait_for(what: &str, limit: Duration, mut condition: impl FnMut() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(started.elapsed() < limit, "timed out after {limit:?} waiting for: {what}");
        std::thread::sleep(Duration::from_millis(50));
    }
}
