//! Decides the next stage of a patch rollout from the machines' reports.
//!
//! Each machine measures its own soak. The timers here only skip machines or stop the rollout, so neither a new
//! scheduler nor a wrong clock can shorten a soak.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use muster_base::ids::{MachineId, UnitName};
use muster_base::util::collect::CollectMap;
use muster_cluster::patch::PatchMember;
use muster_model::records::patch::{
    DesiredRolloutState, FrozenPackages, MachinePatchState, PENDING_UPDATES, PatchExclusion, PatchReport,
    ReturnRequest, RolloutOrder, RolloutProgress, RolloutStage, RolloutStop,
};
use muster_model::records::reboot::RebootPhase;

use crate::first_seen::FirstSeenTracker;

/// Time without a registration after which a machine that is not rebooting counts as lost.
const ABSENCE_TIMEOUT: Duration = Duration::from_secs(30);
/// Time after which the freeze skips an absent machine. It is short, because each plan waits for it if a machine is absent.
const FREEZE_ABSENCE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for which a rebooting machine may be absent.
const REBOOT_TIMEOUT: Duration = Duration::from_secs(30 * 60);
/// Time for rebootd to begin a freeze or to request its installation.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(90);
/// Time for a freeze, for an installation and for each phase of the reboot that follows.
const STEP_TIMEOUT: Duration = Duration::from_secs(2 * 60 * 60);
/// Time for units to move back, and the time by which a soak may exceed twice its length.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(15 * 60);

/// Time for which a scheduled rollout lets machines repeat a failed freeze, once another has frozen its updates. It
/// exceeds the longest pause between two of their attempts.
const FREEZE_RETRY_TIME: Duration = Duration::from_secs(5 * 60);
/// Time for which machines repeat a failed freeze while none has frozen its updates, so that none is kept waiting.
const COMMON_FREEZE_RETRY_TIME: Duration = Duration::from_secs(60 * 60);

type Members = BTreeMap<MachineId, PatchMember>;
type RolloutStep = (RolloutOrder, RolloutStage, usize);
type MachineStep = (MachineId, bool, Option<RebootPhase>, Option<MachinePatchState>);

enum Verdict {
    Ready,
    Waiting,
    Exclude(PatchExclusion),
    Stop(String),
}

/// Measures how long the rollout and its machines have been unchanged. Discard it when the store is unavailable.
#[derive(Default)]
pub(crate) struct RolloutTimers {
    step: Option<(RolloutStep, Duration)>,
    machines: FirstSeenTracker<MachineStep>,
}

impl RolloutTimers {
    /// Returns the age of the rollout's step and of each machine's.
    fn update(
        &mut self,
        progress: &RolloutProgress,
        members: &Members,
        now: Duration,
    ) -> (Duration, BTreeMap<MachineId, Duration>) {
        let step = (progress.order.clone(), progress.stage, progress.wave);
        if self.step.as_ref().is_some_and(|(known, _)| *known != step) {
            *self = Self::default();
        }
        let since = self.step.get_or_insert((step, now)).1;
        let steps = members.iter().map(|(id, it)| {
            (
                id.clone(),
                it.is_present,
                it.reboot.as_ref().map(|it| it.phase),
                it.report.as_ref().map(|it| it.state),
            )
        });
        let ages = self.machines.update(steps.collect(), now);
        (now.saturating_sub(since), ages.into_iter().map(|((id, ..), age)| (id, age)).collect_map())
    }
}

/// Inputs of [`advance`] other than the machines' records.
pub(crate) struct RolloutInputs<'a> {
    /// The rollout's request to move units back, until all have moved.
    pub return_request: Option<&'a ReturnRequest>,
    /// Time from the rollout's scheduled time to the next, or `Duration::MAX` if there is none.
    pub period: Duration,
    pub monotonic_time: Duration,
}

/// Advances `progress` by at most one stage. The caller assigns the waves on `Planned`, and moves the units on
/// `Returning`.
pub(crate) fn advance(
    progress: &mut RolloutProgress,
    members: &Members,
    inputs: &RolloutInputs<'_>,
    timers: &mut RolloutTimers,
) {
    let (stage_age, ages) = timers.update(progress, members, inputs.monotonic_time);
    let may_retry = may_retry_freeze(members, stage_age, &ages, inputs.period);
    let machines: Vec<MachineId> = match progress.stage {
        RolloutStage::Freezing => {
            members.keys().filter(|id| !progress.order.skip.contains(*id)).cloned().collect()
        }
        RolloutStage::Planned => Vec::new(),
        _ => progress.admitted().cloned().collect(),
    };
    let (mut is_ready, mut excluded) = (true, Vec::new());
    for id in &machines {
        let verdict = match members.get(id).zip(ages.get(id)) {
            // The machine has left the group or the cluster.
            None => Verdict::Exclude(PatchExclusion::Absent),
            Some((member, age)) if progress.stage == RolloutStage::Freezing => {
                judge_freeze(progress, member, *age, may_retry)
            }
            Some((member, age)) => judge_admitted(progress, member, *age),
        };
        match verdict {
            Verdict::Ready => {}
            Verdict::Waiting => is_ready = false,
            Verdict::Exclude(cause) => excluded.push((id.clone(), cause)),
            Verdict::Stop(reason) => return stop(progress, members, Some(id), &reason),
        }
    }
    if progress.stage == RolloutStage::Freezing {
        // A stop would suspend the schedule, although nothing has been installed.
        if is_ready && excluded.len() == machines.len() && !progress.order.scheduled {
            stop(progress, members, None, "no machine of the group has frozen its updates");
        } else if is_ready {
            progress.excluded.extend(excluded);
            progress.stage = RolloutStage::Planned;
        }
        return;
    }
    progress.excluded.extend(excluded);
    if let Some(request) = inputs.return_request.filter(|_| progress.stage == RolloutStage::Returning) {
        check_returned_units(progress, members, request, stage_age);
    } else if is_ready && progress.order.desired == DesiredRolloutState::Running {
        enter_next_stage(progress, members);
    }
}

fn may_retry_freeze(
    members: &Members,
    stage_age: Duration,
    ages: &BTreeMap<MachineId, Duration>,
    period: Duration,
) -> bool {
    let has_frozen = |id: &MachineId| {
        members[id].report.as_ref().is_some_and(|report| report.state >= MachinePatchState::Frozen)
    };
    match ages.iter().filter(|(id, _)| has_frozen(id)).map(|(_, age)| *age).max() {
        // Limit the wait: the other machines need most of the schedule's period for their installations.
        Some(waited) => waited < FREEZE_RETRY_TIME.min(period / 4),
        None => stage_age < COMMON_FREEZE_RETRY_TIME.min(period),
    }
}

fn check_returned_units(
    progress: &mut RolloutProgress,
    members: &Members,
    request: &ReturnRequest,
    age: Duration,
) {
    if let Some((unit, reason)) = &request.failed {
        stop(
            progress,
            members,
            request.returns.get(unit),
            &format!("{unit} has failed on its return ({reason})"),
        );
    } else if age >= SETTLE_TIMEOUT {
        stop(
            progress,
            members,
            None,
            "units have not moved back to the patched machines; see `muster unit ls`",
        );
    }
}

/// Ends a rollout that most machines have left behind, as after the deletion of its progress.
pub(crate) fn end_if_replayed(progress: &mut RolloutProgress, reports: &BTreeMap<MachineId, PatchReport>) {
    let past = reports.values().filter(|report| report.is_past(&progress.order));
    if 2 * past.count() > reports.len() {
        let is_patched =
            |it: &PatchReport| it.belongs_to(&progress.order) && it.state == MachinePatchState::Patched;
        progress.waves =
            vec![reports.iter().filter(|(_, it)| is_patched(it)).map(|(id, _)| id.clone()).collect()];
        progress.stage = RolloutStage::Done;
    }
}

fn enter_next_stage(progress: &mut RolloutProgress, members: &Members) {
    if progress.stage == RolloutStage::Planned && !progress.waves.is_empty()
        || replace_missing_canaries(progress, members)
    {
        progress.stage = RolloutStage::Installing;
        return;
    }
    let mut later = progress.waves.iter().skip(progress.wave.saturating_add(1)).flatten();
    progress.stage = match progress.stage {
        _ if later.all(|id| progress.excluded.contains_key(id)) => RolloutStage::Done,
        RolloutStage::Installing => RolloutStage::Returning,
        RolloutStage::Returning => RolloutStage::Soaking,
        _ => {
            progress.wave += 1;
            RolloutStage::Installing
        }
    };
}

/// Moves a machine into the current wave for each platform and each service whose canaries were all skipped. Returns whether
/// any moved.
fn replace_missing_canaries(progress: &mut RolloutProgress, members: &Members) -> bool {
    // A pair without a service stands for the platform itself.
    let traits = |id: &MachineId| {
        let report = members.get(id).and_then(|member| member.report.as_ref());
        BTreeSet::from_iter(report.into_iter().flat_map(|report| {
            report.services.iter().map(Some).chain([None]).map(|service| (&report.platform, service))
        }))
    };
    let reached = progress.waves.iter().take(progress.wave.saturating_add(1)).flatten();
    let planned = BTreeSet::from_iter(reached.flat_map(traits));
    let mut tested = BTreeSet::from_iter(progress.admitted().flat_map(traits));
    let Some([current, later @ ..]) = progress.waves.get_mut(progress.wave..) else { return false };
    let size = current.len();
    loop {
        let gain = |id: &MachineId| {
            let untested = &traits(id) - &tested;
            untested.iter().filter(|pair| pair.1.is_none() || planned.contains(*pair)).count()
        };
        let waiting = later.iter().flatten().filter(|id| !progress.excluded.contains_key(*id));
        let Some(best) = waiting.min_by_key(|id| Reverse(gain(id))).filter(|id| gain(id) > 0).cloned() else {
            break;
        };
        later.iter_mut().for_each(|wave| wave.retain(|id| *id != best));
        tested.extend(traits(&best));
        progress.later_canaries.extend((progress.wave > 0).then(|| best.clone()));
        current.push(best);
    }
    let has_grown = current.len() > size;
    progress.waves.retain(|wave| !wave.is_empty());
    has_grown
}

fn judge_freeze(progress: &RolloutProgress, member: &PatchMember, age: Duration, may_retry: bool) -> Verdict {
    let report = member.report.as_ref().filter(|report| report.attempt == progress.order.attempt);
    if let Some(failure) = report.and_then(|report| report.failure_in(&progress.order)) {
        return match (progress.order.scheduled, may_retry) {
            (false, _) => Verdict::Stop(failure.reason.clone()),
            (true, true) => Verdict::Waiting,
            (true, false) => Verdict::Exclude(PatchExclusion::NoDriver),
        };
    }
    let is_rebooting = member.reboot.as_ref().is_some_and(|reboot| reboot.phase >= RebootPhase::Leaving);
    match report {
        Some(report) if report.unsupported.is_some() || report.updates != progress.order.options.updates => {
            Verdict::Exclude(PatchExclusion::NoDriver)
        }
        Some(report) if report.state >= MachinePatchState::Frozen => Verdict::Ready,
        _ if !member.is_present && is_rebooting && !progress.is_plan() && age < REBOOT_TIMEOUT => {
            Verdict::Waiting
        }
        _ if !member.is_present && age >= FREEZE_ABSENCE_TIMEOUT => Verdict::Exclude(PatchExclusion::Absent),
        None if !member.info.can_patch => Verdict::Exclude(PatchExclusion::NoDriver),
        None if age >= RESPONSE_TIMEOUT => Verdict::Exclude(PatchExclusion::Unresponsive),
        _ if age >= STEP_TIMEOUT => Verdict::Stop("the freeze does not end".into()),
        _ => Verdict::Waiting,
    }
}

fn judge_admitted(progress: &RolloutProgress, member: &PatchMember, age: Duration) -> Verdict {
    let Some(report) = &member.report else { return Verdict::Stop("its patch report is gone".into()) };
    if let Some(failure) = report.failure_in(&progress.order) {
        return Verdict::Stop(failure.reason.clone());
    }
    if let Some(reboot) = member.reboot.as_ref().filter(|reboot| reboot.health_timed_out) {
        let state = if report.has_begun_installation() {
            "unhealthy"
        } else {
            "has installed nothing, and needs a repair by hand; still unhealthy"
        };
        return Verdict::Stop(format!("{state}: {}", reboot.blocked_by.as_deref().unwrap_or_default()));
    }
    let phase = member.reboot.as_ref().map_or(RebootPhase::Idle, |reboot| reboot.phase);
    let is_untouched = !report.has_begun_installation() && phase < RebootPhase::Draining;
    if is_untouched && report.unsupported.is_some() {
        return Verdict::Exclude(PatchExclusion::NoDriver);
    }
    if !member.is_present {
        return match report.state {
            _ if age < if phase >= RebootPhase::Leaving { REBOOT_TIMEOUT } else { ABSENCE_TIMEOUT } => {
                Verdict::Waiting
            }
            _ if is_untouched => Verdict::Exclude(PatchExclusion::Absent),
            MachinePatchState::Installing => {
                Verdict::Stop(format!("unreachable since its installation began{}", report.repair_advice()))
            }
            _ => Verdict::Stop("unreachable".into()),
        };
    }
    if report.state == MachinePatchState::Patched && phase < RebootPhase::Draining {
        let soak_timeout = progress.order.options.soak().saturating_mul(2).saturating_add(SETTLE_TIMEOUT);
        return match progress.stage == RolloutStage::Soaking && report.soaked != Some(progress.soak_id()) {
            true if age >= soak_timeout => {
                Verdict::Stop("the soak does not end; check muster-rebootd".into())
            }
            true => Verdict::Waiting,
            false => Verdict::Ready,
        };
    }
    let is_silent = phase == RebootPhase::Idle
        && age >= RESPONSE_TIMEOUT
        && progress.order.desired == DesiredRolloutState::Running;
    match (is_silent, is_untouched) {
        (true, true) => Verdict::Exclude(PatchExclusion::Unresponsive),
        (true, false) => Verdict::Stop("muster-rebootd does not respond".into()),
        _ if report.has_begun_installation() && phase >= RebootPhase::Draining && age >= STEP_TIMEOUT => {
            Verdict::Stop(format!("no progress for {}", humantime::format_duration(STEP_TIMEOUT)))
        }
        _ => Verdict::Waiting,
    }
}

fn stop(progress: &mut RolloutProgress, members: &Members, machine: Option<&MachineId>, reason: &str) {
    let member = machine.and_then(|id| members.get(id));
    // A machine that is stuck after its reboot has already run its `notify_command`.
    let is_notified = member
        .is_some_and(|it| it.info.can_notify && it.reboot.as_ref().is_some_and(|it| it.health_timed_out));
    // A machine that has reported its own failure is alive; any other culprit may not be.
    let has_reported = member.and_then(|it| it.report.as_ref()?.failure_in(&progress.order)).is_some();
    let notifiers =
        members.iter().filter(|(_, it)| it.is_present && it.info.can_notify && it.report.is_some());
    let notifier = notifiers.map(|(id, _)| id).min_by_key(|id| (Some(*id) == machine) != has_reported);
    progress.stop = Some(RolloutStop {
        machine: machine.cloned(),
        reason: member.map_or_else(|| reason.into(), |it| format!("{}: {reason}", it.info.hostname)),
        notifier: notifier.filter(|_| !is_notified && !progress.is_plan()).cloned(),
    });
}

/// Records the packages that may have caused the stop: those of its machine, or else of all that have installed any.
pub(crate) fn note_stopped_versions(
    progress: &mut RolloutProgress,
    members: &Members,
    packages: &BTreeMap<MachineId, FrozenPackages>,
) {
    let culprit = progress.stop.as_ref().and_then(|stop| stop.machine.as_ref());
    let is_suspect = |id: &MachineId| {
        culprit.is_none_or(|it| it == id)
            && members.get(id).and_then(|it| it.report.as_ref()).is_some_and(|it| it.has_begun_installation())
    };
    let versions = packages.iter().filter(|(id, _)| is_suspect(id)).flat_map(|(_, frozen)| frozen);
    let has_pending = |(id, member): (&MachineId, &PatchMember)| {
        is_suspect(id) && member.report.as_ref().is_some_and(|report| report.reboot_reason.is_some())
    };
    let pending = members.iter().any(has_pending).then_some(PENDING_UPDATES);
    let versions = versions.map(|(name, version)| (name.as_str(), version.as_str())).chain(pending);
    progress.stopped_versions.extend(versions.map(|(name, version)| format!("{name} {version}")));
}

/// Takes the versions that an operator's own rollout has installed off the stopped ones.
pub(crate) fn approve_versions(
    progress: &mut RolloutProgress,
    packages: &BTreeMap<MachineId, FrozenPackages>,
) {
    let installed = progress.admitted().filter_map(|id| packages.get(id)).flatten();
    let pending = progress.order.options.reboots_outdated.then_some(PENDING_UPDATES);
    let installed = installed.map(|(name, version)| (name.as_str(), version.as_str())).chain(pending);
    let installed: BTreeSet<String> = installed.map(|(name, version)| format!("{name} {version}")).collect();
    progress.stopped_versions.retain(|version| !installed.contains(version));
}

/// Returns the machine of the current wave on which each healthy unit ran before the drains.
pub(crate) fn units_to_return(
    progress: &RolloutProgress,
    members: &Members,
) -> BTreeMap<UnitName, MachineId> {
    let wave = progress
        .waves
        .get(progress.wave)
        .into_iter()
        .flatten()
        .filter(|id| !progress.excluded.contains_key(*id));
    let reports = wave.filter_map(|id| Some((id, members.get(id)?.report.as_ref()?)));
    reports
        .flat_map(|(id, report)| {
            report
                .units
                .iter()
                .filter(|unit| {
                    !report.failed_before.contains(unit.as_str())
                        && !report.unhealthy_before.contains(unit.as_str())
                })
                .map(|unit| (unit.clone(), id.clone()))
        })
        .collect_map()
}
