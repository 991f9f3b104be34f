//! Backups of running and stopped nodes, and readers of etcd's snapshots.

pub mod edited;
pub mod etcd04_snapshot;
pub mod etcd_snapshot;
pub(crate) mod etcdctl_backup;
pub mod file;
pub(crate) mod live;
