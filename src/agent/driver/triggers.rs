//! Orders the start of timers, path units and sockets against the units that they trigger.
//!
//! systemd refuses a trigger whose target is not loaded, and a socket whose service already runs. A trigger and its
//! target can arrive on a machine in either order.

use std::collections::{BTreeMap, BTreeSet};

use super::UnitDriver;
use super::install::host_values;
use crate::agent::steps::{UnitAssignment, UnitRequest};
use crate::chain::format_error_chain;
use crate::ids::UnitName;
use crate::model::trigger;
use crate::systemd::UnitStatus;

impl UnitDriver {
    pub(super) fn is_installed(&self, unit: &UnitName) -> bool {
        self.managed.get(unit).is_some_and(|disk| disk.generation.is_some())
    }

    fn target_of(&self, unit: &UnitName) -> Option<UnitName> {
        let text = std::fs::read_to_string(self.context.files.unit_path(unit)).ok()?;
        trigger::target(unit, &text, &host_values(&text))
    }

    /// Starts a trigger, unless the text of its target is still being fetched.
    pub(super) async fn start_trigger(&mut self, unit: UnitName, ticket: UnitRequest) {
        let mut missing = None;
        if let Some(target) = self.target_of(&unit) {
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
                Err(error) => return self.defer(unit, format_error_chain(&error)),
            }
        }
        // The start is tried even so, because a drop-in on the host may name another target.
        self.spawn_job(unit.clone(), Some(ticket), true);
        if let Some(work) = self.running_jobs.get_mut(&unit) {
            work.missing_target = missing;
        }
    }

    /// Schedules another start of the triggers that failed, if their target has arrived or is among `written`.
    pub(super) fn retry_triggers(&mut self, written: &BTreeSet<UnitName>) {
        let should_retry = |unit: &&UnitName| {
            let done = self.managed.get(*unit).and_then(|disk| disk.completed.as_ref());
            let Some(done) = done.filter(|done| done.failed && done.ticket.launched) else { return false };
            match trigger::missing_target(&done.problem) {
                Some(target) => self.is_installed(&target),
                None => !written.is_empty() && self.target_of(unit).is_some_and(|it| written.contains(&it)),
            }
        };
        let triggers = self.managed.keys().filter(|unit| trigger::is_trigger(unit));
        let triggers: Vec<UnitName> = triggers.filter(should_retry).cloned().collect();
        self.retry_starts(triggers);
    }

    /// Clears the completed requests of `units`, so that they start again after a daemon-reload.
    pub(super) fn retry_starts(&mut self, units: Vec<UnitName>) {
        for unit in units {
            if let Err(error) = self.context.files.remove_completed(&unit) {
                self.defer(unit, format_error_chain(&error));
            } else if let Some(disk) = self.managed.get_mut(&unit) {
                disk.completed = None;
                self.needs_reload.insert(unit.clone());
                self.stale_statuses.insert(unit);
            }
        }
    }

    /// Returns the services that must not start yet, because their socket is about to.
    pub(super) fn services_awaiting_sockets(
        &self,
        desired: &BTreeMap<UnitName, UnitAssignment>,
    ) -> BTreeSet<UnitName> {
        let sockets = desired.iter().filter(|(unit, _)| unit.suffix() == "socket");
        // Until the text of a socket is fetched, any service may be its Service=.
        let is_unfetched = |(socket, assignment): (&UnitName, &UnitAssignment)| {
            matches!(assignment, UnitAssignment::Assigned { ticket, .. } if ticket.launched)
                && !self.managed.contains_key(socket)
                && !self.is_name_blocked(socket)
                && self.problems.text(socket).is_none()
        };
        if sockets.clone().any(is_unfetched) {
            return desired.keys().filter(|unit| unit.suffix() == "service").cloned().collect();
        }
        let services = sockets.filter_map(|(socket, assignment)| {
            let UnitAssignment::Assigned { ticket, .. } = assignment else { return None };
            let done = self.managed.get(socket)?.completed.as_ref();
            let is_pending = ticket.launched
                && done.is_none_or(|done| done.ticket != *ticket)
                && !self.deferred.contains_key(socket)
                && !self.statuses.get(socket).is_some_and(UnitStatus::is_running);
            if is_pending { self.target_of(socket) } else { None }
        });
        services.collect()
    }
}
