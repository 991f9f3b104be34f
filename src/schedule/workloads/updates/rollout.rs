//! Decides the next steps of one unit's update, or of its revert.

use std::collections::BTreeSet;

use muster_base::ids::UnitName;
use muster_base::util::collect::CollectMap;
use muster_model::options::UnitOptions;
use muster_model::options::update_policy::{UpdatePolicy, UpdateStrategy};
use muster_model::records::conditions::WaitKind;
use muster_model::records::unit::{DesiredUnitState, UnitRecord, UpdateRequest};
use muster_model::records::update::{FailedCopy, ReplicaCounts, UpdatePhase, UpdateProgress};

use super::replica::{Replica, ReplicaHealth, ReplicaSteps, min_available};
use super::step::UpdateStep;
use crate::disruption::pace::{Pace, update_turns};

/// One unit's update and the state of its replicas.
pub(super) struct UnitUpdate<'a> {
    pub record: &'a UnitRecord,
    pub request: &'a UpdateRequest,
    pub progress: &'a UpdateProgress,
    /// `None` for a single or global unit.
    pub counts: Option<ReplicaCounts>,
    /// Whether the new file excludes every machine, also those that have a copy.
    pub excludes_all_machines: bool,
    /// An instance that an extra replica of `MaxSurge=` would require, and that its own template does not have.
    pub missing_for_surge: Option<UnitName>,
    /// The versions of a global unit's copies on absent machines.
    pub absent_versions: BTreeSet<u64>,
    pub regular: &'a [Replica],
    /// The replicas that a lower `Replicas=` removes if the update succeeds.
    pub outgoing: &'a [Replica],
    /// The replicas that are removed at the end, such as those of `MaxSurge=`.
    pub extra: &'a [Replica],
    /// Whether a replica that has been removed still runs.
    pub has_leaving_replica: bool,
}

fn failed_copy(replica: &Replica) -> Option<FailedCopy> {
    Some(FailedCopy { unit: replica.id.unit.clone(), machine: replica.machine.clone()? })
}

impl UnitUpdate<'_> {
    fn policy(&self) -> &UpdatePolicy {
        &self.request.policy
    }

    fn all_replicas(&self) -> impl Iterator<Item = &Replica> {
        self.regular.iter().chain(self.outgoing).chain(self.extra)
    }

    fn replica_count(&self) -> u32 {
        u32::try_from(self.regular.len()).unwrap_or(u32::MAX)
    }

    pub(crate) fn plan_next_steps(&self) -> (UpdateProgress, ReplicaSteps) {
        let mut next = UpdateProgress { waiting_for: String::new(), blocked: false, ..self.progress.clone() };
        let steps = match next.phase {
            UpdatePhase::Failed => ReplicaSteps::new(),
            UpdatePhase::Running | UpdatePhase::Canary
                if self.record.desired != DesiredUnitState::Launched =>
            {
                next.waiting_for = "the replicas to be started".into();
                ReplicaSteps::new()
            }
            UpdatePhase::Running | UpdatePhase::Canary => self.plan_rollout_steps(&mut next),
            UpdatePhase::Done | UpdatePhase::Reverting | UpdatePhase::Reverted => {
                self.converge_to_stable_version(&mut next)
            }
        };
        let is_rolling_out = next.phase == UpdatePhase::Running && !self.request.paused;
        let blocker = self.updatable_replicas().find_map(|it| {
            if it.version == self.request.id { it.wait.as_ref() } else { it.update_blocker.as_ref() }
        });
        if let Some((kind, reason)) = blocker.filter(|_| is_rolling_out && steps.is_empty()) {
            (next.waiting_for, next.blocked) =
                (format!("a condition: {reason}"), *kind != WaitKind::Transient);
        } else if is_rolling_out
            && self.record.desired == DesiredUnitState::Launched
            && self.awaits_absent_copy()
        {
            (next.waiting_for, next.blocked) = ("one of the unit's machines to return".into(), true);
        }
        (next, steps)
    }

    /// Returns whether the update goes on without a replica. The replica gets the new version once the update has succeeded.
    fn is_exempt(&self, replica: &Replica) -> bool {
        if replica.version == self.request.id {
            return replica.is_stranded && self.is_excused(replica);
        }
        // If no replica has a machine, the new file may be the fix for that.
        let is_left_behind =
            replica.is_stranded && !replica.gains_machine && self.all_replicas().any(|it| it.has_machine);
        replica.is_idle || replica.is_excluded || is_left_behind
    }

    /// Returns whether a replica with the new version lacks a machine, and that is no fault of the new file.
    fn is_excused(&self, replica: &Replica) -> bool {
        let placement_options = |options: &UnitOptions| UnitOptions {
            update: None,
            replicas: None,
            image_pull: None,
            has_quoted_commands: false,
            requoted_checks: Vec::new(),
            has_health_check: false,
            has_followers: false,
            start_period_seconds: None,
            data: BTreeSet::new(),
            secrets: options.secrets.keys().map(|name| (name.clone(), None)).collect_map(),
            ..options.clone()
        };
        let stable = self.request.previous.iter().find(|version| version.id == self.progress.stable);
        !replica.has_machine
            && (self.record.options.global
                || replica.has_lost_home
                || self.extra.iter().any(|it| it.id == replica.id)
                || stable.is_none_or(|it| {
                    placement_options(&it.options) == placement_options(&self.record.options)
                }))
    }

    /// Returns whether only absent machines have a copy of a global unit that could test the new file. A file that selects
    /// other machines does not wait, because it may be the fix for their loss.
    fn awaits_absent_copy(&self) -> bool {
        let stable = self.request.previous.iter().find(|version| version.id == self.progress.stable);
        self.regular.is_empty()
            && !self.absent_versions.is_empty()
            && stable.is_some_and(|version| {
                version.options.machine_metadata == self.record.options.machine_metadata
            })
    }

    fn updatable_replicas(&self) -> impl Iterator<Item = &Replica> {
        self.regular.iter().chain(self.extra).filter(|it| !self.is_exempt(it))
    }

    fn awaits_promotion(&self) -> bool {
        self.policy().strategy == UpdateStrategy::Canary && !self.request.promoted
    }

    /// Returns the versions of all copies, whether or not they have a machine.
    fn versions(&self) -> impl Iterator<Item = u64> {
        self.all_replicas().map(|replica| replica.version).chain(self.absent_versions.iter().copied())
    }

    /// Returns whether only a user may end the update. A canary that is the unit's only copy from the start needs no promotion.
    fn is_held_by_user(&self) -> bool {
        let is_partial = self.updatable_replicas().next().is_some()
            && self.versions().any(|version| version != self.request.id);
        self.request.paused
            || self.awaits_promotion() && (self.progress.phase == UpdatePhase::Canary || is_partial)
    }

    /// Returns whether a copy is the canary, or is about to be. One that has proved healthy stays it without its machine.
    fn has_canary(&self) -> bool {
        let target = self.request.id;
        self.updatable_replicas().any(|replica| replica.version == target)
            || self.progress.phase == UpdatePhase::Canary && self.versions().any(|version| version == target)
    }

    /// Ends the rollout if a replica has failed or all are verified. Returns whether it has ended.
    fn conclude_rollout(&self, next: &mut UpdateProgress) -> bool {
        let target = self.request.id;
        let mut updated = self.all_replicas().filter(|it| it.version == target && !self.is_excused(it));
        let no_machine =
            self.excludes_all_machines.then(|| "no machine is eligible for the new unit file".into());
        let (failed, reason) =
            updated.find_map(|replica| Some((replica, replica.failure_or_crash()?))).unzip();
        if let Some(failure) = reason.or_else(|| self.surge_failure()).or(no_machine) {
            next.failed_copy = failed.and_then(failed_copy);
            (next.failure, next.phase) = (failure, UpdatePhase::Failed);
            if self.policy().reverts_on_failure() {
                (next.phase, next.waiting_for) = (UpdatePhase::Reverting, "the scheduler".into());
                next.surge += self.counts.map_or(0, |it| it.regular.saturating_sub(it.stable));
                next.unproven = Some(BTreeSet::new());
            }
            return true;
        }
        let required: Vec<_> = self.regular.iter().filter(|it| !self.is_exempt(it)).collect();
        let has_succeeded = !self.is_held_by_user()
            && !self.awaits_absent_copy()
            && required.iter().all(|it| it.version == target && it.is_verified)
            && (!required.is_empty() || self.regular.iter().all(|it| it.has_machine));
        if has_succeeded {
            (next.phase, next.stable, next.waiting_for) = (UpdatePhase::Done, target, "the scheduler".into());
            next.surge += self.counts.map_or(0, |it| it.outgoing);
        }
        has_succeeded
    }

    /// Moves the replicas to the target version.
    fn plan_rollout_steps(&self, next: &mut UpdateProgress) -> ReplicaSteps {
        if self.conclude_rollout(next) {
            return ReplicaSteps::new();
        }
        let (target, policy, count) = (self.request.id, self.policy(), self.replica_count());
        let is_canary = self.awaits_promotion();
        let max_surge =
            self.counts.filter(|_| self.missing_for_surge.is_none()).map_or(0, |_| policy.max_surge(count));
        next.surge = next.surge.max(if is_canary { max_surge.min(1) } else { max_surge });
        let is_canary_healthy =
            is_canary && self.all_replicas().any(|it| it.version == target && it.is_verified);
        let keeps_waiting = is_canary && self.progress.phase == UpdatePhase::Canary;
        next.phase =
            if is_canary_healthy || keeps_waiting { UpdatePhase::Canary } else { UpdatePhase::Running };

        let is_changing = |it: &&Replica| it.version == target && it.uses_turn();
        let free_turns = match (self.request.paused, is_canary) {
            (true, _) => 0,
            (_, true) => usize::from(!self.has_canary()),
            _ => update_turns(policy, count, max_surge)
                .saturating_sub(self.updatable_replicas().filter(is_changing).count()),
        };
        let is_in_place = self.lacks_room_for_surge() || self.missing_for_surge.is_some();
        let max_unavailable = policy.max_unavailable(count).max(is_in_place.into()) as usize;
        let (stranded, skipped): (Vec<_>, Vec<_>) =
            self.regular.iter().filter(|it| self.is_exempt(it)).partition(|it| it.is_stranded);
        let min_available = min_available(self.regular.len() - skipped.len(), &stranded, max_unavailable);
        let any_has_machine = self.all_replicas().any(|it| it.has_machine);
        // A new canary replaces that of an earlier update, and spares the working copies of the stable file.
        let is_stable = |replica: &Replica| replica.hash == *self.hash_of(self.progress.stable);
        let has_earlier_canary = is_canary
            && self
                .updatable_replicas()
                .any(|replica| replica.has_machine && replica.version != target && !is_stable(replica));
        let replicas = self
            .updatable_replicas()
            .filter(|it| it.has_machine || it.gains_machine || !any_has_machine)
            .filter(|replica| !(has_earlier_canary && is_stable(replica) && self.is_available(replica)));
        let steps = self.plan_version_switches(target, replicas, free_turns, min_available);
        next.waiting_for = match next.phase {
            UpdatePhase::Canary => "muster unit resume".into(),
            _ if self.request.paused => "muster unit resume".into(),
            _ => self.describe_wait_reason(target, &steps),
        };
        let is_stalled = steps.is_empty() && self.updatable_replicas().all(|it| self.is_available(it));
        if next.phase == UpdatePhase::Running && !self.request.paused {
            if let Some(missing) = &self.missing_for_surge {
                next.waiting_for.push_str(&format!(" (in place, because MaxSurge= would need {missing})"));
            } else if is_in_place {
                next.waiting_for.push_str(" (in place, because no machine has room for MaxSurge=)");
            } else if is_stalled && any_has_machine && !stranded.is_empty() {
                next.waiting_for.push_str("; raise MaxUnavailable= to stop the last running copy");
            }
        }
        steps
    }

    /// Returns whether the update relies on the extra replicas of `MaxSurge=`, and none of them can be placed.
    fn lacks_room_for_surge(&self) -> bool {
        self.policy().max_unavailable(self.replica_count()) == 0
            && !self.extra.is_empty()
            && self.extra.iter().all(|it| it.is_stranded)
    }

    /// Returns an error message if the update needs the extra replicas of `MaxSurge=`, but they cannot run.
    fn surge_failure(&self) -> Option<String> {
        if let Some(missing) = self.missing_for_surge.as_ref().filter(|_| self.policy().forbids_unavailable())
        {
            return Some(format!(
                "MaxSurge= needs {missing}; remove Replicas= from its template, or set MaxUnavailable=1"
            ));
        }
        let needs_surge = self.policy().max_unavailable(self.replica_count()) == 0 && self.progress.surge > 0;
        let counts = self.counts.filter(|_| needs_surge)?;
        match self.extra.first() {
            None => Some(format!(
                "MaxSurge= needs instance {}, which was started by name; destroy it or set MaxUnavailable=1",
                counts.regular + counts.outgoing + 1
            )),
            Some(extra) if self.lacks_room_for_surge() && self.policy().forbids_unavailable() => {
                Some(format!(
                    "MaxSurge= needs {}, which {}; add a machine or set MaxUnavailable=1",
                    extra.name,
                    extra.health.description()
                ))
            }
            Some(_) => None,
        }
    }

    /// Returns the names of the working replicas that a return to the stable file restarts.
    fn working_with_other_file(&self) -> BTreeSet<String> {
        let hash = self.hash_of(self.progress.stable);
        let working = self.regular.iter().filter(|it| it.health == ReplicaHealth::Healthy && !it.has_crashed);
        working.filter(|replica| replica.hash != *hash).map(|replica| replica.name.clone()).collect()
    }

    /// Returns whether a replica has returned to the stable file, and has yet to stay up with it.
    fn is_unproven(&self, replica: &Replica) -> bool {
        replica.version == self.progress.stable
            && !replica.has_stayed_up
            && self.progress.unproven.as_ref().is_some_and(|names| names.contains(&replica.name))
    }

    /// Follows a return to the stable file, and fails it once that file has broken a replica, as it may after a migration of
    /// the data. Returns whether it has failed. A revert that has no replica left to switch ends as usual.
    fn follow_return(&self, next: &mut UpdateProgress) -> bool {
        let Some(mut names) = next.unproven.take() else { return false };
        if names.is_empty() {
            names = self.working_with_other_file();
        }
        let (stable, is_revert) = (self.progress.stable, next.phase == UpdatePhase::Reverting);
        for replica in
            self.regular.iter().filter(|replica| replica.version == stable && replica.has_stayed_up)
        {
            names.remove(&replica.name);
        }
        let can_stop = !is_revert || self.regular.iter().any(|replica| replica.hash != *self.hash_of(stable));
        let mut unproven =
            self.regular.iter().filter(|it| can_stop && it.has_machine && self.is_unproven(it));
        let Some((replica, reason)) = unproven.find_map(|it| Some((it, it.failure_or_crash()?))) else {
            next.unproven = Some(names).filter(|names| !names.is_empty());
            return false;
        };
        (next.phase, next.failed_copy) = (UpdatePhase::Failed, failed_copy(replica));
        if is_revert {
            next.failure = format!("{}; its revert has stopped, because {reason}", next.failure);
            // The replicas that the new file has added are regular ones again.
            let count = self.record.replicas_override.or(self.record.options.replicas).unwrap_or(0);
            next.surge =
                next.surge.saturating_sub(self.counts.map_or(0, |it| count.saturating_sub(it.stable)));
        } else {
            next.failure = reason;
        }
        true
    }

    fn hash_of(&self, version: u64) -> &String {
        let previous = self.request.previous.iter().find(|previous| previous.id == version);
        previous.map_or(&self.record.hash, |previous| &previous.hash)
    }

    /// Plans the steps that switch all replicas to the template's stable version and then remove the `MaxSurge=`
    /// replicas.
    fn converge_to_stable_version(&self, next: &mut UpdateProgress) -> ReplicaSteps {
        let (stable, count) = (self.progress.stable, self.replica_count());
        let is_launched = self.record.desired == DesiredUnitState::Launched;
        if is_launched && self.follow_return(next) {
            return ReplicaSteps::new();
        }
        let is_settled = |it: &Replica| it.version == stable;
        if !self.regular.iter().all(is_settled) {
            let max_unavailable = update_turns(self.policy(), count, 0);
            // Do not wait for replicas that fail even with the stable version, because they may never recover.
            let broken = self
                .regular
                .iter()
                .filter(|it| {
                    it.version == stable && it.failure_reason().is_some() || it.is_stranded || it.is_idle
                })
                .count();
            let is_paused = self.request.paused && next.phase == UpdatePhase::Done;
            let min_available = self.regular.len().saturating_sub(max_unavailable + broken);
            let turns = if is_paused { 0 } else { usize::MAX };
            let steps = self.plan_version_switches(stable, self.regular.iter(), turns, min_available);
            next.waiting_for = self.describe_wait_reason(stable, &steps);
            return steps;
        }
        let is_awaited = |it: &&Replica| {
            let may_recover =
                it.wait.is_none() && !it.is_stranded && !it.is_idle && it.failure_reason().is_none();
            let is_up = match self.progress.phase {
                UpdatePhase::Reverting => it.has_stayed_up,
                _ => it.health == ReplicaHealth::Healthy && !self.is_unproven(it),
            };
            !is_up && may_recover
        };
        if is_launched && self.regular.iter().any(|it| is_awaited(&it)) {
            next.waiting_for = match self.regular.iter().all(|it| self.is_available(it)) {
                true => "the replicas to stay healthy".into(),
                false => self.describe_wait_reason(stable, &ReplicaSteps::new()),
            };
            return ReplicaSteps::new();
        }
        (next.surge, next.unproven) = (0, None);
        if self.progress.surge > 0 || self.has_leaving_replica {
            next.waiting_for = "the extra replicas to leave service discovery".into();
        } else if next.phase == UpdatePhase::Reverting {
            next.phase = UpdatePhase::Reverted;
        }
        ReplicaSteps::new()
    }

    /// Returns whether a replica counts as available. A replica with the new version counts only after it has been
    /// healthy for `UpdateHealthy=`, and one that has returned to the stable version after it has stayed up.
    fn is_available(&self, replica: &Replica) -> bool {
        let needs_verification = replica.version == self.request.id
            && matches!(self.progress.phase, UpdatePhase::Running | UpdatePhase::Canary);
        replica.health == ReplicaHealth::Healthy
            && (replica.is_verified || !needs_verification)
            && !self.is_unproven(replica)
    }

    /// Returns the steps that move `replicas` towards `version`. Unavailable replicas go first, and then those that refuse
    /// clients: the last copy that accepts them gets no permit before they are repaired.
    fn plan_version_switches<'a>(
        &self,
        version: u64,
        replicas: impl Iterator<Item = &'a Replica>,
        free_turns: usize,
        min_available: usize,
    ) -> ReplicaSteps {
        let hash = self.hash_of(version);
        let available = self.all_replicas().filter(|replica| self.is_available(replica)).count();
        let mut pace = Pace { free_turns, available, min_available };
        let mut replicas: Vec<&Replica> = replicas.filter(|replica| replica.is_placed).collect();
        replicas.sort_by_key(|replica| (self.is_available(replica), !replica.refuses_clients));
        let awaits_user = self.request.paused || self.awaits_promotion();
        let mut step_for = |replica: &Replica| {
            if replica.version == version {
                return None;
            }
            let restart = UpdateStep::Switch { version, restarts: true };
            if replica.hash == *hash {
                return Some(UpdateStep::Switch { version, restarts: false });
            }
            // A stopped replica needs no turn. Otherwise it would start with the old file when its wait ends.
            if replica.is_stopped_by_condition && !awaits_user {
                return Some(restart);
            }
            if version == self.request.id && replica.update_blocker.is_some() && replica.wait.is_none() {
                return None;
            }
            replica.take_turn(&mut pace, self.is_available(replica)).then_some(restart)
        };
        replicas.into_iter().filter_map(|replica| Some((replica.id.clone(), step_for(replica)?))).collect()
    }

    /// Describes what an update to `version` is waiting for, such as "web@1.service to leave service discovery".
    fn describe_wait_reason(&self, version: u64, steps: &ReplicaSteps) -> String {
        let mut unavailable: Vec<&Replica> =
            self.all_replicas().filter(|it| !self.is_available(it) && !it.is_idle).collect();
        unavailable.sort_by_key(|it| (!it.is_stopping, it.is_stranded, it.version != version));
        let next = steps.first().and_then(|(id, _)| self.all_replicas().find(|it| it.id == *id));
        match (unavailable.first(), next) {
            (Some(replica), next) if replica.is_stopping || next.is_none() => replica.describe_wait(),
            (_, Some(next)) => format!("the update of {} to begin, if budgets allow", next.name),
            _ => "the scheduler".into(),
        }
    }
}
