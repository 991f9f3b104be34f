//! The life of a node: bootstrap, listeners, runtimes, limits, members and metrics.

pub(super) mod bootstrap;
pub(super) mod certificates;
pub(super) mod limits;
pub(super) mod listeners;
pub(super) mod members;
pub(super) mod metrics;
pub(super) mod run;
pub(super) mod run_error;
pub(super) mod runtimes;
