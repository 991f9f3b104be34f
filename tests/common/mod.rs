//! Helpers shared by the integration tests. Tests on real machines are in `lab`.

#![allow(dead_code, unused_macros)] // each test file is a crate of its own and uses a part of this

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
pub mod receiver;
pub mod relay;
pub mod seeded_rng;
pub mod store;
pub mod writer;

use std::time::{Duration, Instant};

/// Time after which a wait counts as a hang. It says nothing about how fast Muster is.
pub const TIMEOUT: Duration = Duration::from_secs(120);

/// Returns whether upper bounds on real time apply. They hold only on an idle computer; see `tests/run --long`.
pub fn has_time_limits() -> bool {
    std::env::var("MUSTER_TEST_TIME_LIMITS").is_ok_and(|value| value == "1")
}

/// As `assert!`, for a condition that a stall of the computer can break. Applies only with [`has_time_limits`].
macro_rules! assert_in_time {
    ($($arguments:tt)*) => {
        if $crate::common::has_time_limits() {
            assert!($($arguments)*);
        }
    };
}

/// Returns the timeout for a wait that must end within `limit` on an idle computer.
pub fn time_limit(limit: Duration) -> Duration {
    if has_time_limits() { limit } else { TIMEOUT }
}

/// Returns `MUSTER_TEST_SEED`, or the fixed default.
pub fn seed() -> u64 {
    std::env::var("MUSTER_TEST_SEED").map_or(1, |seed| seed.parse().expect("MUSTER_TEST_SEED is a number"))
}

/// Prints why a test is skipped on this computer.
///
/// # Panics
/// Unless `MUSTER_TEST_MAY_SKIP=1` is set.
#[track_caller]
pub fn skip(reason: &str) {
    let may_skip = std::env::var("MUSTER_TEST_MAY_SKIP").is_ok_and(|value| value == "1");
    assert!(
        may_skip,
        "{reason}; tests/run installs missing tools, and MUSTER_TEST_MAY_SKIP=1 skips this test"
    );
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
