//! Prints the progress of reboots until each has completed or been cancelled.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use muster_base::clock::wall_time;
use muster_base::ids::MachineId;
use muster_base::util::collect::CollectMap;
use muster_client::{Client, ClientError};
use muster_cluster::MachineLookup;
use muster_model::records::reboot::{RebootGroup, RebootPhase};
use muster_reboot::RebootError;
use muster_reboot::overview::{MachineRebootStatus, RebootGroupStatus, is_queued};
use muster_reboot::rollout::RebootForecast;
use muster_reboot::tracking::machine::{MachineRebootTracker, RebootOutcome};
use muster_reboot::tracking::{GroupRebootTracker, TrackerUpdate};

use super::progress::{FORECAST_INTERVAL, ProgressReporter};
use super::queue_filter::RebootQueueOutputFilter;
use super::retry::{RETRY_DELAY, with_retries};
use crate::{Failure, Format};

/// Exit status if a machine stays unhealthy after its reboot.
const ROLLOUT_STOPPED_EXIT_STATUS: u8 = 2;
/// How far ahead to forecast the end of a rollout.
const FORECAST_HORIZON: Duration = Duration::from_secs(31 * 86_400);

/// Watches the reboots of a group and prints their progress.
pub(super) struct GroupRebootWatcher {
    client: Client,
    group: RebootGroup,
    tracker: GroupRebootTracker,
    last_printed: BTreeMap<MachineId, String>,
    queue_filter: RebootQueueOutputFilter,
    output: Format,
    /// Stop waiting as soon as a machine stays unhealthy after its reboot.
    stop_on_failure: bool,
}

impl GroupRebootWatcher {
    /// Call this before requesting reboots, so that no event is missed.
    pub(super) async fn start(
        client: &Client,
        group: &RebootGroup,
        output: Format,
    ) -> Result<Self, RebootError> {
        Ok(Self {
            client: client.clone(),
            group: group.clone(),
            tracker: GroupRebootTracker::start(client, group).await?,
            last_printed: BTreeMap::new(),
            queue_filter: RebootQueueOutputFilter::default(),
            output,
            stop_on_failure: false,
        })
    }

    /// Prints progress until all pending reboots in the group have ended. Fails as soon as a machine stays unhealthy
    /// after its reboot.
    pub(super) async fn wait_for_pending_reboots(mut self, lookup: &MachineLookup) -> Result<(), Failure> {
        with_retries(async || self.tracker.track_pending().await).await?;
        self.stop_on_failure = true;
        self.wait_for_tracked_reboots(lookup).await
    }

    /// Prints progress until the requested reboots have ended. `request_indexes` maps each machine to the store index at
    /// which its reboot request was written.
    pub(super) async fn wait_for_requested_reboots(
        mut self,
        request_indexes: &BTreeMap<MachineId, u64>,
        lookup: &MachineLookup,
    ) -> Result<(), Failure> {
        with_retries(async || self.tracker.track_requests(request_indexes).await).await?;
        self.wait_for_tracked_reboots(lookup).await
    }

    async fn wait_for_tracked_reboots(mut self, lookup: &MachineLookup) -> Result<(), Failure> {
        let mut progress = ProgressReporter::default();
        loop {
            let overview = self.print_changes(lookup).await?;
            // Stop waiting if any machine stays unhealthy after its reboot, even one that this command does not track.
            if let Some(status) = overview.machines.iter().find(|status| status.stuck && self.stop_on_failure)
            {
                let reason = status
                    .wait_reason
                    .as_deref()
                    .map(|reason| lookup.replace_ids_with_names(reason))
                    .unwrap_or_default();
                let reason =
                    format!("the rollout has stopped at {}: {reason}", lookup.display_name(&status.machine));
                return Err(Failure::with_code(ROLLOUT_STOPPED_EXIT_STATUS, reason));
            }
            if self.tracker.have_all_ended() {
                return require_all_rebooted(self.tracker.machines(), lookup);
            }
            self.report_progress(&mut progress, &overview, lookup).await?;
            match self.tracker.apply_changes(FORECAST_INTERVAL).await {
                Ok(TrackerUpdate::Current) => {}
                Ok(TrackerUpdate::DirectoryChanged) => {
                    with_retries(async || self.tracker.resync().await).await?
                }
                // Wait before rereading. Otherwise this would be a busy loop if the store's event history is too short
                // to resume from.
                Err(ClientError::HistoryCleared { .. }) => {
                    tokio::time::sleep(RETRY_DELAY).await;
                    with_retries(async || self.tracker.resync().await).await?;
                }
                // Retry the watch from the same index. If the error is a missing permission, the next status read ends
                // the command.
                Err(error) => {
                    errln!("muster: cannot watch the reboots: {error}; still waiting");
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }
        }
    }

    /// Prints the machines whose state has changed, and returns the group's status.
    async fn print_changes(&mut self, lookup: &MachineLookup) -> Result<RebootGroupStatus, Failure> {
        let (client, group) = (&self.client, &self.group);
        let records = self.tracker.cached_records();
        let mut overview =
            with_retries(async || RebootGroupStatus::read_from(client, &records).await).await?;
        // The local copy may be stale, so reread the status from the store before the command ends.
        let has_stopped = self.stop_on_failure && overview.machines.iter().any(|status| status.stuck);
        if has_stopped || self.tracker.have_all_ended() {
            overview = with_retries(async || RebootGroupStatus::read(client, group).await).await?;
        }
        let reboots = with_retries(async || records.list_reboot_records().await).await?;
        let is_open = |id: &MachineId| self.tracker.machines().get(id).is_some_and(|it| it.outcome.is_none());
        let queue = overview.machines.iter().filter(|it| is_open(&it.machine) && is_queued(it, &reboots));
        let queue: Vec<MachineId> = queue.map(|it| it.machine.clone()).collect();
        let suppressed = self.queue_filter.machines_to_suppress(queue);
        let statuses: BTreeMap<_, _> = overview.machines.iter().map(|it| (&it.machine, it)).collect_map();
        for (id, tracker) in self.tracker.machines().iter().filter(|(id, _)| !suppressed.contains(*id)) {
            let Some(state) = tracker.status_text(statuses.get(id).copied()) else { continue };
            let state = lookup.replace_ids_with_names(&state);
            if self.last_printed.get(id) != Some(&state) {
                match self.output {
                    Format::Json => jsonln!(serde_json::json!({"machine": id, "state": state})),
                    Format::Simple | Format::Extended if tracker.outcome == Some(RebootOutcome::Unknown) => {
                        outln!("{} no longer pending; outcome unknown", lookup.display_name(id))
                    }
                    Format::Simple | Format::Extended => outln!("{} {state}", lookup.display_name(id)),
                }
                self.last_printed.insert(id.clone(), state);
            }
        }
        Ok(overview)
    }

    async fn report_progress(
        &self,
        progress: &mut ProgressReporter,
        overview: &RebootGroupStatus,
        lookup: &MachineLookup,
    ) -> Result<(), Failure> {
        let now = wall_time();
        let remaining: BTreeSet<MachineId> = self
            .tracker
            .machines()
            .iter()
            .filter(|(_, tracker)| tracker.outcome.is_none())
            .map(|(id, _)| id.clone())
            .collect();
        // Print no estimate until every machine's rebootd has checked whether its reboot is blocked.
        let waiting =
            [RebootPhase::WaitingForWindow, RebootPhase::WaitingForLock].map(|phase| phase.to_string());
        let is_unchecked = |status: &MachineRebootStatus| {
            status.is_newly_requested(now) || waiting.contains(&status.phase) && status.wait_reason.is_none()
        };
        let mut statuses = overview.machines.iter().filter(|status| remaining.contains(&status.machine));
        if progress.is_forecast_due(remaining.len()) && !statuses.any(is_unchecked) {
            let horizon = now.checked_add(FORECAST_HORIZON)?;
            let records = self.tracker.cached_records();
            let forecast =
                with_retries(async || RebootForecast::read(&self.client, &records, false, horizon).await)
                    .await?;
            progress.print_if_changed(
                &forecast,
                &remaining,
                self.tracker.machines().len(),
                lookup,
                self.output,
            )?;
        }
        Ok(())
    }
}

/// Succeeds only if all machines have rebooted.
fn require_all_rebooted(
    trackers: &BTreeMap<MachineId, MachineRebootTracker>,
    lookup: &MachineLookup,
) -> Result<(), Failure> {
    let names_with_outcome = |end: RebootOutcome| {
        let names = trackers
            .iter()
            .filter(|(_, tracker)| tracker.outcome == Some(end))
            .map(|(id, _)| lookup.display_name(id));
        names.collect::<Vec<_>>().join(", ")
    };
    let (cancelled, unknown) =
        (names_with_outcome(RebootOutcome::Cancelled), names_with_outcome(RebootOutcome::Unknown));
    let mut errors = Vec::new();
    if !cancelled.is_empty() {
        errors.push(format!("not rebooted because the request was cancelled: {cancelled}"));
    }
    if !unknown.is_empty() {
        errors.push(format!("reboot outcome unknown because the store no longer has the events: {unknown}"));
    }
    if errors.is_empty() { Ok(()) } else { Err(Failure::new(errors.join("; "))) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_outcome_is_a_failure() {
        let mut tracker = MachineRebootTracker::for_pending_reboot(Some(7), None);
        tracker.outcome = Some(RebootOutcome::Unknown);
        let trackers = BTreeMap::from([("m1".parse().unwrap(), tracker)]);
        let failure = require_all_rebooted(&trackers, &MachineLookup::default()).unwrap_err();
        assert!(failure.message.contains("no longer has the events"), "{}", failure.message);
    }
}
