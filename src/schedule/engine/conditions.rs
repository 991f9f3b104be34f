//! The first stage of each scheduling round: decides about conditions, and confirms the keys that the decisions rest on.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use tokio::time::{Instant, timeout};

use muster_base::clock::wall_time;
use muster_base::util::collect::CollectMap;
use muster_client::{Client, ClientError};
use muster_cluster::ClusterView;
use muster_model::journal::JournalQuery;
use muster_model::options::conditions::{MAX_KEY_WATCHES, watch_root};
use muster_model::records::unit::UnitRecord;
use muster_model::{self as model, HEARTBEATS_DIR, RecordTime};

use super::writer::SchedulerWriter;
use crate::assignments::global_assignment_after_step;
use crate::cluster_cache::{ChangeScope, ClusterCache};
use crate::condition_watch::{ConditionSources, FreshKeys};
use crate::conditions::{
    ConditionChanges, ConditionPlan, ConditionStep, ConditionTimers, ReportTrust, apply_step,
    has_blocked_step, plan_conditions, restart_group,
};
use crate::placement::PlacementAction;
use crate::placement::records::log_condition_change;
use crate::reachability::StoreReachability;
use crate::round::Round;

const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Number of keys that one round reads singly. For more, it reads their watched directories.
const MAX_SINGLE_READS: usize = 16;
/// Longest time for which a step waits for the name of the user who changed its key.
const AUTHOR_TIMEOUT: Duration = Duration::from_millis(300);

/// The state about conditions that the scheduler keeps from acquiring its lease until losing it.
pub(super) struct ConditionStage {
    pub sources: ConditionSources,
    /// Time at which the stage must plan all units again even if nothing changes.
    pub recheck_at: Option<Instant>,
    timers: ConditionTimers,
    /// The changes of the cluster that no plan has covered yet.
    unplanned: ChangeScope,
    trust: ReportTrust,
    restarts: Vec<ConditionStep>,
    began: Instant,
    presence_ttl: Duration,
    /// Whether the store has been unreliable shortly before or since `began`.
    has_seen_outage: bool,
}

impl ConditionStage {
    /// `now` is on the clock of `reachability`.
    pub(crate) fn new(reachability: &StoreReachability, now: Duration) -> Self {
        let presence_ttl = reachability.presence_ttl();
        // After a power cut, old registrations can outlast the time from which missing ones count.
        let has_seen_outage =
            reachability.earliest_declare_dead_time().is_none_or(|time| now < time + presence_ttl);
        let (sources, timers) = Default::default();
        Self {
            sources,
            recheck_at: None,
            unplanned: ChangeScope::Everything,
            trust: ReportTrust::Nothing,
            timers,
            restarts: Vec::new(),
            began: Instant::now(),
            presence_ttl,
            has_seen_outage,
        }
    }

    /// Writes the next steps of units with conditions. Returns whether `cache` must be refreshed before the round goes on.
    pub(crate) async fn run(
        &mut self,
        cache: &mut ClusterCache,
        round: &mut Round,
        writer: &mut SchedulerWriter,
        may_declare_dead: bool,
    ) -> bool {
        let is_due = self.recheck_at.take_if(|due| *due <= Instant::now()).is_some();
        self.has_seen_outage |= !may_declare_dead;
        let trust = self.update_sources(cache, &writer.client, may_declare_dead);
        let has_same_trust = std::mem::replace(&mut self.trust, trust) == trust;
        let has_new_heartbeats = std::mem::take(&mut cache.has_new_heartbeats);
        let changes = self.take_changes(has_new_heartbeats).filter(|_| has_same_trust && !is_due);
        let mut plan = self.plan(cache, round, &FreshKeys::new(), changes);
        if let Err(error) = self.confirm(&mut plan, cache, round, &writer.client).await {
            tracing::debug!(%error, "cannot confirm the keys of conditions; retrying");
            // The mirrors may be what lets a job run, so only a later round may lift a block.
            plan.blocked_starts.extend(round.blocked_starts.clone());
            (plan.steps, plan.restarts) = Default::default();
            self.recheck_by(Instant::now() + RETRY_DELAY);
        }
        plan.restarts.extend(plan.steps.extract_if(.., |step| {
            restarts_global_copy(&cache.cluster, step) || resumes_blocked_restart(&cache.cluster, step)
        }));
        let (global, placed): (Vec<_>, Vec<_>) =
            plan.restarts.into_iter().partition(|it| it.global_on.is_some());
        let affects_round = placed != self.restarts
            || global != round.global_restarts
            || plan.blocked_starts != round.blocked_starts;
        (self.restarts, round.global_restarts, round.blocked_starts) = (placed, global, plan.blocked_starts);
        if affects_round {
            cache.request_full_round();
        }
        if plan.steps.is_empty() {
            return affects_round;
        }
        let since = format!("{:.0}", wall_time());
        let (steps, writes): (Vec<_>, Vec<_>) =
            plan.steps.iter().filter_map(|it| Some((it, write_for(&cache.cluster, it, &since)?))).unzip();
        for (step, is_written) in
            steps.into_iter().zip(writer.write_if_unchanged(&mut cache.modified_indexes, writes).await)
        {
            match is_written {
                true => log_condition_change(&step.unit, step.global_on.as_ref(), step.state.as_ref()),
                false => self.recheck_by(Instant::now() + RETRY_DELAY),
            }
        }
        true
    }

    /// Appends the restarts that conditions call for, except in groups that `actions` already changes.
    pub(crate) fn add_restarts(&self, cluster: &ClusterView, actions: &mut Vec<PlacementAction>) {
        if self.restarts.is_empty() {
            return;
        }
        let busy: BTreeSet<_> = actions.iter().map(|action| restart_group(action.unit())).collect();
        let is_current = |step: &&ConditionStep| {
            !busy.contains(restart_group(&step.unit))
                && (cluster.placements.get(&step.unit).is_some_and(|it| it.generation < step.generation)
                    || resumes_blocked_restart(cluster, step))
        };
        let action = |step: &ConditionStep| PlacementAction::Restart {
            unit: step.unit.clone(),
            step: Box::new(step.clone()),
        };
        actions.extend(Vec::from_iter(self.restarts.iter().filter(is_current).map(action)));
    }

    /// Must be called with the result of every refresh of the cache.
    pub(crate) fn note_changes(&mut self, scope: &ChangeScope) {
        self.unplanned = std::mem::replace(&mut self.unplanned, ChangeScope::Nothing).union(scope.clone());
    }

    /// Returns `None` if all units must be planned.
    fn take_changes(&mut self, has_reports: bool) -> Option<ConditionChanges> {
        let changes = self.sources.take_changed_keys().map(|keys| ConditionChanges {
            keys,
            has_reports,
            ..Default::default()
        });
        match std::mem::replace(&mut self.unplanned, ChangeScope::Nothing) {
            ChangeScope::Nothing => changes,
            ChangeScope::Units(units) => Some(ConditionChanges { units, has_reports: true, ..changes? }),
            ChangeScope::Everything => None,
        }
    }

    fn recheck_by(&mut self, time: Instant) {
        self.recheck_at = Some(self.recheck_at.map_or(time, |earlier| earlier.min(time)));
    }

    /// Opens and closes watches as the units need them. Returns how far the reports can be trusted.
    fn update_sources(
        &mut self,
        cache: &ClusterCache,
        client: &Client,
        may_declare_dead: bool,
    ) -> ReportTrust {
        let mut options = cache
            .cluster
            .units
            .values()
            .flat_map(UnitRecord::versions)
            .filter_map(|it| it.options.conditions.as_deref())
            .peekable();
        if options.peek().is_none() {
            self.sources = ConditionSources::default();
            return ReportTrust::Nothing;
        }
        let mut roots = BTreeSet::new();
        roots.extend(options.flat_map(|it| it.key_paths()).map(watch_root));
        // Concurrent submissions and the old versions of replicas can exceed the limit that `submit` enforces.
        self.sources.watch_keys(client, &roots.into_iter().take(2 * MAX_KEY_WATCHES).collect());
        let has_heartbeats = cache.cluster.snapshot.has_loaded(HEARTBEATS_DIR);
        let is_new = self.began.elapsed() < self.presence_ttl;
        if is_new {
            self.recheck_by(self.began + self.presence_ttl);
        }
        match is_new {
            _ if !has_heartbeats || !may_declare_dead => ReportTrust::Nothing,
            true if self.has_seen_outage => ReportTrust::Nothing,
            true => ReportTrust::Presence,
            false => ReportTrust::Complete,
        }
    }

    fn plan(
        &mut self,
        cache: &ClusterCache,
        round: &Round,
        fresh: &FreshKeys,
        changes: Option<ConditionChanges>,
    ) -> ConditionPlan {
        let restarting = round.global_restarts.iter().map(|step| step.unit.clone()).collect();
        let changes = changes.map(|changes| ConditionChanges { restarting, ..changes });
        let plan = self.sources.with_facts(&cache.cluster, self.trust, fresh, |facts| {
            plan_conditions(
                facts,
                &mut self.timers,
                changes.as_ref(),
                self.began.elapsed(),
                RecordTime::new(wall_time()),
            )
        });
        if let Some(offset) = plan.recheck_at {
            self.recheck_by(self.began + offset);
        }
        plan
    }

    /// Plans the steps again from linearizable reads of their keys. A mirror may not have loaded yet, or may lag behind
    /// the request that a user made after setting a key.
    async fn confirm(
        &mut self,
        plan: &mut ConditionPlan,
        cache: &ClusterCache,
        round: &Round,
        client: &Client,
    ) -> Result<(), ClientError> {
        let steps = || plan.steps.iter().chain(&plan.restarts);
        let mut paths: BTreeSet<&str> = steps().flat_map(|it| &it.keys).map(String::as_str).collect();
        if paths.is_empty() {
            return Ok(());
        }
        if paths.len() > MAX_SINGLE_READS {
            let options =
                steps().filter_map(|it| cache.cluster.units.get(&it.unit)).flat_map(UnitRecord::versions);
            let options = options.filter_map(|it| it.options.conditions.as_deref());
            paths = options.flat_map(|it| it.key_paths()).map(watch_root).collect();
        }
        let trees =
            try_join_all(paths.iter().map(|path| client.read_keys_if_permitted(path)).collect::<Vec<_>>())
                .await?;
        let fresh = paths.into_iter().map(String::from).zip(trees).collect_map();
        let changes =
            ConditionChanges { units: steps().map(|it| it.unit.clone()).collect(), ..Default::default() };
        let mut confirmed = self.plan(cache, round, &fresh, Some(changes));
        if confirmed.steps.len() < plan.steps.len() {
            self.recheck_by(Instant::now() + RETRY_DELAY);
        }
        add_authors(client, &mut confirmed.steps).await;
        *plan = confirmed;
        Ok(())
    }
}

/// Returns whether `step` restarts a global copy in its turn. Only a full round reserves its budget slots.
fn restarts_global_copy(cluster: &ClusterView, step: &ConditionStep) -> bool {
    let has_steps = cluster.units.get(&step.unit).is_some_and(|record| record.update.is_some());
    let id = step.global_on.as_ref().filter(|_| has_steps);
    let change = id.and_then(|id| {
        cluster.assignment(id, &step.unit).zip(global_assignment_after_step(cluster, id, step))
    });
    change.is_some_and(|(before, after)| {
        after.stop_reason(before).is_some()
            && after.desired == before.desired
            && before.generation < step.generation
    })
}

/// Returns whether `step` lets a placed copy restart that has gone on serving during its wait. Other steps may have come to
/// rely on that copy, so the restart must be admitted again.
fn resumes_blocked_restart(cluster: &ClusterView, step: &ConditionStep) -> bool {
    let Some(placement) = cluster.placements.get(&step.unit).filter(|placement| has_blocked_step(placement))
    else {
        return false;
    };
    let status = placement.machine.as_ref().map(|id| cluster.copy(&step.unit, id));
    placement.generation == step.generation
        && step.state.as_ref().is_some_and(|state| state.waits_for.is_none() && state.permit.is_some())
        && status.is_some_and(|status| status.is_in_service() && status.lag.placement)
}

fn write_for(cluster: &ClusterView, step: &ConditionStep, since: &str) -> Option<(String, Option<String>)> {
    let unit = &step.unit;
    let (key, value) = match &step.global_on {
        Some(id) => (
            model::unit_assignment_key(id, unit),
            serde_json::to_string(&global_assignment_after_step(cluster, id, step)?),
        ),
        None => (
            model::placement_key(unit),
            serde_json::to_string(&apply_step(cluster.placements.get(unit)?, step.clone(), since)),
        ),
    };
    Some((key, Some(value.ok()?)))
}

/// Names in each step the user who last changed its keys, as far as the store's journal tells in time.
async fn add_authors(client: &Client, steps: &mut [ConditionStep]) {
    let keys: BTreeSet<String> = steps.iter().flat_map(|it| &it.causing_keys).cloned().collect();
    let reads: Vec<_> = keys.iter().take(MAX_SINGLE_READS).map(|key| last_change(client, key)).collect();
    let changes: BTreeMap<_, _> = keys.iter().zip(join_all(reads).await).collect_map();
    for step in steps {
        let newest = step.causing_keys.iter().filter_map(|key| changes.get(key)?.as_ref()).max();
        if let (Some(state), Some((_, user))) = (&mut step.state, newest) {
            state.changed_by.clone_from(user);
        }
    }
}

/// Returns the index and the user of the last change at or below `key`.
async fn last_change(client: &Client, key: &str) -> Option<(u64, Option<String>)> {
    let query = JournalQuery { newest_first: true, limit: 1, ..JournalQuery::for_key(key, true) };
    let entry =
        timeout(AUTHOR_TIMEOUT, client.read_journal(&query)).await.ok()?.ok()?.entries.into_iter().next()?;
    Some((entry.index, entry.user))
}
