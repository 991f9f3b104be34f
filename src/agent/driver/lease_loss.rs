//! Restarts the `OnPartition=stop` units that systemd stopped because this machine lost its lease.

use crate::chain::format_error_chain;
use crate::ids::UnitName;
use crate::systemd::UnitStatus;

use super::UnitDriver;

/// Tolerance, in microseconds, for deciding whether a unit stopped because this machine lost its lease. A unit that
/// stopped more than this long before the lease was lost must have stopped for another reason.
const LEASE_LOSS_TOLERANCE_US: u64 = 2_000_000;

impl UnitDriver {
    /// Deletes the record that a unit was already started, once a lease loss has stopped the unit. The next
    /// reconciliation then starts it again.
    pub(super) fn restart_after_guard_failure(&mut self) {
        if let Some(guard) =
            self.statuses.get(&self.lease_guard_unit).filter(|guard| guard.active == "failed")
        {
            self.lease_loss_times.extend(self.managed.keys().map(|unit| (unit.clone(), guard.since_us)));
        }
        for (unit, lost_at_us) in std::mem::take(&mut self.lease_loss_times) {
            let Some(status) = self.statuses.get(&unit) else { continue };
            if !self.is_started_guarded_unit(&unit) || !is_stopped_by_lease_loss(status, lost_at_us) {
                continue;
            }
            if status.is_running() {
                self.lease_loss_times.insert(unit, lost_at_us);
            } else if let Err(error) = self.context.files.remove_completed_request(&unit) {
                self.lease_loss_times.insert(unit.clone(), lost_at_us);
                self.retry_after_transient_error(unit, format_error_chain(&error));
            } else if let Some(installed) = self.managed.get_mut(&unit) {
                installed.completed = None;
            }
        }
    }

    fn is_started_guarded_unit(&self, unit: &UnitName) -> bool {
        let installed = self.managed.get(unit);
        installed.is_some_and(|installed| installed.stop_within.is_some() && installed.completed.is_some())
            && !self.running_jobs.contains_key(unit)
    }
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

    #[test]
    fn lease_loss_affects_only_units_that_ran_at_the_time() {
        const SECOND: u64 = 1_000_000;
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
            let defaults = UnitStatus::not_found("a.service".parse().unwrap());
            let status = UnitStatus { active: active.into(), since_us: since * SECOND, ..defaults };
            assert_eq!(is_stopped_by_lease_loss(&status, 100 * SECOND), expected, "{active} since {since}");
        }
    }
}
