//! Admits the planned stops that change no placement, and writes what waits at the gate: the steps of global copies, the
//! stops of preempted copies, and reboots.

use std::cell::LazyCell;
use std::collections::BTreeSet;

use muster_model::REBOOT_DIR;
use muster_model::records::unit::DesiredUnitState;
use muster_model::withdrawal::{PlannedStepKind, last_copy_wait_key, withdrawal_key};

use super::ActiveScheduler;
use crate::assignments::machine_withdrawals;
use crate::budget::{
    BudgetError, PlannedStep, ServiceGate, budget_slot_for_copy, check_slots_in, reserve_slots,
};
use crate::cluster::{ClusterState, CopyKey};
use crate::planner::constraints::global_unit_copies;

/// The outcome of asking the gate and the budgets for a step of one global copy.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Admission {
    Granted,
    /// A later change of the cluster may allow the step.
    Refused,
    /// The scheduler must ask again, even if nothing changes.
    Undecided,
}

/// Returns the copies of started global services whose machines no longer meet the unit's options.
fn ineligible_global_copies(cluster: &ClusterState) -> Vec<CopyKey> {
    let eligible = LazyCell::new(|| BTreeSet::from_iter(global_unit_copies(cluster)));
    let services = cluster.units_to_schedule().filter(|(_, record)| {
        record.options.global && record.options.has_heartbeat && record.desired == DesiredUnitState::Launched
    });
    let copies =
        services.flat_map(|(unit, _)| cluster.global_assignments(unit).map(move |(id, _)| (id, unit)));
    let ineligible = copies.filter(|copy| cluster.machines.contains_key(copy.0) && !eligible.contains(copy));
    ineligible.map(|(id, unit)| (unit.clone(), id.clone())).collect()
}

impl ActiveScheduler<'_> {
    /// Passes a step that stops one global `copy` through the gate, if it has to, and reserves its budget slots.
    pub(super) async fn admit_global_step(
        &self,
        cluster: &ClusterState,
        gate: &mut ServiceGate,
        (unit, id): &CopyKey,
        step: Option<PlannedStep>,
    ) -> Admission {
        let status = cluster.copy(unit, id);
        if !status.health.is_active() || status.is_withdrawn {
            return Admission::Granted;
        }
        let Some(budgets) = cluster.budgets.clone() else { return Admission::Refused };
        if step.as_ref().is_some_and(|step| !gate.allows(cluster, step)) {
            return Admission::Refused;
        }
        let reason = step.as_ref().map_or(PlannedStepKind::Update, |step| step.kind).to_string();
        let slots = [budget_slot_for_copy(unit, id, &reason)];
        let reserved = match check_slots_in(cluster, budgets, &slots) {
            Ok(true) => reserve_slots(&self.scheduler.client, &slots).await,
            checked => checked.map(drop),
        };
        match reserved {
            Ok(()) => step.into_iter().for_each(|step| gate.commit(step)),
            Err(BudgetError::Exhausted { .. }) => return Admission::Refused,
            Err(_) => return Admission::Undecided,
        }
        Admission::Granted
    }

    /// Sets [`ClusterState::held_copies`]. Returns whether all copies could be decided.
    pub(super) async fn hold_copies(&self, cluster: &mut ClusterState, gate: &mut ServiceGate) -> bool {
        let (mut held, mut is_decided) = (BTreeSet::new(), true);
        gate.forget_services();
        let preempted = cluster.placements.iter().filter_map(|(unit, placement)| {
            Some((PlannedStepKind::Preemption, (unit.clone(), placement.preempted.as_ref()?.machine.clone())))
        });
        let ineligible =
            ineligible_global_copies(cluster).into_iter().map(|copy| (PlannedStepKind::Move, copy));
        for (kind, copy) in preempted.chain(ineligible) {
            let step = PlannedStep::of_copy(cluster, kind, copy.clone());
            match gate.allows(cluster, &step) {
                true => gate.commit(step),
                false => drop(held.insert(copy)),
            }
        }
        for restart in &cluster.global_restarts {
            let Some(copy) = restart.global_on.clone().map(|id| (restart.unit.clone(), id)) else { continue };
            let step = PlannedStep::of_copy(cluster, PlannedStepKind::Restart, copy.clone());
            let admission = self.admit_global_step(cluster, gate, &copy, Some(step)).await;
            is_decided &= admission != Admission::Undecided;
            held.extend((admission != Admission::Granted).then_some(copy));
        }
        cluster.held_copies = held;
        is_decided
    }

    /// Admits the reboots that ask for it, and records what each refused step waits for. Returns whether all writes succeeded.
    pub(super) async fn write_withdrawals_and_waits(
        &mut self,
        cluster: &ClusterState,
        gate: &mut ServiceGate,
    ) -> bool {
        let snapshot = &self.cache.snapshot;
        let has_ended =
            |id: &&_| snapshot.has_loaded(REBOOT_DIR) && !cluster.leaving_discovery.contains_key(*id);
        let mut writes = Vec::from_iter(
            snapshot.withdrawals.names().filter(has_ended).map(|id| (withdrawal_key(id), None)),
        );
        for (id, withdrawal) in machine_withdrawals(cluster, gate) {
            if cluster.withdrawals.get(id) != Some(&withdrawal) {
                writes.push((withdrawal_key(id), serde_json::to_string(&withdrawal).ok()));
            }
        }
        let ended = snapshot.last_copy_waits.names().filter(|unit| !gate.waits.contains_key(*unit));
        writes.extend(ended.map(|unit| (last_copy_wait_key(unit), None)));
        for (unit, wait) in
            gate.waits.iter().filter(|(unit, wait)| cluster.last_copy_waits.get(*unit) != Some(wait))
        {
            tracing::info!(%unit, step = %wait.step, awaited = %wait.awaited, "a planned step waits for another copy of its service");
            writes.push((last_copy_wait_key(unit), serde_json::to_string(wait).ok()));
        }
        self.write_all(writes).await
    }
}
