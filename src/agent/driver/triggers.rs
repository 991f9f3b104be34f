//! Orders the start of timers, path units and sockets against the units that they trigger.
//!
//! systemd refuses a trigger whose target is not loaded, and a socket whose service already runs. A trigger and its
//! target can arrive on a machine in either order.

use std::collections::{BTreeMap, BTreeSet};

use super::UnitDriver;
use super::install::read_host_specifiers;
use crate::agent::steps::{UnitAssignment, UnitRequest};
use crate::ids::UnitName;
use crate::model::unitfile::trigger;
use crate::systemd::UnitStatus;
use crate::util::error_chain::format_error_chain;

impl UnitDriver {
    pub(super) fn is_installed(&self, unit: &UnitName) -> bool {
        self.managed.get(unit).is_some_and(|installed| installed.generation.is_some())
    }

    fn unit_activated_by(&self, unit: &UnitName) -> Option<UnitName> {
        let text = std::fs::read_to_string(self.context.files.unit_path(unit)).ok()?;
        trigger::triggered_unit(unit, &text, &read_host_specifiers(&text))
    }

    /// Starts a timer, path or socket unit. Does nothing while the file of the unit that it activates is still being
    /// fetched.
    pub(super) async fn start_trigger_unit(&mut self, unit: UnitName, request: UnitRequest) {
        let mut missing = None;
        if let Some(target) = self.unit_activated_by(&unit) {
            let is_installed = self.is_installed(&target);
            if !is_installed && self.running_jobs.contains_key(&target) {
                return;
            }
            // The query also makes systemd load a file that was linked after its last reload.
            match self.context.systemd.brief_status(std::slice::from_ref(&target)).await {
                Ok(found) if target.is_template() || found.iter().any(|it| it.load == "not-found") => {
                    missing = (!is_installed).then_some(target);
                }
                Ok(_) => {}
                Err(error) => return self.retry_after_transient_error(unit, format_error_chain(&error)),
            }
        }
        // Try the start even if the target is missing, because a drop-in on the host may name another target.
        self.spawn_job(unit.clone(), Some(request), true);
        if let Some(job) = self.running_jobs.get_mut(&unit) {
            job.missing_target = missing;
        }
    }

    /// Starts failed timer, path and socket units again once their target unit is installed. `written` lists the units
    /// whose files were just written.
    pub(super) fn retry_failed_trigger_units(&mut self, written: &BTreeSet<UnitName>) {
        let should_retry = |unit: &&UnitName| {
            let completed = self.managed.get(*unit).and_then(|installed| installed.completed.as_ref());
            let Some(completed) =
                completed.filter(|completed| completed.failed && completed.request.launched)
            else {
                return false;
            };
            match trigger::parse_missing_target(&completed.problem) {
                Some(target) => self.is_installed(&target),
                None => {
                    !written.is_empty()
                        && self.unit_activated_by(unit).is_some_and(|it| written.contains(&it))
                }
            }
        };
        let triggers = self.managed.keys().filter(|unit| trigger::is_trigger_unit(unit));
        let triggers: Vec<UnitName> = triggers.filter(should_retry).cloned().collect();
        self.retry_unit_starts(triggers);
    }

    /// Schedules a daemon-reload and another start attempt for `units`. To do so, marks each unit's start request as not
    /// yet handled.
    pub(super) fn retry_unit_starts(&mut self, units: Vec<UnitName>) {
        for unit in units {
            if let Err(error) = self.context.files.remove_completed_request(&unit) {
                self.retry_after_transient_error(unit, format_error_chain(&error));
            } else if let Some(installed) = self.managed.get_mut(&unit) {
                installed.completed = None;
                self.needs_reload.insert(unit.clone());
                self.stale_statuses.insert(unit);
            }
        }
    }

    /// Returns the services that must wait until their socket unit has started.
    pub(super) fn services_awaiting_sockets(
        &self,
        desired: &BTreeMap<UnitName, UnitAssignment>,
    ) -> BTreeSet<UnitName> {
        let sockets = desired.iter().filter(|(unit, _)| unit.suffix() == "socket");
        // Until a socket's unit file is fetched, its `Service=` is unknown, so all services must wait.
        let is_unfetched = |(socket, assignment): (&UnitName, &UnitAssignment)| {
            matches!(assignment, UnitAssignment::Assigned { request, .. } if request.launched)
                && !self.managed.contains_key(socket)
                && !self.may_have_name_conflict(socket)
                && self.problems.error_message(socket).is_none()
        };
        if sockets.clone().any(is_unfetched) {
            return desired.keys().filter(|unit| unit.suffix() == "service").cloned().collect();
        }
        let services = sockets.filter_map(|(socket, assignment)| {
            let UnitAssignment::Assigned { hash, request, .. } = assignment else { return None };
            let installed = self.managed.get(socket)?;
            let completed = installed.completed.as_ref();
            // A running socket still has a start pending if its installed file is outdated.
            let keeps_running =
                installed.hash == *hash && self.statuses.get(socket).is_some_and(UnitStatus::is_running);
            let is_pending = request.launched
                && completed.is_none_or(|completed| completed.request != *request)
                && !self.retry_times.contains_key(socket)
                && !keeps_running;
            if is_pending { self.unit_activated_by(socket) } else { None }
        });
        services.collect()
    }
}
