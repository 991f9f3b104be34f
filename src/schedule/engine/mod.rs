//! The scheduler's main loop. It holds the scheduler lease, watches the store, plans placements and writes them.
//!
//! Every write is a compare-and-swap against the state that was used for planning. A scheduler that has lost the lease
//! therefore cannot overwrite its successor's decisions.

mod assignment_writes;
mod budgets;
mod conditions;
mod full_round;
mod homes;
pub(super) mod lease;
pub(super) mod metrics;
mod migration;
mod permits;
mod rebalancing;
pub(super) mod stop_evidence;
pub(super) mod thread;
mod transfers;
mod updates;
mod withdrawals;
pub(super) mod writer;

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use muster_base::clock::wall_time;
use muster_base::ids::{MachineId, UnitName};
use muster_client::Client;
use muster_cluster::ClusterView;
use muster_cluster::id_claim::MachineIdClaim;
use muster_model::records::budget::BudgetSlot;

use muster_model as model;
use muster_model::records::unit::PlacementRecord;

use super::StoreReachability;
use super::assignments;

use super::cluster_cache::{ChangeScope, ClusterCache};

use super::first_seen::FirstSeenTracker;
use super::patching;
use super::placement::PlacementAction;
use super::placement::incremental::IncrementalPlanner;
use super::placement::records::{log_placement, placement_record};
use super::round::Round;
use super::workloads::move_trials::TrialTimers;
use lease::{HeldLease, LeaseReceiver, wait_for_lease_loss};
use metrics::SchedulerMetrics;
use thread::run_on_own_thread;
use updates::RunningUpdates;
use writer::SchedulerWriter;

/// Minimum delay between two scheduling passes. Store changes that arrive during the delay are handled together.
const MIN_SCHEDULING_DELAY: Duration = Duration::from_millis(5);
const MAX_SCHEDULING_DELAY: Duration = Duration::from_millis(100);
/// Delay before planning again after a failed write.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Maximum time for which the scheduler plans only the changed units. After this time, it plans all units again.
const FULL_PLAN_INTERVAL: Duration = Duration::from_secs(30);

/// The scheduler, which places units on machines. It acts only while this machine holds the scheduler lease.
#[derive(Clone)]
pub struct Scheduler {
    pub client: Client,
    pub machine_id: MachineId,
    pub lease_ttl: Duration,
    /// Time between automatic rebalancing moves; `None` rebalances only on request.
    pub rebalance_interval: Option<Duration>,
    pub reachability: Arc<Mutex<StoreReachability>>,
    /// The instant from which the times in `reachability` are measured.
    pub epoch: Instant,
    /// This machine's claim to its machine id. The scheduler writes only while the claim is valid, because another
    /// machine with the same id could otherwise use the same scheduler lease.
    pub id_claim: MachineIdClaim,
    pub metrics: Arc<SchedulerMetrics>,
}

impl Scheduler {
    /// Runs until `stop`, then releases the lease.
    pub async fn run(self, stop: CancellationToken) {
        let (sender, mut lease_watch) = watch::channel(None);
        let lease = lease::maintain_lease(
            self.client.clone(),
            self.machine_id.clone(),
            self.lease_ttl,
            sender,
            stop.clone(),
        );
        let scheduling = async {
            loop {
                let Ok(Some(held_lease)) = lease_watch.wait_for(Option::is_some).await.map(|held| *held)
                else {
                    return;
                };
                self.metrics.record_lease_acquired();
                let (scheduler, lease_watch) = (self.clone(), lease_watch.clone());
                let schedule = async move |client| {
                    let scheduler = Self { client, ..scheduler };
                    let mut active = ActiveScheduler::new(&scheduler, lease_watch, held_lease);
                    tokio::select! {
                        () = active.schedule_until_lease_lost() => {}
                        never = Box::pin(patching::drive_rollouts(&scheduler.client)) => never,
                    }
                };
                if let Err(error) = run_on_own_thread(&self.client, schedule).await {
                    tracing::error!(%error, "cannot start the scheduler thread; retrying");
                    tokio::time::sleep(self.lease_ttl).await;
                }
                self.metrics.record_lease_lost();
            }
        };
        tokio::select! {
            () = lease => {}
            () = scheduling => {}
        }
    }
}

/// State that the scheduler keeps from acquiring its lease until losing it.
struct ActiveScheduler<'a> {
    scheduler: &'a Scheduler,
    writer: SchedulerWriter,
    cache: ClusterCache,
    round: Round,
    /// Fast planner for changes that affect only a few units. It is `None` until all placements are up to date.
    incremental_planner: Option<IncrementalPlanner>,
    /// Time at which all units must be planned again even if nothing changes.
    next_full_plan_at: Option<Instant>,
    /// Time at which to check the heartbeats and timers of updates; `None` if all updates have finished.
    next_update_check_at: Option<Instant>,
    /// Earliest time at which a timed round derives the whole cluster state again, which costs more than planning.
    next_rebuild_at: Instant,
    /// Units whose invalid records have already been logged.
    logged_unreadable_units: BTreeSet<UnitName>,
    missing_leases: stop_evidence::MissingLeases,
    /// Tracks how long ago each unit failure was first seen. A failure is identified by the unit and the generation
    /// number of its placement.
    failure_ages: FirstSeenTracker<(UnitName, u64)>,
    /// Tracks how long each slot in a disruption budget has been reserved. The string is the budget's name.
    budget_slot_ages: FirstSeenTracker<(String, BudgetSlot)>,
    trial_timers: TrialTimers,
    last_rebalance: Option<Instant>,
    /// Units for which the message "waiting for the previous machine to stop the unit" has already been logged.
    logged_waiting_units: BTreeSet<UnitName>,
    /// The most recently logged error from reading the disruption budgets, kept to avoid duplicate log lines.
    budget_error: Option<String>,
    updates: RunningUpdates,
    conditions: conditions::ConditionStage,
    permits: permits::PermitStage,
}

impl<'a> ActiveScheduler<'a> {
    fn new(scheduler: &'a Scheduler, lease_watch: LeaseReceiver, lease: HeldLease) -> Self {
        let cache = ClusterCache::open(&scheduler.client);
        Self {
            scheduler,
            writer: SchedulerWriter {
                client: scheduler.client.clone(),
                mirrors: cache.mirrors().clone(),
                id_claim: scheduler.id_claim.clone(),
                metrics: scheduler.metrics.clone(),
                lease: lease_watch,
                lease_term: lease.term,
                min_generation: 0,
            },
            cache,
            round: Round::default(),
            incremental_planner: None,
            next_full_plan_at: None,
            next_update_check_at: None,
            next_rebuild_at: Instant::now() + FULL_PLAN_INTERVAL,
            logged_unreadable_units: BTreeSet::new(),
            missing_leases: Default::default(),
            failure_ages: FirstSeenTracker::default(),
            budget_slot_ages: FirstSeenTracker::default(),
            trial_timers: TrialTimers::default(),
            last_rebalance: None,
            logged_waiting_units: BTreeSet::new(),
            budget_error: None,
            updates: RunningUpdates::default(),
            conditions: conditions::ConditionStage::new(
                &scheduler.reachability.lock().expect("reachability lock poisoned"),
                scheduler.epoch.elapsed(),
            ),
            permits: permits::PermitStage::new(lease.permit_term),
        }
    }

    async fn schedule_until_lease_lost(&mut self) {
        let mut mirrors = self.cache.mirrors().clone();
        let mut lease_watch = self.writer.lease.clone();
        let mut due = Some(Instant::now());
        let mut earliest_round = Instant::now();
        loop {
            tokio::select! {
                () = mirrors.changed() => {}
                () = self.conditions.sources.changed() => {}
                () = wait_for_lease_loss(&mut lease_watch, self.writer.lease_term) => return,
                () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {
                    let began = Instant::now();
                    due = self.schedule_once().await.into_iter().chain(self.conditions.recheck_at).min();
                    earliest_round = Instant::now() + (began.elapsed() / 2).clamp(MIN_SCHEDULING_DELAY, MAX_SCHEDULING_DELAY);
                    continue;
                }
            }
            due = Some(due.map_or(earliest_round, |due| due.min(earliest_round)));
        }
    }

    /// Runs one scheduling round. Returns the time at which to run the next one even if nothing changes.
    async fn schedule_once(&mut self) -> Option<Instant> {
        let (may_declare_dead, recheck_at) = self.may_declare_dead();
        let now = Instant::now();
        if self.next_full_plan_at.is_some_and(|due| due <= now) {
            self.cache.request_full_round();
            if self.next_rebuild_at <= now {
                self.cache.invalidate();
                self.next_rebuild_at = now + FULL_PLAN_INTERVAL;
            }
        }
        let Some((scope, index)) = self.refresh_with_conditions(may_declare_dead).await else {
            return Box::pin(self.migrate_records()).await.or(recheck_at);
        };
        let is_unchanged =
            scope == ChangeScope::Nothing && may_declare_dead == self.cache.cluster.may_declare_dead;
        let mut cluster = ClusterView { may_declare_dead, ..std::mem::take(&mut self.cache.cluster) };
        let needs_full_round = Box::pin(self.answer_stop_requests(&mut cluster)).await;
        let is_unchanged = is_unchanged && !needs_full_round;
        let planner = self
            .incremental_planner
            .take_if(|_| !is_unchanged)
            .filter(|_| may_declare_dead && !needs_full_round);
        let done = match (scope, planner) {
            (ChangeScope::Units(changed), Some(planner)) => {
                self.schedule_changed_units(planner, &changed, &mut cluster, index).await
            }
            _ => is_unchanged,
        };
        if !done {
            self.next_full_plan_at = self.schedule_all_units(&mut cluster, index, recheck_at).await;
        } else if self.next_update_check_at.is_some_and(|due| due <= now || !is_unchanged) {
            self.check_updates(&mut cluster, is_unchanged.then_some(index)).await;
        }
        self.cache.cluster = cluster;
        self.next_full_plan_at.into_iter().chain(self.next_update_check_at).chain(self.permits.retry_at).min()
    }

    /// Refreshes the cache, including the decisions about conditions that follow from the changes.
    async fn refresh_with_conditions(&mut self, may_declare_dead: bool) -> Option<(ChangeScope, u64)> {
        let Some((scope, index)) = self.cache.refresh() else {
            // The refresh that succeeds next reports everything as changed.
            self.conditions.recheck_at = None;
            return None;
        };
        self.conditions.note_changes(&scope);
        if !Box::pin(self.conditions.run(
            &mut self.cache,
            &mut self.round,
            &mut self.writer,
            may_declare_dead,
        ))
        .await
        {
            return Some((scope, index));
        }
        let (more, index) = self.cache.refresh()?;
        self.conditions.note_changes(&more);
        Some((scope.union(more), index))
    }

    /// Plans only the `changed` units and writes the results to the store. Returns false if all units must be planned
    /// instead.
    async fn schedule_changed_units(
        &mut self,
        mut planner: IncrementalPlanner,
        changed: &BTreeSet<UnitName>,
        cluster: &mut ClusterView,
        index: u64,
    ) -> bool {
        let began = Instant::now();
        let Some(actions) = planner.plan_changes(cluster, changed.iter()) else { return false };
        self.scheduler.metrics.record_plan_time(began.elapsed());
        let placed = self.write_placements(actions, cluster, index).await;
        let Some(changes) = assignments::plan_assignments_for_units(cluster, &self.round, changed.iter())
        else {
            return false;
        };
        let (assigned, next) = self.write_assignments(changes).await;
        if !placed || !assigned || next.is_some() {
            // `cluster` lacks the assignments just written: read it again before planning more.
            self.cache.invalidate();
            self.next_full_plan_at = Some(Instant::now());
            return true;
        }
        self.incremental_planner = Some(planner);
        self.next_full_plan_at.get_or_insert_with(|| Instant::now() + FULL_PLAN_INTERVAL);
        true
    }

    /// Writes placements to the store and to `cluster`. Returns whether all writes succeeded.
    async fn write_placements(
        &mut self,
        actions: Vec<PlacementAction>,
        cluster: &mut ClusterView,
        index: u64,
    ) -> bool {
        let lease = self.writer.lease.borrow().map_or(0, |lease| lease.index);
        let generation = index.max(self.writer.min_generation).max(lease);
        let since = format!("{:.0}", wall_time());
        actions.iter().for_each(|action| self.scheduler.metrics.record_action(cluster, action));
        let records = actions.into_iter().map(|action| placement_record(action, cluster, generation, &since));
        let records: Vec<(UnitName, Option<PlacementRecord>)> = records.collect();
        let write = |(unit, record): &(UnitName, Option<PlacementRecord>)| {
            let value = record.as_ref().and_then(|record| serde_json::to_string(record).ok());
            (model::placement_key(unit), value)
        };
        let writes = records.iter().map(write).collect();
        let written = self.writer.write_if_unchanged(&mut self.cache.modified_indexes, writes).await;
        let all_ok = written.iter().all(|written| *written);
        let has_versions =
            records.iter().any(|(_, record)| record.as_ref().is_some_and(|it| it.version.is_some()));
        for ((unit, record), _) in records.into_iter().zip(written).filter(|(_, written)| *written) {
            log_placement(&unit, cluster.placements.get(&unit), record.as_ref());
            match record {
                Some(record) => drop(cluster.placements.insert(unit, record)),
                None => drop(cluster.placements.remove(&unit)),
            }
        }
        if has_versions {
            cluster.expand_units();
        }
        all_ok
    }

    /// Returns whether the scheduler may treat unregistered machines as dead. If it may not, also returns the time at
    /// which to check again.
    fn may_declare_dead(&self) -> (bool, Option<Instant>) {
        let from = {
            let reachability = self.scheduler.reachability.lock().expect("reachability lock poisoned");
            reachability.earliest_declare_dead_time()
        };
        match from.map(|from| self.scheduler.epoch + from) {
            Some(from) if from <= Instant::now() => (true, None),
            Some(from) => (false, Some(from)),
            None => (false, Some(Instant::now() + RETRY_DELAY)),
        }
    }
}

#[cfg(test)]
mod tests;
