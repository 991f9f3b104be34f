//! The store's Prometheus metrics.

pub(crate) mod counters;
pub(crate) mod gauges;
pub(crate) mod http;
pub(crate) mod v3;
