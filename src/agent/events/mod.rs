//! The starts and ends of this machine's units, kept until the store has them.
//!
//! The driver passes every status to `tracker`, and releases the resulting events together with the unit's next state.
//! The state publisher writes and confirms them. One file per unit in the runtime directory lets a restarted agent
//! continue without losing or repeating an event.

mod tracker;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use muster_base::clock::wall_time;
use muster_base::ids::UnitName;
use muster_base::util::atomic_file::{self, DEFAULT_MODE};
use muster_base::util::collect::CollectMap;
use muster_base::util::log_throttle::LogThrottle;
use muster_model::records::unit_event::{UnitEvent, UnitEventKind};
use muster_systemd::UnitStatus;

use tracker::InvocationTracker;

/// Number of events of one unit that can wait for the store. Beyond it, the oldest are dropped.
const MAX_PENDING_EVENTS: usize = 64;

/// Lies among the completed requests, so that a soft-reboot clears it.
const EVENTS_DIR: &str = "acted/events";

/// The driver's relation to a unit at the end of a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReportStage {
    /// The published state is older than the unit's events.
    Outdated,
    Current,
    /// The unit is not installed, but the driver still has its status.
    NotInstalled,
    Forgotten,
}

/// The events that the next write of each unit's state must carry.
pub(super) type ReleasedEvents = BTreeMap<UnitName, Vec<UnitEvent>>;

#[derive(Default, Serialize, Deserialize)]
struct UnitEventQueue {
    tracker: InvocationTracker,
    pending: Vec<UnitEvent>,
    /// Number of pending events that the published state reflects.
    #[serde(skip)]
    released: usize,
    #[serde(skip)]
    observed_at: Option<Timestamp>,
    /// The driver has dropped the unit, so the queue remains only for its pending events.
    #[serde(skip)]
    is_forgotten: bool,
}

impl UnitEventQueue {
    fn push(&mut self, event: UnitEvent) {
        // The event happened after the previous status, even if the clock has been set since.
        let time = self.observed_at.map_or(event.time, |earliest| earliest.max(event.time));
        self.pending.push(UnitEvent { time, ..event });
        if self.pending.len() > MAX_PENDING_EVENTS {
            self.pending.remove(1);
            (self.pending[0].kind, self.pending[0].reason) = (UnitEventKind::Omitted, String::new());
            self.released = self.released.saturating_sub(1);
        }
    }
}

/// The event queues of all units; cheap to clone.
#[derive(Clone)]
pub struct UnitEventLog {
    directory: PathBuf,
    queues: Arc<Mutex<BTreeMap<UnitName, UnitEventQueue>>>,
}

impl UnitEventLog {
    /// Loads the queues that an earlier agent process has left in `run_dir`.
    pub fn open(run_dir: &Path) -> Self {
        let directory = run_dir.join(EVENTS_DIR);
        let read = |entry: std::fs::DirEntry| {
            let unit = entry.file_name().to_str()?.parse().ok()?;
            Some((unit, serde_json::from_slice(&std::fs::read(entry.path()).ok()?).ok()?))
        };
        let queues =
            std::fs::read_dir(&directory).into_iter().flatten().flatten().filter_map(read).collect_map();
        Self { directory, queues: Arc::new(Mutex::new(queues)) }
    }

    fn queues(&self) -> MutexGuard<'_, BTreeMap<UnitName, UnitEventQueue>> {
        self.queues.lock().expect("unit events lock poisoned")
    }

    /// Queues the events that `status` reveals. The past of a unit is not reported if the unit is not installed, or if an
    /// agent without this log has carried out a request for it.
    pub(super) fn observe(&self, status: &UnitStatus, is_installed: bool, has_completed_request: bool) {
        let (mut queues, now) = (self.queues(), wall_time());
        let is_first = !queues.contains_key(&status.name);
        if is_first && has_completed_request && status.invocation.is_none() {
            return;
        }
        let queue = queues.entry(status.name.clone()).or_default();
        let before = queue.tracker.clone();
        let events = queue.tracker.observe(status, now);
        if !is_installed {
            queue.tracker.observe_removal(now);
        } else if !(is_first && has_completed_request) {
            events.into_iter().for_each(|event| queue.push(event));
        }
        queue.observed_at = Some(now);
        queue.is_forgotten = false;
        if is_first || queue.tracker != before {
            self.save(&status.name, queue);
        }
    }

    /// Returns when the unit last ended, in Unix microseconds, or 0.
    pub(super) fn last_end_us(&self, unit: &UnitName) -> u64 {
        self.queues().get(unit).map_or(0, |queue| queue.tracker.ended_us)
    }

    pub(super) fn has_run_without_failure(&self, unit: &UnitName) -> bool {
        self.queues().get(unit).is_some_and(|queue| queue.tracker.has_run_without_failure())
    }

    pub(super) fn was_stopped(&self, unit: &UnitName) -> bool {
        self.queues().get(unit).is_some_and(|queue| queue.tracker.was_stopped)
    }

    /// Records whether the unit's current invocation has been told to stop.
    pub(super) fn set_interrupted(&self, unit: &UnitName, is_interrupted: bool) {
        if let Some(queue) = self.queues().get_mut(unit)
            && queue.tracker.set_interrupted(is_interrupted)
        {
            self.save(unit, queue);
        }
    }

    /// Releases the events of all units whose published state is up to date. Returns whether there are new ones.
    pub(super) fn release(&self, stage_of: impl Fn(&UnitName) -> ReportStage) -> bool {
        let (mut has_new_events, now) = (false, wall_time());
        self.queues().retain(|unit, queue| {
            let stage = stage_of(unit);
            queue.is_forgotten = stage == ReportStage::Forgotten;
            if stage == ReportStage::Outdated {
                return true;
            }
            if stage != ReportStage::Current
                && let Some(stop) = queue.tracker.observe_removal(now)
            {
                queue.push(stop);
                self.save(unit, queue);
            }
            has_new_events |=
                std::mem::replace(&mut queue.released, queue.pending.len()) < queue.pending.len();
            let is_needed = stage != ReportStage::Forgotten || !queue.pending.is_empty();
            if !is_needed {
                log_file_error(unit, std::fs::remove_file(self.directory.join(unit.as_str())));
            }
            is_needed
        });
        has_new_events
    }

    pub(super) fn released(&self) -> ReleasedEvents {
        let queues = self.queues();
        let waiting = queues.iter().filter(|(_, queue)| queue.released > 0);
        waiting.map(|(unit, queue)| (unit.clone(), queue.pending[..queue.released].into())).collect_map()
    }

    /// Forgets `events`, which the store has accepted.
    pub(super) fn confirm(&self, unit: &UnitName, events: &[UnitEvent]) {
        let mut queues = self.queues();
        let Some(queue) = queues.get_mut(unit) else { return };
        let confirmed = queue.pending.extract_if(.., |event| events.contains(event)).count();
        queue.released = queue.released.saturating_sub(confirmed);
        if queue.is_forgotten && queue.pending.is_empty() {
            queues.remove(unit);
            log_file_error(unit, std::fs::remove_file(self.directory.join(unit.as_str())));
        } else {
            self.save(unit, queue);
        }
    }

    fn save(&self, unit: &UnitName, queue: &UnitEventQueue) {
        let write = || {
            std::fs::create_dir_all(&self.directory)?;
            let (path, temporary) = (self.directory.join(unit.as_str()), self.directory.join(".new"));
            atomic_file::replace_with(&path, &temporary, DEFAULT_MODE, |file| {
                io::Write::write_all(file, &serde_json::to_vec(queue)?)
            })
        };
        log_file_error(unit, write());
    }
}

fn log_file_error(unit: &UnitName, result: io::Result<()>) {
    static THROTTLE: LogThrottle = LogThrottle::new();
    if let Err(error) = result
        && THROTTLE.should_log_now()
    {
        tracing::warn!(%unit, %error, "cannot save the unit's events; the timeline may miss some if the agent restarts");
    }
}

#[cfg(test)]
mod tests {
    use muster_systemd::Invocation;

    use super::*;

    fn running(number: u64) -> UnitStatus {
        UnitStatus {
            active: "active".into(),
            sub: "running".into(),
            invocation: Some(Invocation { id: number.to_string(), activated_us: number }),
            ..UnitStatus::not_found("a.service".parse().unwrap())
        }
    }

    #[test]
    fn events_outlast_the_agent_up_to_the_limit() {
        let directory = tempfile::tempdir().unwrap();
        let log = UnitEventLog::open(directory.path());
        log.observe(&running(1), true, true);
        assert!(!log.release(|_| ReportStage::Current), "an earlier release has started the unit");
        (2..100).for_each(|number| log.observe(&running(number), true, true));
        let log = UnitEventLog::open(directory.path());
        assert!(!log.release(|_| ReportStage::Outdated) && log.release(|_| ReportStage::Current));
        let (unit, events) = log.released().pop_first().unwrap();
        assert_eq!((events.len(), events[0].kind), (MAX_PENDING_EVENTS, UnitEventKind::Omitted));
        log.confirm(&unit, &events);
        let log = UnitEventLog::open(directory.path());
        log.observe(&running(99), true, true);
        assert!(!log.release(|_| ReportStage::Current));
    }
}
