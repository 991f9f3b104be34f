//! The machines that hold the data of sticky units, and users' requests to move a unit.

pub mod pending;
pub mod transfer;
pub mod verdict;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use muster_base::ids::{MachineId, UnitName};

use crate::omitted::is_zero;
use crate::options::local_data::DataLocation;
use crate::{ASSIGNMENTS_DIR, Key};

/// Directory of the [`Home`] records. It is inside the placements directory, so one watch sees both in order.
pub const HOMES_DIR: &str = "/muster/schedule/homes";

/// Directory of the [`MoveRequest`] records.
pub const MOVES_DIR: &str = "/muster/balance/moves";

/// `/muster/schedule/homes/UNIT`. Unlike a placement, it outlasts the unit, so that a unit of the same name finds its data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Home {
    pub machine: MachineId,
    /// Names the machine while it is not registered.
    pub hostname: String,
    /// The volumes and directories that the unit's files have named while it was there.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub data: BTreeSet<String>,
    /// The volumes and directories of the units without `Sticky=yes`, in the home of their group's first sticky unit.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub group_data: BTreeMap<UnitName, BTreeSet<String>>,
    /// The locations from an earlier stay of which a later home has a newer copy.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub outdated: BTreeSet<String>,
    /// The homes that the unit has moved away from, and the targets on which a failed move has left a copy. Their own lists
    /// are empty.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub earlier: Vec<Home>,
    /// The directories into which a move with `--force` has put the data that it found, by machine.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub set_aside: Vec<Home>,
    /// Rises with each move, so that a machine can tell a record from before the unit left it.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub moves: u64,
    /// The earlier home on which a move has left the data. Later moves keep it, until one returns there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub not_copied_from: Option<MachineId>,
}

/// The newest home of a unit, as a machine remembers it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewerHome {
    pub machine: MachineId,
    #[serde(deserialize_with = "crate::bounded::hostname")]
    pub hostname: String,
    /// [`Home::moves`] after that move.
    pub moves: u64,
}

/// `/muster/balance/reports/ID/old-data`: the units whose data a machine has. Its copy is old unless the entry names the
/// machine itself. The machine keeps this on its disk too, so that it outlasts the store.
pub type OldDataReport = BTreeMap<UnitName, NewerHome>;

/// `/muster/assignments/ID/old-data`: what a machine has yet to add to its [`OldDataReport`], or to remove from it for `None`.
pub type OldDataNotice = BTreeMap<UnitName, Option<NewerHome>>;

impl Home {
    pub fn new(machine: MachineId, hostname: &str) -> Self {
        Self {
            machine,
            hostname: hostname.into(),
            data: BTreeSet::new(),
            group_data: BTreeMap::new(),
            outdated: BTreeSet::new(),
            earlier: Vec::new(),
            set_aside: Vec::new(),
            moves: 0,
            not_copied_from: None,
        }
    }

    pub fn all_data(&self) -> impl Iterator<Item = &String> {
        self.data.iter().chain(self.group_data.values().flatten())
    }

    pub fn has_current(&self, location: &str) -> bool {
        self.all_data().any(|known| known == location) && !self.outdated.contains(location)
    }

    /// Returns whether this home or an earlier one has recorded data of a unit without `Sticky=yes`.
    pub fn has_had_member(&self, unit: &UnitName) -> bool {
        self.left_behind(false).any(|place| place.group_data.contains_key(unit))
    }

    /// Returns the record of a unit that has moved from this home to `machine`.
    pub fn moved_to(mut self, NewerHome { machine, hostname, moves }: NewerHome) -> Self {
        let (mut earlier, set_aside) =
            (std::mem::take(&mut self.earlier), std::mem::take(&mut self.set_aside));
        let not_copied_from = self.not_copied_from.take().filter(|id| *id != machine);
        earlier.push(Self { moves: 0, ..self });
        let Some(position) = earlier.iter().position(|home| home.machine == machine) else {
            return Self { earlier, set_aside, moves, not_copied_from, ..Self::new(machine, &hostname) };
        };
        let known = earlier.remove(position);
        let is_outdated =
            |location: &&String| earlier[position..].iter().any(|later| later.has_current(location));
        let outdated = known.all_data().filter(is_outdated).chain(&known.outdated).cloned().collect();
        Self { earlier, set_aside, moves, outdated, not_copied_from, ..known }
    }

    /// Returns the home on which a move has left the data, until that is forgotten.
    pub fn home_of_uncopied_data(&self) -> Option<&Self> {
        self.earlier.iter().find(|home| Some(&home.machine) == self.not_copied_from.as_ref())
    }

    /// Returns the homes whose data no unit uses: the earlier ones, and this one unless `is_in_use`.
    pub fn left_behind(&self, is_in_use: bool) -> impl Iterator<Item = &Self> {
        self.earlier.iter().chain((!is_in_use).then_some(self))
    }
}

const LOSS_WORDS: &str = "has vanished with the data of";
const UNREADABLE_FILE_WORDS: &str =
    "no sticky unit starts on this machine until you repair or delete that file";

pub fn describe_loss(unit: &UnitName, location: &DataLocation) -> String {
    // A single replica cannot be stopped, and would start on the first restored file.
    let stop = if unit.instance().is_some() { "stop muster-agent there" } else { "stop the unit" };
    format!("{location} {LOSS_WORDS} {unit}; {stop} and restore it, or create it empty to do without")
}

pub fn describe_unreadable_file(error: &str) -> String {
    format!("{error}; {UNREADABLE_FILE_WORDS}")
}

/// Returns whether `text` has the error with which a machine keeps a unit from starting without its data.
pub fn is_wait_for_data(text: &str) -> bool {
    text.contains(LOSS_WORDS) || text.contains(UNREADABLE_FILE_WORDS)
}

/// `/muster/balance/moves/UNIT`. The scheduler deletes it once the unit's group is placed on the machine, or cannot be.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveRequest {
    pub machine: MachineId,
    /// Asks for no move, but to forget the data that the unit has left on the machine.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub forget: bool,
}

pub fn home_key(unit: &UnitName) -> String {
    format!("{HOMES_DIR}/{unit}")
}

pub fn parse_home_key(key: &str) -> Option<UnitName> {
    key.strip_prefix(HOMES_DIR)?.strip_prefix('/')?.parse().ok()
}

pub fn old_data_report_key(id: &MachineId) -> Key<OldDataReport> {
    Key::new(format!("{}/{id}/old-data", transfer::REPORTS_DIR))
}

pub fn parse_old_data_report_key(key: &str) -> Option<MachineId> {
    key.strip_prefix(transfer::REPORTS_DIR)?.strip_prefix('/')?.strip_suffix("/old-data")?.parse().ok()
}

pub fn old_data_notice_key(id: &MachineId) -> String {
    format!("{ASSIGNMENTS_DIR}/{id}/old-data")
}

pub fn parse_old_data_notice_key(key: &str) -> Option<MachineId> {
    key.strip_prefix(ASSIGNMENTS_DIR)?.strip_prefix('/')?.strip_suffix("/old-data")?.parse().ok()
}

pub fn move_key(unit: &UnitName) -> String {
    format!("{MOVES_DIR}/{unit}")
}

pub fn parse_move_key(key: &str) -> Option<UnitName> {
    key.strip_prefix(MOVES_DIR)?.strip_prefix('/')?.parse().ok()
}
