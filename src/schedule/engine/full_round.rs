//! A round that plans all units. The conditions and the permits have been decided before it.
//!
//! | phase | reads | writes |
//! |---|---|---|
//! | observe | leases, reboot locks | the `Round`, the ages of failures |
//! | plan | the cluster, the `Round` | the progress of updates |
//! | admit | the plan, runs | budget slots, which must be stored before their steps |
//! | place | the admitted plan | transfers, homes and placements, also into the cluster |
//! | assign | the new placements | assignments, withdrawals, the steps of runs |

use std::time::Duration;

use tokio::time::Instant;

use muster_base::clock::wall_time;
use muster_base::ids::UnitName;
use muster_cluster::ClusterView;
use muster_model::LEASE_GUARDS_DIR;

use super::budgets::BudgetApprovedActions;
use super::{ActiveScheduler, MIN_SCHEDULING_DELAY, RETRY_DELAY};
use crate::assignments::plan_assignments;
use crate::placement::incremental::{IncrementalPlanner, units_with_isolated_step};
use crate::placement::planner::homes::handled_moves;
use crate::placement::records::add_job_steps;
use crate::placement::{PlacementAction, add_for_other_units, new_placements, plan};
use crate::workloads::{move_trials::ended_trials, retry, updates::GlobalStep};

/// Interval at which the scheduler reads the store's member list during a `muster run` with `--max-away` or `--budget`.
/// The list is needed to check that the command does not endanger the quorum.
const MEMBER_POLL_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Default)]
struct RoundPlan {
    actions: Vec<PlacementAction>,
    global_steps: Vec<GlobalStep>,
    /// The units whose request to move is answered by `actions`.
    handled_moves: Vec<UnitName>,
    rebalance_at: Option<Instant>,
    /// Time at which the next job is due or trial ends.
    timer_at: Option<Instant>,
}

impl ActiveScheduler<'_> {
    /// Returns the time at which to plan again, which is no later than `recheck_at`.
    pub(super) async fn schedule_all_units(
        &mut self,
        cluster: &mut ClusterView,
        index: u64,
        recheck_at: Option<Instant>,
    ) -> Option<Instant> {
        self.next_update_check_at = None;
        if !cluster.snapshot.has_loaded(LEASE_GUARDS_DIR) {
            return recheck_at;
        }
        let mut is_complete = self.observe(cluster).await;
        let RoundPlan { actions, global_steps, handled_moves, rebalance_at, timer_at } =
            self.plan(cluster).await;
        let stepped = units_with_isolated_step(cluster, &actions);
        let has_only_steps = stepped.len() == actions.len() && global_steps.is_empty();

        // Admit.
        let runs = self.read_runs(&cluster.snapshot).await;
        let BudgetApprovedActions { actions, steps, recheck_at: slots_at, mut gate } =
            self.update_budget_slots(actions, &runs, cluster).await;
        is_complete &= self.write_global_steps(cluster, global_steps).await;

        // Place. A request to move a unit calls off its transfer, so the request must outlast that write.
        let transfers = self.advance_transfers(cluster, &mut gate).await;
        is_complete &= self.write_homes(cluster, &actions).await
            && self.write_placements(actions, cluster, index).await
            && transfers.is_written
            && self.delete_move_requests(&handled_moves).await;

        // Assign. Reboots pass the gate last, when it knows all other steps.
        is_complete &= self.hold_global_restarts(cluster).await;
        let changes = plan_assignments(cluster, &self.round);
        let waits = gate.has_waits(cluster)
            || !self.round.held_copies.is_empty()
            || transfers.is_busy
            || !runs.all_finished();
        let is_settled = has_only_steps
            && changes.to_write.iter().all(|it| stepped.contains(&it.unit))
            && !(waits || self.wants_balance() || !steps.is_empty())
            && cluster.snapshot.budgets.all_valid().all(|(_, budget)| budget.reserved_slots.is_empty());
        let (is_assigned, stop_at) = self.write_assignments(changes).await;
        is_complete &= is_assigned
            & self.write_withdrawals_and_waits(cluster, &mut gate).await
            & self.write_run_steps(steps).await;

        if !is_complete {
            self.cache.invalidate();
        }
        let retry_at = (!is_complete).then(|| Instant::now() + RETRY_DELAY);
        let members_at = runs.needs_store_members().then(|| Instant::now() + MEMBER_POLL_INTERVAL);
        let due_times =
            [recheck_at, retry_at, stop_at, next_retry_at(cluster), rebalance_at, slots_at, members_at];
        let next = due_times.into_iter().flatten().min();
        // Of all that is due later, only jobs and trials allow incremental rounds meanwhile.
        self.incremental_planner =
            if is_settled && next.is_none() { IncrementalPlanner::new(cluster) } else { None };
        self.cache.waits_for_heartbeats =
            waits || !cluster.snapshot.budgets.is_empty() && self.incremental_planner.is_none();
        next.into_iter().chain(timer_at).min()
    }

    /// Returns false if a read must be repeated.
    async fn observe(&mut self, cluster: &mut ClusterView) -> bool {
        let (client, indexes) = (&self.scheduler.client, &self.cache.modified_indexes);
        let are_leases_known = self.missing_leases.update(client, cluster, &mut self.round, indexes).await;
        for unit in cluster.unreadable_units.difference(&self.logged_unreadable_units) {
            if let Some(error) = cluster.snapshot.unit_error(unit) {
                tracing::error!(%unit, %error, "invalid unit record or placement; the unit is left unchanged");
            }
        }
        self.logged_unreadable_units.clone_from(&cluster.unreadable_units);
        let now = self.scheduler.epoch.elapsed();
        let failed = cluster.failed.iter().map(|(unit, failure)| (unit.clone(), failure.generation));
        let failed = self.failure_ages.update(failed.collect(), now);
        for ((unit, _), age) in failed {
            cluster.failed.entry(unit).and_modify(|failure| failure.age = age);
        }
        self.round.reboot_lock_holders = self.cache.reboot_lock_holders(&cluster.snapshot);
        self.scheduler.metrics.update_gauges(cluster);
        are_leases_known
    }

    /// A unit gets at most one action, from the first planner that has one. Rebalancing waits for a round without placements.
    async fn plan(&mut self, cluster: &ClusterView) -> RoundPlan {
        let (began, mut next) = (Instant::now(), RoundPlan::default());
        let actions = &mut next.actions;
        *actions = plan(cluster);
        next.handled_moves = handled_moves(cluster, &new_placements(actions));
        next.rebalance_at = self.add_rebalancing(cluster, actions).await;
        self.scheduler.metrics.record_plan_time(began.elapsed());
        self.next_update_check_at = self.advance_updates(cluster, actions, &mut next.global_steps).await;
        self.delete_unused_image_digests(cluster).await;
        self.conditions.add_restarts(cluster, actions);
        let job_wait = add_job_steps(cluster, &self.round, actions, wall_time());
        let now = self.scheduler.epoch.elapsed();
        let (ended, trial_wait) = ended_trials(cluster, &mut self.trial_timers, now);
        add_for_other_units(
            actions,
            ended.into_iter().map(|unit| PlacementAction::EndTrial { unit }).collect(),
        );
        next.timer_at = job_wait.into_iter().chain(trial_wait).min().map(|wait| Instant::now() + wait);
        next
    }
}

/// Returns when the backoff of a failed unit ends next. A retry that is due has been planned, or waits for a change.
fn next_retry_at(cluster: &ClusterView) -> Option<Instant> {
    let backoffs = retry::failed_unit_retries(cluster).map(|retry| retry.backoff);
    Some(Instant::now() + backoffs.filter(|backoff| !backoff.is_zero()).min()?.max(MIN_SCHEDULING_DELAY))
}
