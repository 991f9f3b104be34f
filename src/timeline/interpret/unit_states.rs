//! Events of the unit states that machines report.
//!
//! Starts and ends come from the events that the agent sends with a state. The state itself yields only statements such
//! as "still runs", because agents write it again after every outage.

use std::collections::{BTreeMap, BTreeSet};

use jiff::{SignedDuration, Timestamp};
use serde::Deserialize;
use serde_json::Value;

use muster_model::records::unit_event::{UnitEvent, UnitEventBatch, UnitEventKind};

use super::change::{RecordChange, str_or_empty};
use super::compared_states::{failure_reason, infer_event, systemd_state};
use crate::event::{EventKind, MAX_EVENTS, State, TimelineEvent};

/// Age from which an event is marked as reported late.
const MIN_LATE_SECONDS: i64 = 3;

/// A slow write makes its events appear later by up to this time.
const MAX_WRITE_DELAY: SignedDuration = SignedDuration::from_secs(10);

/// The timeline's knowledge of one unit on one machine.
#[derive(Debug, Default)]
struct KnownCopy {
    /// State of the last event, apart from the loss of the machine.
    state: Option<State>,
    /// Whether the report has vanished with the machine's registration.
    is_lost: bool,
    /// Whether the scheduler has taken the unit from this machine.
    is_replaced: bool,
    /// A machine that has run the unit since this copy was lost and replaced, and the time of its first report.
    successor: Option<(String, Timestamp)>,
}

#[derive(Debug, Default)]
pub(super) struct UnitStateInterpreter {
    /// Copies by unit and machine.
    copies: BTreeMap<String, BTreeMap<String, KnownCopy>>,
    scheduled_jobs: BTreeSet<String>,
    /// Time, kind and key of the newest events. An agent sends an event again if the store's reply was lost.
    seen: BTreeSet<(Timestamp, UnitEventKind, String)>,
}

/// One change of a unit's state on one machine.
struct StateChange<'a> {
    record: &'a RecordChange<'a>,
    unit: &'a str,
    machine: &'a str,
    old: &'a Value,
    new: &'a Value,
}

impl UnitStateInterpreter {
    fn copy(&mut self, unit: &str, machine: &str) -> &mut KnownCopy {
        self.copies.entry(unit.into()).or_default().entry(machine.into()).or_default()
    }

    /// Takes note of the events of other records that concern a copy.
    pub(crate) fn note_event(&mut self, event: &TimelineEvent) {
        let Some(unit) = &event.unit else { return };
        if let Some(from) = &event.from_machine {
            self.copy(unit, from).is_replaced = true;
        }
        match (event.kind, &event.machine) {
            (EventKind::UnitLost, Some(machine)) => self.copy(unit, machine).is_lost = true,
            (EventKind::UnitPlaced | EventKind::UnitMoved, Some(machine)) => {
                self.copy(unit, machine).is_replaced = false
            }
            (EventKind::JobTriggered, _) => drop(self.scheduled_jobs.insert(unit.clone())),
            (EventKind::UnitRemoved, _) => drop(self.scheduled_jobs.remove(unit)),
            _ => {}
        }
    }

    /// Returns the scheduler's record of a oneshot service's success if no event has shown the run.
    pub(crate) fn unseen_success(&mut self, placement: &RecordChange, unit: &str) -> Option<TimelineEvent> {
        let machine = placement.new["machine"].as_str()?;
        let is_finished = placement.is_field_changed("finished") && !placement.new["finished"].is_null();
        (is_finished && self.copy(unit, machine).state.is_none()).then(|| {
            let text = format!("{unit} counts as finished on {}", placement.hostname(machine));
            placement
                .event(EventKind::UnitReported, text)
                .with_unit(unit)
                .with_machine(machine)
                .with_state(State::Finished)
        })
    }

    pub(crate) fn events_of(
        &mut self,
        record: &RecordChange,
        machine: &str,
        unit: &str,
    ) -> Vec<TimelineEvent> {
        // The report of an adopted unit nests the unit state in the field `state`.
        let [old, new] = [&record.old, &record.new].map(|report| report.get("state").unwrap_or(report));
        let change = StateChange { record, unit, machine, old, new };
        let mut events = self.transitions(&change);
        let duplicate = self.copies.get(unit).and_then(|copies| change.duplicate(copies, &events));
        let is_job = self.scheduled_jobs.contains(unit);
        let copy = self.copy(unit, machine);
        events.extend(change.start_error_event(copy.is_lost));
        if events.is_empty() {
            events.extend(if record.is_new() {
                change.first_report(copy)
            } else {
                change.unseen_end(copy, is_job)
            });
        }
        copy.state = events.iter().rev().find_map(|event| event.state).or(copy.state);
        events.extend(duplicate.into_iter().chain(change.health_events()));
        (copy.is_lost, copy.successor) = (false, None);
        let copies = self.copies.entry(unit.into()).or_default();
        if record.raw.is_removal() {
            copies.remove(machine);
        } else if !new["main_pid"].is_null() {
            for other in copies.values_mut().filter(|other| other.is_lost && other.is_replaced) {
                other.successor.get_or_insert_with(|| (machine.into(), record.blank.time));
            }
        }
        if copies.is_empty() {
            self.copies.remove(unit);
        }
        events
    }

    /// Returns the starts and ends that no earlier write has carried.
    fn transitions(&mut self, change: &StateChange) -> Vec<TimelineEvent> {
        let [earlier, batch] = [change.old, change.new].map(|state| UnitEventBatch::deserialize(state).ok());
        let batch = match batch {
            Some(batch) => batch,
            None if change.record.raw.is_removal() && (earlier.is_some() || change.is_adopted()) => {
                return Vec::new();
            }
            None => {
                let event = infer_event(change.old, change.new, change.record.blank.time);
                UnitEventBatch { events: Vec::from_iter(event), sent: None }
            }
        };
        while self.seen.len() > MAX_EVENTS {
            self.seen.pop_first();
        }
        let earlier = earlier.unwrap_or_default().events;
        let is_new = |event: &&UnitEvent| {
            self.seen.insert((event.time, event.kind, change.record.raw.key.clone()))
                && !earlier.contains(event)
        };
        batch.events.iter().filter(is_new).filter_map(|event| change.transition(event, batch.sent)).collect()
    }
}

impl StateChange<'_> {
    fn is_adopted(&self) -> bool {
        self.record.raw.key.contains("/adopted/")
    }

    fn event(&self, kind: EventKind, verb: &str) -> TimelineEvent {
        let text = format!("{} {verb} on {}", self.unit, self.record.hostname(self.machine));
        self.record.event(kind, text).with_unit(self.unit).with_machine(self.machine)
    }

    fn statement(&self, verb: &str, state: State) -> TimelineEvent {
        self.event(EventKind::UnitReported, verb).with_state(state)
    }

    fn transition(&self, reported: &UnitEvent, sent: Option<Timestamp>) -> Option<TimelineEvent> {
        let event = match reported.kind {
            UnitEventKind::Starting => {
                self.event(EventKind::UnitStarting, "began to start").with_state(State::Starting)
            }
            UnitEventKind::Started => {
                self.event(EventKind::UnitStarted, "started").with_state(State::Running)
            }
            UnitEventKind::Restarted => {
                self.event(EventKind::UnitStarted, "restarted").with_state(State::Running)
            }
            UnitEventKind::Stopped => {
                self.event(EventKind::UnitStopped, "stopped").with_state(State::Stopped)
            }
            UnitEventKind::Finished => {
                self.event(EventKind::UnitFinished, "finished").with_state(State::Finished)
            }
            UnitEventKind::Failed => {
                self.event(EventKind::UnitFailed, "failed").with_state(State::Failed).into_error()
            }
            UnitEventKind::Omitted => self
                .event(EventKind::Gap, "had more starts and ends than the agent could keep")
                .into_warning(),
            UnitEventKind::Unknown => return None,
        };
        let mut event = event.with_reason(&reported.reason);
        let age = sent.map(|sent| sent.duration_since(reported.time));
        if let Some(age) = age.filter(|age| age.as_secs() >= MIN_LATE_SECONDS) {
            event.occurred = event.time.checked_sub(age).ok();
            event.text += &format!(" ({:#} earlier)", SignedDuration::from_secs(age.as_secs()));
        }
        Some(event)
    }

    /// Returns the event for an error that keeps the agent from starting the unit.
    fn start_error_event(&self, was_lost: bool) -> Option<TimelineEvent> {
        let problem = str_or_empty(&self.new["problem"]);
        let is_changed = |field: &str| self.old[field] != self.new[field];
        let event = if self.new["refused"] == true {
            let event = match was_lost {
                true => self.event(EventKind::UnitBlocked, "is refused"),
                false => self.event(EventKind::UnitFailed, "was refused"),
            };
            (is_changed("refused") || is_changed("problem")).then(|| event.into_error())?
        } else {
            let is_blocked = !problem.is_empty() && systemd_state(self.new) == Some(State::Stopped);
            (is_blocked && (is_changed("problem") || is_changed("active")))
                .then(|| self.event(EventKind::UnitBlocked, "does not run").into_warning())?
        };
        Some(event.with_reason(problem).with_state(State::Failed))
    }

    /// Describes a state that appears without a start or end, as it does when a machine registers again.
    fn first_report(&self, copy: &KnownCopy) -> Option<TimelineEvent> {
        let has_process = !self.new["main_pid"].is_null();
        let statement = match systemd_state(self.new) {
            Some(state @ (State::Running | State::Starting)) if has_process || state == State::Running => {
                self.statement(if copy.is_lost && !self.is_adopted() { "still runs" } else { "runs" }, state)
            }
            Some(State::Failed) => self
                .statement("is failed", State::Failed)
                .with_reason(&failure_reason(self.new))
                .into_warning(),
            Some(State::Stopped) if copy.is_lost => {
                let finished = copy.state.filter(|state| *state == State::Finished);
                self.statement("does not run", finished.unwrap_or(State::Stopped))
            }
            _ => return None,
        };
        Some(statement)
    }

    /// Returns the event for a returning copy that has run beside its successor. `transitions` are the starts and ends
    /// that it brings, and `copies` are all copies of the unit.
    fn duplicate(
        &self,
        copies: &BTreeMap<String, KnownCopy>,
        transitions: &[TimelineEvent],
    ) -> Option<TimelineEvent> {
        let (other, seen_at) = copies.get(self.machine)?.successor.as_ref()?;
        let is_other_running =
            copies.get(other).is_some_and(|it| !it.is_lost && it.state == Some(State::Running));
        let still_runs = !self.new["main_pid"].is_null() && (transitions.is_empty() || is_other_running);
        // The time of a mere stop is unreliable, because systemd may have unloaded the unit.
        let has_ended_later = transitions.iter().find(|it| it.true_time() > *seen_at).is_some_and(|next| {
            matches!(next.kind, EventKind::UnitFinished | EventKind::UnitFailed)
                && next.true_time().duration_since(*seen_at) > MAX_WRITE_DELAY
        });
        let [host, other] = [self.machine, other.as_str()].map(|id| self.record.hostname(id));
        let text = format!(
            "two copies of {} ran at once: on {other}, and on {host} while it was unreachable",
            self.unit
        );
        let event = TimelineEvent { text, ..self.event(EventKind::UnitDuplicated, "").into_warning() };
        (still_runs || has_ended_later).then_some(event)
    }

    /// Describes a state that contradicts the last event, as it does after a quick reboot or `systemctl reset-failed`.
    fn unseen_end(&self, copy: &KnownCopy, is_job: bool) -> Option<TimelineEvent> {
        let is_removed = self.record.raw.is_removal();
        let is_idle = self.new["active"] == "inactive" && self.new["problem"].is_null();
        // A queued start job also counts as starting, so only an event proves that a start has begun.
        let verb = match copy.state.or(systemd_state(self.old).filter(|state| *state != State::Starting)) {
            _ if is_removed && self.is_adopted() => {
                return Some(self.statement("is no longer observed", State::Unknown));
            }
            Some(State::Running | State::Starting) if is_removed || is_idle => "no longer runs",
            Some(State::Failed) if is_removed => "is no longer reported",
            // The agent resets a failed job before each run.
            Some(State::Failed) if is_idle && !is_job => "is inactive",
            _ => return None,
        };
        Some(self.statement(verb, State::Stopped))
    }

    fn health_events(&self) -> Vec<TimelineEvent> {
        let Self { old, new, .. } = *self;
        let is_unhealthy =
            |state: &Value| state["failing_check"].is_object() && state["failing_check"]["starting"] != true;
        let is_same_run = systemd_state(new) == Some(State::Running) && old["main_pid"] == new["main_pid"];
        let mut events = Vec::new();
        if is_unhealthy(new) && !is_unhealthy(old) {
            let event = self.event(EventKind::UnitUnhealthy, "is unhealthy").into_error();
            events.push(event.with_reason(str_or_empty(&new["failing_check"]["error"])));
        } else if is_unhealthy(old) && new["failing_check"].is_null() && is_same_run {
            events.push(self.event(EventKind::UnitHealthy, "is healthy again"));
        }
        // A service on which systemd has given up keeps its crash loop in the record.
        let is_looping = |state: &Value| state["crash_loop"].is_object() && state["active"] != "failed";
        if is_looping(new) && !is_looping(old) {
            let event = self.event(EventKind::UnitRestarting, "keeps restarting").into_error();
            events.push(event.with_reason(str_or_empty(&new["crash_loop"]["last_exit"])));
        } else if is_looping(old) && new["active"] == "failed" {
            let event = self.event(EventKind::CrashLoopEnded, "stays failed").into_error();
            events.push(event.with_reason("systemd has given up restarting it"));
        } else if is_looping(old) && !is_looping(new) {
            events.push(self.event(EventKind::CrashLoopEnded, "no longer counts as restarting"));
        }
        if !new["lost"].is_null() && new["lost"] != old["lost"] {
            let verb = if old["lost"].is_null() && !self.record.is_new() {
                "lost its heartbeat"
            } else {
                "has no heartbeat"
            };
            events.push(self.event(EventKind::HeartbeatLost, verb).into_error());
        }
        events
    }
}
