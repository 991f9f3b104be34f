//! Confirms an assignment with a linearizable read before a unit starts, because the mirror may be stale.

use crate::client::{Client, GetOptions, PutOptions};
use crate::ids::{MachineId, UnitName};
use crate::model;
use crate::model::unit::{AssignmentRecord, DesiredUnitState, UnitState};

use super::report;

/// Checks that `unit` is assigned to run on `me` with this placement generation.
///
/// # Errors
/// The assignment has changed, or the store is unreachable.
pub async fn confirm_assignment(
    client: &Client,
    me: &MachineId,
    unit: &UnitName,
    generation: u64,
) -> Result<(), String> {
    let told = client.get(&model::unit_assignment_key(me, unit), &GetOptions::linearizable()).await;
    let told = match told {
        Ok(answer) => answer.node.value.unwrap_or_default(),
        Err(error) if error.is_not_found() => String::new(),
        Err(error) => return Err(format!("the store does not say whether it is to run here: {error}")),
    };
    let is_meant = serde_json::from_str::<AssignmentRecord>(&told).is_ok_and(|told| {
        told.desired == DesiredUnitState::Launched && told.moved_to.is_none() && told.generation == generation
    });
    if is_meant { Ok(()) } else { Err("it is not to run here any more".into()) }
}

/// The start check that systemd runs before every start of an `OnPartition=stop` unit.
///
/// The order matters: the guard key already exists, then a unit state is written, then the assignment is read. The
/// engine first changes the assignment and then reads those two keys, so at least one side sees the other.
///
/// # Errors
/// The state cannot be written, or [`confirm_assignment`] fails.
pub async fn request_start(
    client: &Client,
    me: &MachineId,
    unit: &UnitName,
    generation: u64,
) -> Result<(), String> {
    let begins = UnitState { active: "activating".into(), ..report::not_installed("") };
    let put = PutOptions {
        value: serde_json::to_string(&begins).ok(),
        prev_exist: Some(false),
        ..PutOptions::default()
    };
    match client.put(&model::unit_state_key(me, unit), &put).await {
        Err(error) if !error.is_exists() => {
            return Err(format!("the store does not take that it starts: {error}"));
        }
        _ => {}
    }
    confirm_assignment(client, me, unit, generation).await
}
