//! Ways for a new node to get a cluster: discovery, bootstrap, join, and restore from a backup.

pub(crate) mod discovery;
pub(crate) mod join;
pub(crate) mod offline_backup;
