//! Fault injection test of the store. Nodes in separate network namespaces suffer crashes, pauses, partitions, clock
//! jumps and disk failures while clients record their operations. The history is then checked for linearizability.

pub use crate::common::seeded_rng;
pub mod checker;
pub mod client;
pub mod cluster;
pub mod data_faults;
pub mod driver;
pub mod history;
pub mod model;
pub mod nemesis;
mod tests;
pub mod ttl;
pub mod v3;
pub mod verdict;

use std::time::{Duration, Instant};

/// Measures elapsed time, excluding stalls of the whole machine: the interval between two readings counts as at most
/// `MAX_READING_INTERVAL`.
pub struct Stopwatch {
    last_reading: Instant,
    elapsed: Duration,
}

/// Upper bound on the normal interval between two stopwatch readings.
const MAX_READING_INTERVAL: Duration = Duration::from_secs(10);

impl Stopwatch {
    pub fn start() -> Self {
        Self { last_reading: Instant::now(), elapsed: Duration::ZERO }
    }

    pub fn elapsed(&mut self) -> Duration {
        self.elapsed += self.last_reading.elapsed().min(MAX_READING_INTERVAL);
        self.last_reading = Instant::now();
        self.elapsed
    }
}

/// Reads a number from the environment.
///
/// # Panics
/// The variable is set but is not a number.
pub fn env_number(name: &str, default: u64) -> u64 {
    std::env::var(name).ok().map_or(default, |text| text.parse().unwrap_or_else(|e| panic!("{name}: {e}")))
}
