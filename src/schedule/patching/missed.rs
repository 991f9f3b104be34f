//! Keeps the list of the machines that have missed a scheduled time. It follows from each machine's result alone: whatever is
//! not known to be up to date is listed.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;

use muster_base::ids::MachineId;
use muster_base::util::collect::CollectMap;
use muster_cluster::patch::PatchMember;
use muster_model::RecordTime;
use muster_model::bounded;
use muster_model::records::patch::{
    MachinePatchState, MissedUpdates, PatchSchedules, RolloutProgress, RolloutStage,
};

/// Limit on a reason, because all machines watch the progress.
const MAX_REASON_BYTES: usize = 500;

enum Outcome {
    UpToDate,
    /// The rollout may still reach the machine, or says nothing about it.
    Open,
    KeptBack(String),
    Missed(String),
}

/// Lists the machines that the rollout leaves behind, and removes those that it has brought up to date.
pub(super) fn update_missed(
    progress: &mut RolloutProgress,
    schedules: &PatchSchedules,
    members: &BTreeMap<MachineId, PatchMember>,
    now: Timestamp,
) {
    let (earlier, frozen_kind) = (std::mem::take(&mut progress.missed), progress.order.options.updates);
    let has_reports = members.values().any(|member| member.report.is_some());
    let mut groups = BTreeMap::<_, BTreeSet<MachineId>>::new();
    for schedule in schedules.iter() {
        let kind = schedule.options.updates;
        let due = schedule
            .due_time_of(&progress.order)
            .filter(|due| *due <= now || progress.order.scheduled && kind == frozen_kind);
        let listed = earlier.iter().filter(|missed| missed.updates == kind);
        let listed: BTreeMap<&MachineId, &MissedUpdates> =
            listed.flat_map(|missed| missed.machines.iter().map(move |id| (id, missed))).collect_map();
        for (id, member) in members {
            let before = listed.get(id).map(|missed| (missed.since, missed.reason.clone()));
            let since = before.as_ref().map(|(since, _)| *since).or(due.map(RecordTime::new));
            let entry = match judge(progress, id, member, has_reports) {
                _ if !frozen_kind.includes(kind) => before,
                Outcome::UpToDate => None,
                // Whether a package that is kept back is a security update shows only in a rollout of those.
                Outcome::KeptBack(_) if kind != frozen_kind => before,
                Outcome::Open => before,
                Outcome::KeptBack(reason) | Outcome::Missed(reason) => {
                    since.map(|since| (since, bounded::line(&reason, MAX_REASON_BYTES).into()))
                }
            };
            if let Some((since, reason)) = entry {
                groups.entry((kind, since, reason)).or_default().insert(id.clone());
            }
        }
    }
    let group = |((updates, since, reason), machines)| MissedUpdates { updates, since, reason, machines };
    progress.missed = groups.into_iter().map(group).collect();
}

fn judge(progress: &RolloutProgress, id: &MachineId, member: &PatchMember, has_reports: bool) -> Outcome {
    let (order, is_cancelled) = (&progress.order, progress.stage == RolloutStage::Cancelled);
    if order.is_partial && order.skip.contains(id) {
        return Outcome::Open;
    } else if let Some(cause) = progress.excluded.get(id) {
        return Outcome::Missed(format!("{}: {}", cause.state(), member.describe_exclusion(cause, order)));
    }
    let unfinished = || match progress.stage {
        RolloutStage::Cancelled => Outcome::Missed(format!("rollout {} was cancelled", order.number)),
        RolloutStage::Done => Outcome::Missed(format!("rollout {} has ended without it", order.number)),
        _ => Outcome::Open,
    };
    let Some(report) = &member.report else {
        // The machine has joined the group since the freeze, unless no machine at all has taken part.
        return if has_reports && !is_cancelled { Outcome::Open } else { unfinished() };
    };
    let has_waves = progress.stage != RolloutStage::Freezing && !(is_cancelled && progress.waves.is_empty());
    let needs_nothing = report.state == MachinePatchState::Frozen
        && has_waves
        && progress.waves.iter().flatten().all(|other| other != id);
    match report.failure_in(order) {
        Some(failure) => Outcome::Missed(failure.reason.clone()),
        None if report.state != MachinePatchState::Patched && !needs_nothing => unfinished(),
        None => report.describe_kept_back().map_or(Outcome::UpToDate, Outcome::KeptBack),
    }
}
