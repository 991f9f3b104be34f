//! Drives the patch rollouts of all reboot groups while this machine is the scheduler.
//!
//! `decide`, `waves` and `missed` are pure. Each round reads the store anew and writes the progress by compare-and-swap. Without
//! a running rollout or a schedule, the cost is one watch.

mod decide;
mod missed;
mod waves;

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::Timestamp;
use tokio::time::{Instant, sleep, timeout};

use muster_base::clock::wall_time;
use muster_base::ids::MachineId;
use muster_base::util::log_throttle::LogThrottle;
use muster_client::Client;
use muster_cluster::ClusterView;
use muster_cluster::patch::{PatchMember, PatchRecordError, PatchRecords, child_names};
use muster_model::records::patch::{
    DesiredRolloutState, PATCH_DIR, PatchSchedule, ReturnRequest, RolloutOptions, RolloutOrder,
    RolloutProgress, RolloutRecords, RolloutStage,
};
use muster_model::records::reboot::RebootGroup;
use muster_model::{REBALANCE_REQUEST_KEY, RecordTime};

use self::decide::{RolloutInputs, RolloutTimers};
use self::waves::WaveCandidate;

const MIN_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A round reads three records per machine, so larger groups are polled less often.
const POLL_INTERVAL_PER_MACHINE: Duration = Duration::from_millis(10);
/// Longest sleep before a scheduled rollout, because the wall clock may jump.
const MAX_SCHEDULE_WAIT: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// Delay after access was denied, as it is if an administrator has narrowed the role.
const DENIED_RETRY_DELAY: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum NextRound {
    /// The rollout is running, so changes are too frequent to wake for each.
    After(Duration),
    OnChangeOrAfter(Duration),
    OnChange,
}

pub(super) async fn drive_rollouts(client: &Client) -> ! {
    let (epoch, error_log) = (Instant::now(), LogThrottle::log_once_until_reset());
    let mut timers: BTreeMap<RebootGroup, RolloutTimers> = BTreeMap::new();
    loop {
        let (names, index) = match child_names(client, PATCH_DIR).await {
            Ok(listing) => listing,
            Err(error) => {
                tracing::debug!(%error, "cannot list the patch rollouts; retrying");
                timers.clear();
                sleep(if error.is_denied() { DENIED_RETRY_DELAY } else { RETRY_DELAY }).await;
                continue;
            }
        };
        let mut next = NextRound::OnChange;
        for group in names.iter().filter_map(|name| RebootGroup::from_key_component(name)) {
            let records = PatchRecords::new(client, &group);
            let outcome = drive_group(&records, timers.entry(group.clone()).or_default(), epoch).await;
            next = next.min(outcome.unwrap_or_else(|error| {
                if error_log.should_log(&error.to_string()).is_some() {
                    tracing::warn!(%group, %error, "cannot advance a patch rollout; retrying");
                }
                timers.remove(&group);
                NextRound::After(RETRY_DELAY)
            }));
        }
        let change = async {
            if client.watch(PATCH_DIR, true, Some(index)).next().await.is_err() {
                sleep(RETRY_DELAY).await;
            }
        };
        match next {
            NextRound::After(delay) => sleep(delay).await,
            NextRound::OnChangeOrAfter(delay) => timeout(delay, change).await.unwrap_or_default(),
            NextRound::OnChange => change.await,
        }
    }
}

/// Returns the rollout that a schedule starts now, if any. All updates go first, because they include the security updates.
fn start_scheduled_rollout(stored: &RolloutRecords, now: Timestamp) -> Option<RolloutProgress> {
    let (due, schedule) = stored.schedules.iter().find_map(|schedule| {
        Some((stored.next_scheduled_time(schedule).filter(|due| *due <= now)?, schedule))
    })?;
    let order =
        RolloutOrder::new(stored.next_number(), due, DesiredRolloutState::Running, schedule.options.clone());
    let mut progress =
        RolloutProgress::new(RolloutOrder { scheduled: true, ..order }, stored.progress.as_ref());
    progress.let_times_lapse(RecordTime::new(now));
    Some(progress)
}

async fn drive_group(
    records: &PatchRecords,
    timers: &mut RolloutTimers,
    epoch: Instant,
) -> Result<NextRound, PatchRecordError> {
    let (stored, now) = (records.read_rollout().await?, wall_time());
    let due = stored.schedules.iter().filter_map(|schedule| stored.next_scheduled_time(schedule)).min();
    let mut next = due.map_or(NextRound::OnChange, |due| {
        NextRound::OnChangeOrAfter(due.duration_since(now).unsigned_abs().min(MAX_SCHEDULE_WAIT))
    });
    let Some(mut progress) = start_scheduled_rollout(&stored, now).or_else(|| stored.current()) else {
        return Ok(next);
    };
    let (request, returning) = read_return_request(records).await?.unzip();
    if progress.stage == RolloutStage::Freezing {
        decide::end_if_replayed(&mut progress, &records.latest_reports().await?);
    }
    if !progress.is_at_rest() || stored.progress.as_ref() != Some(&progress) {
        let members = records.members(&progress.order).await?;
        if !progress.is_at_rest() {
            let size = u32::try_from(members.len()).unwrap_or(u32::MAX);
            next = NextRound::After((POLL_INTERVAL_PER_MACHINE * size).max(MIN_POLL_INTERVAL));
            let schedule = stored.schedules.get(progress.order.options.updates);
            let due = Timestamp::from(progress.order.since);
            let next_due = schedule.and_then(|schedule| schedule.times.next(due));
            let inputs = RolloutInputs {
                return_request: request.as_ref(),
                period: next_due.map_or(Duration::MAX, |time| time.duration_since(due).unsigned_abs()),
                monotonic_time: epoch.elapsed(),
            };
            let before = progress.stage;
            decide::advance(&mut progress, &members, &inputs, timers);
            prepare_stage(records, &mut progress, before, &members, returning).await?;
        }
        missed::update_missed(&mut progress, &stored.schedules, &members, now);
    }
    // A stop must be stored first. Without the request, a failed return would count as complete.
    let is_stop_stored = progress.stop.is_some() && stored.progress.as_ref() == Some(&progress);
    if returning.is_some() && (progress.stage != RolloutStage::Returning || is_stop_stored) {
        records.remove(REBALANCE_REQUEST_KEY, returning).await?;
    }
    write_progress(records, &stored, progress, RecordTime::new(now)).await?;
    Ok(next)
}

/// Does what needs the store, after the rollout has stopped or has left the stage `before`. `returning` is the store index of
/// the rollout's earlier request to move units back.
async fn prepare_stage(
    records: &PatchRecords,
    progress: &mut RolloutProgress,
    before: RolloutStage,
    members: &BTreeMap<MachineId, PatchMember>,
    returning: Option<u64>,
) -> Result<(), PatchRecordError> {
    if progress.stop.is_some() {
        decide::note_stopped_versions(progress, members, &records.packages().await?);
    }
    let is_approved = !progress.order.scheduled || progress.order.attempt > 0;
    match (before, progress.stage) {
        (RolloutStage::Freezing, RolloutStage::Planned) => {
            let candidates = read_candidates(records, &progress.order.options, members).await?;
            waves::assign_waves(progress, candidates);
        }
        (RolloutStage::Installing, RolloutStage::Returning) => {
            let request = ReturnRequest {
                since: RecordTime::new(wall_time()),
                group: records.group.to_string(),
                returns: decide::units_to_return(progress, members),
                failed: None,
            };
            // The write fails while an operator's rebalancing, or that of another group, is pending.
            if !request.returns.is_empty()
                && !records.swap(REBALANCE_REQUEST_KEY, returning, &request).await?
            {
                progress.stage = before;
            }
        }
        (_, RolloutStage::Done) if is_approved && !progress.stopped_versions.is_empty() => {
            decide::approve_versions(progress, &records.packages().await?);
        }
        _ => {}
    }
    Ok(())
}

async fn write_progress(
    records: &PatchRecords,
    stored: &RolloutRecords,
    mut progress: RolloutProgress,
    now: RecordTime,
) -> Result<(), PatchRecordError> {
    let before = stored.progress.as_ref();
    if before == Some(&progress) {
        return Ok(());
    }
    if before.is_none_or(|before| before.stage != progress.stage) {
        progress.stage_since = now;
    }
    // The updates of a time that has come since the freeze are still to be installed, unless the operator has given up.
    let has_come = |schedule: &PatchSchedule| {
        progress.order.options.updates.includes(schedule.options.updates)
            && schedule.times.next(progress.order.since.into()).is_some_and(|time| time <= now.into())
    };
    let must_catch_up = progress.stage == RolloutStage::Done && stored.schedules.iter().any(has_come);
    if !progress.is_active()
        && before.map_or(progress.has_ended(), RolloutProgress::is_active)
        && !must_catch_up
    {
        progress.let_times_lapse(now);
    }
    if records.swap(&records.progress_key(), stored.progress_index, &progress).await? {
        tracing::info!(group = %records.group, state = progress.describe(), "patch rollout has changed");
    }
    Ok(())
}

/// Returns the rebalancing request with its store index, if this group's rollout has made it.
async fn read_return_request(
    records: &PatchRecords,
) -> Result<Option<(ReturnRequest, u64)>, PatchRecordError> {
    match records.read::<ReturnRequest>(REBALANCE_REQUEST_KEY).await {
        // An operator's request has other fields.
        Err(PatchRecordError::Invalid(_)) => Ok(None),
        read => Ok(read?.filter(|(request, _)| request.group == records.group.as_str())),
    }
}

async fn read_candidates(
    records: &PatchRecords,
    options: &RolloutOptions,
    members: &BTreeMap<MachineId, PatchMember>,
) -> Result<Vec<WaveCandidate>, PatchRecordError> {
    let mut packages = records.packages().await?;
    let cluster = ClusterView::load_for_planning(&records.client).await?;
    let candidate = |(id, member): (&MachineId, &PatchMember)| {
        let report = member.report.as_ref()?;
        let adopted = || {
            cluster
                .adopted
                .iter()
                .filter(|adopted| adopted.machine == *id)
                .map(|adopted| adopted.unit.to_string())
        };
        let metadata = cluster.machines.get(id).map(|machine| machine.metadata.clone()).unwrap_or_default();
        Some(WaveCandidate {
            id: id.clone(),
            platform: report.platform.clone(),
            packages: packages.remove(id)?,
            is_selected: options.selects_canary(&metadata),
            has_broken_units: !report.broken_units.is_empty(),
            keeps_updates_back: report.describe_kept_back().is_some(),
            owes_reboot: report.owes_reboot(),
            runs_units: !report.units.is_empty(),
            has_adopted_units: adopted().next().is_some(),
            // rebootd reports only units with processes, which leaves out an adopted timer or socket.
            services: report.services.iter().cloned().chain(adopted()).collect(),
            is_store_member: report.is_store_member,
        })
    };
    Ok(members.iter().filter_map(candidate).collect())
}
