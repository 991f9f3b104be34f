//! Decides for each copy of a unit whether it starts, waits, stops or reloads.

use std::collections::BTreeMap;
use std::time::Duration;

use muster_base::ids::UnitName;
use muster_base::util::collect::CollectMap;
use muster_model::RecordTime;
use muster_model::options::conditions::{Condition, ConditionOptions, ConditionSubject, CopySpecifiers};
use muster_model::records::conditions::{ConditionState, ConditionWait, KeyDigests, WaitKind};
use muster_model::records::unit::{DesiredUnitState, PartitionPolicy, UnitJobType, UnitState};
use muster_model::records::update::is_updated_replica;

use super::copy::{UnitCopy, copies_with_conditions, current_permit, restart_group};
use super::facts::{ConditionFacts, ReportTrust, Verdict};
use super::restarts::{is_restart_pending, plan_restarts};
use super::selection::ConditionChanges;
use super::step::ConditionStep;
use super::timers::{ConditionTimers, CopyTimers, MAX_PLANNED_ABSENCE};

/// Longest time for which a new standby waits for a primary that is starting.
const PRIMARY_START_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub struct ConditionPlan {
    /// Steps to write at once.
    pub steps: Vec<ConditionStep>,
    /// Restarts, which wait for the budgets.
    pub restarts: Vec<ConditionStep>,
    /// The value for `Round::blocked_starts`.
    pub blocked_starts: BTreeMap<UnitName, (WaitKind, String)>,
    /// Time at which to plan again even if nothing changes.
    pub recheck_at: Option<Duration>,
}

impl ConditionPlan {
    fn recheck_by(&mut self, time: Option<Duration>) {
        self.recheck_at = self.recheck_at.into_iter().chain(time).min();
    }
}

/// Plans the next step of each unit that `changes` can affect, or of all units for `None`.
/// `now` is monotonic; `timestamp` only labels waits.
pub fn plan_conditions(
    facts: &ConditionFacts<'_>,
    timers: &mut ConditionTimers,
    changes: Option<&ConditionChanges>,
    now: Duration,
    timestamp: RecordTime,
) -> ConditionPlan {
    let mut plan = ConditionPlan { blocked_starts: blocked_updates(facts), ..Default::default() };
    let mut interrupted = BTreeMap::new();
    timers.forget_removed_units(facts.cluster);
    let selector = changes.map(|changes| changes.selector(facts.cluster));
    let copies = copies_with_conditions(facts.cluster, |unit, record| {
        selector.as_ref().is_none_or(|it| it(unit, record))
    });
    for group in copies.chunk_by(|a, b| restart_group(a.unit) == restart_group(b.unit)) {
        let earlier_steps = plan.steps.len();
        for copy in group {
            let Some(options) = copy.record.options.conditions.as_deref() else {
                plan.steps.extend(copy.step(generation_after_wait(copy), None, Vec::new()));
                continue;
            };
            for condition in options.run_while.iter().filter(|it| it.key_path().is_none()) {
                let subject = condition.expand(&copy.specifiers()).subject;
                interrupted.entry(subject).or_insert_with_key(|it| timers.is_interrupted_by_plan(facts, it));
            }
            let step = timers.with_copy(copy, |timers| {
                let (plan, interrupted) = (&mut plan, &interrupted);
                CopyPlanner { facts, copy, options, timers, plan, interrupted, now, timestamp }.next_step()
            });
            plan.steps.extend(step);
        }
        // Restarts are chosen from stored states, so they wait for the group's other steps.
        if plan.steps.len() == earlier_steps && group.iter().any(is_restart_pending) {
            let (restarts, recheck_at) = plan_restarts(facts, timers, group, now);
            plan.restarts.extend(restarts);
            plan.recheck_by(recheck_at);
        }
    }
    plan
}

/// Returns the replicas that could not start with the file of their update, each with the reason.
fn blocked_updates(facts: &ConditionFacts<'_>) -> BTreeMap<UnitName, (WaitKind, String)> {
    let cluster = facts.cluster;
    let blocked = cluster.units.iter().filter_map(|(unit, record)| {
        let version = record.version_id()?;
        let owner =
            if is_updated_replica(unit, record) { cluster.units.get(&unit.template()?)? } else { record };
        let options = Some(owner.latest())
            .filter(|it| it.version_id() != Some(version))?
            .options
            .conditions
            .as_ref()?;
        let (id, machine) =
            cluster.machines.get_key_value(cluster.placements.get(unit)?.machine.as_ref()?)?;
        let specifiers = CopySpecifiers { unit, machine_id: id.as_str(), hostname: &machine.hostname };
        let (_, verdict) = facts.start_blocker(options, &specifiers)?;
        Some((unit.clone(), (verdict.kind, verdict.reason)))
    });
    blocked.collect_map()
}

fn generation_after_wait(copy: &UnitCopy<'_>) -> u64 {
    copy.generation.saturating_add(copy.is_stopped().into())
}

/// One copy, with everything that its next step depends on.
struct CopyPlanner<'a, 'f> {
    facts: &'a ConditionFacts<'f>,
    copy: &'a UnitCopy<'a>,
    options: &'a ConditionOptions,
    timers: &'a mut CopyTimers,
    plan: &'a mut ConditionPlan,
    /// Whether an update or move is interrupting each dependency.
    interrupted: &'a BTreeMap<ConditionSubject, bool>,
    now: Duration,
    timestamp: RecordTime,
}

impl CopyPlanner<'_, '_> {
    fn next_step(&mut self) -> Option<ConditionStep> {
        let copy = self.copy;
        self.timers.observe(copy, self.now);
        if copy.record.options.job.is_scheduled() {
            return self.next_step_of_job();
        }
        if copy.record.desired != DesiredUnitState::Launched {
            self.timers.false_since.clear();
            // A timer or socket may start the loaded service, which then needs its variables.
            let environment = self.digests().unwrap_or_default().environment;
            let state = ConditionState {
                digests: KeyDigests { environment, ..Default::default() },
                ..Default::default()
            };
            return copy.step(generation_after_wait(copy), Some(state), Vec::new());
        }
        if copy.global_on().is_some() && copy.machine.is_none() {
            self.timers.false_since.clear();
            return None;
        }
        if !copy.is_stopped()
            && let Some((condition, verdict)) = self.ended_condition()
        {
            return self.wait(Some(&condition), verdict, true);
        }
        if copy.is_finished || self.has_valid_permit() {
            return self.follow_keys();
        }
        if !copy.has_agent() {
            return None;
        }
        if self.keeps_running()
            && copy.state.and_then(|it| it.permit.as_ref()).is_some_and(|it| it.generation == copy.generation)
        {
            return self.permit_start();
        }
        if let Some((condition, verdict)) = self.facts.start_blocker(self.options, &copy.specifiers()) {
            self.timers.yielding_since = None;
            return self.wait(Some(&condition), verdict, copy.is_stopped() || !self.may_be_running());
        }
        if let Some((condition, verdict)) = self.starting_primary() {
            return self.wait(Some(&condition), verdict, true);
        }
        if copy.is_stopped() && self.now < self.timers.earliest_start() {
            self.plan.recheck_by(Some(self.timers.earliest_start()));
            let reason = "its conditions change too often, so the start is delayed".into();
            return self.wait(None, Verdict { holds: Some(false), reason, kind: WaitKind::Transient }, true);
        }
        self.permit_start()
    }

    /// Keeps a standby that is submitted or booted together with its primary from starting first. Once the standby has
    /// settled into its wait, it starts without delay.
    fn starting_primary(&mut self) -> Option<(Condition, Verdict)> {
        let negated = self.options.start_conditions().filter(|it| it.is_negated);
        let condition = negated
            .map(|it| it.expand(&self.copy.specifiers()))
            .find(|it| it.key_path().is_none() && self.facts.may_appear_soon(&it.subject))?;
        let wait = self.copy.state.and_then(|state| state.waits_for.as_ref());
        if wait.is_some_and(|it| it.kind != WaitKind::Transient || it.condition.is_none())
            || self.may_be_running()
        {
            return None;
        }
        let ends_at = *self.timers.yielding_since.get_or_insert(self.now) + PRIMARY_START_TIMEOUT;
        if ends_at <= self.now {
            return None;
        }
        self.plan.recheck_by(Some(ends_at));
        let reason = format!("{}, but may be starting", self.facts.evaluate(&condition).reason);
        Some((condition, Verdict { holds: Some(false), reason, kind: WaitKind::Transient }))
    }

    /// A job's planner starts no run while the job is in `blocked_starts`, and repeats a run that a new generation ends.
    fn next_step_of_job(&mut self) -> Option<ConditionStep> {
        let copy = self.copy;
        let ended = self.ended_condition();
        let Some((condition, verdict)) = self.facts.start_blocker(self.options, &copy.specifiers()) else {
            return copy.step(generation_after_wait(copy), Some(ConditionState::default()), Vec::new());
        };
        self.plan.blocked_starts.insert(copy.unit.clone(), (verdict.kind, verdict.reason.clone()));
        let run =
            self.facts.cluster.placements.get(copy.unit).and_then(|it| it.job.as_ref()?.current.as_ref());
        if ended.is_some() && run.is_some_and(|run| run.generation == copy.generation) {
            return copy.step(copy.generation.saturating_add(1), copy.state.cloned(), Vec::new());
        }
        self.wait(Some(&condition), verdict, false)
    }

    fn digests(&self) -> Option<KeyDigests> {
        let is_per_machine =
            || self.options.key_paths().any(|path| path.contains("%H") || path.contains("%m"));
        if self.copy.machine.is_none() && is_per_machine() {
            return None;
        }
        self.facts.digests(self.options, &self.copy.specifiers())
    }

    fn reported_state(&self) -> Option<&UnitState> {
        self.facts.state(self.copy.unit, self.copy.machine_id?)
    }

    /// Returns whether the copy has started under its permit, or its present agent may start it.
    fn has_valid_permit(&self) -> bool {
        let copy = self.copy;
        current_permit(copy.state, copy.record, copy.generation).is_some_and(|permit| {
            copy.machine.is_some_and(|machine| machine.agent_session == permit.agent_session)
                || self.reported_state().is_some_and(|it| {
                    it.generation >= copy.generation && it.unit_generation >= permit.unit_generation
                })
        })
    }

    /// Returns whether the latest request leaves the copy's process alone, as scaling its template does.
    fn keeps_running(&self) -> bool {
        let record = self.copy.record;
        !self.copy.is_stopped()
            && self.reported_state().is_some_and(|state| {
                let restarts =
                    record.job_type == UnitJobType::Restart && state.unit_generation < record.generation;
                state.active.is_running_or_starting() && state.hash == record.hash && !restarts
            })
    }

    fn may_be_running(&self) -> bool {
        match self.copy.global_on() {
            Some(_) => self.reported_state().is_some_and(|state| !state.active.is_stopped()),
            None => {
                // The machine of an earlier copy may not have registered again yet.
                let is_moving = self
                    .copy
                    .state
                    .and_then(|it| it.permit.as_ref())
                    .is_some_and(|it| it.generation != self.copy.generation);
                is_moving && self.facts.trust != ReportTrust::Complete
                    || self.may_run_unreported()
                    || self.facts.states_of(self.copy.unit).any(|(_, state)| !state.active.is_stopped())
            }
        }
    }

    /// Returns whether an earlier copy may be running on a machine that cannot report, such as a partitioned one.
    fn may_run_unreported(&self) -> bool {
        let cluster = self.facts.cluster;
        self.copy.record.on_partition == PartitionPolicy::Keep
            && cluster.assignments.iter().any(|(id, units)| {
                let assigned = units.get(self.copy.unit).and_then(Option::as_ref);
                assigned.is_some_and(|it| it.desired == DesiredUnitState::Launched)
                    && cluster.machines.get(id).is_none_or(|machine| machine.agent_stopped)
            })
    }

    /// Returns a `RunWhile=` that has been false for its whole grace period.
    fn ended_condition(&mut self) -> Option<(Condition, Verdict)> {
        let mut ended = None;
        for (position, written) in self.options.run_while.iter().enumerate() {
            let condition = written.expand(&self.copy.specifiers());
            let verdict = self.facts.evaluate(&condition);
            if verdict.holds != Some(false) || self.copy.machine.is_none() && written.has_specifier("Hm") {
                self.timers.false_since.remove(&position);
                continue;
            }
            let mut grace_period = self.options.grace_period(&condition);
            if !condition.is_negated && self.interrupted.get(&condition.subject) == Some(&true) {
                grace_period = grace_period.max(MAX_PLANNED_ABSENCE);
            }
            let ends_at = *self.timers.false_since.entry(position).or_insert(self.now) + grace_period;
            if ends_at <= self.now {
                ended.get_or_insert((condition, verdict));
            } else {
                self.plan.recheck_by(Some(ends_at));
            }
        }
        ended
    }

    fn wait(&self, condition: Option<&Condition>, verdict: Verdict, stopped: bool) -> Option<ConditionStep> {
        let (copy, unit_generation) = (self.copy, self.copy.record.generation);
        let previous = copy.state.and_then(|state| state.waits_for.as_ref());
        // The last known reason says more than one that lasts only until the machines have reported.
        let is_passing = verdict.holds.is_none() && verdict.kind == WaitKind::Transient;
        let is_recorded = |it: &ConditionWait| {
            it.unit_generation == unit_generation
                && (is_passing || (&it.reason, it.kind) == (&verdict.reason, verdict.kind))
        };
        if stopped == copy.is_stopped() && previous.is_some_and(is_recorded) {
            return None;
        }
        let text = condition.map(Condition::to_string);
        let since = previous.filter(|it| it.condition == text).map_or(self.timestamp, |it| it.since);
        let wait = ConditionWait {
            condition: text,
            reason: verdict.reason,
            kind: verdict.kind,
            since,
            unit_generation,
        };
        let kept = copy.state.filter(|_| !stopped).cloned().unwrap_or_default();
        let state = ConditionState { stopped, waits_for: Some(wait), changed_by: None, ..kept };
        let generation = copy.generation.saturating_add((stopped != copy.is_stopped()).into());
        copy.step(
            generation,
            Some(state),
            Vec::from_iter(condition.and_then(Condition::key_path).map(Into::into)),
        )
    }

    fn permit_start(&self) -> Option<ConditionStep> {
        let (copy, generation) = (self.copy, generation_after_wait(self.copy));
        let permit = copy.new_permit(generation);
        // A process that stays keeps its digests, so that it still restarts in its turn.
        if let Some(state) = copy.state.filter(|it| it.permit.is_some() && self.keeps_running()) {
            return copy.step(
                generation,
                Some(ConditionState { permit, waits_for: None, ..state.clone() }),
                Vec::new(),
            );
        }
        let awaited = copy.state.and_then(|state| state.waits_for.as_ref()?.parse_condition());
        let cause = awaited.as_ref().map(|it| self.facts.evaluate(it)).filter(|it| it.holds == Some(true));
        let key = awaited.as_ref().and_then(Condition::key_path).filter(|_| cause.is_some());
        let cause = cause.map(|verdict| verdict.reason).unwrap_or_default();
        let state = ConditionState { permit, cause, digests: self.digests()?, ..Default::default() };
        copy.step(generation, Some(state), Vec::from_iter(key.map(Into::into)))
    }

    /// Passes changes for `ReloadOn=` and `KeyEnvironment=` on to the agent, and marks those for `RestartOn=`.
    fn follow_keys(&self) -> Option<ConditionStep> {
        let (copy, stored, specifiers) = (self.copy, self.copy.state?, self.copy.specifiers());
        let present = self.digests().unwrap_or(stored.digests);
        let restart_pending = present.restart != stored.digests.restart;
        let obstacle = match restart_pending {
            true => self.facts.start_blocker(self.options, &specifiers).map(|(_, verdict)| verdict),
            false => self
                .options
                .key_paths()
                .find_map(|path| self.facts.key_problem(&specifiers.expand(path), None)),
        };
        let obstacle = obstacle.map(|verdict| verdict.reason).unwrap_or_default();
        if present == stored.digests
            && obstacle == stored.obstacle
            && !stored.restart_pending
            && stored.waits_for.is_none()
        {
            return None;
        }
        let digests = KeyDigests { restart: stored.digests.restart, ..present };
        let mut state =
            ConditionState { waits_for: None, restart_pending, obstacle, digests, ..stored.clone() };
        let changed: &[String] = if restart_pending && !stored.restart_pending {
            &self.options.restart_on
        } else if !restart_pending && present.reload != stored.digests.reload {
            &self.options.reload_on
        } else {
            &[]
        };
        let keys = copy.expand_paths(changed.iter().map(String::as_str));
        if !keys.is_empty() {
            (state.cause, state.changed_by) = (format!("key {} has changed", keys.join(" or ")), None);
        }
        copy.step(copy.generation, Some(state), keys)
    }
}
