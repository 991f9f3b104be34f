//! The store's Prometheus metrics.

pub mod counters;
pub mod gauges;
pub mod http;
pub mod process;
pub mod v3;
