//! Dependencies between cluster units, which can arrive on a machine in any order.

use std::collections::BTreeMap;

use super::UnitDriver;
use crate::agent::steps::UnitAssignment;
use crate::ids::UnitName;
use crate::model::options::UnitOptions;
use crate::model::unitfile;
use crate::model::unitfile::specifiers::{HostSpecifiers, expand};
use crate::systemd::UnitStatus;

impl UnitDriver {
    /// Returns the units that failed to start because of a missing dependency that has since been installed.
    pub(super) fn units_with_resolved_dependency(&self) -> Vec<UnitName> {
        let units = self.managed.iter().filter_map(|(unit, installed)| {
            let completed = installed.completed.as_ref().filter(|completed| completed.refused)?;
            let missing = parse_missing_dependency(&completed.problem).filter(|missing| missing != unit)?;
            let has_arrived = self.is_installed(&missing) && self.statuses.get(&missing)?.load == "loaded";
            (has_arrived && !self.running_jobs.contains_key(unit)).then(|| unit.clone())
        });
        units.collect()
    }

    /// Returns whether the start of a service must be delayed until another unit has started. This applies if the
    /// service names that unit in both `MachineOf=` and `After=`. The agent enforces the order, because systemd applies
    /// `After=` only to jobs that are already queued.
    pub(super) fn must_wait_for_dependency(
        &self,
        unit: &UnitName,
        desired: &BTreeMap<UnitName, UnitAssignment>,
    ) -> bool {
        let Ok(text) = std::fs::read_to_string(self.context.files.unit_path(unit)) else { return false };
        let (Ok(options), Ok(entries)) = (UnitOptions::parse(unit, &text), unitfile::parse(&text)) else {
            return false;
        };
        let is_listed_in = |keys: &[&str], other: &UnitName| {
            let lists = entries.iter().filter(|it| &*it.section == "Unit" && keys.contains(&it.key.as_str()));
            let mut words = lists.flat_map(|entry| entry.value.split_whitespace());
            words.any(|word| {
                expand(word, unit, &HostSpecifiers::new()).is_ok_and(|name| name == other.as_str())
            })
        };
        let must_wait = |other: &UnitName| {
            let is_pulled_in =
                self.is_installed(other) && is_listed_in(&["Requires", "Wants", "BindsTo"], other);
            other != unit
                && is_listed_in(&["After"], other)
                && !is_pulled_in
                && self.is_start_pending(other, desired)
        };
        unit.suffix() == "service" && options.machine_of.iter().any(must_wait)
    }

    /// Returns whether a unit with `Preempt=yes` must wait for a unit that it may have preempted. The scheduler waits too,
    /// but cannot see a unit that has started and is not reported yet.
    pub(super) fn must_wait_for_victim(
        &self,
        unit: &UnitName,
        desired: &BTreeMap<UnitName, UnitAssignment>,
    ) -> bool {
        let resources = |unit: &UnitName| {
            Some(UnitOptions::parse(unit, &self.context.files.read_unit_source(unit).ok()?).ok()?.resources)
        };
        let Some(own) = resources(unit).filter(|it| it.preempt) else { return false };
        self.managed.keys().any(|other| {
            let observed = self.observe_unit(other);
            !matches!(desired.get(other), Some(UnitAssignment::Assigned { .. }))
                && (observed.has_job || observed.is_running != Some(false))
                && self.pending_moves.incomplete().all(|moving| moving != other)
                && resources(other).is_some_and(|it| it.priority < own.priority && !it.claim.is_zero())
        })
    }

    fn is_start_pending(&self, unit: &UnitName, desired: &BTreeMap<UnitName, UnitAssignment>) -> bool {
        let Some(UnitAssignment::Assigned { request, .. }) = desired.get(unit) else { return false };
        let completed = self.managed.get(unit).and_then(|installed| installed.completed.as_ref());
        request.launched
            && completed.is_none_or(|completed| completed.request != *request)
            && !self.retry_times.contains_key(unit)
            && !self.may_have_name_conflict(unit)
            && !self.statuses.get(unit).is_some_and(UnitStatus::is_running)
    }
}

/// Extracts the unit name from systemd's error message "Unit NAME not found." The missing unit may be an indirect
/// dependency.
fn parse_missing_dependency(problem: &str) -> Option<UnitName> {
    problem.rsplit_once(" not found")?.0.rsplit(' ').next()?.parse().ok()
}
