//! HTTP handlers, one module per group of endpoints.

pub(crate) mod admin;
pub(crate) mod admission;
pub(crate) mod auth;
pub(crate) mod backup;
pub(crate) mod bulk_writes;
pub(crate) mod discovery;
pub(crate) mod info;
pub(crate) mod journal;
pub(crate) mod keys;
pub(crate) mod legacy_machines;
pub(crate) mod members;
pub(crate) mod params;
pub(crate) mod ping;
pub(crate) mod probes;
pub(crate) mod raise;
pub(crate) mod rights;
pub(crate) mod secrets;
pub(crate) mod statistics;
pub(crate) mod watch;
