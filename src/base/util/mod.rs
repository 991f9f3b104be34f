//! Small tools that know nothing of the cluster.

pub mod atomic_file;
pub mod concurrent;
pub mod duration;
pub mod error_chain;
pub mod exit_status;
pub mod limited_read;
pub mod log_throttle;
pub mod random;
pub mod runtime;
pub mod temp_dir;
pub mod text;
