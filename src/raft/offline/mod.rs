//! Operations on the data directory of a stopped node: create, read, copy, and force a new cluster.

pub mod copy;
pub mod data_dir;
pub mod force;
mod identity_copy;
