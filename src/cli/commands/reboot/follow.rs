//! Follows requested reboots until each has completed or been cancelled.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::FutureExt;

use super::live::{RebootQueueOutputFilter, RebootRecordCache, fetch_store_index};
use super::progress::{FORECAST_INTERVAL, ProgressReporter};
use super::retry::{RETRY_DELAY, with_retries};
use crate::cli::{Failure, Format};
use crate::client::{Client, ClientError, KeyWatch, WatchEvent};
use crate::clock::wall_time;
use crate::cluster::MachineLookup;
use crate::ids::MachineId;
use crate::model::REBOOT_DIR;
use crate::model::records::reboot::{RebootGroup, RebootPhase, RebootRecord};
use crate::reboot::RebootError;
use crate::reboot::overview::{MachineRebootStatus, RebootGroupStatus, is_queued};
use crate::reboot::records::RebootRecords;
use crate::reboot::rollout::RebootForecast;

/// Exit status if a machine stays unhealthy after its reboot.
const ROLLOUT_STOPPED_EXIT_STATUS: u8 = 2;
/// How far ahead to forecast the end of a rollout.
const FORECAST_HORIZON: Duration = Duration::from_secs(31 * 86_400);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RebootOutcome {
    /// The machine has rebooted and is healthy.
    Done,
    /// The request was withdrawn before the machine rebooted.
    Cancelled,
    /// The reboot has either completed or been cancelled. The watch missed the store events that would show which.
    Unknown,
}

/// Tracks one machine's reboot from changes to its request and its reboot record.
#[derive(Clone, Debug, Default)]
struct MachineRebootTracker {
    /// Store index of the reboot request that is being tracked. It is 0 if the request is already gone, or if the
    /// machine started the reboot itself, for example because of `/run/reboot-required`.
    request_index: u64,
    requested: bool,
    /// Whether the store has a record of a reboot in progress for the machine.
    in_progress: bool,
    /// Whether the machine has rebooted since the tracked reboot request was made.
    rebooted: bool,
    missed_events: bool,
    outcome: Option<RebootOutcome>,
    last_printed: String,
}

impl MachineRebootTracker {
    /// Tracks a pending reboot, which has a request at `request_index`, a record or both.
    fn for_pending_reboot(request_index: Option<u64>, record: Option<&RebootRecord>) -> Self {
        let mut tracker = Self {
            request_index: request_index.unwrap_or_default(),
            requested: request_index.is_some(),
            ..Self::default()
        };
        tracker.apply_record(record);
        tracker
    }

    fn apply_request(&mut self, index: u64, exists: bool) {
        // Ignore older events, which belong to an earlier reboot request.
        if index >= self.request_index {
            self.requested = exists;
            self.update_outcome();
        }
    }

    /// Applies a change of the reboot record; `None` means that it was deleted.
    fn apply_record(&mut self, record: Option<&RebootRecord>) {
        self.in_progress = record.is_some();
        self.rebooted |= record.is_some_and(|record| {
            let matches_request = self.request_index == 0 || record.request_index >= Some(self.request_index);
            record.has_rebooted() && matches_request
        });
        self.update_outcome();
    }

    fn update_outcome(&mut self) {
        if self.outcome.is_some() || self.in_progress {
            return;
        }
        self.outcome = match (self.rebooted, self.requested, self.missed_events) {
            (true, _, _) => Some(RebootOutcome::Done),
            (false, true, _) => None,
            (false, false, false) => Some(RebootOutcome::Cancelled),
            (false, false, true) => Some(RebootOutcome::Unknown),
        };
    }

    /// Returns the text to print for the machine's reboot. Returns `None` if the reboot has just ended and the watch
    /// has not yet shown whether it completed or was cancelled.
    fn status_text(&self, status: Option<&MachineRebootStatus>) -> Option<String> {
        let pending = status.filter(|status| status.is_pending());
        let (label, status) = match self.outcome {
            Some(RebootOutcome::Done) => ("done", status.filter(|status| !status.is_pending())),
            Some(RebootOutcome::Cancelled) => ("cancelled", None),
            Some(RebootOutcome::Unknown) => ("not on its way any longer", None),
            None => (pending?.phase.as_str(), pending),
        };
        let status = status.filter(|status| !status.is_newly_requested(wall_time()));
        Some(match status.and_then(|status| status.wait_reason.as_deref()) {
            Some(reason) => format!("{label}: {reason}"),
            None => label.into(),
        })
    }
}

/// Watches the reboots of a group and prints their progress.
pub(super) struct GroupRebootWatcher {
    client: Client,
    group: RebootGroup,
    records: RebootRecords,
    trackers: BTreeMap<MachineId, MachineRebootTracker>,
    watch: KeyWatch,
    record_cache: RebootRecordCache,
    queue_filter: RebootQueueOutputFilter,
    output: Format,
    /// Stop waiting as soon as a machine stays unhealthy after its reboot.
    stop_on_failure: bool,
}

impl GroupRebootWatcher {
    /// Starts watching the group's reboots in the store. Call this before requesting reboots, so that no event is
    /// missed.
    pub(super) async fn start(
        client: &Client,
        group: &RebootGroup,
        output: Format,
    ) -> Result<Self, RebootError> {
        let records = RebootRecords::new(client.clone(), group.clone());
        let index = fetch_store_index(client).await?;
        let reboots = records.list_reboot_records().await?;
        let tracker = |id: MachineId| {
            (id, MachineRebootTracker { in_progress: true, ..MachineRebootTracker::default() })
        };
        Ok(Self {
            client: client.clone(),
            group: group.clone(),
            records,
            trackers: reboots.into_keys().map(tracker).collect(),
            watch: client.watch(REBOOT_DIR, true, Some(index)),
            record_cache: RebootRecordCache::load(client).await?,
            queue_filter: RebootQueueOutputFilter::default(),
            output,
            stop_on_failure: false,
        })
    }

    /// Prints progress until all pending reboots in the group have ended. Fails as soon as a machine stays unhealthy
    /// after its reboot.
    pub(super) async fn wait_for_pending_reboots(mut self, lookup: &MachineLookup) -> Result<(), Failure> {
        // Read the reboot records before the requests. rebootd deletes them in the opposite order, so a reboot that
        // finishes between the two reads is not mistaken for a cancelled one.
        let reboots = with_retries(async || self.records.list_reboot_records().await).await?;
        let requests = with_retries(async || self.records.list_requests().await).await?;
        let tracker = |id: &MachineId| {
            let request_index = requests.get(id).map(|(_, index)| *index);
            let record = reboots.get(id).map(|(record, _)| record);
            (id.clone(), MachineRebootTracker::for_pending_reboot(request_index, record))
        };
        self.trackers = reboots.keys().chain(requests.keys()).map(tracker).collect();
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
        self.trackers.retain(|id, _| request_indexes.contains_key(id));
        for (id, index) in request_indexes {
            let tracker = self.trackers.entry(id.clone()).or_default();
            (tracker.request_index, tracker.requested) = (*index, true);
        }
        self.wait_for_tracked_reboots(lookup).await
    }

    async fn wait_for_tracked_reboots(mut self, lookup: &MachineLookup) -> Result<(), Failure> {
        // Reload, so that the first status includes the new requests.
        self.record_cache = with_retries(async || RebootRecordCache::load(&self.client).await).await?;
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
            if self.trackers.values().all(|tracker| tracker.outcome.is_some()) {
                return require_all_rebooted(&self.trackers, lookup);
            }
            self.report_progress(&mut progress, &overview, lookup).await?;
            let Ok(mut change) = tokio::time::timeout(FORECAST_INTERVAL, self.watch.next()).await else {
                continue;
            };
            // Apply all events that have arrived, so that they share one read of the group's status.
            while let Ok(event) = &change
                && !event.node.dir
                && let Some(next) = self.watch.next().now_or_never()
            {
                self.apply_event(event);
                change = next;
            }
            match change {
                // Reread everything, because an event for a directory does not list the affected keys.
                Ok(event) if event.node.dir => self.resync().await?,
                Ok(event) => self.apply_event(&event),
                // Wait before rereading. Otherwise this would be a busy loop if the store's event history is too short
                // to resume from.
                Err(ClientError::HistoryCleared { .. }) => {
                    tokio::time::sleep(RETRY_DELAY).await;
                    self.resync().await?;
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
        let records = self.record_cache.record_reader(client, group);
        let mut overview =
            with_retries(async || RebootGroupStatus::read_from(client, &records).await).await?;
        // The local copy may be stale, so reread the status from the store before the command ends.
        let has_stopped = self.stop_on_failure && overview.machines.iter().any(|status| status.stuck);
        if has_stopped || self.trackers.values().all(|tracker| tracker.outcome.is_some()) {
            overview = with_retries(async || RebootGroupStatus::read(client, group).await).await?;
        }
        let reboots = with_retries(async || records.list_reboot_records().await).await?;
        let is_open = |id: &MachineId| self.trackers.get(id).is_some_and(|it| it.outcome.is_none());
        let queue = overview.machines.iter().filter(|it| is_open(&it.machine) && is_queued(it, &reboots));
        let queue: Vec<MachineId> = queue.map(|it| it.machine.clone()).collect();
        let suppressed = self.queue_filter.machines_to_suppress(queue);
        let statuses: BTreeMap<_, _> = overview.machines.iter().map(|it| (&it.machine, it)).collect();
        for (id, tracker) in self.trackers.iter_mut().filter(|(id, _)| !suppressed.contains(*id)) {
            let Some(state) = tracker.status_text(statuses.get(id).copied()) else { continue };
            let state = lookup.replace_ids_with_names(&state);
            if tracker.last_printed != state {
                match self.output {
                    Format::Json => jsonln!(serde_json::json!({"machine": id, "state": state})),
                    Format::Simple | Format::Extended if tracker.outcome == Some(RebootOutcome::Unknown) => {
                        outln!("{} no longer pending; outcome unknown", lookup.display_name(id))
                    }
                    Format::Simple | Format::Extended => outln!("{} {state}", lookup.display_name(id)),
                }
                tracker.last_printed = state;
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
            .trackers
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
            let records = self.record_cache.record_reader(&self.client, &self.group);
            let forecast =
                with_retries(async || RebootForecast::read(&self.client, &records, false, horizon).await)
                    .await?;
            progress.print_if_changed(&forecast, &remaining, self.trackers.len(), lookup, self.output)?;
        }
        Ok(())
    }

    fn apply_event(&mut self, event: &WatchEvent) {
        let Self { group, trackers, record_cache: live, .. } = self;
        let exists = !matches!(event.action.as_str(), "delete" | "compareAndDelete" | "expire");
        live.apply(event, exists);
        for (id, tracker) in trackers {
            if event.node.key == group.request_key(id) {
                tracker.apply_request(event.node.modified_index, exists);
            } else if event.node.key == group.record_key(id) {
                let value = event.node.value.as_deref().filter(|_| exists);
                let record: Option<RebootRecord> = value.and_then(|text| serde_json::from_str(text).ok());
                tracker.apply_record(record.as_ref());
            }
        }
    }

    /// Rereads the reboot requests and records from the store and restarts the watch. Called when the watch has missed
    /// events.
    async fn resync(&mut self) -> Result<(), Failure> {
        let (client, records) = (&self.client, &self.records);
        let read_state = async || {
            let index = fetch_store_index(client).await?;
            let (reboots, requests) =
                tokio::try_join!(records.list_reboot_records(), records.list_requests())?;
            Ok((index, reboots, requests))
        };
        let (index, reboots, requests) = with_retries(read_state).await?;
        for (id, tracker) in &mut self.trackers {
            tracker.missed_events = true;
            tracker.requested = requests.contains_key(id);
            tracker.apply_record(reboots.get(id).map(|(record, _)| record));
        }
        self.record_cache = with_retries(async || RebootRecordCache::load(&self.client).await).await?;
        self.watch = self.client.watch(REBOOT_DIR, true, Some(index));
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
    use crate::model::RecordTime;

    fn machine_status(phase: &str, waits_for: Option<&str>) -> MachineRebootStatus {
        MachineRebootStatus {
            machine: "m1".parse().unwrap(),
            hostname: None,
            holds_lock: false,
            phase: phase.into(),
            since: None,
            reason: None,
            wait_reason: waits_for.map(Into::into),
            present: true,
            stuck: false,
        }
    }

    fn reboot_record(phase: &str, request_index: u64) -> RebootRecord {
        let text = format!(
            r#"{{"since":"2026-01-31T12:00:00Z","boot_id":"b","reason":"r","phase":"{phase}","request_index":{request_index}}}"#
        );
        serde_json::from_str(&text).unwrap()
    }

    /// Returns a tracker for a request at index 7.
    fn new_tracker() -> MachineRebootTracker {
        MachineRebootTracker { request_index: 7, requested: true, ..MachineRebootTracker::default() }
    }

    #[test]
    fn a_reboot_is_done_when_the_machine_was_back_for_this_request() {
        let mut tracker = new_tracker();
        for phase in ["waiting-for-lock", "draining", "leaving", "back", "checking", "releasing"] {
            tracker.apply_record(Some(&reboot_record(phase, 7)));
            assert_eq!(tracker.outcome, None, "{phase}");
        }
        tracker.apply_request(20, false);
        assert_eq!(tracker.outcome, None, "the lock is not released yet");
        tracker.apply_record(None);
        assert_eq!(tracker.outcome, Some(RebootOutcome::Done));
    }

    #[test]
    fn withdrawn_request_is_cancelled_unless_shutdown_has_begun() {
        let mut waits = new_tracker();
        waits.apply_record(Some(&reboot_record("waiting-for-lock", 7)));
        let mut leaves = waits.clone();
        waits.apply_request(8, false);
        waits.apply_record(Some(&reboot_record("releasing", 7)));
        waits.apply_record(None);
        assert_eq!(waits.outcome, Some(RebootOutcome::Cancelled));

        leaves.apply_record(Some(&reboot_record("leaving", 7)));
        leaves.apply_request(8, false);
        assert_eq!(leaves.outcome, None);
        leaves.apply_record(Some(&reboot_record("back", 7)));
        leaves.apply_record(None);
        assert_eq!(leaves.outcome, Some(RebootOutcome::Done));

        let mut untouched = new_tracker();
        untouched.apply_request(6, false);
        assert_eq!(untouched.outcome, None, "that was an earlier request");
        untouched.apply_request(8, false);
        assert_eq!(untouched.outcome, Some(RebootOutcome::Cancelled));
    }

    #[test]
    fn last_phase_alone_shows_the_outcome() {
        let cancelled = reboot_record("releasing", 7);
        let shutdown_started_at = Some(RecordTime::new(wall_time()));
        let legacy_record = RebootRecord { shutdown_started_at, ..cancelled.clone() };
        let manual_reboot = RebootRecord { rebooted: true, ..cancelled.clone() };
        for (record, outcome) in [
            (cancelled, RebootOutcome::Cancelled),
            (legacy_record, RebootOutcome::Done),
            (manual_reboot, RebootOutcome::Done),
        ] {
            let mut tracker = MachineRebootTracker::for_pending_reboot(None, Some(&record));
            tracker.apply_record(None);
            assert_eq!(tracker.outcome, Some(outcome), "{record:?}");
        }
    }

    #[test]
    fn earlier_reboot_does_not_complete_this_request() {
        let mut tracker =
            MachineRebootTracker::for_pending_reboot(Some(7), Some(&reboot_record("checking", 3)));
        tracker.apply_record(None);
        assert_eq!(tracker.outcome, None);
    }

    #[test]
    fn missed_events_give_an_unknown_outcome() {
        let mut tracker = MachineRebootTracker { missed_events: true, ..new_tracker() };
        tracker.apply_request(9, false);
        assert_eq!(tracker.outcome, Some(RebootOutcome::Unknown));
        let trackers = BTreeMap::from([("m1".parse().unwrap(), tracker)]);
        let failure = require_all_rebooted(&trackers, &MachineLookup::default()).unwrap_err();
        assert!(failure.message.contains("no longer has the events"), "{}", failure.message);
    }

    #[test]
    fn status_text_shows_the_outcome() {
        let ended = |end| MachineRebootTracker { outcome: end, ..new_tracker() };
        let reason = "/run/reboot-required is still there after the reboot for it";
        let answered = machine_status("answered", Some(reason));
        assert_eq!(ended(Some(RebootOutcome::Done)).status_text(None).as_deref(), Some("done"));
        assert_eq!(
            ended(Some(RebootOutcome::Done)).status_text(Some(&answered)),
            Some(format!("done: {reason}"))
        );
        assert_eq!(
            ended(Some(RebootOutcome::Cancelled)).status_text(Some(&answered)).as_deref(),
            Some("cancelled")
        );
        assert_eq!(ended(None).status_text(Some(&machine_status("locked", None))), None);
        let checking = machine_status("checking", Some("the system state is degraded"));
        assert_eq!(
            ended(None).status_text(Some(&checking)).as_deref(),
            Some("checking: the system state is degraded")
        );
    }

    #[test]
    fn only_an_old_request_shows_the_missing_rebootd_hint() {
        let state = |since| {
            new_tracker().status_text(Some(&MachineRebootStatus {
                since: Some(RecordTime::new(since)),
                ..machine_status("requested", Some("no rebootd"))
            }))
        };
        assert_eq!(state(wall_time()).as_deref(), Some("requested"));
        assert_eq!(state(jiff::Timestamp::UNIX_EPOCH).as_deref(), Some("requested: no rebootd"));
    }
}
