//! Requests other than single-key operations.
//!
//! The store serves users and roles, members, certificates, backups and batched writes. The remaining modules call other
//! servers: discovery URLs, agents, fleet's API, Prometheus, HTTP health checks and the receivers of notifications.

pub(crate) mod agents;
pub(crate) mod auth;
pub(crate) mod backup;
pub(crate) mod batch;
pub(crate) mod certificates;
pub(crate) mod channel;
pub(crate) mod directory;
pub(crate) mod ensure;
mod followed_keys;
pub(crate) mod journal;
pub mod mail;
pub(crate) mod members;
pub(crate) mod one_off;
mod permissions;
pub mod probe;
pub mod prometheus;
pub(crate) mod record;
mod secrets;
pub mod webhook;
