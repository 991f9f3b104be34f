//! The scheduling engine: holds the lease, watches the store, plans and writes the results.
//!
//! Every write is conditional on the index that the plan saw, so a deposed engine cannot overwrite its successor.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use crate::claim::IdClaim;
use crate::client::Client;
use crate::clock::wall_time;
use crate::ids::{MachineId, UnitName};
use crate::model::RecordTime;
use crate::model::budget::{self, Budget, BudgetSlot, DisruptionCause};
use crate::model::unit::ScheduleRecord;
use crate::model::{self, BALANCE_REQUEST};

use super::StoreReachability;
use super::assignments::{self, AssignmentChange, AssignmentChanges};
use super::balance;
use super::budget_updates;
use super::changed_units::ChangedUnits;
use super::cluster::{ClusterState, UnitFailure};
use super::cluster_cache::{ChangeScope, ClusterCache};
use super::first_seen::FirstSeenTracker;
use super::incremental::IncrementalPlanner;
use super::lease::{self, LeaseReceiver};
use super::metrics::EngineMetrics;
use super::mirrors::{BudgetSnapshot, StoreMirrors};
use super::placement::{log_placement, placement_record};
use super::plan::{PlacementAction, plan};
use super::retry;
use super::runs::{RunStep, RunWriteTarget};
use super::stop_evidence;
use super::writer::{EngineWriter, ReadIndexes};

/// Bounds of the delay between rounds. Changes that arrive during the delay are handled together.
const MIN_ROUND_DELAY: Duration = Duration::from_millis(5);
const MAX_ROUND_DELAY: Duration = Duration::from_millis(100);
/// Delay before planning again after a failed write.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Applies while a careful run needs the store's member list.
const MEMBER_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum time from an incremental round to the next full round.
const FULL_PLAN_INTERVAL: Duration = Duration::from_secs(30);

/// The scheduler. It acts only while this machine holds the engine lease.
pub struct Engine {
    pub client: Client,
    pub me: MachineId,
    pub lease_ttl: Duration,
    /// Time between automatic rebalancing moves; `None` rebalances only on request.
    pub rebalance: Option<Duration>,
    pub reachability: Arc<Mutex<StoreReachability>>,
    /// Origin of the times in the reachability record.
    pub epoch: Instant,
    /// The lease is held under the machine's id, so the engine writes only while the machine holds that id.
    pub id_claim: IdClaim,
    pub metrics: Arc<EngineMetrics>,
}

impl Engine {
    /// Runs until `stop`, then releases the lease.
    pub async fn run(self, stop: CancellationToken) {
        let (sender, mut held) = watch::channel(None);
        let lease =
            lease::maintain(self.client.clone(), self.me.clone(), self.lease_ttl, sender, stop.clone());
        let decide = async {
            loop {
                let Ok(Some(tenure)) = held.wait_for(Option::is_some).await.map(|tenure| *tenure) else {
                    return;
                };
                self.metrics.lease_acquired();
                ActiveEngine::new(&self, held.clone(), tenure.term).lead().await;
                self.metrics.lease_lost();
            }
        };
        tokio::select! {
            () = lease => {}
            () = decide => {}
        }
    }
}

/// State of the engine during one lease term.
struct ActiveEngine<'a> {
    engine: &'a Engine,
    writer: EngineWriter,
    /// Opened per lease term, so that standby engines mirror nothing.
    mirrors: StoreMirrors,
    cache: ClusterCache,
    /// `None` until the cluster has settled.
    incremental: Option<IncrementalPlanner>,
    /// Time of the full round that follows incremental rounds.
    next_full_round: Option<Instant>,
    /// Units whose invalid records have already been logged.
    unreadable: BTreeSet<UnitName>,
    /// Time for which each machine has had no lease guard.
    guard_absence: FirstSeenTracker<MachineId>,
    /// Age of each failure, by unit and placement generation.
    failures: FirstSeenTracker<(UnitName, u64)>,
    /// Age of each reserved slot, with the name of its budget.
    slots: FirstSeenTracker<(String, BudgetSlot)>,
    last_rebalance: Option<Instant>,
    /// Units already logged as waiting for their previous machine to stop them.
    logged_waits: BTreeSet<UnitName>,
    /// The last error about unreadable budgets that was logged.
    budget_error: Option<String>,
}

impl<'a> ActiveEngine<'a> {
    fn new(engine: &'a Engine, held: LeaseReceiver, term: u64) -> Self {
        let copies = StoreMirrors::open(&engine.client);
        Self {
            engine,
            writer: EngineWriter {
                client: engine.client.clone(),
                id_claim: engine.id_claim.clone(),
                metrics: engine.metrics.clone(),
                lease: held,
                term,
                min_generation: 0,
            },
            cache: ClusterCache::new(&copies),
            mirrors: copies,
            incremental: None,
            next_full_round: None,
            unreadable: BTreeSet::new(),
            guard_absence: FirstSeenTracker::default(),
            failures: FirstSeenTracker::default(),
            slots: FirstSeenTracker::default(),
            last_rebalance: None,
            logged_waits: BTreeSet::new(),
            budget_error: None,
        }
    }

    /// Schedules until the lease is lost.
    async fn lead(&mut self) {
        let mut news = self.mirrors.clone();
        let mut held = self.writer.lease.clone();
        let mut due = Some(Instant::now());
        let mut rested = Instant::now();
        loop {
            tokio::select! {
                () = news.changed() => {}
                () = lease_lost(&mut held, self.writer.term) => return,
                () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {
                    let began = Instant::now();
                    due = self.round().await;
                    rested = Instant::now() + (began.elapsed() / 2).clamp(MIN_ROUND_DELAY, MAX_ROUND_DELAY);
                    continue;
                }
            }
            due = Some(due.map_or(rested, |due| due.min(rested)));
        }
    }

    /// Plans and writes once. Returns when the next round is due if nothing changes.
    async fn round(&mut self) -> Option<Instant> {
        let began = Instant::now();
        let (may_bury, again) = self.may_declare_dead();
        let calm = self.incremental.take().filter(|_| may_bury);
        let is_due = self.next_full_round.is_some_and(|check| check <= began);
        let Some((scope, index)) = self.cache.refresh(&self.mirrors, is_due || calm.is_none()) else {
            return again;
        };
        let mut cluster =
            ClusterState { may_declare_dead: may_bury, ..std::mem::take(&mut self.cache.cluster) };
        let done = match (scope, calm) {
            (ChangeScope::Units(touched), Some(calm)) => {
                self.incremental_round(calm, &touched, &mut cluster, index).await
            }
            _ => false,
        };
        let next =
            if done { self.next_full_round } else { self.full_round(&mut cluster, index, again).await };
        self.cache.cluster = cluster;
        next
    }

    /// Plans and writes only the changed units. Returns false if a full round is needed.
    async fn incremental_round(
        &mut self,
        mut calm: IncrementalPlanner,
        touched: &ChangedUnits,
        cluster: &mut ClusterState,
        index: u64,
    ) -> bool {
        let began = Instant::now();
        let Some(actions) = calm.plan_changes(cluster, touched.keys()) else { return false };
        self.engine.metrics.record_plan_time(began.elapsed());
        let placed = self.write_placements(actions, cluster, index).await;
        let Some(changes) = assignments::plan_assignments_for(cluster, touched.keys()) else { return false };
        let (told, next) = self.write_assignments(changes).await;
        if !placed || !told || next.is_some() {
            // `cluster` lacks the assignments just written: read it again before planning more.
            self.next_full_round = Some(Instant::now());
            return true;
        }
        self.incremental = Some(calm);
        self.next_full_round.get_or_insert_with(|| Instant::now() + FULL_PLAN_INTERVAL);
        true
    }

    /// Plans and writes all units and runs. Returns when the next round is due, at the latest `again`.
    async fn full_round(
        &mut self,
        cluster: &mut ClusterState,
        index: u64,
        again: Option<Instant>,
    ) -> Option<Instant> {
        let (began, metrics) = (Instant::now(), &self.engine.metrics);
        self.next_full_round = None;
        if !self.add_observations(cluster) {
            return again;
        }
        metrics.update_gauges(cluster);
        let (even, later) = self.next_rebalance_move(cluster).await;
        let actions: Vec<PlacementAction> = plan(cluster).into_iter().chain(even).collect();
        metrics.record_plan_time(began.elapsed());
        let mut snapshot = self.budget_snapshot().await;
        let wants_balance = self.engine.rebalance.is_some() || self.mirrors.balance_request().is_some();
        let is_calm = actions.is_empty() && !wants_balance && snapshot.runs.all_finished();
        let (actions, steps, slots) = self.apply_budgets(actions, &mut snapshot, cluster).await;
        let placed = self.write_placements(actions, cluster, index).await;
        let changes = assignments::plan_assignments(cluster);
        let is_calm =
            is_calm && changes.now.is_empty() && steps.is_empty() && !self.mirrors.are_budgets_used();
        let (told, next) = self.write_assignments(changes).await;
        let conducted = self.write_run_steps(steps, &mut snapshot.indexes).await;
        let retry = (!placed || !told || !conducted).then(|| Instant::now() + RETRY_DELAY);
        let wait = retry::retries(cluster).map(|retry| retry.wait.max(MIN_ROUND_DELAY)).min();
        let next = next.into_iter().chain(wait.map(|wait| Instant::now() + wait)).min();
        // The member list cannot be watched.
        let members = snapshot.runs.needs_store_members().then(|| Instant::now() + MEMBER_POLL_INTERVAL);
        let next = [again, retry, next, later, slots, members].into_iter().flatten().min();
        self.incremental = IncrementalPlanner::new(cluster).filter(|_| is_calm && next.is_none());
        next
    }

    /// Returns the next move if rebalancing is wanted and no unit is in transition, and the time at which to check
    /// again.
    async fn next_rebalance_move(
        &mut self,
        cluster: &ClusterState,
    ) -> (Option<PlacementAction>, Option<Instant>) {
        let request = self.mirrors.balance_request();
        let pause = if request.is_some() { Some(Duration::ZERO) } else { self.engine.rebalance };
        let Some(pause) =
            pause.filter(|_| cluster.may_declare_dead && balance::units_in_transition(cluster).is_empty())
        else {
            return (None, None);
        };
        let Some(action) = balance::next_move(cluster) else {
            if let Some(index) = request {
                // The requester waits for this key to be deleted.
                let mut seen = ReadIndexes::from([(BALANCE_REQUEST.into(), index)]);
                let delete = vec![(BALANCE_REQUEST.into(), None)];
                let written = self.writer.write(&self.mirrors.balance, &mut seen, delete).await;
                return (None, written.contains(&false).then(|| Instant::now() + RETRY_DELAY));
            }
            return (None, None);
        };
        let due = self.last_rebalance.map(|moved| moved + pause).filter(|due| *due > Instant::now());
        if due.is_some() {
            return (None, due);
        }
        self.last_rebalance = Some(Instant::now());
        (Some(action), None)
    }

    /// Reads budgets and runs, and the store's members if a run needs them.
    async fn budget_snapshot(&self) -> BudgetSnapshot {
        let mut snapshot = self.mirrors.budget_snapshot();
        if snapshot.runs.needs_store_members() {
            match self.engine.client.members().await {
                Ok(members) => {
                    let voters = members.into_iter().filter(|member| !member.is_learner);
                    snapshot.runs.members = Some(voters.map(|member| member.client_urls).collect());
                }
                Err(error) => tracing::debug!(%error, "cannot list the store's members; careful runs wait"),
            }
        }
        snapshot
    }

    /// Writes the steps of `muster run` commands. Returns whether all writes succeeded.
    async fn write_run_steps(&mut self, steps: Vec<RunStep>, seen: &mut ReadIndexes) -> bool {
        let now = RecordTime::new(wall_time());
        let (mut calls, mut notes, mut budgets) = (Vec::new(), Vec::new(), Vec::new());
        for step in steps {
            let (place, key, value) = step.into_write(now);
            match place {
                RunWriteTarget::Assignments => calls.push((key, value)),
                RunWriteTarget::RunRecords => notes.push((key, value)),
                RunWriteTarget::Budgets => budgets.push((key, value)),
            }
        }
        let StoreMirrors { runs, assignments, budgets: books, .. } = &self.mirrors;
        let mut written = self.writer.write(assignments, seen, calls).await;
        written.extend(self.writer.write(runs, seen, notes).await);
        written.extend(self.writer.write(books, seen, budgets).await);
        written.into_iter().all(|written| written)
    }

    /// Reserves and releases budget slots. Returns the actions and run steps whose slots are stored, and the time at
    /// which to check again.
    async fn apply_budgets(
        &mut self,
        actions: Vec<PlacementAction>,
        snapshot: &mut BudgetSnapshot,
        cluster: &ClusterState,
    ) -> (Vec<PlacementAction>, Vec<RunStep>, Option<Instant>) {
        let BudgetSnapshot { budgets, runs, error, indexes } = snapshot;
        self.budget_error.take_if(|logged| error.as_ref() != Some(&*logged));
        if error.is_none() && budgets.is_empty() && runs.all.is_empty() && runs.assignments.is_empty() {
            return (actions, Vec::new(), None);
        }
        let named = |(name, budget): (&String, &Budget)| {
            budget.holders.iter().map(|slot| (name.clone(), slot.clone())).collect::<Vec<_>>()
        };
        let held = self.slots.update(budgets.iter().flat_map(named).collect(), self.engine.epoch.elapsed());
        let now = RecordTime::new(wall_time());
        let planned = actions.len();
        let books =
            budget_updates::apply_budgets(cluster, budgets, error.as_deref(), actions, runs, &held, now);
        if books.actions.len() < planned && self.budget_error != *error {
            tracing::warn!(error = error.as_deref(), "cannot read the budgets; running units are not moved");
            self.budget_error.clone_from(error);
        }
        let write = |(name, budget): (&String, &Budget)| {
            (budget::record_key(name), serde_json::to_string(budget).ok())
        };
        let written = self
            .writer
            .write(&self.mirrors.budgets, indexes, books.budgets.iter().map(write).collect())
            .await;
        let retry = written.contains(&false).then(|| Instant::now() + RETRY_DELAY);
        let names = books.budgets.keys().zip(written).filter(|(_, written)| *written);
        let names: BTreeSet<&String> = names.map(|(name, _)| name).collect();
        let is_paid = |needed: &BTreeSet<String>| needed.iter().all(|name| names.contains(name));
        let actions = books.actions.into_iter().filter(|(_, needed)| is_paid(needed));
        let stops = held.iter().filter(|((_, slot), _)| slot.by == DisruptionCause::Stop);
        let left = stops
            .map(|(_, time)| budget_updates::STOP_GRACE_PERIOD.saturating_sub(*time))
            .filter(|left| !left.is_zero());
        let again = left.min().map(|left| Instant::now() + left).into_iter().chain(retry).min();
        let steps = books.steps.into_iter().filter(|(_, needed)| is_paid(needed));
        (actions.map(|(action, _)| action).collect(), steps.map(|(step, _)| step).collect(), again)
    }

    /// Writes placements to the store and to `cluster`. Returns whether all writes succeeded.
    async fn write_placements(
        &mut self,
        actions: Vec<PlacementAction>,
        cluster: &mut ClusterState,
        index: u64,
    ) -> bool {
        let tenure = self.writer.lease.borrow().map_or(0, |tenure| tenure.index);
        let generation = index.max(self.writer.min_generation).max(tenure);
        let since = format!("{:.0}", wall_time());
        actions.iter().for_each(|action| self.engine.metrics.record_action(cluster, action));
        let records = actions.into_iter().map(|action| placement_record(action, cluster, generation, &since));
        let records: Vec<(UnitName, Option<ScheduleRecord>)> = records.collect();
        let write = |(unit, record): &(UnitName, Option<ScheduleRecord>)| {
            (
                model::placement_key(unit),
                record.as_ref().and_then(|record| serde_json::to_string(record).ok()),
            )
        };
        let writes = records.iter().map(write).collect();
        let written = self.writer.write(&self.mirrors.schedule, &mut self.cache.indexes, writes).await;
        let all = written.iter().all(|written| *written);
        for ((unit, record), _) in records.into_iter().zip(written).filter(|(_, written)| *written) {
            log_placement(&unit, cluster.schedule.get(&unit), record.as_ref());
            match record {
                Some(record) => drop(cluster.schedule.insert(unit, record)),
                None => drop(cluster.schedule.remove(&unit)),
            }
        }
        all
    }

    /// Writes assignments. Returns whether all were written, and when the next wait for a stop timeout ends.
    async fn write_assignments(&mut self, changes: AssignmentChanges) -> (bool, Option<Instant>) {
        let AssignmentChanges { now, waiting_for_stop: held } = changes;
        for (unit, (machine, time)) in held.iter().filter(|(unit, _)| !self.logged_waits.contains(*unit)) {
            let max_wait_s = time.map(|time| time.as_secs());
            tracing::info!(%unit, %machine, max_wait_s, "waiting for the previous machine to stop the unit");
        }
        let next = held.values().filter_map(|(_, time)| *time).min().map(|time| Instant::now() + time);
        self.logged_waits = held.into_keys().collect();
        let planned = now.len();
        let proven = stop_evidence::verified_changes(&self.engine.client, now).await;
        let all = proven.len() == planned;
        let mut writes = Vec::new();
        for AssignmentChange { machine, unit, record, .. } in proven {
            let value = record.and_then(|record| serde_json::to_string(&record).ok());
            writes.push((model::unit_assignment_key(&machine, &unit), value));
        }
        // Assign sockets first, because systemd refuses a socket whose service is already running.
        let (sockets, rest) = writes.into_iter().partition(|(key, _)| key.ends_with(".socket"));
        let (copy, seen) = (&self.mirrors.assignments, &mut self.cache.indexes);
        let mut written = self.writer.write(copy, seen, sockets).await;
        written.extend(self.writer.write(copy, seen, rest).await);
        (all && written.into_iter().all(|written| written), next)
    }

    /// Returns whether absent machines count as dead and, if not, when to check again.
    fn may_declare_dead(&self) -> (bool, Option<Instant>) {
        let from = {
            let contact = self.engine.reachability.lock().expect("contact lock poisoned");
            contact.may_declare_dead_from()
        };
        match from.map(|from| self.engine.epoch + from) {
            Some(from) if from <= Instant::now() => (true, None),
            Some(from) => (false, Some(from)),
            None => (false, Some(Instant::now() + RETRY_DELAY)),
        }
    }

    /// Adds guard absence times, failure ages and reboot locks to `cluster`. Returns false until the guard keys have
    /// loaded.
    fn add_observations(&mut self, cluster: &mut ClusterState) -> bool {
        for (unit, complaint) in &self.cache.record_errors {
            if !self.unreadable.contains(unit) {
                tracing::error!(%unit, error = %complaint, "invalid unit record or placement; the unit is left unchanged");
            }
        }
        self.unreadable = self.cache.record_errors.keys().cloned().collect();
        let Some(guarded) = self.mirrors.guarded_machines() else { return false };
        let now = self.engine.epoch.elapsed();
        let without = cluster.assignments.keys().filter(|id| !guarded.contains(*id));
        cluster.unguarded = self.guard_absence.update(without.cloned().collect(), now);
        let failed = cluster.failed.iter().map(|(unit, failure)| (unit.clone(), failure.generation));
        let failed = self.failures.update(failed.collect(), now);
        for ((unit, _), known) in failed {
            cluster.failed.entry(unit).and_modify(|failure: &mut UnitFailure| failure.observed_for = known);
        }
        cluster.reboot_lock_holders = self.mirrors.reboot_lock_holders();
        true
    }
}

/// Waits until the lease term ends, even if the next one has begun already.
async fn lease_lost(held: &mut LeaseReceiver, term: u64) {
    // An error means that the lease task has ended.
    let _ = held.wait_for(|tenure| tenure.is_none_or(|tenure| tenure.term != term)).await;
}
