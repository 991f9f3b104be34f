//! Small tools that know nothing of the cluster.

pub mod error_chain;
pub mod log_throttle;
pub mod random;
pub mod text;
