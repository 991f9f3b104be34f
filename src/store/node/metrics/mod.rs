//! The store's Prometheus metrics.

pub mod counters;
pub mod gauges;
pub mod process;
