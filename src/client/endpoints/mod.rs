//! Endpoint selection: SRV discovery, failover and backoff.

pub(crate) mod failover;
mod home;
mod list;
pub mod srv;

pub(crate) use list::Endpoints;
