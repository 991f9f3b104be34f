//! The scheduler: decides which unit runs on which machine.
//!
//! - [`engine`] holds a lease, so that one machine schedules at a time. It watches the store and writes the decisions,
//!   on a thread of its own.
//! - [`placement`] has [`plan()`], which computes placements from a [`muster_cluster::ClusterView`] without I/O or clocks.
//! - [`conditions`] decides when placed units start, stop and restart according to keys, heartbeats and other units.
//! - `assignments` turns placements into instructions for each machine.
//! - [`disruption`] limits deliberate disruptions, [`balance`] rebalances, and `runs` schedules `muster run` commands.
//! - [`updates`] gives replicas a new unit file in steps, and [`jobs`] starts units on a schedule.

mod assignments;
pub mod balance;
mod cluster_cache;
mod condition_watch;
pub mod conditions;
pub mod disruption;
mod engine;
mod finished;
pub mod first_seen;
mod forecast;
#[cfg(any(test, feature = "test-hooks"))]
pub mod fuzz;
pub mod migration;
mod patching;
pub mod placement;
mod reachability;
mod round;

pub mod workloads;

pub use condition_watch::ConditionWatch;
pub use engine::Scheduler;
pub use engine::metrics::SchedulerMetrics;
pub use forecast::forecast;
pub use placement::{PlacementAction, plan};
pub use reachability::StoreReachability;

#[cfg(test)]
mod tests;
