//! The life of a node: bootstrap, listeners, runtimes and shutdown.

pub(super) mod bootstrap;
pub(super) mod certificates;
mod erasure;
pub(super) mod listeners;
pub(super) mod run;
pub(super) mod run_error;
pub(super) mod runtimes;
