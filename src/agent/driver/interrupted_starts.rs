//! Resolves the starts whose reply was lost, because the agent died or lost its connection to systemd.

use muster_base::clock::wall_time;
use muster_base::ids::UnitName;
use muster_base::util::error_chain::format_error_chain;
use muster_model::ActiveState;

use super::DriverContext;
use super::unit_table::UnitTable;
use crate::units::files::{ManagedUnit, PendingStart};

/// Marks each pending start as completed if the journal shows that the unit has started. The others are repeated.
///
/// The unit's state cannot tell, because systemd forgets a oneshot service that has succeeded. An `OnPartition=stop` unit
/// must still run instead, because its start check may have refused a start that is in the journal.
pub(super) async fn resolve_interrupted_starts(context: &DriverContext, units: &mut UnitTable) {
    let interrupted = |(unit, installed): (&UnitName, &ManagedUnit)| {
        let start = context.files.read_pending_start(unit)?;
        let is_superseded =
            installed.completed.as_ref().is_some_and(|completed| start.is_superseded_by(&completed.request));
        (!is_superseded && units[unit].job.is_none()).then(|| (unit.clone(), start))
    };
    let due = units.iter().filter(|(_, slot)| slot.is_start_interrupted && slot.retry_at.is_none());
    let pending = due.filter_map(|(unit, slot)| interrupted((unit, slot.managed.as_ref()?)));
    let (guarded, pending): (Vec<_>, Vec<_>) = pending.partition(|(unit, _)| units[unit].is_guarded());
    for (unit, start) in guarded {
        let status = units[&unit].status.as_ref().filter(|_| !units[&unit].is_status_stale);
        if status.is_some_and(|status| status.is_alive() && status.active != ActiveState::Deactivating) {
            units.mark_completed(&unit, start.request.into());
        }
    }
    let requested_at = |start: &PendingStart| {
        start.requested_at_monotonic_us.unwrap_or_else(|| {
            let now_us = context.systemd.monotonic_us();
            now_us.saturating_add_signed(start.requested_at_us.saturating_sub(wall_time().as_microsecond()))
        })
    };
    let Some(earliest_us) = pending.iter().map(|(_, start)| requested_at(start)).min() else { return };
    let start_times = match context.systemd.last_start_times(earliest_us).await {
        Ok(start_times) => start_times,
        Err(error) => {
            tracing::warn!(
                error = %format_error_chain(&error),
                "cannot check which unconfirmed starts have happened; they may start again"
            );
            return;
        }
    };
    for (unit, start) in pending {
        if start_times.get(&unit).is_some_and(|started_us| *started_us >= requested_at(&start)) {
            tracing::info!(%unit, "the unit has started, although the reply of systemd was lost");
            units.mark_completed(&unit, start.request.into());
            units.slot(&unit).is_status_stale = true;
        }
    }
}
