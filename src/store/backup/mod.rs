//! Backups of running and stopped nodes.

pub mod etcdctl_backup;
pub mod live;
