//! Confirms an assignment with a linearizable read before a unit starts, because the mirror may be stale.

use std::time::Duration;

use crate::claim::IdClaim;
use crate::client::{Client, ClientError, DeleteOptions, GetOptions, Mirror, PutOptions};
use crate::ids::{MachineId, UnitName};
use crate::model;
use crate::model::unit::{AssignmentRecord, DesiredUnitState, UnitState};

use super::files::AgentFiles;
use super::report;

const MARKER_CLEANUP_INTERVAL: Duration = Duration::from_secs(3);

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
    confirm(client, me, unit, generation, |assignment| assignment.desired == DesiredUnitState::Launched).await
}

async fn confirm(
    client: &Client,
    me: &MachineId,
    unit: &UnitName,
    generation: u64,
    may_start: fn(&AssignmentRecord) -> bool,
) -> Result<(), String> {
    let told = client.get(&model::unit_assignment_key(me, unit), &GetOptions::linearizable()).await;
    let told = match told {
        Ok(answer) => answer.node.value.unwrap_or_default(),
        Err(error) if error.is_not_found() => String::new(),
        Err(error) => return Err(format!("the store does not say whether it is to run here: {error}")),
    };
    let is_meant = serde_json::from_str::<AssignmentRecord>(&told)
        .is_ok_and(|told| may_start(&told) && told.moved_to.is_none() && told.generation == generation);
    if is_meant { Ok(()) } else { Err("it is not to run here any more".into()) }
}

/// The start check that systemd runs before every start of an `OnPartition=stop` unit.
///
/// The order matters: the guard key already exists, then a unit state is written, then the assignment is read. The
/// engine first changes the assignment and then reads those two keys, so at least one side sees the other.
///
/// # Errors
/// The state cannot be written, or the assignment does not allow the start.
pub async fn request_start(
    client: &Client,
    me: &MachineId,
    unit: &UnitName,
    generation: u64,
) -> Result<(), String> {
    let may_start = |assignment: &AssignmentRecord| match assignment.desired {
        DesiredUnitState::Launched => true,
        DesiredUnitState::Loaded => assignment.triggered,
        DesiredUnitState::Inactive => false,
    };
    // This first read grants nothing. It keeps a start that is already revoked from writing a state.
    confirm(client, me, unit, generation, may_start).await?;
    let put = PutOptions {
        value: serde_json::to_string(&start_marker()).ok(),
        prev_exist: Some(false),
        ..PutOptions::default()
    };
    match client.put(&model::unit_state_key(me, unit), &put).await {
        Err(error) if !error.is_exists() => {
            return Err(format!("the store does not take that it starts: {error}"));
        }
        _ => {}
    }
    confirm(client, me, unit, generation, may_start).await
}

/// Returns the unit state that the start check writes if the agent has published none.
fn start_marker() -> UnitState {
    UnitState { active: "activating".into(), ..report::not_installed("") }
}

/// Keeps deleting the start markers of units that have been removed from this machine.
///
/// A start check can write its marker after the agent has deleted the unit's state. The scheduler then keeps an `inactive`
/// assignment here, and starts the unit nowhere else until the marker is gone.
pub(super) async fn clean_up_markers(
    client: Client,
    me: MachineId,
    assignments: Mirror,
    files: AgentFiles,
    id_claim: IdClaim,
) {
    let is_revoked = |text: &str| {
        serde_json::from_str::<AssignmentRecord>(text)
            .is_ok_and(|it| it.desired == DesiredUnitState::Inactive)
    };
    loop {
        tokio::time::sleep(MARKER_CLEANUP_INTERVAL).await;
        let revoked = assignments.read(|tree| {
            let revoked = tree.files.iter().filter(|(_, file)| is_revoked(&file.value));
            revoked.filter_map(|(key, _)| model::parse_assignment_key(key)).collect::<Vec<_>>()
        });
        for (_, unit) in revoked.unwrap_or_default() {
            // The unit file exists from before a start until after the stop.
            let is_removed =
                || id_claim.is_valid() && matches!(files.unit_path(&unit).try_exists(), Ok(false));
            if is_removed()
                && let Err(error) =
                    delete_marker(&client, &model::unit_state_key(&me, &unit), is_removed).await
                && !error.is_not_found()
            {
                tracing::debug!(%unit, %error, "cannot delete the state of a removed unit; retrying");
            }
        }
    }
}

async fn delete_marker(client: &Client, key: &str, is_removed: impl Fn() -> bool) -> Result<(), ClientError> {
    let node = client.get(key, &GetOptions::linearizable()).await?.node;
    let state = node.value.and_then(|text| serde_json::from_str::<UnitState>(&text).ok());
    // The unit may have been installed again during the read.
    if state == Some(start_marker()) && is_removed() {
        let if_unchanged =
            DeleteOptions { prev_index: Some(node.modified_index), ..DeleteOptions::default() };
        client.delete(key, &if_unchanged).await?;
    }
    Ok(())
}
