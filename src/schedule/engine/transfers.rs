//! Writes the progress of the moves that take a group's data along, and the notices that wake their machines.

use muster_cluster::ClusterView;
use muster_model::REBALANCE_DIR;
use muster_model::homes::transfer::{
    TransferOrder, TransferPhase, TransferProgress, notice_key, progress_key,
};
use muster_model::records::budget::BudgetSlot;
use muster_model::withdrawal::PlannedStepKind;

use super::ActiveScheduler;
use crate::disruption::{
    BudgetError, PlannedStep, ServiceGate, budget_slot_for_copy, check_slots_in, may_be_serving,
    reserve_slots,
};
use crate::workloads::transfers::plan_transfers;

pub(super) struct TransferRound {
    pub is_written: bool,
    /// Some transfer has not ended.
    pub is_busy: bool,
}

impl ActiveScheduler<'_> {
    /// The new phases take effect in the next round, which reads them from the store.
    pub(super) async fn advance_transfers(
        &mut self,
        cluster: &ClusterView,
        gate: &mut ServiceGate,
    ) -> TransferRound {
        let snapshot = &cluster.snapshot;
        if !snapshot.has_loaded(REBALANCE_DIR) {
            return TransferRound { is_written: true, is_busy: !cluster.transfers.is_empty() };
        }
        let exhausted_budget = |order: &TransferOrder| {
            let step = planned_step(cluster, order);
            if !gate.allows(cluster, &step) {
                return Some(gate.check(cluster, &step)?.reason());
            }
            let budgets = cluster.budgets.clone().into_iter().flatten();
            Some(check_slots_in(cluster, budgets, &budget_slots(cluster, order)).err()?.wait_reason())
        };
        let plan = plan_transfers(cluster, exhausted_budget);
        let mut writes = snapshot.transfer_notices.writes_for(&plan.notices, notice_key);
        let mut is_written = true;
        for (unit, mut progress) in plan.progress {
            if let Some(next) = progress.as_mut().filter(|it| it.phase == TransferPhase::Copying) {
                // An earlier transfer of this round may have taken the other copy.
                let step = planned_step(cluster, &next.order);
                if !gate.allows(cluster, &step) {
                    continue;
                }
                match reserve_slots(&self.scheduler.client, &budget_slots(cluster, &next.order)).await {
                    Ok(()) => gate.commit(step),
                    Err(error @ (BudgetError::Exhausted { .. } | BudgetError::Unreadable { .. })) => {
                        (next.phase, next.reason) = (TransferPhase::Waiting, error.wait_reason());
                    }
                    Err(_) => {
                        is_written = false;
                        continue;
                    }
                }
            }
            if progress.is_some() && progress.as_ref() == snapshot.transfers.valid(&unit) {
                continue;
            }
            if let Some(TransferProgress { phase, reason, .. }) = &progress {
                tracing::info!(%unit, %phase, reason, "writing the phase of a move with data");
            }
            writes.push((
                progress_key(&unit).path().into(),
                progress.and_then(|it| serde_json::to_string(&it).ok()),
            ));
        }
        TransferRound { is_written: self.write_all(writes).await && is_written, is_busy: plan.is_busy }
    }
}

fn planned_step(cluster: &ClusterView, order: &TransferOrder) -> PlannedStep {
    PlannedStep {
        is_ordered: !order.drain,
        ..PlannedStep::of_units(cluster, PlannedStepKind::Move, order.units.keys())
    }
}

fn budget_slots(cluster: &ClusterView, order: &TransferOrder) -> Vec<BudgetSlot> {
    let serving = order.units.keys().filter(|unit| may_be_serving(cluster, unit));
    serving.map(|unit| budget_slot_for_copy(cluster, unit, &order.from, "moved with its data")).collect()
}
