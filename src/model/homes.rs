//! The machines that hold the data of `Sticky=yes` units, and users' requests to move a unit.

use serde::{Deserialize, Serialize};

use muster_base::ids::{MachineId, UnitName};

/// Directory of the [`Home`] records. It is inside the placements directory, so one watch sees both in order.
pub const HOMES_DIR: &str = "/muster/schedule/homes";

/// Directory of the [`MoveRequest`] records.
pub const MOVES_DIR: &str = "/muster/balance/moves";

/// `/muster/schedule/homes/UNIT`. Unlike a placement, it outlasts `muster unit unload` and a lower replica count.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Home {
    pub machine: MachineId,
    /// Names the machine while it is not registered.
    pub hostname: String,
}

/// `/muster/balance/moves/UNIT`. The scheduler deletes it once the unit's group is placed on the machine, or cannot be.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveRequest {
    pub machine: MachineId,
}

pub fn home_key(unit: &UnitName) -> String {
    format!("{HOMES_DIR}/{unit}")
}

pub fn parse_home_key(key: &str) -> Option<UnitName> {
    key.strip_prefix(HOMES_DIR)?.strip_prefix('/')?.parse().ok()
}

pub fn move_key(unit: &UnitName) -> String {
    format!("{MOVES_DIR}/{unit}")
}

pub fn parse_move_key(key: &str) -> Option<UnitName> {
    key.strip_prefix(MOVES_DIR)?.strip_prefix('/')?.parse().ok()
}
