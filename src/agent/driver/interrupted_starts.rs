//! Resolves the starts whose reply was lost, because the agent died or lost its connection to systemd.

use crate::agent::units::files::ManagedUnit;
use crate::ids::UnitName;
use crate::util::error_chain::format_error_chain;

use super::UnitDriver;

impl UnitDriver {
    /// Marks each pending start as completed if the journal shows that the unit has started. The others are repeated.
    ///
    /// The unit's state cannot tell, because systemd forgets a oneshot service that has succeeded.
    pub(super) async fn resolve_interrupted_starts(&mut self) {
        let interrupted = |(unit, installed): (&UnitName, &ManagedUnit)| {
            let start = self.context.files.read_pending_start(unit)?;
            let is_superseded = installed
                .completed
                .as_ref()
                .is_some_and(|completed| start.is_superseded_by(&completed.request));
            (!is_superseded && !self.running_jobs.contains_key(unit)).then(|| (unit.clone(), start))
        };
        let due = self.interrupted_starts.iter().filter(|unit| !self.retry_times.contains_key(*unit));
        let pending: Vec<_> = due.filter_map(|unit| interrupted(self.managed.get_key_value(unit)?)).collect();
        let Some(earliest_us) = pending.iter().map(|(_, start)| start.requested_at_us).min() else { return };
        let start_times = match self.context.systemd.last_start_times(earliest_us).await {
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
            if start_times.get(&unit).is_some_and(|started_us| *started_us >= start.requested_at_us) {
                tracing::info!(%unit, "the unit has started, although the reply of systemd was lost");
                self.mark_completed(&unit, start.request.into());
                self.stale_statuses.insert(unit);
            }
        }
    }
}
