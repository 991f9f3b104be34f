//! Reboot coordination. A lock limits how many machines of a group reboot at once, and a machine releases it only when
//! it is healthy again.
//!
//! - [`semaphore`], `queue`, [`lifecycle`], [`health`], [`method`], [`other_managers`] and [`trigger_policy`] are pure
//!   decision logic.
//! - [`lock`] and [`records`] keep the state in the store.
//! - [`member_probe`], [`host`] and `package_locks` inspect the store's members and this machine.
//! - `rebootd` has the parts of the daemon that keep state of their own, and [`fleetlock`] serves FleetLock clients.
//! - [`RebootCoordinator`] connects them and runs the phases.

pub mod blockers;
pub mod cleanup;
mod coordinator;
mod entry;
mod error;
pub mod fleetlock;
mod forecast;
pub mod host;
pub mod lock;
pub mod member_probe;
pub mod metrics;
pub mod overview;
pub mod patch;
pub mod policy;
mod rebootd;
pub mod records;
pub mod rollout;
pub mod tracking;
pub mod unlock;

pub use coordinator::RebootCoordinator;
pub use entry::{run_coordinator, serve_fleetlock};
pub use error::RebootError;
