//! Confirms with a linearizable read that a unit is still assigned to this machine before the unit starts. The agent's
//! local copy of the assignments may be stale.

use std::time::Duration;

use tokio::time::Instant;

use muster_base::ids::{MachineId, UnitName};
use muster_base::util::backoff::Backoff;
use muster_client::{Client, ClientError, DeleteOptions, GetOptions, Mirror, PutOptions};
use muster_cluster::id_claim::MachineIdClaim;
use muster_model as model;
use muster_model::options::partition::WATCHDOG_TIMEOUT;
use muster_model::records::unit::{AssignmentRecord, DesiredUnitState, PlacementRecord};

use crate::report;
use crate::units::files::AgentFiles;

const PLACEHOLDER_CLEANUP_INTERVAL: Duration = Duration::from_secs(3);

/// Time for which the start check waits for an unavailable store. After a longer outage the lease guard has ended, and
/// the agent restarts the unit once the store is back.
const START_CHECK_TIMEOUT: Duration = WATCHDOG_TIMEOUT.saturating_mul(2);
const MAX_START_CHECK_RETRY_DELAY: Duration = Duration::from_millis(500);

#[derive(Debug, thiserror::Error)]
pub enum StartPermissionError {
    #[error("cannot confirm the unit's assignment with the store: {0}")]
    ReadAssignment(ClientError),
    #[error("cannot record the unit's start in the store: {0}")]
    RecordStart(ClientError),
    #[error("the unit is no longer assigned to run on this machine")]
    NotAssigned,
}

impl StartPermissionError {
    fn is_store_outage(&self) -> bool {
        let (Self::ReadAssignment(cause) | Self::RecordStart(cause)) = self else { return false };
        matches!(cause, ClientError::Unavailable { .. } | ClientError::UnknownOutcome { .. })
    }
}

/// Checks in the store that `unit` is still assigned to run on this machine (`me`), and that its placement generation is
/// still `generation`.
///
/// # Errors
/// The assignment has changed, or the store is unreachable.
pub async fn confirm_assignment(
    client: &Client,
    me: &MachineId,
    unit: &UnitName,
    generation: u64,
) -> Result<(), StartPermissionError> {
    check_assignment(client, me, unit, generation, |assignment| {
        assignment.desired == DesiredUnitState::Launched
    })
    .await
}

async fn check_assignment(
    client: &Client,
    me: &MachineId,
    unit: &UnitName,
    generation: u64,
    may_start: fn(&AssignmentRecord) -> bool,
) -> Result<(), StartPermissionError> {
    let stored = read_value(client, &model::unit_assignment_key(me, unit)).await?;
    let is_allowed = serde_json::from_str::<AssignmentRecord>(&stored).is_ok_and(|stored| {
        may_start(&stored) && stored.moved_to.is_none() && stored.generation == generation
    });
    if is_allowed { Ok(()) } else { Err(StartPermissionError::NotAssigned) }
}

/// Returns the value of a key, or an empty string if it is missing.
async fn read_value(client: &Client, key: &str) -> Result<String, StartPermissionError> {
    let file = client.read_value(key).await.map_err(StartPermissionError::ReadAssignment)?;
    Ok(file.map(|file| file.value).unwrap_or_default())
}

/// Asks the store whether an `OnPartition=stop` unit may start on this machine. systemd runs this check before every
/// start.
///
/// Waits for the end of a short store outage, because systemd never repeats a start that the check has refused, even
/// with `Restart=always`. Calls `on_outage` with the error that begins the wait.
///
/// # Errors
/// The assignment does not allow the start, the store refuses a request, or the outage lasts too long.
pub async fn wait_for_start_permission(
    client: &Client,
    me: &MachineId,
    unit: &UnitName,
    generation: u64,
    on_outage: impl FnOnce(&StartPermissionError),
) -> Result<(), StartPermissionError> {
    let (deadline, mut on_outage) = (Instant::now() + START_CHECK_TIMEOUT, Some(on_outage));
    let on_error = |error: StartPermissionError| {
        if !error.is_store_outage() || Instant::now() >= deadline {
            return Err(error);
        }
        if let Some(on_outage) = on_outage.take() {
            on_outage(&error);
        }
        Ok(())
    };
    let request = async || request_start_permission(client, me, unit, generation).await;
    Backoff::with_max_delay(MAX_START_CHECK_RETRY_DELAY).retry(request, on_error).await
}

/// Makes one attempt to get permission for a start.
///
/// The order of operations prevents a race with a scheduler that is moving the unit. This machine writes its lease key
/// and a unit state, and then reads the assignment. The scheduler changes the assignment, and then reads the lease key
/// and the unit state. So at least one side sees the other's write.
async fn request_start_permission(
    client: &Client,
    me: &MachineId,
    unit: &UnitName,
    generation: u64,
) -> Result<(), StartPermissionError> {
    let may_start = |assignment: &AssignmentRecord| match assignment.desired {
        DesiredUnitState::Launched => true,
        DesiredUnitState::Loaded => assignment.may_be_triggered,
        DesiredUnitState::Inactive => false,
    };
    // This first check only avoids writing a state for a revoked assignment. The start is permitted by the second
    // check, which follows the write.
    check_assignment(client, me, unit, generation, may_start).await?;
    let put = PutOptions {
        value: serde_json::to_string(&report::placeholder_state()).ok(),
        prev_exist: Some(false),
        ..PutOptions::default()
    };
    match client.put(&model::unit_state_key(me, unit), &put).await {
        Err(error) if !error.is_already_exists() => {
            return Err(StartPermissionError::RecordStart(error));
        }
        _ => {}
    }
    // No condition fences the creation of an assignment, so it may come from a deposed scheduler.
    let placement =
        serde_json::from_str::<PlacementRecord>(&read_value(client, &model::placement_key(unit)).await?);
    if placement.is_ok_and(|it| it.machine.is_some_and(|machine| machine != *me)) {
        return Err(StartPermissionError::NotAssigned);
    }
    check_assignment(client, me, unit, generation, may_start).await
}

/// Periodically deletes stale unit states from the store, for units that were removed from this machine.
///
/// [`request_start_permission`] writes a placeholder state before a unit starts. If the unit is removed at the same time, the
/// placeholder can be left behind. The scheduler would then assume that the unit still runs here, and would not start it
/// elsewhere.
pub(crate) async fn clean_up_placeholder_states(
    client: Client,
    me: MachineId,
    assignments: Mirror,
    files: AgentFiles,
    id_claim: MachineIdClaim,
) {
    let is_revoked = |text: &str| {
        serde_json::from_str::<AssignmentRecord>(text)
            .is_ok_and(|it| it.desired == DesiredUnitState::Inactive)
    };
    loop {
        tokio::time::sleep(PLACEHOLDER_CLEANUP_INTERVAL).await;
        let revoked = assignments.read(|tree| {
            let revoked = tree.files.iter().filter(|(_, file)| is_revoked(&file.value));
            revoked.filter_map(|(key, _)| model::parse_assignment_key(key)).collect::<Vec<_>>()
        });
        for (_, unit) in revoked.unwrap_or_default() {
            // A missing unit file proves that the unit is not running, because the file is removed only after the unit
            // has stopped.
            let is_removed =
                || id_claim.is_valid() && matches!(files.unit_path(&unit).try_exists(), Ok(false));
            if is_removed()
                && let Err(error) =
                    delete_placeholder(&client, &model::unit_state_key(&me, &unit), is_removed).await
                && !error.is_not_found()
            {
                tracing::debug!(%unit, %error, "cannot delete the state of a removed unit; retrying");
            }
        }
    }
}

async fn delete_placeholder(
    client: &Client,
    key: &str,
    is_removed: impl Fn() -> bool,
) -> Result<(), ClientError> {
    let node = client.get(key, &GetOptions::linearizable()).await?.node;
    // The unit may have been installed again during the read.
    if node.value.is_some_and(|text| report::is_placeholder(&text)) && is_removed() {
        let if_unchanged =
            DeleteOptions { prev_index: Some(node.modified_index), ..DeleteOptions::default() };
        client.delete(key, &if_unchanged).await?;
    }
    Ok(())
}
