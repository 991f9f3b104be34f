//! The helpers beside a real etcd: what they write and read there, and what they make of it.

#[path = "../common/mod.rs"]
mod common;

mod agent;
mod client;
mod commands;
mod complaints;
mod fleet;
mod fleetlock;
mod heartbeat;
mod kv;
mod locksmith;
mod reboot;
mod reboot_queue;
mod rights;
