//! Enforces `MaxUnavailable=`: how many copies of one unit an update or a restart takes down at a time.

use std::collections::BTreeSet;

use muster_base::ids::UnitName;
use muster_cluster::{ClusterView, CopyKey};
use muster_model::options::update_policy::UpdatePolicy;
use muster_model::records::update::{UpdatePhase, is_updated_replica};
use muster_model::replicas;
use muster_model::stops::{StopReason, StopRequest};

use super::last_copy::ServiceGate;
use super::members::Availability;
use super::services::{CopyKind, CopyRole, ServiceName};

/// The room for further steps among the copies of one unit or template.
pub(crate) struct Pace {
    pub free_turns: usize,
    pub available: usize,
    pub min_available: usize,
}

impl Pace {
    /// Begins the step of a copy, if there is room for it. One that is down needs only a turn.
    pub(crate) fn take_turn(&mut self, copy: Availability) -> bool {
        let left = self.available - usize::from(copy == Availability::Available);
        let has_room = self.free_turns > 0 && (copy == Availability::Down || left >= self.min_available);
        if has_room {
            (self.free_turns, self.available) = (self.free_turns - 1, left);
        }
        has_room
    }
}

/// Returns how many of `count` copies an update changes at a time.
pub(crate) fn update_turns(policy: &UpdatePolicy, count: u32, surge: u32) -> usize {
    policy.max_unavailable(count).saturating_add(surge).max(1) as usize
}

/// Returns the policy and the number of copies, if `unit` is one of several that are updated or restarted in steps.
pub(super) fn update_policy<'a>(
    cluster: &'a ClusterView,
    unit: &UnitName,
) -> Option<(&'a UpdatePolicy, u32)> {
    let record = cluster.units.get(unit)?;
    let owner = unit.template().filter(|_| is_updated_replica(unit, record)).unwrap_or_else(|| unit.clone());
    let latest = cluster.units.get(&owner).unwrap_or(record).latest();
    let copies = match record.options.global {
        true => cluster.global_assignments(unit).count().try_into().unwrap_or(u32::MAX),
        false => replicas::count(&owner, latest).unwrap_or(1),
    };
    Some((&latest.update.as_ref().filter(|_| copies > 1)?.policy, copies))
}

/// Returns whether the siblings that are on their way use all turns of the update that `request` is a step of. The update has
/// counted them when it planned the step, but an old copy may meet its new file much later.
pub(super) fn exceeds_max_unavailable(
    cluster: &ClusterView,
    gate: &ServiceGate,
    (unit, id): &CopyKey,
    request: &StopRequest,
) -> bool {
    let is_step = matches!(request.reason, StopReason::NewFile | StopReason::RestartTurn);
    let service = request.copies.get(unit).filter(|_| is_step);
    let Some((service, (policy, count))) = service.zip(update_policy(cluster, unit)) else { return false };
    // A rollout gives a broken replica its turn, or fails for it. A return leaves one that has the stable file as it is.
    let progress = unit.template().and_then(|template| cluster.updates.get(&template));
    let is_rollout = progress.is_some_and(|progress| progress.phase == UpdatePhase::Running);
    let hash_of = |unit: &UnitName| cluster.units.get(unit).map(|record| &record.hash);
    let (mut awaited, mut serving) = (BTreeSet::new(), BTreeSet::new());
    for copy in gate.services(cluster).copies(&ServiceName::Heartbeat(service.clone())) {
        let is_sibling = match copy.kind {
            CopyKind::Placed => copy.unit != *unit && copy.unit.prefix() == unit.prefix(),
            CopyKind::Global => copy.unit == *unit && copy.machine.as_ref() != Some(id),
            CopyKind::Observed => false,
        };
        let member = (&copy.unit, copy.machine.as_ref().filter(|_| copy.kind == CopyKind::Global));
        let gets_repaired = copy.kind == CopyKind::Placed
            && copy.machine.as_ref().is_some_and(|id| cluster.machines.contains_key(id))
            && (is_rollout || hash_of(&copy.unit) != hash_of(unit));
        let is_awaited = copy.role == CopyRole::OnItsWay || copy.role == CopyRole::Broken && gets_repaired;
        match copy.key().is_some_and(|key| gate.leaving.contains(&key)) {
            _ if !is_sibling => {}
            false if copy.can_stand_in => drop(serving.insert(member)),
            is_leaving => awaited.extend((is_leaving || is_awaited).then_some(member)),
        }
    }
    awaited.difference(&serving).count() >= update_turns(policy, count, policy.max_surge(count))
}

#[cfg(test)]
mod tests {
    use super::Availability::{Available, Down, Unconfirmed};
    use super::*;

    #[test]
    fn a_step_needs_a_turn_and_must_leave_enough_copies_unless_its_own_is_down() {
        let mut pace = Pace { free_turns: 3, available: 3, min_available: 2 };
        let copies = [Available, Available, Unconfirmed, Down, Down];
        assert_eq!(copies.map(|copy| pace.take_turn(copy)), [true, false, true, true, false]);
        let mut pace = Pace { free_turns: 3, available: 1, min_available: 2 };
        assert_eq!([Unconfirmed, Down].map(|copy| pace.take_turn(copy)), [false, true]);
    }
}
