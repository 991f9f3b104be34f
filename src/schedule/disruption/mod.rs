//! The limits on deliberate disruptions. Only `store` does I/O.
//!
//! - `pace`: `MaxUnavailable=`, for updates and restarts.
//! - `slots`: the disruption budgets. A caller reserves slots before it takes their `members` down.
//! - `last_copy`: one copy of each of the `services` keeps serving.
//! - `admission` applies the last two to the plan of a round, and `permits` all three to the agents' requests to stop.

pub(super) mod admission;
mod last_copy;
mod members;
pub(super) mod pace;
mod permits;
mod reboot_forecast;
mod services;
mod slots;
mod store;

pub use last_copy::{PlannedStep, ServiceGate};
pub use members::*;
pub use permits::*;
pub use slots::*;
pub use store::*;
