//! Decides which requests to stop serving copies get a permit. Does no I/O.
//!
//! This is the only place that lets an agent take a serving copy out of service discovery. Assignments say what is wanted,
//! and the planners behind them only set the pace.

use std::collections::BTreeMap;

use muster_base::ids::UnitName;
use muster_cluster::{ClusterView, CopyKey, Health};
use muster_model::groups::group_members;
use muster_model::records::budget::{BudgetSlot, DisruptionCause};
use muster_model::records::unit::{DesiredUnitState, UnitJobType};
use muster_model::stops::{StopPermit, StopReason, StopRequest};
use muster_model::withdrawal::PlannedStepKind;

use super::last_copy::{PlannedStep, ServiceGate, StoppingCopy};
use super::pace::{exceeds_max_unavailable, update_policy};
use super::services::{CopyRole, ServiceCopy, ServiceName};
use super::slots::{budget_slot_for_copy, check_slots_in};
use crate::placement::planner::claims::is_preempted_on;

/// The permits that count. Each does from its decision until its request is gone, whatever becomes of its write.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct PermitLedger {
    term: u64,
    permits: BTreeMap<CopyKey, StopPermit>,
}

/// A permit that may be given, once a linearizable read has found the heartbeats of its stand-ins and its slots are reserved.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PermitProposal {
    /// The unit and machine of the request.
    pub copy: CopyKey,
    pub permit: StopPermit,
    pub stand_ins: Vec<CopyKey>,
    pub slots: Vec<BudgetSlot>,
    pub is_order: bool,
}

/// The class of a stop, which decides what the stop waits for. `budgets.md` lists the same exceptions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StopClass {
    /// An operator's order itself stops the copy, and the command has checked the budgets. It waits for nothing.
    Order,
    /// An update whose `MaxUnavailable=` allows all copies waits only for budgets.
    AllAtOnce,
    /// `muster unit move` waits for a copy that is on its way, but not for a broken one.
    OrderedMove,
    Planned,
}

impl PermitLedger {
    /// `term` is that of the scheduler lease.
    pub fn new(term: u64) -> Self {
        Self { term, permits: BTreeMap::new() }
    }

    pub fn permits(&self) -> &BTreeMap<CopyKey, StopPermit> {
        &self.permits
    }

    /// Drops the permits whose request is gone, takes over those of earlier schedulers, and marks the copies in `cluster`.
    pub fn observe(&mut self, cluster: &mut ClusterView) {
        self.permits.retain(|copy, permit| {
            cluster.stop_requests.get(copy).is_some_and(|(index, _)| *index == permit.request)
        });
        for (copy, permit) in &cluster.stop_permits {
            self.permits.entry(copy.clone()).or_insert_with(|| permit.clone());
        }
        self.permits.iter().for_each(|((_, id), permit)| cluster.mark_permitted(id, permit));
    }

    /// Takes the open requests in the order of their indexes. Each refusal for lack of a stand-in goes into the `gate`.
    pub fn propose(&self, cluster: &ClusterView, gate: &mut ServiceGate) -> Vec<PermitProposal> {
        let mut open = Vec::from_iter(
            cluster.stop_requests.iter().filter(|(copy, _)| !self.permits.contains_key(*copy)),
        );
        open.sort_by_key(|(_, (index, _))| *index);
        open.into_iter()
            .filter_map(|(copy, (index, request))| self.propose_one(cluster, gate, copy, *index, request))
            .collect()
    }

    pub fn grant(&mut self, cluster: &mut ClusterView, proposal: PermitProposal) {
        cluster.mark_permitted(&proposal.copy.1, &proposal.permit);
        self.permits.insert(proposal.copy, proposal.permit);
    }

    fn propose_one(
        &self,
        cluster: &ClusterView,
        gate: &mut ServiceGate,
        copy: &CopyKey,
        index: u64,
        request: &StopRequest,
    ) -> Option<PermitProposal> {
        let (class, kind) =
            (classify(cluster, copy, request.reason), step_kind(cluster, copy, request.reason));
        let copies = request.copies.keys().map(|unit| (unit.clone(), copy.1.clone())).collect();
        let step = PlannedStep { kind, copies, is_ordered: class == StopClass::OrderedMove };
        let (mut stand_ins, mut waits, mut has_clients_elsewhere) = (Vec::new(), Vec::new(), false);
        for (key, service) in step.copies.iter().zip(request.copies.values()) {
            let service = &ServiceName::Heartbeat(service.clone());
            has_clients_elsewhere |= has_other_listed_copy(cluster, gate, &step, service);
            if matches!(class, StopClass::Planned | StopClass::OrderedMove) {
                let last = StoppingCopy { key, service, hands_over: request.reason == StopReason::Handover };
                match gate
                    .stand_in(cluster, &step, &last, |other| role_for_permit(cluster, gate, &last, other))
                {
                    Ok(stand_in) => stand_ins.extend(stand_in),
                    Err(wait) => waits.push(wait),
                }
            }
        }
        if let Some(wait) = waits.into_iter().min_by_key(|wait| !wait.is_broken) {
            gate.waits.insert(wait.unit.clone(), wait);
            return None;
        }
        if class == StopClass::Planned && exceeds_max_unavailable(cluster, gate, copy, request) {
            return None;
        }
        let needs_slots = class != StopClass::Order && !stays_available(cluster, copy, request.reason);
        let slots = if needs_slots { missing_slots(cluster, copy, kind)? } else { Vec::new() };
        gate.commit(step);
        // Without another copy, a drain only prolongs the outage. An update drains all the same, to let requests finish.
        let drains = has_clients_elsewhere
            || !stand_ins.is_empty()
            || class != StopClass::Order
                && matches!(
                    request.reason,
                    StopReason::Handover | StopReason::NewFile | StopReason::RestartTurn
                );
        let copies = request.copies.keys().cloned().collect();
        let permit = StopPermit { request: index, copies, term: self.term, drains };
        Some(PermitProposal {
            copy: copy.clone(),
            permit,
            stand_ins,
            slots,
            is_order: class == StopClass::Order,
        })
    }
}

/// A stand-in is in service discovery, and cannot leave it without a permit of its own.
fn role_for_permit(
    cluster: &ClusterView,
    gate: &ServiceGate,
    last: &StoppingCopy<'_>,
    other: &ServiceCopy,
) -> (CopyRole, &'static str) {
    let is_listed = other.key().is_some_and(|key| cluster.services.contains_key(&key));
    let (role, state) = match other.can_stand_in && !is_listed {
        true => (CopyRole::OnItsWay, "is not in service discovery"),
        false => gate.role_beside(other, other.can_stand_in, cluster.copy(&last.key.0, &last.key.1).port),
    };
    (if role == CopyRole::Stays || last.can_wait_for(other) { role } else { CopyRole::HandsOver }, state)
}

fn classify(cluster: &ClusterView, (unit, id): &CopyKey, reason: StopReason) -> StopClass {
    let Some(record) = cluster.units.get(unit) else {
        let is_surge = cluster.assignment(id, unit).is_some_and(|assigned| assigned.is_surge);
        let template = unit.template().and_then(|template| cluster.units.get(&template));
        let is_started = template.is_some_and(|record| record.desired == DesiredUnitState::Launched);
        return if is_surge && is_started { StopClass::Planned } else { StopClass::Order };
    };
    match reason {
        _ if record.desired != DesiredUnitState::Launched => StopClass::Order,
        StopReason::RestartOrder => StopClass::Order,
        StopReason::NewFile if record.update.is_none() && record.options.update.is_none() => StopClass::Order,
        StopReason::NewFile | StopReason::RestartTurn
            if update_policy(cluster, unit)
                .is_some_and(|(policy, copies)| policy.max_unavailable(copies) >= copies) =>
        {
            StopClass::AllAtOnce
        }
        StopReason::Removal | StopReason::Handover if is_moved_by_order(cluster, unit) => {
            StopClass::OrderedMove
        }
        _ => StopClass::Planned,
    }
}

fn step_kind(cluster: &ClusterView, (unit, id): &CopyKey, reason: StopReason) -> PlannedStepKind {
    match reason {
        StopReason::NewFile => PlannedStepKind::Update,
        StopReason::RestartOrder | StopReason::RestartTurn | StopReason::ChangedKeys => {
            PlannedStepKind::Restart
        }
        StopReason::Removal if is_preempted_on(cluster, unit, id) => PlannedStepKind::Preemption,
        StopReason::Removal if !cluster.units.contains_key(unit) => PlannedStepKind::Update,
        StopReason::Removal | StopReason::Handover => PlannedStepKind::Move,
    }
}

fn is_moved_by_order(cluster: &ClusterView, unit: &UnitName) -> bool {
    match cluster.transfer_of(unit) {
        Some(transfer) => !transfer.order.drain,
        None => cluster.placements.get(unit).is_some_and(|placement| placement.is_ordered),
    }
}

/// Returns whether a move of `unit` follows from `muster unit move` for it or for its group.
pub(crate) fn has_move_request(cluster: &ClusterView, unit: &UnitName) -> bool {
    !cluster.moves.is_empty()
        && (cluster.moves.contains_key(unit)
            || group_members(&cluster.units, unit)
                .into_iter()
                .any(|member| cluster.moves.contains_key(member)))
}

/// Returns whether clients can turn to a copy outside `step`, which no order is about to restart.
fn has_other_listed_copy(
    cluster: &ClusterView,
    gate: &ServiceGate,
    step: &PlannedStep,
    service: &ServiceName,
) -> bool {
    let is_ordered = |(unit, id): &CopyKey| {
        let lag = cluster.copy(unit, id).lag;
        cluster.units.get(unit).is_some_and(|record| {
            lag.request && record.job_type == UnitJobType::Restart || lag.file && record.update.is_none()
        })
    };
    let listed = gate.services(cluster).copies(service).iter().filter(|copy| copy.is_in_service);
    listed.filter_map(|copy| copy.key()).any(|key| !step.copies.contains(&key) && !is_ordered(&key))
}

/// Returns whether the unit runs on another machine, so that the stop of this copy costs its budgets nothing.
fn stays_available(cluster: &ClusterView, (unit, id): &CopyKey, reason: StopReason) -> bool {
    let is_up = |placed| matches!(cluster.copy(unit, placed).health, Health::Serving { .. });
    reason == StopReason::Handover || cluster.placed_elsewhere(unit, id).is_some_and(is_up)
}

/// Returns the slots that the stop of `copy` needs and does not have, or `None` if the budgets have no room for them.
fn missing_slots(
    cluster: &ClusterView,
    (unit, id): &CopyKey,
    kind: PlannedStepKind,
) -> Option<Vec<BudgetSlot>> {
    let mut slot = budget_slot_for_copy(cluster, unit, id, &kind.to_string());
    // A preempted unit may never run again, so its slot expires.
    if kind == PlannedStepKind::Preemption {
        slot.cause = DisruptionCause::Stop;
    }
    let slots = vec![slot];
    let is_missing = check_slots_in(cluster, cluster.budgets.clone()?, &slots).ok()?;
    Some(if is_missing { slots } else { Vec::new() })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::tests::{assignment, cluster, record};

    const OTHER_STATE: &str = "machines/m2/units/web@2.service";
    const OTHER_HEARTBEAT: &str = "machines/m2/beats/web@2.service";

    fn request(number: u32, reason: &str) -> (String, Value) {
        let unit = format!("web@{number}.service");
        (format!("machines/m{number}/stops/{unit}"), json!({"reason": reason, "copies": {&unit: "web"}}))
    }

    fn proposals(requests: &[(String, Value)], keys: &[(&str, Value)]) -> Vec<PermitProposal> {
        let requests = requests.iter().map(|(key, value)| (key.as_str(), value.clone()));
        let (mut cluster, mut ledger) =
            (cluster(&Vec::from_iter(requests.chain(keys.iter().cloned()))), PermitLedger::new(1));
        ledger.observe(&mut cluster);
        ledger.propose(&cluster, &mut ServiceGate::default())
    }

    /// Returns whether `web@1` may stop while `web@2` serves, starts and has failed, and if so whether it drains.
    fn outcomes(reason: &str, keys: &[(&str, Value)]) -> [Option<bool>; 3] {
        let failed = json!({"load": "loaded", "active": "failed", "sub": "", "hash": "h", "generation": 7, "request": 1});
        let others = [
            vec![],
            vec![(OTHER_STATE, Value::Null), (OTHER_HEARTBEAT, Value::Null)],
            vec![(OTHER_STATE, failed), (OTHER_HEARTBEAT, Value::Null)],
        ];
        others.map(|other| {
            Some(proposals(&[request(1, reason)], &[keys, &other].concat()).first()?.permit.drains)
        })
    }

    #[test]
    fn only_the_exceptions_of_the_table_stop_the_last_serving_copy() {
        let (waits, order) = ([Some(true), None, None], [Some(true), Some(false), Some(false)]);
        for reason in
            ["handover", "new-file", "restart-turn", "changed-keys", "removal", "of-a-later-release"]
        {
            assert_eq!(outcomes(reason, &[]), waits, "{reason}");
        }
        assert_eq!(outcomes("restart-order", &[]), order);
        assert_eq!(outcomes("removal", &[("units/web@1.service", Value::Null)]), order);
        let mut plain = record("new");
        plain["options"]["update"] = Value::Null;
        assert_eq!(outcomes("new-file", &[("units/web@1.service", plain)]), order);
        let moved = json!({"machine": "m1", "generation": 7, "reason": "", "since": "", "ordered": true});
        assert_eq!(
            outcomes("removal", &[("schedule/web@1.service", moved)]),
            [Some(true), None, Some(false)]
        );
        let lifted = ("budgets/all", json!({"units": ["web@1.service"], "max_unavailable": "100%"}));
        assert_eq!(outcomes("changed-keys", &[lifted]), order);
    }

    #[test]
    fn the_removal_of_a_surge_replica_is_no_order() {
        let mut surge = assignment();
        surge["surge"] = json!(true);
        let keys = [
            ("units/web@1.service", Value::Null),
            ("units/web@.service", record("h")),
            ("assignments/m1/web@1.service", surge),
        ];
        assert_eq!(outcomes("removal", &keys), [Some(true), None, None]);
    }

    #[test]
    fn a_copy_that_waits_stands_in_and_one_with_a_permit_does_not() {
        let both = [request(1, "new-file"), request(2, "new-file")];
        let stand_ins = Vec::from_iter(proposals(&both, &[]).into_iter().map(|proposal| proposal.stand_ins));
        assert_eq!(stand_ins, [[("web@2.service".parse().unwrap(), "m2".parse().unwrap())]]);
        let permit = json!({"request": 1, "copies": ["web@2.service"], "term": 0, "drains": true});
        assert_eq!(proposals(&both, &[("assignments/m2/permits/web@2.service", permit)]), []);
    }

    #[test]
    fn a_copy_that_refuses_clients_stands_in_for_no_kind_of_step() {
        let closed =
            json!({"since": "2030-01-01T00:00:00Z", "ttl": 10, "source": "agent", "port_closed": true});
        for reason in ["handover", "new-file", "restart-turn", "changed-keys", "removal"] {
            assert_eq!(
                proposals(&[request(1, reason)], &[(OTHER_HEARTBEAT, closed.clone())]),
                [],
                "{reason}"
            );
        }
    }

    #[test]
    fn a_permit_takes_the_budget_slot_that_its_copy_lacks() {
        let slots = |limit: u32| {
            let budget = ("budgets/web", json!({"units": ["web@*.service"], "max_unavailable": limit}));
            proposals(&[request(1, "changed-keys")], &[budget]).first().map(|proposal| proposal.slots.len())
        };
        assert_eq!([0, 1].map(slots), [None, Some(1)]);
    }

    #[test]
    fn a_copy_that_was_replaced_on_another_machine_needs_no_slot() {
        let state = json!({"load": "loaded", "active": "active", "sub": "", "hash": "h", "generation": 7, "request": 1});
        let keys = [
            ("budgets/web", json!({"units": ["web@*.service"], "max_unavailable": 0})),
            ("schedule/web@1.service", json!({"machine": "m2", "generation": 7, "reason": "", "since": ""})),
            ("assignments/m2/web@1.service", assignment()),
            ("machines/m2/units/web@1.service", state),
            (
                "machines/m2/beats/web@1.service",
                json!({"since": "2030-01-01T00:00:00Z", "ttl": 10, "source": "agent"}),
            ),
        ];
        assert_eq!(proposals(&[request(1, "removal")], &keys[..1]), []);
        assert_eq!(proposals(&[request(1, "removal")], &keys)[0].slots, []);
    }
}
