//! Updates of replicas in steps. `replica` describes the state of each replica, `plan` decides the next steps from that,
//! and `step` turns a step into a placement. None of them does I/O.
//!
//! Every decision follows from stored records and from timers that may restart at any moment. A new scheduler therefore
//! continues an update, at worst after waiting `UpdateHealthy=` once more.

mod plan;
mod replica;
mod step;

pub(in crate::schedule) use plan::{UpdatePlan, plan_updates, unfinished_updates};
pub(crate) use replica::ReplicaReport;
pub(in crate::schedule) use replica::ReplicaTimers;
pub use step::UpdateStep;
pub(in crate::schedule) use step::apply_step;

#[cfg(test)]
mod simulation_test;
