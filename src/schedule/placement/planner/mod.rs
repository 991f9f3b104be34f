//! The working state of one plan, shared by placement and rebalancing.
//!
//! Machines and units are numbered in name order, and every rule is an operation on bit sets of machines. Choosing among
//! 1,000 machines therefore takes a few passes over 16 words, whichever options the unit has.
//!
//! - `machine_index` and `patterns` index the inputs, which are constant during a plan.
//! - `state` holds the tentative placements and the counts derived from them.
//! - `rules` finds the eligible machines, `ranking` chooses one, and `reasons` explains why there is none.
//! - `groups` keeps the units of a group on one machine, and `homes` keeps sticky units with their data.
//! - `room_index` and `room` compare claims with free CPU and memory, and `preemption` frees room.

mod checked_ports;
pub mod claims;
pub mod constraints;
pub(crate) mod explain;
mod groups;
pub mod homes;
mod machine_index;
mod machine_set;
pub(crate) mod old_data;
mod patterns;
mod preemption;
mod ranking;
mod reasons;
mod room;
mod room_index;
mod rules;
mod state;

pub(crate) use preemption::Preemptor;
pub(crate) use ranking::MachineChoice;
pub(crate) use reasons::UnplacedReasonCache;
pub(crate) use rules::UnplacedUnits;
pub(crate) use state::Planner;

#[cfg(test)]
mod tests;
