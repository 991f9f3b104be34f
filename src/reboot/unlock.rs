//! Releases a machine's slot of the reboot lock at a user's request.

use muster_base::ids::MachineId;
use muster_model::records::reboot::RebootPhase;

use super::RebootError;
use super::lock::RebootLock;
use super::policy::health;
use super::policy::semaphore::{RebootSemaphore, SemaphoreChange};
use super::records::RebootRecords;

pub struct ReleasedSlot {
    pub semaphore: RebootSemaphore,
    /// Warnings for the user about the consequences of releasing the slot.
    pub warnings: Vec<String>,
}

/// Releases the reboot lock slot of machine `id`. `name` is the machine's name for use in warnings. If the machine is
/// absent, also deletes its reboot record and request. Returns `None` if there was nothing to release.
pub async fn release_slot(
    lock: &RebootLock,
    records: &RebootRecords,
    (id, name): (&MachineId, &str),
    is_absent: bool,
) -> Result<Option<ReleasedSlot>, RebootError> {
    let changed = lock.release(id).await?;
    // Read the record after releasing the lock. A machine that begins its shutdown phase after this read will notice
    // that it has lost the lock.
    let record = records.read_reboot_record(id).await?;
    if changed.outcome == SemaphoreChange::Unchanged && (record.is_none() || !is_absent) {
        return Ok(None);
    }
    let mut warnings = Vec::new();
    if let Some((record, index)) = record {
        if is_absent && records.remove_record_if_unchanged(id, index).await? {
            records.remove_request(id, None).await?;
            warnings.push(format!("{name} is unreachable; removed its pending reboot"));
            if record.store_member_id.is_some() {
                warnings.push(format!(
                    "{name} is still a member of the store, so the quorum check may block other members' reboots; {}",
                    health::member_replacement_hint(name)
                ));
            }
        } else if record.phase == RebootPhase::Leaving {
            warnings.push(format!(
                "{name} is in the leaving phase; if its shutdown has already begun, it will reboot without the lock"
            ));
        }
    }
    Ok(Some(ReleasedSlot { semaphore: changed.after, warnings }))
}
