//! Follows requested reboots until each has completed or been cancelled.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::forecast::RebootForecast;
use super::progress::{FORECAST_INTERVAL, ProgressReporter};
use crate::cli::terminal::machines::MachineLookup;
use crate::cli::{Failure, Format};
use crate::client::{Client, ClientError, GetOptions, KeyWatch, WatchEvent};
use crate::clock::wall_time;
use crate::ids::MachineId;
use crate::model::REBOOT;
use crate::model::reboot::{RebootGroup, RebootPhase, RebootRecord};
use crate::reboot::RebootError;
use crate::reboot::overview::{MachineRebootStatus, RebootGroupStatus};
use crate::reboot::records::RebootRecords;

/// Exit status if a machine stays unhealthy after its reboot.
const ROLLOUT_STOPPED_STATUS: u8 = 2;
/// How far ahead to forecast the end of a roll-out.
const FORECAST_HORIZON: Duration = Duration::from_secs(31 * 86_400);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Number of access-denied errors after which waiting ends. Unlike an outage, they do not resolve on their own.
pub(super) const MAX_REFUSALS: usize = 5;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RebootOutcome {
    /// The machine has rebooted and is healthy.
    Done,
    /// The request was withdrawn before the machine rebooted.
    Cancelled,
    /// The reboot is no longer pending, but its outcome was in events that the watch missed.
    Unknown,
}

/// Tracks one machine's reboot from changes to its request and its reboot record.
#[derive(Clone, Debug, Default)]
struct RebootTracker {
    /// Store index of the followed request; 0 if a local trigger started the reboot.
    request_index: u64,
    requested: bool,
    /// The machine has a reboot record.
    in_progress: bool,
    /// The machine has rebooted for this request or a later one.
    rebooted: bool,
    missed_events: bool,
    outcome: Option<RebootOutcome>,
    last_printed: String,
}

impl RebootTracker {
    fn apply_request(&mut self, index: u64, is_there: bool) {
        // Older events concern an earlier request.
        if index >= self.request_index {
            self.requested = is_there;
            self.update_outcome();
        }
    }

    /// Applies a change of the reboot record; `None` means that it was deleted.
    fn apply_record(&mut self, holder: Option<&RebootRecord>) {
        self.in_progress = holder.is_some();
        self.rebooted |= holder.is_some_and(|holder| {
            let is_for_this = self.request_index == 0 || holder.request_index >= Some(self.request_index);
            // A cancelled reboot also passes through `Releasing`, but without `left`.
            let is_back = matches!(holder.phase, RebootPhase::Back | RebootPhase::Checking)
                || holder.phase == RebootPhase::Releasing && holder.left.is_some();
            is_back && is_for_this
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

    /// Returns the status text, or `None` in a transient state.
    fn state(&self, line: Option<&MachineRebootStatus>) -> Option<String> {
        let under_way = line.filter(|line| line.is_pending());
        let (word, line) = match self.outcome {
            Some(RebootOutcome::Done) => ("done", line.filter(|line| !line.is_pending())),
            Some(RebootOutcome::Cancelled) => ("cancelled", None),
            Some(RebootOutcome::Unknown) => ("not on its way any longer", None),
            None => (under_way?.phase.as_str(), under_way),
        };
        let line = line.filter(|line| !line.is_newly_requested(wall_time()));
        Some(match line.and_then(|line| line.waits_for.as_deref()) {
            Some(why) => format!("{word}: {why}"),
            None => word.into(),
        })
    }
}

/// Watches the reboots of a group and prints their progress.
pub(super) struct RebootWatch {
    client: Client,
    group: RebootGroup,
    records: RebootRecords,
    trackers: BTreeMap<MachineId, RebootTracker>,
    watch: KeyWatch,
    output: Format,
    /// Stop waiting as soon as a machine stays unhealthy after its reboot.
    stop_on_failure: bool,
}

impl RebootWatch {
    /// Starts the watch. Call this before writing the requests, so that no event is missed.
    pub(super) async fn start(
        client: &Client,
        group: &RebootGroup,
        output: Format,
    ) -> Result<Self, RebootError> {
        let records = RebootRecords::new(client.clone(), group.clone());
        let index = store_index(client).await?;
        let holders = records.reboots().await?;
        let trail = |id: MachineId| (id, RebootTracker { in_progress: true, ..RebootTracker::default() });
        Ok(Self {
            client: client.clone(),
            group: group.clone(),
            records,
            trackers: holders.into_keys().map(trail).collect(),
            watch: client.watch(REBOOT, true, Some(index)),
            output,
            stop_on_failure: false,
        })
    }

    /// Like [`RebootWatch::wait_for`] for all pending reboots, but fails as soon as the roll-out stops.
    pub(super) async fn wait_for_all(mut self, known: &MachineLookup) -> Result<(), Failure> {
        // Records first: rebootd removes them last, so a reboot that ends in between is not taken for a cancelled one.
        let holders = with_retries(async || self.records.reboots().await).await?;
        let requests = with_retries(async || self.records.requests().await).await?;
        let mut asked: BTreeMap<MachineId, u64> =
            requests.into_iter().map(|(id, (_, index))| (id, index)).collect();
        for (id, (holder, _)) in &holders {
            // A reboot started by a local trigger has no request.
            asked.entry(id.clone()).or_insert(holder.request_index.unwrap_or_default());
        }
        for (id, trail) in &mut self.trackers {
            trail.apply_record(holders.get(id).map(|(holder, _)| holder));
        }
        self.stop_on_failure = true;
        self.wait_for(&asked, known).await
    }

    /// Prints progress until the requested reboots have ended. `asked` maps each machine to the index of its request.
    pub(super) async fn wait_for(
        mut self,
        asked: &BTreeMap<MachineId, u64>,
        known: &MachineLookup,
    ) -> Result<(), Failure> {
        self.trackers.retain(|id, _| asked.contains_key(id));
        for (id, index) in asked {
            let trail = self.trackers.entry(id.clone()).or_default();
            // Index 0 means a local trigger instead of a request.
            (trail.request_index, trail.requested) = (*index, *index > 0);
        }
        let mut progress = ProgressReporter::default();
        loop {
            let overview =
                with_retries(async || RebootGroupStatus::read(&self.client, &self.group).await).await?;
            for (id, trail) in &mut self.trackers {
                let line = overview.machines.iter().find(|line| line.machine == *id);
                let Some(state) = trail.state(line) else { continue };
                let state = known.with_host_names(&state);
                if trail.last_printed != state {
                    match self.output {
                        Format::Json => jsonln!(serde_json::json!({"machine": id, "state": state})),
                        Format::Simple | Format::Extended => outln!("{} {state}", known.name(id)),
                    }
                    trail.last_printed = state;
                }
            }
            // Any stuck machine ends the wait, even one that is not followed.
            if let Some(line) = overview.machines.iter().find(|line| line.stuck && self.stop_on_failure) {
                let why = line.waits_for.as_deref().map(|why| known.with_host_names(why)).unwrap_or_default();
                let why = format!("the roll-out has stopped at {}: {why}", known.name(&line.machine));
                return Err(Failure::with_code(ROLLOUT_STOPPED_STATUS, why));
            }
            if self.trackers.values().all(|trail| trail.outcome.is_some()) {
                return final_result(&self.trackers, known);
            }
            self.report_progress(&mut progress, &overview, known).await?;
            let Ok(change) = tokio::time::timeout(FORECAST_INTERVAL, self.watch.next()).await else {
                continue;
            };
            match change {
                // A directory event does not list the affected keys.
                Ok(event) if event.node.dir => self.resync().await?,
                Ok(event) => self.apply_event(&event),
                // The delay avoids a busy loop if the history is too short for any watch.
                Err(ClientError::HistoryCleared { .. }) => {
                    tokio::time::sleep(RETRY_DELAY).await;
                    self.resync().await?;
                }
                // The watch keeps its index. Missing rights end the wait at the next read.
                Err(error) => {
                    errln!("muster: cannot watch the reboots: {error}; still waiting");
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }
        }
    }

    async fn report_progress(
        &self,
        progress: &mut ProgressReporter,
        overview: &RebootGroupStatus,
        known: &MachineLookup,
    ) -> Result<(), Failure> {
        let now = wall_time();
        let remaining: BTreeSet<MachineId> = self
            .trackers
            .iter()
            .filter(|(_, trail)| trail.outcome.is_none())
            .map(|(id, _)| id.clone())
            .collect();
        // An estimate is premature until each rebootd has checked what blocks it.
        let waiting =
            [RebootPhase::WaitingForWindow, RebootPhase::WaitingForLock].map(|phase| phase.to_string());
        let is_unchecked = |line: &MachineRebootStatus| {
            line.is_newly_requested(now) || waiting.contains(&line.phase) && line.waits_for.is_none()
        };
        let mut lines = overview.machines.iter().filter(|line| remaining.contains(&line.machine));
        if progress.is_due(remaining.len()) && !lines.any(is_unchecked) {
            let horizon = now.checked_add(FORECAST_HORIZON).map_err(Failure::new)?;
            let outlook =
                with_retries(async || RebootForecast::read(&self.client, &self.group, false, horizon).await)
                    .await?;
            progress.report(&outlook, &remaining, self.trackers.len(), known, self.output)?;
        }
        Ok(())
    }

    fn apply_event(&mut self, event: &WatchEvent) {
        let Self { group, trackers: trails, .. } = self;
        let is_there = !matches!(event.action.as_str(), "delete" | "compareAndDelete" | "expire");
        for (id, trail) in trails {
            if event.node.key == group.request_key(id) {
                trail.apply_request(event.node.modified_index, is_there);
            } else if event.node.key == group.record_key(id) {
                let value = event.node.value.as_deref().filter(|_| is_there);
                let holder: Option<RebootRecord> = value.and_then(|text| serde_json::from_str(text).ok());
                trail.apply_record(holder.as_ref());
            }
        }
    }

    /// Rereads the state and restarts the watch after missed events.
    async fn resync(&mut self) -> Result<(), Failure> {
        let (client, records) = (&self.client, &self.records);
        let look = async || {
            let index = store_index(client).await?;
            let (holders, requests) = tokio::try_join!(records.reboots(), records.requests())?;
            Ok((index, holders, requests))
        };
        let (index, holders, requests) = with_retries(look).await?;
        for (id, trail) in &mut self.trackers {
            trail.missed_events = true;
            trail.requested = requests.contains_key(id);
            trail.apply_record(holders.get(id).map(|(holder, _)| holder));
        }
        self.watch = self.client.watch(REBOOT, true, Some(index));
        Ok(())
    }
}

/// Retries `ask` without a time limit, because the store's leader may be rebooting. Fails for an unknown group or after
/// repeated access-denied errors.
pub(super) async fn with_retries<T>(ask: impl AsyncFn() -> Result<T, RebootError>) -> Result<T, Failure> {
    let (mut refusals, mut reported) = (0, String::new());
    loop {
        match ask().await {
            Ok(answer) => return Ok(answer),
            Err(error @ RebootError::NoGroup(_)) => return Err(Failure::new(error)),
            Err(error) => {
                refusals +=
                    usize::from(matches!(&error, RebootError::Store { cause, .. } if cause.is_denied()));
                if refusals == MAX_REFUSALS {
                    return Err(Failure::new(error));
                }
                let message = error.to_string();
                if message != reported {
                    errln!("muster: {message}; still waiting");
                    reported = message;
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}

/// Succeeds only if all machines have rebooted.
fn final_result(trails: &BTreeMap<MachineId, RebootTracker>, known: &MachineLookup) -> Result<(), Failure> {
    let named = |end: RebootOutcome| {
        let names =
            trails.iter().filter(|(_, trail)| trail.outcome == Some(end)).map(|(id, _)| known.name(id));
        names.collect::<Vec<_>>().join(", ")
    };
    let (cancelled, unknown) = (named(RebootOutcome::Cancelled), named(RebootOutcome::Unknown));
    let mut problems = Vec::new();
    if !cancelled.is_empty() {
        problems.push(format!("not rebooted, for the request was taken back: {cancelled}"));
    }
    if !unknown.is_empty() {
        problems.push(format!("the store does not remember whether it has rebooted: {unknown}"));
    }
    if problems.is_empty() { Ok(()) } else { Err(Failure::new(problems.join("; "))) }
}

async fn store_index(client: &Client) -> Result<u64, RebootError> {
    match client.get(REBOOT, &GetOptions::linearizable()).await {
        Ok(answer) => Ok(answer.index),
        Err(error) if error.is_not_found() => Ok(error.api().map_or(0, |api| api.index)),
        Err(cause) => Err(RebootError::store("read the records of reboots")(cause)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::RecordTime;

    fn line(phase: &str, waits_for: Option<&str>) -> MachineRebootStatus {
        MachineRebootStatus {
            machine: "m1".parse().unwrap(),
            hostname: None,
            holds: false,
            phase: phase.into(),
            since: None,
            reason: None,
            waits_for: waits_for.map(Into::into),
            present: true,
            stuck: false,
        }
    }

    fn holder(phase: &str, request_index: u64) -> RebootRecord {
        let text = format!(
            r#"{{"since":"2026-01-31T12:00:00Z","boot_id":"b","reason":"r","phase":"{phase}","request_index":{request_index}}}"#
        );
        serde_json::from_str(&text).unwrap()
    }

    /// Returns a tracker for a request at index 7.
    fn trail() -> RebootTracker {
        RebootTracker { request_index: 7, requested: true, ..RebootTracker::default() }
    }

    #[test]
    fn a_reboot_is_done_when_the_machine_was_back_for_this_request() {
        let mut trail = trail();
        for phase in ["waiting-for-lock", "draining", "leaving", "back", "checking", "releasing"] {
            trail.apply_record(Some(&holder(phase, 7)));
            assert_eq!(trail.outcome, None, "{phase}");
        }
        trail.apply_request(20, false);
        assert_eq!(trail.outcome, None, "the lock goes back first");
        trail.apply_record(None);
        assert_eq!(trail.outcome, Some(RebootOutcome::Done));
    }

    #[test]
    fn a_request_that_is_taken_back_is_cancelled_unless_the_machine_was_on_its_way_down() {
        let mut waits = trail();
        waits.apply_record(Some(&holder("waiting-for-lock", 7)));
        let mut leaves = waits.clone();
        waits.apply_request(8, false);
        waits.apply_record(Some(&holder("releasing", 7)));
        waits.apply_record(None);
        assert_eq!(waits.outcome, Some(RebootOutcome::Cancelled));

        leaves.apply_record(Some(&holder("leaving", 7)));
        leaves.apply_request(8, false);
        assert_eq!(leaves.outcome, None);
        leaves.apply_record(Some(&holder("back", 7)));
        leaves.apply_record(None);
        assert_eq!(leaves.outcome, Some(RebootOutcome::Done));

        // A watcher that starts late sees only the last phase.
        let mut late = RebootTracker { request_index: 7, ..RebootTracker::default() };
        late.apply_record(Some(&RebootRecord {
            left: Some(RecordTime::new(wall_time())),
            ..holder("releasing", 7)
        }));
        late.apply_record(None);
        assert_eq!(late.outcome, Some(RebootOutcome::Done));

        let mut untouched = trail();
        untouched.apply_request(6, false);
        assert_eq!(untouched.outcome, None, "that was an earlier request");
        untouched.apply_request(8, false);
        assert_eq!(untouched.outcome, Some(RebootOutcome::Cancelled));
    }

    #[test]
    fn the_end_of_an_earlier_reboot_is_not_the_end_of_this_one() {
        let mut trail = RebootTracker { in_progress: true, ..trail() };
        trail.apply_record(Some(&holder("checking", 3)));
        trail.apply_record(None);
        assert_eq!(trail.outcome, None);
    }

    #[test]
    fn what_was_missed_is_not_guessed() {
        let mut trail = RebootTracker { missed_events: true, ..trail() };
        trail.apply_request(9, false);
        assert_eq!(trail.outcome, Some(RebootOutcome::Unknown));
        let trails = BTreeMap::from([("m1".parse().unwrap(), trail)]);
        let failure = final_result(&trails, &MachineLookup::default()).unwrap_err();
        assert!(failure.message.contains("does not remember"), "{}", failure.message);
    }

    #[test]
    fn people_are_told_how_it_ended() {
        let ended = |end| RebootTracker { outcome: end, ..trail() };
        let why = "/run/reboot-required is still there after the reboot for it";
        let answered = line("answered", Some(why));
        assert_eq!(ended(Some(RebootOutcome::Done)).state(None).as_deref(), Some("done"));
        assert_eq!(ended(Some(RebootOutcome::Done)).state(Some(&answered)), Some(format!("done: {why}")));
        assert_eq!(
            ended(Some(RebootOutcome::Cancelled)).state(Some(&answered)).as_deref(),
            Some("cancelled")
        );
        assert_eq!(ended(None).state(Some(&line("locked", None))), None);
        let checking = line("checking", Some("systemd says degraded"));
        assert_eq!(ended(None).state(Some(&checking)).as_deref(), Some("checking: systemd says degraded"));
    }

    #[test]
    fn a_new_request_raises_no_alarm() {
        let state = |since| {
            trail().state(Some(&MachineRebootStatus {
                since: Some(RecordTime::new(since)),
                ..line("requested", Some("no rebootd"))
            }))
        };
        assert_eq!(state(wall_time()).as_deref(), Some("requested"));
        assert_eq!(state(jiff::Timestamp::UNIX_EPOCH).as_deref(), Some("requested: no rebootd"));
    }
}
