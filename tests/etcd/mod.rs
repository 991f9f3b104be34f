//! Tests the client, agent, rebootd and heartbeats against a real etcd.

mod agent;
mod client;
mod commands;
mod fleet;
mod fleet_regressions;
mod fleetlock;
mod heartbeat;
mod kv;
mod locksmith;
mod permissions;
mod reboot;
mod reboot_queue;
mod reboot_quorum;
mod runs;
