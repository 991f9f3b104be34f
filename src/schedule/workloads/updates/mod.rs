//! Updates and restarts in steps. Here a *replica* is any copy of a unit: an instance of a template, a single unit, or a
//! global unit on one machine.
//!
//! `copy` finds a unit's replicas and `replica` describes their state. `rollout` and `restart` decide the next steps
//! from that, `plan` chooses between the two, and `step` turns a step into a record. None of them does I/O.
//!
//! Every decision follows from stored records and from timers that may restart at any moment. A new scheduler therefore
//! continues an update, at worst after waiting `UpdateHealthy=` once more.

mod copy;
mod plan;
mod replica;
mod restart;
mod rollout;
mod step;

pub(crate) use plan::{GlobalStep, UpdatePlan, plan_updates, unfinished_updates};
pub(crate) use replica::ReplicaTimers;
pub(crate) use step::UpdateStep;
pub(crate) use step::{apply_step, current_version};

#[cfg(test)]
mod tests;
