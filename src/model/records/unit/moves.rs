//! Records of a move whose new copy may still fail.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use muster_base::ids::MachineId;

/// The machines on which the new copy of a moving unit did not become healthy, each with the reason.
pub type FailedMoves = BTreeMap<MachineId, String>;

/// The move of a [lone worker](super::UnitRecord::is_lone_worker), until a new copy has stayed up. If the unit has had to
/// return, this lasts for as long as its machine is drained, and keeps the unit there.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveTrial {
    /// The machine on which the unit has run before.
    pub from: MachineId,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub failed: FailedMoves,
}
