//! Plans the next steps of updates and writes their progress.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use muster_base::ids::UnitName;
use muster_client::GetOptions;
use muster_cluster::ClusterView;
use muster_model::images::{self, IMAGES_DIR};
use muster_model::records::update::{UpdateProgress, progress_key};
use muster_model::withdrawal::PlannedStepKind;
use muster_model::{HEARTBEATS_DIR, unit_assignment_key, unit_record_key};

use super::ActiveScheduler;
use super::withdrawals::Admission;

use crate::placement::incremental::units_with_isolated_step;
use crate::placement::{PlacementAction, add_for_other_units};
use crate::workloads::updates::{self, GlobalStep, ReplicaTimers, UpdatePlan};

/// Time between two checks of an update's heartbeats and timers.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Time between two checks of updates while all of them wait for a user. It is used instead of [`POLL_INTERVAL`].
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Time for reports that an election or a lost quorum has delayed to reach the scheduler.
const LATE_REPORT_GRACE_PERIOD: Duration = Duration::from_secs(1);

/// State that the scheduler keeps only while an update is unfinished.
#[derive(Default)]
pub(super) struct RunningUpdates {
    /// Replica timers for each update, keyed by the template's name and the generation of its record.
    timers: BTreeMap<(UnitName, u64), ReplicaTimers>,
    /// When the store showed a quorum after an update had exceeded a time limit.
    quorum_confirmed_at: Option<Instant>,
}

impl ActiveScheduler<'_> {
    /// Checks the updates without planning all units, and leaves to a full round the steps that may affect others.
    /// `quiet_index` is the store index of `cluster`, if this round has had nothing else to write.
    pub(super) async fn check_updates(&mut self, cluster: &mut ClusterView, quiet_index: Option<u64>) {
        let (mut steps, mut global_steps) = (Vec::new(), Vec::new());
        self.next_update_check_at = self.advance_updates(cluster, &mut steps, &mut global_steps).await;
        let is_isolated = self.incremental_planner.is_some()
            && units_with_isolated_step(cluster, &steps).len() == steps.len();
        let is_done = global_steps.is_empty()
            && match quiet_index.filter(|_| is_isolated) {
                _ if steps.is_empty() => true,
                Some(index) => Box::pin(self.write_isolated_steps(steps, cluster, index)).await,
                None => false,
            };
        if !is_done {
            self.next_full_plan_at = Some(Instant::now());
        }
    }

    /// Writes the placements of `steps`, from which the next round derives the assignments. Returns false if a step must
    /// wait, or a write fails.
    async fn write_isolated_steps(
        &mut self,
        steps: Vec<PlacementAction>,
        cluster: &mut ClusterView,
        index: u64,
    ) -> bool {
        let (count, runs) = (steps.len(), self.read_runs(&cluster.snapshot).await);
        let approved = self.update_budget_slots(steps, &runs, cluster).await;
        let is_complete = approved.actions.len() == count && approved.recheck_at.is_none();
        let is_written = self.write_placements(approved.actions, cluster, index).await;
        if !is_written {
            self.cache.invalidate();
        }
        is_complete && is_written
    }

    /// Adds the next steps of updates to `actions` and `global_steps`, and writes their progress. Returns the time of the next check.
    pub(super) async fn advance_updates(
        &mut self,
        cluster: &ClusterView,
        actions: &mut Vec<PlacementAction>,
        global_steps: &mut Vec<GlobalStep>,
    ) -> Option<Instant> {
        let is_unfinished = !updates::unfinished_updates(cluster).is_empty();
        let retry_at = Some(Instant::now() + POLL_INTERVAL);
        // Pause updates after a store outage, because healthy replicas may then lack states and heartbeats.
        if !is_unfinished || !cluster.may_declare_dead || !cluster.snapshot.has_loaded(HEARTBEATS_DIR) {
            self.updates = RunningUpdates::default();
            if is_unfinished {
                return retry_at;
            }
        }
        let now = self.scheduler.epoch.elapsed();
        let plan = updates::plan_updates(cluster, &self.round, &mut self.updates.timers, now);
        match &plan.timed_out {
            Some(template) if !self.may_fail_by_timeout(template).await => return retry_at,
            _ => self.updates.quorum_confirmed_at = None,
        }
        let UpdatePlan { progress, steps, global_steps: planned, is_advancing, .. } = plan;
        add_for_other_units(actions, steps);
        global_steps.extend(planned);
        let write = |(template, progress): (&UnitName, &Option<UpdateProgress>)| {
            (progress_key(template), progress.as_ref().and_then(|it| serde_json::to_string(it).ok()))
        };
        let indexes = &mut self.cache.modified_indexes;
        let written = self.writer.write_if_unchanged(indexes, progress.iter().map(write).collect()).await;
        for ((template, next), _) in progress.iter().zip(&written).filter(|(_, written)| **written) {
            log_phase_change(template, cluster.updates.get(template), next.as_ref());
        }
        let has_failed_write = written.contains(&false);
        if has_failed_write {
            self.cache.invalidate();
        }
        if is_advancing || has_failed_write {
            return retry_at;
        }
        is_unfinished.then(|| Instant::now() + IDLE_POLL_INTERVAL)
    }

    /// Writes the steps that are admitted, and returns whether all writes succeeded. The cache keeps the old indexes until
    /// its next refresh, so the rest of this round cannot overwrite a step with an assignment that was derived before it.
    pub(super) async fn write_global_steps(&mut self, cluster: &ClusterView, steps: Vec<GlobalStep>) -> bool {
        let (mut indexes, mut writes) = (BTreeMap::new(), Vec::new());
        for GlobalStep { copy, step, assignment } in steps {
            // An update is polled, so it also asks again after an undecided admission.
            if step.restarts()
                && self.admit_global_step(cluster, &copy, PlannedStepKind::Update).await != Admission::Granted
            {
                continue;
            }
            let key = unit_assignment_key(&copy.1, &copy.0);
            indexes.extend(self.cache.modified_indexes.get(&key).map(|index| (key.clone(), *index)));
            writes.push((key, serde_json::to_string(&assignment).ok()));
        }
        writes.is_empty() || !self.writer.write_if_unchanged(&mut indexes, writes).await.contains(&false)
    }

    /// Deletes the recorded image digests of destroyed units. Users may not write them.
    pub(super) async fn delete_unused_image_digests(&mut self, cluster: &ClusterView) {
        let keys = self.cache.modified_indexes.range(IMAGES_DIR.to_string()..).map(|(key, _)| key);
        let is_unused = |key: &&String| images::parse_key(key).is_some_and(|unit| !cluster.is_stored(&unit));
        let unused = keys.take_while(|key| key.starts_with(IMAGES_DIR)).filter(is_unused);
        self.write_all(unused.map(|key| (key.clone(), None)).collect()).await;
    }

    /// Returns whether the store has had a quorum long enough for a healthy replica to report. If it has none, the timers
    /// of `template` start again.
    async fn may_fail_by_timeout(&mut self, template: &UnitName) -> bool {
        if let Some(confirmed_at) = self.updates.quorum_confirmed_at {
            return confirmed_at.elapsed() >= LATE_REPORT_GRACE_PERIOD;
        }
        match self.scheduler.client.get(&unit_record_key(template), &GetOptions::linearizable()).await {
            Ok(_) => self.updates.quorum_confirmed_at = Some(Instant::now()),
            Err(error) => {
                tracing::warn!(unit = %template, %error, "cannot confirm that an update timed out; restarting its timers");
                self.updates.timers.retain(|(unit, _), _| unit != template);
            }
        }
        false
    }
}

fn log_phase_change(template: &UnitName, before: Option<&UpdateProgress>, after: Option<&UpdateProgress>) {
    let Some(after) = after else { return };
    if before.is_none_or(|before| (before.target, before.phase) != (after.target, after.phase)) {
        tracing::info!(unit = %template, phase = ?after.phase, failure = %after.failure, "update entered a new phase");
    }
}
