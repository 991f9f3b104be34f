//! Entry points of the long-running services.

pub(super) mod agent;
pub(super) mod dns;
pub(super) mod guard;
pub(super) mod rebootd;
pub mod store;
pub(super) mod ui;
pub(super) mod watchdog;
