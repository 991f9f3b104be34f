//! Holds each stop and restart back until the [`StopProtocol`](crate::stops::StopProtocol) lets it go ahead.

use std::collections::{BTreeMap, BTreeSet};

use muster_base::ids::UnitName;
use muster_base::util::collect::CollectMap;
use muster_model::options::update_policy::DEFAULT_DRAIN_TIME;
use muster_model::records::unit::{AssignmentRecord, UnitJobType};
use muster_model::stops::StopReason;

use super::UnitDriver;
use super::dependents::PreparedStep;
use crate::assignments::valid_records;
use crate::steps::{UnitAssignment, UnitStep};
use crate::stops::{StopVerdict, WantedStop};

impl UnitDriver {
    /// Returns the `steps` that may run now, and cancels the stops that they no longer have.
    pub(super) async fn hold_stops(
        &mut self,
        mut steps: Vec<PreparedStep>,
        desired: &BTreeMap<UnitName, UnitAssignment>,
    ) -> Vec<PreparedStep> {
        let has_stops = steps.iter().any(|step| step.stop.is_some());
        let records =
            self.context.assignments.read(|tree| has_stops.then(|| valid_records(tree).collect_map()));
        let records: BTreeMap<UnitName, AssignmentRecord> = records.flatten().unwrap_or_default();
        let (mut wanted, mut held) = (BTreeMap::new(), BTreeSet::new());
        for step in &steps {
            let Some(unit) = step.stopped_unit() else { continue };
            let Some(record) = records.get(unit) else {
                // The assignment has changed since the step was planned.
                held.insert(unit.clone());
                continue;
            };
            let Some(stop) = self.wanted_stop(step, record, &records, desired.get(unit)) else { continue };
            held.insert(unit.clone());
            if self.has_keys_for(&step.step).await {
                wanted.insert(unit.clone(), stop);
            }
        }
        let Self { context, units, drained_at, .. } = self;
        context.stops.update(|stops, now| {
            // No step is planned for a unit until its status is known.
            stops.cancel_stops(|unit| !wanted.contains_key(unit) && !units[unit].is_status_stale);
            for (unit, stop) in wanted {
                match stops.advance(&unit, stop, now) {
                    StopVerdict::Now => drop(held.remove(&unit)),
                    StopVerdict::At(time) => {
                        *drained_at =
                            context.stops.epoch.checked_add(time).into_iter().chain(*drained_at).min()
                    }
                    StopVerdict::Later => {}
                }
            }
        });
        steps.retain(|step| step.stopped_unit().is_none_or(|unit| !held.contains(unit)));
        steps
    }

    /// Returns `None` for a stop that must not wait: one without `ask`, or that of a unit which has lost its heartbeat.
    fn wanted_stop(
        &self,
        step: &PreparedStep,
        record: &AssignmentRecord,
        records: &BTreeMap<UnitName, AssignmentRecord>,
        assignment: Option<&UnitAssignment>,
    ) -> Option<WantedStop> {
        let (unit, stop) = (step.stopped_unit()?, step.stop.as_ref()?);
        let reason = self.stop_reason(unit, &step.step, assignment);
        let is_lost = self.context.health_reports.borrow().lost.contains_key(unit);
        if reason != StopReason::Handover && (!record.ask || is_lost) {
            return None;
        }
        let dependents = stop.dependents.iter().filter(|status| status.is_alive()).map(|status| &status.name);
        let tied = record.drains_with.iter().chain(self.pending_moves.with_followers(unit));
        let copies = tied.filter(|other| self.units[*other].is_alive()).chain(dependents).chain([unit]);
        let drain_time = |copy| records.get(copy).map_or(DEFAULT_DRAIN_TIME, AssignmentRecord::drain_time);
        let copies = copies.map(|copy| (copy.clone(), drain_time(copy))).collect_map();
        Some(WantedStop { reason, needs_permit: record.ask, copies })
    }

    fn stop_reason(
        &self,
        unit: &UnitName,
        step: &UnitStep,
        assignment: Option<&UnitAssignment>,
    ) -> StopReason {
        let request = match assignment {
            Some(UnitAssignment::Assigned { request, .. }) if request.launched => request,
            _ if self.pending_moves.is_complete(unit) => return StopReason::Handover,
            _ => return StopReason::Removal,
        };
        match self.units.completed_request(unit) {
            Some(done) if done.request < request.request && request.job_type == UnitJobType::Restart => {
                StopReason::RestartOrder
            }
            _ if matches!(step, UnitStep::Stop { .. }) => StopReason::NewFile,
            Some(done) if done.restart < request.restart => StopReason::RestartTurn,
            _ => StopReason::ChangedKeys,
        }
    }

    /// Reads the keys of a restart before it begins, so that one which they refuse takes nothing out of service discovery.
    async fn has_keys_for(&mut self, step: &UnitStep) -> bool {
        let UnitStep::Start { unit, request } = step else { return true };
        if self.context.stops.read(|stops| stops.stop_of(unit).is_some()) {
            return true;
        }
        let prepared = self.context.followed_keys.prepare_job(unit, *request, UnitJobType::Restart).await;
        prepared.map_err(|problem| self.units.retry_after_transient_error(unit.clone(), problem)).is_ok()
    }

    /// Forgets the stops whose outcome is known. The states must be published next, or a stopped copy would be listed.
    pub(super) fn end_stops(&self) {
        self.context.stops.update(|stops, _| {
            stops.end_stops(|unit, stop| {
                self.units[unit].job.is_none()
                    && stop.copies.keys().all(|copy| !self.units[copy].is_status_stale)
            })
        });
    }
}
