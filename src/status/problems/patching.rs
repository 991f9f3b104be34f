//! Problems of patching: a rollout that has stopped, and machines that lack the updates of a scheduled time.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::Timestamp;

use muster_base::ids::MachineId;
use muster_base::util::collect::CollectMap;
use muster_model::RecordTime;
use muster_model::records::patch::{
    DesiredRolloutState, PatchSchedule, RolloutProgress, RolloutStage, UpdateKind,
};
use muster_model::records::reboot::{RebootPhase, group_flag};
use muster_reboot::overview::{MachineRebootStatus, RebootGroupStatus};
use muster_reboot::patch::summary::ScheduledPatching;

use super::problem::{Problem, ProblemKind, ProblemSubject};

/// Time in one stage after which a waiting rollout is overdue, unless the next scheduled time comes first. An advancing rollout is
/// overdue once both have passed.
const ROLLOUT_TIME: Duration = Duration::from_secs(24 * 60 * 60);
/// Time for the scheduler to start a rollout that is due. It also covers the difference between clocks.
const START_TIME: Duration = Duration::from_secs(5 * 60);

/// The updates of a scheduled time that one machine lacks, with the reason.
struct MissingUpdates {
    kind: UpdateKind,
    since: RecordTime,
    reason: String,
}

pub fn patch_problems(status: &RebootGroupStatus, now: Timestamp) -> Vec<Problem> {
    let (group, scheduled) = (&status.group, &status.scheduled_patching);
    let (subject, command) =
        (ProblemSubject::RebootGroup(group.clone()), format!("muster patch status{}", group_flag(group)));
    let mut problems = Vec::from_iter(status.patch.as_ref().filter(|patch| patch.stopped).map(|patch| {
        let problem = Problem::new(
            format!("patch/{group}"),
            ProblemKind::PatchStopped,
            subject.clone(),
            &patch.text,
            &command,
        );
        let problem = Problem { escalation: patch.attempt_rank, ..problem };
        match &patch.stopped_by {
            Some(id) => problem.caused_by_machine(id, false),
            None => problem,
        }
    }));
    // The stop says more, and concerns all machines that the rollout has not reached.
    let is_stopped =
        scheduled.progress.as_ref().is_some_and(|progress| progress.stop.is_some() && progress.is_active());
    let mut oldest = BTreeMap::<&MachineId, MissingUpdates>::new();
    for schedule in scheduled.schedules.iter() {
        let unreached = if is_stopped { Vec::new() } else { unreached_machines(status, schedule, now) };
        for (id, missing) in skipped_machines(scheduled, schedule).chain(unreached) {
            if oldest.get(id).is_none_or(|known| missing.since < known.since) {
                oldest.insert(id, missing);
            }
        }
    }
    problems.extend(oldest.into_iter().filter_map(|(id, MissingUpdates { kind, since, reason })| {
        let text = format!("{} lacks scheduled {}: {reason}", scheduled.hostnames.get(id)?, kind.noun());
        let problem = Problem::new(
            overdue_problem_id(group, id),
            ProblemKind::PatchOverdue,
            subject.clone(),
            text,
            &command,
        );
        Some(Problem { since: Some(since), machine: Some(id.clone()), ..problem })
    }));
    problems
}

fn overdue_problem_id(group: &str, machine: &MachineId) -> String {
    format!("patch/{group}/{machine}")
}

/// Returns the ids of the `patch_overdue` problems that cannot be over yet, although the list may lack them: those of the machines
/// that an active rollout has still to judge or to patch.
pub fn undecided_patch_problems(status: &RebootGroupStatus) -> Vec<String> {
    let ScheduledPatching { progress, hostnames, .. } = &status.scheduled_patching;
    let machines = match progress.as_ref().filter(|progress| progress.is_active()) {
        None => Vec::new(),
        Some(progress) if progress.stop.is_some() || progress.waves.is_empty() => hostnames.keys().collect(),
        Some(progress) => unpatched(status, progress),
    };
    machines.into_iter().map(|id| overdue_problem_id(&status.group, id)).collect()
}

/// Lists the machines that a rollout has left behind.
fn skipped_machines<'a>(
    scheduled: &'a ScheduledPatching,
    schedule: &'a PatchSchedule,
) -> impl Iterator<Item = (&'a MachineId, MissingUpdates)> {
    let all = scheduled.progress.iter().flat_map(|progress| &progress.missed);
    all.filter(|missed| missed.updates == schedule.options.updates).flat_map(|missed| {
        let missing =
            || MissingUpdates { kind: missed.updates, since: missed.since, reason: missed.reason.clone() };
        missed.machines.iter().map(move |id| (id, missing()))
    })
}

/// Lists the machines that no rollout has reached yet, once that has taken too long.
fn unreached_machines<'a>(
    status: &'a RebootGroupStatus,
    schedule: &PatchSchedule,
    now: Timestamp,
) -> Vec<(&'a MachineId, MissingUpdates)> {
    let (ScheduledPatching { progress, hostnames, .. }, kind) =
        (&status.scheduled_patching, schedule.options.updates);
    let active = progress.as_ref().filter(|progress| progress.is_active());
    let serving = active.filter(|progress| progress.order.options.updates.includes(kind));
    let lapsed_until = progress.as_ref().and_then(|progress| progress.lapsed_until(kind));
    let due = match serving {
        Some(progress) => schedule.due_time_of(&progress.order),
        None => schedule.times.next(lapsed_until.unwrap_or(schedule.times.since).into()),
    };
    let Some(due) = due.filter(|due| *due <= now) else { return Vec::new() };
    let has_taken = |time: Duration| now.duration_since(due).unsigned_abs() >= time;
    let is_due_again = schedule.times.next(due).map_or(has_taken(ROLLOUT_TIME), |next| next <= now);
    let is_overdue = match active {
        None => has_taken(START_TIME),
        Some(progress) if is_advancing(status, progress, is_due_again) => {
            is_due_again && has_taken(ROLLOUT_TIME)
        }
        Some(progress) => {
            is_due_again
                || has_taken(ROLLOUT_TIME) && progress.stage_since.age_seconds(now) >= ROLLOUT_TIME.as_secs()
        }
    };
    if !is_overdue {
        return Vec::new();
    }
    let reason = explain_waits(status, active);
    let missing = |id| MissingUpdates { kind, since: RecordTime::new(due), reason: reason(id) };
    let machines = match serving.filter(|progress| progress.stage != RolloutStage::Freezing) {
        None => hostnames.keys().collect(),
        Some(progress) => unpatched(status, progress),
    };
    machines.into_iter().map(|id| (id, missing(id))).collect()
}

/// Lists the machines that a rollout has still to patch.
fn unpatched<'a>(status: &'a RebootGroupStatus, progress: &'a RolloutProgress) -> Vec<&'a MachineId> {
    let current = pending_machines(status, progress).map(|machine| &machine.machine);
    // A paused rollout withdraws its requests, so they do not show which machines of its wave are done.
    let is_wave_open = is_paused(progress) && progress.stage == RolloutStage::Installing;
    let waves = progress.waves.iter().skip(progress.wave.saturating_add((!is_wave_open).into()));
    current.chain(waves.flatten()).filter(|id| !progress.excluded.contains_key(*id)).collect()
}

/// Returns a function that says what a machine waits for: its own blocker, or else that of the `active` rollout.
fn explain_waits<'a>(
    status: &'a RebootGroupStatus,
    active: Option<&'a RolloutProgress>,
) -> impl Fn(&MachineId) -> String + 'a {
    let hostnames = &status.scheduled_patching.hostnames;
    let with_hostnames = |reason: &str| {
        let words = reason.split_inclusive([' ', ',']).map(|word| {
            let id = word.trim_end_matches([' ', ',']);
            let hostname = id.parse::<MachineId>().ok().and_then(|id| hostnames.get(&id));
            hostname.map_or(word.into(), |hostname| word.replace(id, hostname))
        });
        words.collect::<String>()
    };
    let waits: BTreeMap<&MachineId, String> = active
        .into_iter()
        .flat_map(|progress| pending_machines(status, progress))
        .filter_map(|machine| Some((&machine.machine, with_hostnames(machine.wait_reason.as_ref()?))))
        .collect_map();
    let common = match (active, waits.first_key_value()) {
        (None, _) => "no scheduler has started the rollout".into(),
        (Some(progress), None) => progress.describe(),
        (Some(progress), Some((id, reason))) => {
            format!("{}, where {} waits ({reason})", progress.describe(), with_hostnames(id.as_str()))
        }
    };
    move |id| waits.get(id).map_or_else(|| common.clone(), |reason| format!("it waits ({reason})"))
}

fn is_paused(progress: &RolloutProgress) -> bool {
    progress.order.desired == DesiredRolloutState::Paused
}

/// Lists the machines of the current wave whose installation or reboot is pending.
fn pending_machines<'a>(
    status: &'a RebootGroupStatus,
    progress: &'a RolloutProgress,
) -> impl Iterator<Item = &'a MachineRebootStatus> {
    let wave = progress.waves.get(progress.wave).filter(|_| progress.stage == RolloutStage::Installing);
    status.machines.iter().filter(move |machine| {
        machine.is_pending() && wave.is_some_and(|wave| wave.contains(&machine.machine))
    })
}

/// Returns whether the rollout goes on without an operator. Each such step has a time limit, after which the rollout stops.
fn is_advancing(status: &RebootGroupStatus, progress: &RolloutProgress, is_due_again: bool) -> bool {
    let is_busy = |machine: &MachineRebootStatus| match machine.stored_phase {
        _ if machine.wait_reason.is_none() => true,
        RebootPhase::WaitingForWindow => {
            !is_due_again
                && status.pause_reason.is_none()
                && !status.machine_pause_reasons.contains_key(&machine.machine)
        }
        RebootPhase::WaitingForLock => false,
        RebootPhase::Draining => !machine.is_obstructed,
        _ => true,
    };
    let mut machines = pending_machines(status, progress).peekable();
    !is_paused(progress) && (machines.peek().is_none() || machines.any(is_busy))
}
