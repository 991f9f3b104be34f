//! Backups of running and stopped nodes.

pub mod etcdctl_backup;
pub mod imported;
pub mod live;
