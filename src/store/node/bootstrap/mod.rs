//! Ways for a new node to get a cluster: discovery, bootstrap, join, and restore from a backup.

pub mod discovery;
pub mod join;
pub mod offline_backup;
