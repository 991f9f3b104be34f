//! Writes the budget slots that a scheduling round reserves or releases, and the steps of `muster run` that they allow.

use std::collections::{BTreeMap, BTreeSet};

use tokio::time::Instant;

use super::{ActiveScheduler, RETRY_DELAY};
use crate::clock::wall_time;
use crate::model::RecordTime;
use crate::model::records::budget::{self, Budget, DisruptionCause};
use crate::model::records::reboot;
use crate::model::{LOCKSMITH_DIR, REBOOT_DIR};
use crate::schedule::budget::updates;
use crate::schedule::cluster::ClusterState;
use crate::schedule::cluster::RebootingMachine;
use crate::schedule::engine::writer::ModifiedIndexByKey;
use crate::schedule::mirrors::{BudgetSnapshot, StoreMirrors};
use crate::schedule::plan::PlacementAction;
use crate::schedule::workloads::runs::{RunStep, RunWrite, RunWriteTarget};

/// Scheduler actions that the disruption budgets allow. The budget slots that they need are already reserved in the
/// store.
pub(super) struct BudgetApprovedActions {
    pub actions: Vec<PlacementAction>,
    pub steps: Vec<RunStep>,
    /// Time at which to check the budgets again.
    pub recheck_at: Option<Instant>,
}

impl ActiveScheduler<'_> {
    /// Writes the steps of `muster run` commands. Returns whether all writes succeeded.
    pub(super) async fn write_run_steps(
        &mut self,
        steps: Vec<RunStep>,
        read_indexes: &mut ModifiedIndexByKey,
    ) -> bool {
        let now = RecordTime::new(wall_time());
        let (mut assignment_writes, mut record_writes, mut budgets) = (Vec::new(), Vec::new(), Vec::new());
        for step in steps {
            let RunWrite { target, key, value } = step.into_write(now);
            match target {
                RunWriteTarget::Assignments => assignment_writes.push((key, value)),
                RunWriteTarget::RunRecords => record_writes.push((key, value)),
                RunWriteTarget::Budgets => budgets.push((key, value)),
            }
        }
        let StoreMirrors { runs, units, budgets: budget_mirror, .. } = &self.mirrors;
        let mut written =
            self.writer.write_if_unchanged(&units.assignments, read_indexes, assignment_writes).await;
        written.extend(self.writer.write_if_unchanged(runs, read_indexes, record_writes).await);
        written.extend(self.writer.write_if_unchanged(budget_mirror, read_indexes, budgets).await);
        written.into_iter().all(|written| written)
    }

    /// Reads the locks and reboot records before a reboot loses its slots, because their mirrors can lag behind that of
    /// the budgets. Adds the machines that are still rebooting to the lock holders. Returns false if a read fails.
    async fn confirm_ended_reboots(
        &self,
        cluster: &mut ClusterState,
        budgets: &BTreeMap<String, Budget>,
    ) -> bool {
        let Some(holders) = &mut cluster.reboot_lock_holders else { return true };
        let slots = budgets.values().flat_map(|budget| &budget.reserved_slots);
        let mut machines =
            slots.filter(|slot| slot.cause == DisruptionCause::Reboot).flat_map(|slot| &slot.machine);
        if machines.all(|id| holders.contains(id) || cluster.rebooting.contains(id)) {
            return true;
        }
        let client = &self.scheduler.client;
        let Ok((locks, records)) =
            tokio::try_join!(client.read_tree(LOCKSMITH_DIR), client.read_tree(REBOOT_DIR))
        else {
            cluster.reboot_lock_holders = None;
            return false;
        };
        holders.extend(locks.files.values().flat_map(|file| reboot::lock_holders(&file.value)));
        holders.extend(
            records.files.iter().filter_map(|(key, file)| Some(RebootingMachine::parse(key, file)?.id)),
        );
        true
    }

    /// Reserves and releases budget slots.
    pub(super) async fn update_budget_slots(
        &mut self,
        actions: Vec<PlacementAction>,
        snapshot: &mut BudgetSnapshot,
        cluster: &mut ClusterState,
    ) -> BudgetApprovedActions {
        let BudgetSnapshot { budgets, runs, error, indexes } = snapshot;
        self.budget_error.take_if(|logged| error.as_ref() != Some(&*logged));
        if error.is_none() && budgets.is_empty() && runs.is_empty() {
            return BudgetApprovedActions { actions, steps: Vec::new(), recheck_at: None };
        }
        let are_reboots_known = self.confirm_ended_reboots(cluster, budgets).await;
        let named = |(name, budget): (&String, &Budget)| {
            budget.reserved_slots.iter().map(|slot| (name.clone(), slot.clone())).collect::<Vec<_>>()
        };
        let slot_ages = self
            .budget_slot_ages
            .update(budgets.iter().flat_map(named).collect(), self.scheduler.epoch.elapsed());
        let now = RecordTime::new(wall_time());
        let planned = actions.len();
        let updates =
            updates::update_budget_slots(cluster, budgets, error.as_deref(), actions, runs, &slot_ages, now);
        if updates.actions.len() < planned && self.budget_error != *error {
            tracing::warn!(
                error = error.as_deref(),
                "cannot read the disruption budgets; the scheduler will not move, update or preempt running units"
            );
            self.budget_error.clone_from(error);
        }
        let write = |(name, budget): (&String, &Budget)| {
            (budget::record_key(name), serde_json::to_string(budget).ok())
        };
        let written = self
            .writer
            .write_if_unchanged(&self.mirrors.budgets, indexes, updates.budgets.iter().map(write).collect())
            .await;
        let retry = (written.contains(&false) || !are_reboots_known).then(|| Instant::now() + RETRY_DELAY);
        let names = updates.budgets.keys().zip(written).filter(|(_, written)| *written);
        let names: BTreeSet<&String> = names.map(|(name, _)| name).collect();
        let is_reserved = |needed: &BTreeSet<String>| needed.iter().all(|name| names.contains(name));
        let actions = updates.actions.into_iter().filter(|(_, needed)| is_reserved(needed));
        let stops = slot_ages.iter().filter(|((_, slot), _)| slot.cause == DisruptionCause::Stop);
        let left = stops
            .map(|(_, time)| updates::STOP_GRACE_PERIOD.saturating_sub(*time))
            .filter(|left| !left.is_zero());
        let recheck_at = left.min().map(|left| Instant::now() + left).into_iter().chain(retry).min();
        let steps = updates.run_steps.into_iter().filter(|(_, needed)| is_reserved(needed));
        let actions = actions.map(|(action, _)| action).collect();
        BudgetApprovedActions { actions, steps: steps.map(|(step, _)| step).collect(), recheck_at }
    }
}
