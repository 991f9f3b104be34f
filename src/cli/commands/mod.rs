//! Muster's own commands, one module for each.

pub mod backup;
pub(super) mod budget;
pub(super) mod cert;
pub(super) mod cluster;
pub(super) mod config;
pub(super) mod demo;
pub(super) mod doctor;
pub(super) mod heartbeat;
pub(super) mod install;
pub mod kv;
pub(super) mod lock;
pub(super) mod machine;
pub(super) mod member;
pub(super) mod notify;
pub(super) mod patch;
pub(super) mod reboot;
pub(super) mod restore;
pub(super) mod run;
pub(super) mod secret;
pub mod ssh;
pub(super) mod status;
pub(super) mod timeline;
pub(super) mod token;
pub(super) mod unit;
pub(super) mod wait;
