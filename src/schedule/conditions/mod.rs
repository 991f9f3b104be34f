//! Starts, stops, restarts and reloads units according to keys, heartbeats and other units. Does no I/O.
//!
//! - `keys` and `facts` say whether a condition is true, false or unknown. An unknown condition changes nothing.
//! - `plan` decides the next `ConditionState` of each `copy`, and `restarts` orders the restarts of `RestartOn=`.
//! - `selection` limits a plan to the units that a change can affect.
//! - `gate` derives a copy's assignment from its state.
//!
//! Decisions follow from the present state alone. The `timers` restart with the scheduler, which never hastens a stop.

mod copy;
mod facts;
mod gate;
mod keys;
mod plan;
mod restarts;
mod selection;
mod step;
mod timers;

pub(crate) use copy::{current_permit, restart_group};
pub(crate) use facts::Verdict;
pub use facts::{ConditionFacts, ReportTrust};
pub(super) use gate::{apply_step, awaits_conditions, gate_assignment, has_blocked_step, is_stranded};
pub use keys::KeyValues;
pub(crate) use plan::ConditionPlan;
pub use plan::plan_conditions;
pub use selection::ConditionChanges;
pub use step::ConditionStep;
pub(crate) use timers::ConditionTimers;
