//! The records with which an agent asks to stop a copy that has clients, and the scheduler permits it.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use muster_base::ids::{MachineId, UnitName};

use crate::{ASSIGNMENTS_DIR, MACHINES_DIR};

/// `/muster/machines/ID/stops/UNIT`: an agent's request to stop or restart a unit. Its modified index identifies it. The
/// agent deletes it when the stop has ended or is no longer wanted.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct StopRequest {
    pub reason: StopReason,
    /// The serving copies that would stop, each with its service.
    pub copies: BTreeMap<UnitName, String>,
}

/// The change of an assignment that makes an agent stop a unit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum StopReason {
    /// The unit's successor on another machine is healthy.
    Handover,
    NewFile,
    /// `muster unit restart`, not in steps.
    RestartOrder,
    /// The copy's turn in a restart in steps.
    RestartTurn,
    /// A key of `RestartOn=` has changed.
    ChangedKeys,
    /// The unit is no longer started on this machine, or the reason is that of a later release.
    #[serde(other)]
    Removal,
}

/// `/muster/assignments/ID/permits/UNIT`: the scheduler's consent to a [`StopRequest`]. It is never revoked.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct StopPermit {
    /// Modified index of the request.
    pub request: u64,
    pub copies: BTreeSet<UnitName>,
    /// The [`SchedulerLease::term`](crate::records::machine::SchedulerLease::term) under which the permit was decided.
    pub term: u64,
    /// Whether the copies must be out of service discovery for their `UpdateDrain=` before they stop.
    pub drains: bool,
}

pub fn stop_request_key(id: &MachineId, unit: &UnitName) -> String {
    format!("{MACHINES_DIR}/{id}/stops/{unit}")
}

pub fn stop_permit_key(id: &MachineId, unit: &UnitName) -> String {
    format!("{ASSIGNMENTS_DIR}/{id}/permits/{unit}")
}

pub fn parse_stop_request_key(key: &str) -> Option<(UnitName, MachineId)> {
    parse_copy(key.strip_prefix(MACHINES_DIR)?, "/stops/")
}

pub fn parse_stop_permit_key(key: &str) -> Option<(UnitName, MachineId)> {
    parse_copy(key.strip_prefix(ASSIGNMENTS_DIR)?, "/permits/")
}

fn parse_copy(path: &str, separator: &str) -> Option<(UnitName, MachineId)> {
    let (id, unit) = path.strip_prefix('/')?.split_once(separator)?;
    Some((unit.parse().ok()?, id.parse().ok()?))
}
