//! A change of the state of one copy with conditions.

use muster_base::ids::{MachineId, UnitName};
use muster_model::records::conditions::ConditionState;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConditionStep {
    pub unit: UnitName,
    /// The machine, if the unit is global.
    pub global_on: Option<MachineId>,
    pub generation: u64,
    /// `None` if the unit no longer has conditions.
    pub state: Option<ConditionState>,
    /// All keys that the copy follows. A linearizable read of them must confirm the step.
    pub keys: Vec<String>,
    /// The keys whose last writer belongs in `ConditionState::changed_by`.
    pub causing_keys: Vec<String>,
}
