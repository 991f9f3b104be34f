//! Requests other than single-key operations.
//!
//! The store serves users and roles, members, certificates, backups and batched writes. The remaining modules call other
//! servers: discovery URLs, agents, fleet's API, Prometheus and HTTP health checks.

pub mod agents;
pub mod auth;
pub mod backup;
pub mod batch;
pub mod certificates;
pub mod directory;
pub mod ensure;
mod followed_keys;
pub mod journal;
pub mod members;
pub mod one_off;
mod permissions;
pub mod probe;
pub mod prometheus;
pub mod record;
mod secrets;
pub mod webhook;
