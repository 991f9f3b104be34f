//! HTTP handlers, one module per group of endpoints.

pub mod admin;
pub mod admission;
pub mod auth;
pub mod backup;
pub mod bulk_writes;
pub mod discovery;
pub mod info;
pub mod journal;
pub mod keys;
pub mod legacy_machines;
pub mod members;
pub mod params;
pub mod ping;
pub mod probes;
pub mod rights;
pub mod secrets;
pub mod statistics;
pub mod watch;
