//! Asks, withdraws and drains on behalf of the agents of release 0.3 and earlier, which stop a unit at once.
//!
//! The scheduler holds back each change of an assignment that would stop a listed copy, and files the request itself. With the
//! permit it sets `withdrawn`, and it writes the change after the drain time. A new scheduler begins each stop anew.

use std::collections::BTreeMap;
use std::time::Duration;

use muster_cluster::{Health, StartStage};
use muster_model::records::unit::{AssignmentRecord, DesiredUnitState};
use muster_model::stops::{StopPermit, StopRequest};
use muster_model::withdrawal::{DrainTimer, PlannedStepKind};

use super::AssignmentChange;
use crate::budget::PlannedStep;
use crate::cluster::{ClusterState, CopyKey};

/// Time between two checks of a stop that waits for its permit or its agent.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Indexes of the scheduler's own requests begin here, so that those in the store come first.
const FIRST_INDEX: u64 = 1 << 62;

#[derive(Debug, Default)]
pub(crate) struct OldAgentStops {
    stops: BTreeMap<CopyKey, HeldStop>,
    request_count: u64,
}

#[derive(Debug)]
struct HeldStop {
    index: u64,
    request: StopRequest,
    timer: DrainTimer,
    /// The change has been let through.
    is_released: bool,
}

impl OldAgentStops {
    pub(crate) fn is_empty(&self) -> bool {
        self.stops.is_empty()
    }

    pub(crate) fn add_requests(&self, cluster: &mut ClusterState) {
        for (copy, stop) in &self.stops {
            cluster.add_stop_request(copy.clone(), stop.index, stop.request.clone());
        }
    }

    /// Rewrites the `changes` of all assignments. Returns the time after which to plan again, if any stop is under way.
    pub(crate) fn hold_changes(
        &mut self,
        cluster: &ClusterState,
        permits: &BTreeMap<CopyKey, StopPermit>,
        changes: &mut Vec<AssignmentChange>,
        now: Duration,
    ) -> Option<Duration> {
        let has_new_request = self.follow_changes(cluster, permits, changes);
        let mut next =
            (!self.is_empty()).then_some(if has_new_request { Duration::ZERO } else { POLL_INTERVAL });
        for (copy, stop) in &mut self.stops {
            let permit = permits.get(copy).filter(|permit| permit.request == stop.index);
            let copies =
                Vec::from_iter(stop.request.copies.keys().map(|unit| (unit.clone(), copy.1.clone())));
            if let Some(permit) = permit {
                // A restart follows the options of the new file.
                let drain_time = copies
                    .iter()
                    .filter_map(|copy| Some(planned_record(cluster, changes, copy)?.drain_time()))
                    .max();
                let drained =
                    stop.timer.observe(copies.iter().any(|copy| cluster.services.contains_key(copy)), now);
                let left = drained.map(|time| drain_time.unwrap_or_default().saturating_sub(time));
                stop.is_released |= !permit.drains || left == Some(Duration::ZERO);
                next = next.min(left.filter(|_| !stop.is_released).or(next));
            }
            changes.retain(|change| stop.is_released || change.key() != *copy);
        }
        for (copy, stop) in &self.stops {
            if permits.get(copy).is_some_and(|permit| permit.request == stop.index && permit.drains) {
                stop.request
                    .copies
                    .keys()
                    .for_each(|unit| withdraw(cluster, changes, &(unit.clone(), copy.1.clone())));
            }
        }
        next
    }

    /// Files a request for each change that needs one, and forgets the stops that are over. Returns whether one is new.
    fn follow_changes(
        &mut self,
        cluster: &ClusterState,
        permits: &BTreeMap<CopyKey, StopPermit>,
        changes: &[AssignmentChange],
    ) -> bool {
        let (mut earlier, count) = (std::mem::take(&mut self.stops), self.request_count);
        for change in changes {
            let Some(request) = request_for(cluster, change) else { continue };
            let is_permitted = |stop: &HeldStop| {
                permits.get(&change.key()).is_some_and(|permit| permit.request == stop.index)
            };
            let stop = match earlier.remove(&change.key()) {
                Some(stop) if is_permitted(&stop) || stop.request == request => stop,
                _ if request.copies.is_empty() => continue,
                _ => {
                    self.request_count += 1;
                    HeldStop {
                        index: FIRST_INDEX + self.request_count,
                        request,
                        timer: DrainTimer::default(),
                        is_released: false,
                    }
                }
            };
            self.stops.insert(change.key(), stop);
        }
        // The old process must not return to service discovery just before its stop.
        self.stops.extend(
            earlier.into_iter().filter(|(copy, stop)| stop.is_released && awaits_its_agent(cluster, copy)),
        );
        self.request_count != count
    }
}

/// Returns whether `change` is one that [`OldAgentStops::hold_changes`] must see.
pub(super) fn must_be_held(cluster: &ClusterState, change: &AssignmentChange) -> bool {
    request_for(cluster, change).is_some_and(|request| !request.copies.is_empty())
}

/// Returns the request that the agent would make if it could.
fn request_for(cluster: &ClusterState, change: &AssignmentChange) -> Option<StopRequest> {
    let AssignmentChange { machine: id, unit, record, .. } = change;
    let after =
        record.as_ref().filter(|_| cluster.machines.get(id).is_some_and(|machine| !machine.can_ask))?;
    let reason = after
        .stop_reason(cluster.assignment(id, unit)?)
        .filter(|_| !super::must_stop_at_once(cluster, id, unit, after))?;
    let stopping = PlannedStep::of_copy(cluster, PlannedStepKind::Stop, change.key()).copies;
    let tied = after.drains_with.iter().map(|other| (other.clone(), id.clone()));
    let copies = stopping
        .into_iter()
        .chain(tied)
        .filter_map(|copy| Some((copy.0.clone(), service_of(cluster, &copy)?)));
    Some(StopRequest { reason, copies: copies.collect() })
}

/// Returns the service of a copy that is listed, has just been, or is about to be.
fn service_of(cluster: &ClusterState, copy: &CopyKey) -> Option<String> {
    let ((unit, id), status) = (copy, cluster.copy(&copy.0, &copy.1));
    let is_unlisted = status.is_withdrawn && status.health.is_active()
        || status.health == Health::Starting(StartStage::Unchecked);
    let requested = || cluster.stop_requests.get(copy)?.1.copies.get(unit);
    let withheld = || cluster.withdrawals.get(id)?.units.get(unit);
    let configured = cluster.units.get(unit).and_then(|record| record.options.heartbeat_service.as_deref());
    let known = cluster.services.get(copy).or_else(requested).or_else(withheld).cloned();
    known.or_else(|| is_unlisted.then(|| configured.unwrap_or(unit.prefix()).into()))
}

/// Returns the assignment of `copy` once `changes` are written.
fn planned_record<'a>(
    cluster: &'a ClusterState,
    changes: &'a [AssignmentChange],
    copy: &CopyKey,
) -> Option<&'a AssignmentRecord> {
    match changes.iter().find(|change| change.key() == *copy) {
        Some(change) => change.record.as_ref(),
        None => cluster.assignment(&copy.1, &copy.0),
    }
}

/// Makes the assignment of `copy` name the file that it runs, which keeps it out of service discovery.
fn withdraw(cluster: &ClusterState, changes: &mut Vec<AssignmentChange>, copy: &CopyKey) {
    let Some((stored, planned)) =
        cluster.assignment(&copy.1, &copy.0).zip(planned_record(cluster, changes, copy))
    else {
        return;
    };
    let withdrawn = Some(cluster.outdated_files.get(copy).unwrap_or(&stored.hash).clone());
    let record = Some(AssignmentRecord { withdrawn, ..planned.clone() });
    let earlier = changes.extract_if(.., |change| change.key() == *copy).last();
    if record.as_ref() != Some(stored) {
        let stop_evidence = earlier.map(|change| change.stop_evidence).unwrap_or_default();
        changes.push(AssignmentChange {
            machine: copy.1.clone(),
            unit: copy.0.clone(),
            record,
            stop_evidence,
        });
    }
}

/// Returns whether an active copy has an assignment that its machine has yet to carry out.
fn awaits_its_agent(cluster: &ClusterState, copy: &CopyKey) -> bool {
    let ((unit, id), status) = (copy, cluster.copy(&copy.0, &copy.1));
    let is_new = |assigned: &AssignmentRecord| {
        assigned.desired == DesiredUnitState::Inactive
            || cluster.outdated_files.contains_key(copy)
            || status.lag.placement
                && cluster.placements.get(unit).is_none_or(|placed| placed.generation == assigned.generation)
            || status.lag.request
                && cluster.units.get(unit).is_some_and(|record| record.generation == assigned.unit_generation)
    };
    status.health.is_active() && !status.has_error && cluster.assignment(id, unit).is_some_and(is_new)
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;
    use crate::assignments::plan_assignments;
    use crate::budget::{PermitLedger, ServiceGate};
    use crate::tests::{assignment, cluster, record};

    const OWN_ASSIGNMENT: &str = "assignments/m2/web@2.service";
    const OWN_HEARTBEAT: &str = "machines/m2/beats/web@2.service";

    struct Scheduler(OldAgentStops, PermitLedger);

    impl Scheduler {
        fn new() -> Self {
            Self(OldAgentStops::default(), PermitLedger::new(1))
        }

        /// Returns the desired state of each changed assignment, and whether it withdraws its copy.
        fn round(&mut self, keys: &[(&str, Value)], second: u64) -> Vec<(DesiredUnitState, bool)> {
            let (Self(stops, ledger), mut cluster) = (self, cluster(keys));
            stops.add_requests(&mut cluster);
            ledger.observe(&mut cluster);
            for proposal in ledger.propose(&cluster, &mut ServiceGate::default()) {
                ledger.grant(&mut cluster, proposal);
            }
            let mut changes = plan_assignments(&cluster).to_write;
            stops.hold_changes(&cluster, ledger.permits(), &mut changes, Duration::from_secs(second));
            let records = changes.into_iter().filter_map(|change| change.record);
            records.map(|record| (record.desired, record.withdrawn.is_some())).collect()
        }
    }

    #[test]
    fn a_destroyed_unit_is_withdrawn_and_stops_after_its_own_drain_time() {
        let (destroyed, mut scheduler) = ([("units/web@2.service", Value::Null)], Scheduler::new());
        assert_eq!(scheduler.round(&destroyed, 0), []);
        assert_eq!(scheduler.round(&destroyed, 0), [(DesiredUnitState::Launched, true)]);
        let drains =
            [destroyed[0].clone(), (OWN_ASSIGNMENT, assignment(Some("h"))), (OWN_HEARTBEAT, Value::Null)];
        assert_eq!(scheduler.round(&drains, 1), []);
        assert_eq!(scheduler.round(&drains, 20), []);
        assert_eq!(scheduler.round(&drains, 21), [(DesiredUnitState::Inactive, true)]);
    }

    #[test]
    fn an_order_does_not_drain_if_no_other_copy_would_serve() {
        let (together, mut scheduler) =
            ([("units/web@1.service", Value::Null), ("units/web@2.service", Value::Null)], Scheduler::new());
        assert_eq!(scheduler.round(&together, 0), []);
        assert_eq!(scheduler.round(&together, 0), [(DesiredUnitState::Inactive, false); 2]);
    }

    #[test]
    fn two_changes_of_one_service_take_turns() {
        let (both, mut scheduler) = (
            [("units/web@1.service", record("new")), ("units/web@2.service", record("new"))],
            Scheduler::new(),
        );
        assert_eq!(scheduler.round(&both, 0), []);
        assert_eq!(scheduler.round(&both, 0), [(DesiredUnitState::Launched, true)]);
    }

    #[test]
    fn a_copy_returns_to_discovery_if_its_stop_is_called_off() {
        let withdrawn = [(OWN_ASSIGNMENT, assignment(Some("h"))), (OWN_HEARTBEAT, Value::Null)];
        assert_eq!(Scheduler::new().round(&withdrawn, 0), [(DesiredUnitState::Launched, false)]);
    }
}
