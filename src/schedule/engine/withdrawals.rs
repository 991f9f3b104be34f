//! Admits the steps that change no placement, those of global copies and reboots, and writes what waits at the gate.

use muster_cluster::{ClusterView, CopyKey};
use muster_model::REBOOT_DIR;
use std::collections::BTreeSet;

use muster_model::withdrawal::{PlannedStepKind, last_copy_wait_key, withdrawal_key};

use super::ActiveScheduler;
use crate::assignments::machine_withdrawals;
use crate::disruption::{BudgetError, ServiceGate, budget_slot_for_copy, check_slots_in, reserve_slots};

/// The outcome of asking the budgets for a step of one global copy.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Admission {
    Granted,
    /// A later change of the cluster may allow the step.
    Refused,
    /// The scheduler must ask again, even if nothing changes.
    Undecided,
}

impl ActiveScheduler<'_> {
    /// Reserves the budget slots of a step that restarts one global copy.
    pub(super) async fn admit_global_step(
        &self,
        cluster: &ClusterView,
        (unit, id): &CopyKey,
        kind: PlannedStepKind,
    ) -> Admission {
        let status = cluster.copy(unit, id);
        if !status.health.is_active() || status.is_withdrawn {
            return Admission::Granted;
        }
        let Some(budgets) = cluster.budgets.clone() else { return Admission::Refused };
        let slots = [budget_slot_for_copy(cluster, unit, id, &kind.to_string())];
        let reserved = match check_slots_in(cluster, budgets, &slots) {
            Ok(true) => reserve_slots(&self.scheduler.client, &slots).await,
            checked => checked.map(drop),
        };
        match reserved {
            Ok(()) => Admission::Granted,
            Err(BudgetError::Exhausted { .. }) => Admission::Refused,
            Err(_) => Admission::Undecided,
        }
    }

    /// Sets `Round::held_copies`. Returns whether all copies could be decided.
    pub(super) async fn hold_global_restarts(&mut self, cluster: &ClusterView) -> bool {
        let (mut held, mut is_decided) = (BTreeSet::new(), true);
        for restart in &self.round.global_restarts {
            let Some(copy) = restart.global_on.clone().map(|id| (restart.unit.clone(), id)) else { continue };
            let admission = self.admit_global_step(cluster, &copy, PlannedStepKind::Restart).await;
            is_decided &= admission != Admission::Undecided;
            held.extend((admission != Admission::Granted).then_some(copy));
        }
        self.round.held_copies = held;
        is_decided
    }

    /// Admits the reboots that ask for it, and records what each refused step waits for. Returns whether all writes succeeded.
    pub(super) async fn write_withdrawals_and_waits(
        &mut self,
        cluster: &ClusterView,
        gate: &mut ServiceGate,
    ) -> bool {
        gate.forget_services();
        let snapshot = &cluster.snapshot;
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
        gate.waits.extend(self.permits.waits.clone());
        for (unit, wait) in
            gate.waits.iter().filter(|(unit, wait)| cluster.last_copy_waits.get(*unit) != Some(wait))
        {
            tracing::info!(%unit, step = %wait.step, awaited = %wait.awaited, "a planned step waits for another copy of its service");
        }
        writes.extend(snapshot.last_copy_waits.writes_for(&gate.waits, last_copy_wait_key));
        self.write_all(writes).await
    }
}
