//! The modules of `tests/common` that the harness uses. They must not use the `muster` library: `contrib/bench` builds
//! the harness without it.

#![allow(dead_code)] // the tests use the rest

#[path = "../common/busy.rs"]
pub mod busy;
#[path = "../common/certs.rs"]
pub mod certs;
#[path = "../common/http.rs"]
pub mod http;
#[path = "../common/network.rs"]
pub mod network;
#[path = "../common/ports.rs"]
pub mod ports;
#[path = "../common/store.rs"]
pub mod store;

use std::time::{Duration, Instant};

/// Fails where a test would be skipped.
fn skip(reason: &str) {
    panic!("cannot measure: {reason}");
}

fn wait_for(what: &str, timeout: Duration, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + timeout;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting for {what}");
        std::thread::sleep(Duration::from_millis(50));
    }
}
