//! Operations on the data directory of a stopped node: create, read, copy, and force a new cluster.

pub(crate) mod copy;
pub(crate) mod data_dir;
pub(crate) mod force;
mod identity_copy;
