//! The collaborators of the reboot coordinator. Each owns its state, and all share one [`context::RebootdContext`].

pub mod context;
pub mod health_check;
pub mod info;
pub mod known_machines;
pub mod live_settings;
pub mod lost_holders;
pub mod quorum;
pub mod triggers;
