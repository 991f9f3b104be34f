//! Restarts the `OnPartition=stop` units that systemd stopped because this machine lost its lease.

use crate::agent::files::{CompletedRequest, ResumeCondition};
use crate::chain::format_error_chain;
use crate::ids::UnitName;
use crate::systemd::UnitStatus;

use super::UnitDriver;
use super::dependents::read_dependents;

/// Tolerance, in microseconds, for deciding whether a unit stopped because this machine lost its lease. A unit that
/// stopped more than this long before the lease was lost must have stopped for another reason.
const LEASE_LOSS_TOLERANCE_US: u64 = 2_000_000;

impl UnitDriver {
    /// Deletes the record that a unit was already started, once a lease loss has stopped the unit. The next
    /// reconciliation then starts it again.
    pub(super) async fn restart_after_guard_failure(&mut self) {
        let failed_guard = self.statuses.get(&self.lease_guard_unit).filter(|guard| guard.active == "failed");
        let guard_failed_at_us = failed_guard.map(|guard| guard.since_us);
        for (unit, completed) in self.started_guarded_units() {
            let Some(status) = self.statuses.get(&unit) else { continue };
            let lease_lost_at_us =
                find_stopping_loss(status, [completed.lease_lost_at_us, guard_failed_at_us]);
            if let Some(lost_at_us) = lease_lost_at_us.filter(|_| !status.is_running()) {
                if completed.request.launched {
                    self.record_dependents_of_guarded_unit(&unit, lost_at_us).await;
                }
                self.forget_start(unit);
            } else if lease_lost_at_us != completed.lease_lost_at_us {
                // Record the loss, because the guard may be running again by the time the unit has stopped.
                self.mark_completed(&unit, CompletedRequest { lease_lost_at_us, ..completed });
            }
        }
    }

    /// Returns the `OnPartition=stop` units that have a completed request and no job in progress.
    fn started_guarded_units(&self) -> Vec<(UnitName, CompletedRequest)> {
        self.managed
            .iter()
            .filter(|(unit, installed)| {
                installed.stop_within.is_some() && !self.running_jobs.contains_key(*unit)
            })
            .filter_map(|(unit, installed)| Some((unit.clone(), installed.completed.clone()?)))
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

/// Returns the first of these lease loss times whose loss has stopped the unit, or is about to.
fn find_stopping_loss(status: &UnitStatus, loss_times_us: [Option<u64>; 2]) -> Option<u64> {
    loss_times_us.into_iter().flatten().find(|lost_at_us| is_stopped_by_lease_loss(status, *lost_at_us))
}

/// Returns whether the lease loss at `lost_at_us` has stopped a unit, or is about to.
fn is_stopped_by_lease_loss(status: &UnitStatus, lost_at_us: u64) -> bool {
    match status.active.as_str() {
        // A timestamp of 0 also counts, because systemd forgets the timestamp when it unloads a unit.
        "inactive" | "failed" => {
            status.since_us == 0 || status.since_us + LEASE_LOSS_TOLERANCE_US >= lost_at_us
        }
        "deactivating" => true,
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
