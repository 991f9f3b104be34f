//! Heartbeats: keys with a TTL that are refreshed while a service is healthy.
//!
//! Watchers can rely on these rules:
//!
//! - An expired key means that the service hung or failed, or that its machine is gone.
//! - A deleted key means that the service stopped on purpose.
//! - A key created again after expiry means that the service is back.
//! - A beat only refreshes the TTL and wakes no watcher.

pub mod address_probe;
pub mod closed_ports;
pub mod courier;
pub mod discovery;
mod error;
pub mod expected;
pub mod export;
pub mod list;
pub mod metrics;
pub mod mirror;
pub mod probe;
pub mod receipts;
pub mod relay;
pub mod render;
pub mod rounds;
pub mod selection;
pub mod sender;
pub mod silent;
pub mod statistics;
pub mod supervise;
pub mod tracker;
pub mod watch;
pub mod wrapper;

pub use error::HeartbeatError;
