//! Writes the budget slots that a scheduling round reserves or releases, and the steps of `muster run` that they allow.

use std::collections::{BTreeMap, BTreeSet};

use tokio::time::Instant;

use muster_base::clock::wall_time;
use muster_base::util::collect::CollectMap;
use muster_cluster::{ClusterView, Snapshot};
use muster_model::RecordTime;
use muster_model::records::budget::{self, Budget, DisruptionCause};
use muster_model::records::reboot;
use muster_model::records::run::RUNS_DIR;
use muster_model::{LOCKSMITH_DIR, REBOOT_DIR};

use super::{ActiveScheduler, RETRY_DELAY};
use crate::disruption::{BudgetError, ServiceGate, admission};
use crate::placement::PlacementAction;
use crate::workloads::runs::{RunStep, RunWrite, RunWriteTarget, RunsSnapshot};

/// Scheduler actions that the disruption budgets allow. The budget slots that they need are already reserved in the
/// store.
pub(super) struct BudgetApprovedActions {
    pub actions: Vec<PlacementAction>,
    pub steps: Vec<RunStep>,
    /// Time at which to check the budgets again.
    pub recheck_at: Option<Instant>,
    pub gate: ServiceGate,
}

impl ActiveScheduler<'_> {
    /// Returns the valid budgets, and the error that hides others. With an error, the scheduler reserves no slots.
    fn usable_budgets(snapshot: &Snapshot) -> (BTreeMap<String, Budget>, Option<String>) {
        // Without the runs, the slots that they have reserved would look unused.
        if let Some(directory) =
            [RUNS_DIR, budget::BUDGETS_DIR].into_iter().find(|it| !snapshot.has_loaded(it))
        {
            return (BTreeMap::new(), Some(format!("{directory} has not been loaded")));
        }
        let error = snapshot.budgets.rows().find_map(|(name, row)| {
            let cause = serde::de::Error::custom(&row.record.as_ref().err()?.cause);
            Some(BudgetError::Unreadable { name: name.clone(), cause }.to_string())
        });
        (snapshot.budgets.to_map(), error)
    }

    /// Returns the state of all `muster run` commands. Reads the store's members if a command needs a quorum check.
    pub(super) async fn read_runs(&self, snapshot: &Snapshot) -> RunsSnapshot {
        let Some(by_id) = self.cache.runs.clone() else {
            return RunsSnapshot::default();
        };
        // An invalid assignment gets default values, so that it is not treated as missing.
        let assignments = snapshot
            .run_assignments
            .rows()
            .map(|(name, row)| (name.clone(), row.valid().copied().unwrap_or_default()));
        let mut runs = RunsSnapshot {
            by_id,
            assignments: assignments.collect_map(),
            failure_notices: snapshot.run_failure_notices.clone(),
            budget_names: snapshot.budgets.names().cloned().collect(),
            voter_urls: None,
        };
        if runs.needs_store_members() {
            match self.scheduler.client.voters().await {
                Ok(voters) => {
                    runs.voter_urls = Some(voters.into_iter().map(|member| member.client_urls).collect())
                }
                Err(error) => {
                    tracing::debug!(%error, "cannot list the store members, so the quorum is unknown; delaying `muster run` commands that use --max-away or --budget")
                }
            }
        }
        runs
    }

    /// Writes the steps of `muster run` commands. Returns whether all writes succeeded.
    pub(super) async fn write_run_steps(&mut self, steps: Vec<RunStep>) -> bool {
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
        self.write_all(assignment_writes).await
            & self.write_all(record_writes).await
            & self.write_all(budgets).await
    }

    /// Reads the locks and reboot records before a reboot loses its slots, because their mirrors can lag behind that of
    /// the budgets. Adds the machines that are still rebooting to the lock holders. Returns false if a read fails.
    async fn confirm_ended_reboots(
        &mut self,
        cluster: &ClusterView,
        budgets: &BTreeMap<String, Budget>,
    ) -> bool {
        let Some(holders) = &mut self.round.reboot_lock_holders else { return true };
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
            self.round.reboot_lock_holders = None;
            return false;
        };
        holders.extend(locks.files.values().flat_map(|file| reboot::lock_holders(&file.value)));
        holders.extend(ClusterView::new(Snapshot::from_files(&records.files)).rebooting);
        true
    }

    /// Reserves and releases budget slots.
    pub(super) async fn update_budget_slots(
        &mut self,
        actions: Vec<PlacementAction>,
        runs: &RunsSnapshot,
        cluster: &ClusterView,
    ) -> BudgetApprovedActions {
        let (budgets, error) = &Self::usable_budgets(&cluster.snapshot);
        self.budget_error.take_if(|logged| error.as_ref() != Some(&*logged));
        let are_reboots_known = self.confirm_ended_reboots(cluster, budgets).await;
        let named = |(name, budget): (&String, &Budget)| {
            budget.reserved_slots.iter().map(|slot| (name.clone(), slot.clone())).collect::<Vec<_>>()
        };
        let slot_ages = self
            .budget_slot_ages
            .update(budgets.iter().flat_map(named).collect(), self.scheduler.epoch.elapsed());
        let now = RecordTime::new(wall_time());
        let planned = actions.len();
        let updates = admission::update_budget_slots(
            (cluster, &self.round),
            budgets,
            error.as_deref(),
            actions,
            runs,
            &slot_ages,
            now,
        );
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
            .write_if_unchanged(&mut self.cache.modified_indexes, updates.budgets.iter().map(write).collect())
            .await;
        let retry = (written.contains(&false) || !are_reboots_known).then(|| Instant::now() + RETRY_DELAY);
        let names = updates.budgets.keys().zip(written).filter(|(_, written)| *written);
        let names: BTreeSet<&String> = names.map(|(name, _)| name).collect();
        let is_reserved = |needed: &BTreeSet<String>| needed.iter().all(|name| names.contains(name));
        let actions = updates.actions.into_iter().filter(|(_, needed)| is_reserved(needed));
        let stops = slot_ages.iter().filter(|((_, slot), _)| slot.cause == DisruptionCause::Stop);
        let left = stops
            .map(|(_, time)| admission::STOP_GRACE_PERIOD.saturating_sub(*time))
            .filter(|left| !left.is_zero());
        let recheck_at = left.min().map(|left| Instant::now() + left).into_iter().chain(retry).min();
        let steps = updates.run_steps.into_iter().filter(|(_, needed)| is_reserved(needed));
        let actions = actions.map(|(action, _)| action).collect();
        BudgetApprovedActions {
            actions,
            steps: steps.map(|(step, _)| step).collect(),
            recheck_at,
            gate: updates.gate,
        }
    }
}
