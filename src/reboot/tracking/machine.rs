//! Derives the outcome of one machine's reboot from the changes to its records.

use muster_base::clock::wall_time;
use muster_model::records::reboot::{PatchStep, RebootRecord};

use crate::overview::MachineRebootStatus;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RebootOutcome {
    /// The machine has rebooted and is healthy.
    Done,
    /// The request was withdrawn before the machine rebooted.
    Cancelled,
    /// The reboot has either completed or been cancelled. The watch missed the store events that would show which.
    Unknown,
}

/// Tracks one machine's reboot from changes to its request and its reboot record.
#[derive(Clone, Debug, Default)]
pub struct MachineRebootTracker {
    /// Store index of the reboot request that is being tracked. It is 0 if the request is already gone, or if the
    /// machine started the reboot itself, for example because of `/run/reboot-required`.
    pub(super) request_index: u64,
    pub(super) requested: bool,
    /// Whether the store has a record of a reboot in progress for the machine.
    pub(super) in_progress: bool,
    /// Whether the machine has rebooted since the tracked reboot request was made.
    pub(super) rebooted: bool,
    pub(super) missed_events: bool,
    pub outcome: Option<RebootOutcome>,
}

impl MachineRebootTracker {
    /// Tracks a pending reboot, which has a request at `request_index`, a record or both.
    pub fn for_pending_reboot(request_index: Option<u64>, record: Option<&RebootRecord>) -> Self {
        let mut tracker = Self {
            request_index: request_index.unwrap_or_default(),
            requested: request_index.is_some(),
            ..Self::default()
        };
        tracker.apply_record(record);
        tracker
    }

    pub fn apply_request(&mut self, index: u64, exists: bool) {
        // Ignore older events, which belong to an earlier reboot request.
        if index >= self.request_index {
            self.requested = exists;
            self.update_outcome();
        }
    }

    /// Applies a change of the reboot record; `None` means that it was deleted.
    pub fn apply_record(&mut self, record: Option<&RebootRecord>) {
        self.in_progress = record.is_some();
        self.rebooted |= record.is_some_and(|record| {
            let matches_request = self.request_index == 0 || record.request_index >= Some(self.request_index);
            (record.has_rebooted() || record.patch == Some(PatchStep::RebootSkipped)) && matches_request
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
    pub fn status_text(&self, status: Option<&MachineRebootStatus>) -> Option<String> {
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

#[cfg(test)]
mod tests {
    use muster_model::RecordTime;

    use super::*;

    fn machine_status(phase: &str, waits_for: Option<&str>) -> MachineRebootStatus {
        MachineRebootStatus {
            stored_phase: Default::default(),
            is_obstructed: false,
            is_cancellable: false,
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
