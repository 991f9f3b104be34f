//! Keeps `OnPartition=stop` units from running twice, and reboots a machine that has lost the cluster.

pub mod cluster_watchdog;
pub mod lease_guard;
pub mod start_permission;
pub mod stop_deadline;
