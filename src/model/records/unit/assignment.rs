//! The record that tells one machine what to do with one unit.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use muster_base::ids::{MachineId, UnitName};

use super::{DesiredUnitState, PlacedVersion, UnitJobType, UnitState};
use crate::omitted::is_zero;
use crate::options::update_policy::DEFAULT_DRAIN_TIME;
use crate::records::conditions::ConditionState;
use crate::stops::StopReason;

/// Special value for a unit's maximum stop time. It means that the unit may keep running forever on a partitioned
/// machine.
pub const UNBOUNDED_STOP_SECONDS: u64 = u64::MAX;

/// The state that the scheduler wants for a unit on one machine. It is stored at `/muster/assignments/ID/NAME`. Agents
/// leave a unit unchanged if it has no such record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AssignmentRecord {
    /// SHA-1 of the unit file.
    pub hash: String,
    /// Desired state of the unit on this machine. `inactive` removes the unit from the machine.
    pub desired: DesiredUnitState,
    /// Fencing token of the unit's placement. For a global unit, which has no placement, this is the generation of the
    /// unit record.
    pub generation: u64,
    /// Generation of the unit record that this assignment is based on.
    #[serde(rename = "request")]
    pub unit_generation: u64,
    #[serde(default, skip_serializing_if = "UnitJobType::is_start")]
    #[serde(rename = "verb")]
    pub job_type: UnitJobType,
    /// Maximum time in seconds that the unit takes to stop. Set only for `OnPartition=stop` units, which run only while
    /// the machine holds its lease.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "stop_within")]
    pub stop_seconds: Option<u64>,
    /// Maximum number of seconds that the previous version of the unit takes to stop, or [`UNBOUNDED_STOP_SECONDS`] if
    /// there is no limit. It is kept because the previous version may still be running until the machine has applied
    /// this assignment.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "earlier")]
    pub previous_stop_seconds: Option<u64>,
    /// Machine to which the unit is moving. The current machine keeps running the unit until it is healthy on the new
    /// machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moved_to: Option<MachineId>,
    /// Whether another unit, such as a timer or socket, may start this `OnPartition=stop` unit. Without this flag, the
    /// unit may start only if its desired state is `launched`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "triggered")]
    pub may_be_triggered: bool,
    /// The agent needs a [permit](crate::stops) to stop a serving copy of this unit or of its dependents, and drains it first.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ask: bool,
    /// Units with clients that stop here too, and may need this one. They drain before this one stops.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub drains_with: Vec<UnitName>,
    /// The unit is a replica that its update removes at the end, so its removal is not an operator's order.
    #[serde(default, rename = "surge", skip_serializing_if = "std::ops::Not::not")]
    pub is_surge: bool,
    /// `UpdateDrain=`, if set. The agent still needs it after the unit's record has been removed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drain_ms: Option<u64>,
    /// A running unit restarts if this [`PlacedVersion::restart`] rises together with `generation`.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub restart: u64,
    /// Takes the place of [`PlacementRecord::version`] for a global unit. The scheduler derives the other fields from it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<PlacedVersion>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub conditions: Option<Box<ConditionState>>,
    /// The unit stays with its data during a drain, so a reboot need not wait for it to move.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub sticky: bool,
    /// For a `Sticky=yes` unit, [`Home::moves`](crate::homes::Home::moves) if this machine is its home, and otherwise 0. A
    /// machine that remembers a later move away does not start the unit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moves: Option<u64>,
    /// The `Sticky=yes` unit has a home, and its data is on this machine; or the unit stays here with such a one. Its data must
    /// not vanish.
    #[serde(default, rename = "home", skip_serializing_if = "std::ops::Not::not")]
    pub is_home: bool,
}

const MAX_STOP_SECONDS: u64 = 365 * 24 * 60 * 60;

impl AssignmentRecord {
    /// Returns the maximum number of seconds that the unit keeps running after its machine has lost its lease. Returns
    /// `None` if there is no limit.
    pub fn max_stop_seconds(&self) -> Option<u64> {
        let bound = self.stop_seconds?.max(self.previous_stop_seconds.unwrap_or_default());
        // Cap absurd values so that time arithmetic cannot overflow.
        (bound != UNBOUNDED_STOP_SECONDS).then_some(bound.min(MAX_STOP_SECONDS))
    }

    /// Returns this assignment with `previous_stop_seconds` set from `previous`, the assignment being replaced.
    ///
    /// The scheduler needs the old version's stop time, because that version may keep running until the machine applies
    /// the new assignment.
    pub fn with_previous_stop_time(self, previous: &Self) -> Self {
        let is_same = (&self.hash, self.stop_seconds) == (&previous.hash, previous.stop_seconds);
        let previous_stop_seconds = match self.stop_seconds {
            None => None,
            Some(_) if is_same => previous.previous_stop_seconds,
            Some(_) => Some(previous.max_stop_seconds().unwrap_or(UNBOUNDED_STOP_SECONDS)),
        };
        Self { previous_stop_seconds, ..self }
    }

    /// Returns why an agent stops or restarts a running copy if this assignment replaces `previous`. The end of a move does
    /// not count, because it follows from the health of the successor.
    pub fn stop_reason(&self, previous: &Self) -> Option<StopReason> {
        let restart_digest = |it: &Self| it.conditions.as_ref().map_or(0, |state| state.digests.restart);
        if previous.desired != DesiredUnitState::Launched || self.moved_to.is_some() {
            None
        } else if self.desired != DesiredUnitState::Launched {
            Some(StopReason::Removal)
        } else if self.job_type == UnitJobType::Restart && self.unit_generation > previous.unit_generation {
            Some(StopReason::RestartOrder)
        } else if self.hash != previous.hash {
            Some(StopReason::NewFile)
        } else if self.restart > previous.restart && self.generation > previous.generation {
            Some(StopReason::RestartTurn)
        } else {
            (restart_digest(self) != restart_digest(previous)).then_some(StopReason::ChangedKeys)
        }
    }

    pub fn drain_time(&self) -> Duration {
        self.drain_ms.map_or(DEFAULT_DRAIN_TIME, Duration::from_millis)
    }

    /// Returns whether the reported `state` shows that the machine has applied this assignment.
    pub fn is_confirmed_by(&self, state: &UnitState) -> bool {
        state.hash == self.hash
            && state.unit_generation >= self.unit_generation
            && state.generation >= self.generation
    }
}
