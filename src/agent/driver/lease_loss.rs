//! Restarts the `OnPartition=stop` units that systemd stopped because this machine lost its lease.
//!
//! The system journal tells why a unit has ended, even if the guard runs again or systemd has unloaded the unit. On a
//! machine that keeps no journal, the agent can only compare the timestamps of the unit and the failed guard.

use crate::agent::steps::UnitRequest;
use crate::agent::units::files::{CompletedRequest, ResumeCondition};
use crate::ids::UnitName;
use crate::model::ActiveState;
use crate::systemd::UnitStatus;
use crate::systemd::journal::{LoggedEvent, LoggedEventKind};
use crate::util::error_chain::format_error_chain;

use super::UnitDriver;
use super::dependents::read_dependents;

/// Tolerance, in microseconds, for deciding whether a unit stopped because this machine lost its lease. A unit that
/// stopped more than this long before the lease was lost must have stopped for another reason.
const LEASE_LOSS_TOLERANCE_US: u64 = 2_000_000;

/// The agent's conclusions about the ends of one unit.
#[derive(Default)]
pub(super) struct ExaminedEnds {
    /// Timestamps of the unit and of the guard when the journal was last read.
    timestamps: Option<(u64, u64)>,
    /// The journal entry that has caused the last new start.
    repeated_for: Option<LoggedEvent>,
    /// The request whose start job the agent has seen succeed.
    pub done: Option<UnitRequest>,
}

impl UnitDriver {
    /// Deletes the record that a unit was already started, once a lease loss has stopped the unit or kept it from
    /// starting. The next reconciliation then starts it again.
    pub(super) async fn restart_after_guard_failure(&mut self) {
        self.examined_ends.retain(|unit, _| self.managed.contains_key(unit));
        let guard = self.statuses.get(&self.lease_guard_unit);
        let guard_since_us = guard.map_or(0, |guard| guard.since_us);
        // A queued start of the guard hides its failure in the active state.
        let guard_failed_at_us = guard.filter(|guard| guard.sub == "failed").map(|guard| guard.since_us);
        for (unit, completed) in self.started_guarded_units() {
            let Some(status) = self.statuses.get(&unit).cloned() else { continue };
            let lease_lost_at_us =
                find_stopping_loss(&status, [completed.lease_lost_at_us, guard_failed_at_us]);
            if status.is_running() {
                if lease_lost_at_us != completed.lease_lost_at_us {
                    // Record the loss, because the guard may be running again by the time the unit has stopped.
                    self.mark_completed(&unit, CompletedRequest { lease_lost_at_us, ..completed });
                }
            } else if self.is_end_unexamined(&status, completed.request, guard_since_us)
                && self.does_journal_show_loss(&unit).await.unwrap_or(lease_lost_at_us.is_some())
            {
                self.record_dependents_of_guarded_unit(&unit, lease_lost_at_us.unwrap_or(status.since_us))
                    .await;
                self.examined_ends.entry(unit.clone()).or_default().timestamps = None;
                self.forget_start(unit);
            }
        }
    }

    /// Returns true once for each end of a unit and change of the guard, unless a scheduled job has plainly succeeded.
    fn is_end_unexamined(&mut self, status: &UnitStatus, request: UnitRequest, guard_since_us: u64) -> bool {
        let (examined, timestamps) =
            (self.examined_ends.entry(status.name.clone()).or_default(), (status.since_us, guard_since_us));
        let has_succeeded = status.finished && examined.done == Some(request);
        examined.timestamps.replace(timestamps) != Some(timestamps)
            && !(has_succeeded && self.run_output_reader(&status.name).is_some())
    }

    /// Returns `None` if the journal knows nothing about the unit.
    async fn does_journal_show_loss(&mut self, unit: &UnitName) -> Option<bool> {
        let systemd = &self.context.systemd;
        let read =
            tokio::try_join!(systemd.logged_events(unit), systemd.logged_events(&self.lease_guard_unit));
        let (events, of_guard) = read.inspect_err(|error| tracing::warn!(%unit, %error, "cannot read why the unit has ended; judging by its timestamps")).ok()?;
        let (last, examined) = (*events.first()?, self.examined_ends.get_mut(unit)?);
        // A start can leave no entry, for example because of `ConditionPathExists=`, so each entry counts only once.
        Some(is_logged_loss(&events, &of_guard) && examined.repeated_for.replace(last) != Some(last))
    }

    /// Returns the `OnPartition=stop` units that have a completed start, a current status and no job in progress.
    fn started_guarded_units(&self) -> Vec<(UnitName, CompletedRequest)> {
        self.managed
            .iter()
            .filter(|(unit, installed)| {
                installed.stop_within.is_some()
                    && !self.running_jobs.contains_key(*unit)
                    && !self.stale_statuses.contains(*unit)
            })
            .filter_map(|(unit, installed)| {
                Some((unit.clone(), installed.completed.clone().filter(|it| it.request.launched)?))
            })
            .collect()
    }

    /// Records the unguarded units that stopped together with `unit`, because of the lease loss at `lost_at_us`.
    async fn record_dependents_of_guarded_unit(&mut self, unit: &UnitName, lost_at_us: u64) {
        match read_dependents(&self.context.systemd, unit).await {
            Ok(mut dependents) => {
                dependents.retain(|it| {
                    let is_guarded = self.managed.get(&it.name).is_some_and(|it| it.stop_within.is_some());
                    !is_guarded && it.since_us != 0 && is_stopped_by_lease_loss(it, lost_at_us)
                });
                self.record_stopped_dependents(unit, ResumeCondition::Running, dependents);
            }
            Err(error) => tracing::warn!(
                %unit, error = %format_error_chain(&error),
                "cannot find the dependents that a lease loss has stopped; they stay stopped"
            ),
        }
    }

    pub(super) fn forget_start(&mut self, unit: UnitName) {
        if let Err(error) = self.context.files.remove_completed_request(&unit) {
            self.retry_after_transient_error(unit, format_error_chain(&error));
        } else if let Some(installed) = self.managed.get_mut(&unit) {
            installed.completed = None;
        }
    }
}

/// Returns whether a unit's last start was refused by its start check, or was ended by a failure of the guard. Both lists
/// have the newest event first.
fn is_logged_loss(events: &[LoggedEvent], of_guard: &[LoggedEvent]) -> bool {
    let Some(last) = events.first() else { return false };
    let from_us = match last.kind {
        LoggedEventKind::Skipped => return true,
        LoggedEventKind::Starting | LoggedEventKind::Failed => return false,
        LoggedEventKind::Stopped | LoggedEventKind::DependencyFailed => {
            let is_attempt = |it: &&LoggedEvent| {
                matches!(it.kind, LoggedEventKind::Starting | LoggedEventKind::DependencyFailed)
            };
            events[1..].iter().find(is_attempt).map_or(0, |it| it.monotonic_us + 1)
        }
    };
    let span = from_us..=last.monotonic_us + LEASE_LOSS_TOLERANCE_US;
    of_guard.iter().any(|it| it.kind == LoggedEventKind::Failed && span.contains(&it.monotonic_us))
}

/// Returns the first of these lease loss times whose loss has stopped the unit, or is about to.
fn find_stopping_loss(status: &UnitStatus, loss_times_us: [Option<u64>; 2]) -> Option<u64> {
    loss_times_us.into_iter().flatten().find(|lost_at_us| is_stopped_by_lease_loss(status, *lost_at_us))
}

/// Returns whether the lease loss at `lost_at_us` has stopped a unit, or is about to.
fn is_stopped_by_lease_loss(status: &UnitStatus, lost_at_us: u64) -> bool {
    match status.active {
        // A timestamp of 0 also counts, because systemd forgets the timestamp when it unloads a unit.
        ActiveState::Inactive | ActiveState::Failed => {
            status.since_us == 0 || status.since_us + LEASE_LOSS_TOLERANCE_US >= lost_at_us
        }
        ActiveState::Deactivating => true,
        // The unit's stop job is queued, unless the unit has been started again since the loss.
        _ => status.since_us <= lost_at_us,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000;

    fn status(active: &str, since_seconds: u64) -> UnitStatus {
        let defaults = UnitStatus::not_found("a.service".parse().unwrap());
        UnitStatus { active: active.into(), since_us: since_seconds * SECOND, ..defaults }
    }

    #[test]
    fn second_lease_loss_does_not_hide_the_first() {
        let losses = [Some(100 * SECOND), Some(200 * SECOND)];
        assert_eq!(find_stopping_loss(&status("failed", 110), losses), losses[0]);
        assert_eq!(find_stopping_loss(&status("active", 110), losses), losses[1]);
        assert_eq!(find_stopping_loss(&status("active", 210), losses), None);
    }

    #[test]
    fn lease_loss_affects_only_units_that_ran_at_the_time() {
        for (active, since, expected) in [
            ("inactive", 0, true),
            ("inactive", 90, false),
            ("failed", 99, true),
            ("inactive", 130, true),
            ("deactivating", 101, true),
            ("active", 90, true),
            ("active", 101, false),
            ("activating", 101, false),
        ] {
            let status = status(active, since);
            assert_eq!(is_stopped_by_lease_loss(&status, 100 * SECOND), expected, "{active} since {since}");
        }
    }
}
