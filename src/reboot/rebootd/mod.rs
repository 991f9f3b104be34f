//! The collaborators of the reboot coordinator. Each owns its state, and all share one [`context::RebootdContext`].

pub(crate) mod context;
pub(crate) mod copies;
pub(crate) mod health_check;
pub(crate) mod host_findings;
pub(crate) mod info;
pub(crate) mod known_machines;
pub(crate) mod live_settings;
pub(crate) mod lost_holders;
pub(crate) mod quorum;
pub(crate) mod triggers;
