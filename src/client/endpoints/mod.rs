//! Endpoint selection: SRV discovery, failover and backoff.

pub mod backoff;
pub mod failover;
mod home;
mod list;
pub mod srv;

pub use list::Endpoints;
