//! The handlers of the v3 services, except for `Watch`.

pub(super) mod auth;
pub(super) mod cluster;
pub(super) mod concurrency;
pub(super) mod health;
pub(super) mod key_queue;
pub(super) mod kv;
pub(super) mod lease;
pub(super) mod maintenance;
