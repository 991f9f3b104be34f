//! Finds the present state of a unit or machine in its events, and follows that state back to its causes.

mod causes;
mod notes;

use std::collections::BTreeMap;

use muster_base::util::collect::CollectMap;
use muster_model::journal::split_instance_name;

use super::event::EventKind::{self, *};
use super::event::{Cause, Explanation, ExplanationSubject, State, TimelineEvent};

/// Maximum length of a chain of causes. The chain of a unit in a restart loop would otherwise be endless.
const MAX_CAUSES: usize = 8;

const PLACEMENT_EVENTS: [EventKind; 4] = [UnitPlaced, UnitMoved, UnitPending, UnitPreempted];

const UNIT_STATE_EVENTS: [EventKind; 8] =
    [UnitReported, UnitBlocked, UnitStarting, UnitStarted, UnitStopped, UnitFinished, UnitFailed, UnitLost];

const REBOOT_EVENTS: [EventKind; 6] =
    [RebootRequested, RebootProgress, RebootStarted, RebootStuck, RebootDone, RebootCancelled];

const CORDON_AND_DRAIN_EVENTS: [EventKind; 3] = [MachineCordoned, MachineDrained, MachineUncordoned];

/// The current state of a unit or machine, with the position of the event that led to that state.
struct ExplainedState {
    at: usize,
    state: State,
    summary: String,
    /// Indexes of the events that directly caused the state. The search for earlier causes continues from the last
    /// element.
    causes: Vec<usize>,
}

/// Explains the current state of a unit or machine, whose display name is `name`. `events` holds the events of
/// `subject` and of the machines related to it, oldest first.
pub(super) fn explain(subject: &ExplanationSubject, name: &str, events: &[TimelineEvent]) -> Explanation {
    let mut history = EventHistory { events, unit: "" };
    let present = match subject {
        ExplanationSubject::Unit(unit) => {
            let instances = history.instance_states(unit);
            let worst =
                instances.iter().max_by_key(|(_, present)| (attention_rank(present.state), present.at));
            history.unit = worst.map_or(unit, |(instance, _)| instance);
            let present = history.state_without_replicas().or_else(|| history.unit_state());
            present.map(|present| with_instance_counts(present, &instances))
        }
        ExplanationSubject::Machine(id) => history.machine_state(id, name),
        ExplanationSubject::Heartbeat(_) => None,
    };
    let mut explanation = Explanation {
        subject: subject.clone(),
        state: None,
        since: None,
        summary: format!("the journal holds nothing about {name}"),
        causes: Vec::new(),
        notes: Vec::new(),
    };
    let mut oldest = 0;
    if let Some(ExplainedState { at, state, summary, mut causes }) = present {
        while let Some(more) = causes.last().map(|last| history.causes_of(*last))
            && !more.is_empty()
            && causes.len() < MAX_CAUSES
        {
            causes.extend(more);
        }
        oldest = causes.iter().copied().min().unwrap_or(0);
        (explanation.state, explanation.since, explanation.summary) =
            (Some(state), Some(events[at].true_time()), summary);
        explanation.causes = causes.iter().map(|at| event_to_cause(&events[*at])).collect();
        explanation.notes = history.unit_notes(at);
        if let ExplanationSubject::Machine(id) = subject {
            explanation.notes.extend(history.member_note(id, name));
        }
        if events[at].kind == MachineLost {
            EventHistory::explain_machine_loss(name, &mut explanation);
        }
        // Mention the last change of a failed unit's file. Repeated failures and moves can hide it from the causes.
        if state == State::Failed
            && let Some(change) = history.last_file_change(at)
            && !causes.contains(&change)
        {
            explanation.notes.push(format!("earlier, {}", event_to_cause(&events[change]).text));
        }
    }
    let gap = events[oldest..].iter().rfind(|event| event.kind == Gap);
    explanation.notes.extend(gap.map(|gap| format!("this answer may be incomplete, because {}", gap.text)));
    explanation
}

fn event_to_cause(event: &TimelineEvent) -> Cause {
    let role = if event.condition.is_some() { "changed" } else { "asked for" };
    let by = event.user.as_ref().map(|user| format!(", {role} by {user}")).unwrap_or_default();
    let TimelineEvent { index, time, kind, .. } = *event;
    let check = event
        .reason
        .as_ref()
        .filter(|_| kind == UnitUnhealthy)
        .map(|it| format!("its health check failed: {it}"));
    Cause {
        index,
        time,
        kind,
        user: event.user.clone(),
        text: check.unwrap_or(format!("{}{by}", event.text)),
    }
}

/// Ranks a unit state by how much attention it needs. For a unit with several instances or machines, `muster why`
/// explains the one with the highest rank.
fn attention_rank(state: State) -> u8 {
    match state {
        State::Failed => 5,
        State::Pending => 4,
        State::Starting => 3,
        State::Running => 2,
        State::Unknown => 1,
        _ => 0,
    }
}

fn with_instance_counts(mut present: ExplainedState, instances: &[(&str, ExplainedState)]) -> ExplainedState {
    let running = instances.iter().filter(|(_, instance)| instance.state == State::Running).count();
    if instances.len() > 1 {
        present.summary = format!("{running} of {} instances run; {}", instances.len(), present.summary);
    }
    present
}

/// The events, oldest first, that are used to explain one unit or machine. Methods identify an event by its index in
/// `events`.
#[derive(Clone, Copy)]
struct EventHistory<'a> {
    events: &'a [TimelineEvent],
    /// Name of the unit to explain; empty if the subject is a machine.
    unit: &'a str,
}

impl<'a> EventHistory<'a> {
    fn last_matching(&self, before: usize, matches: impl Fn(&TimelineEvent) -> bool) -> Option<usize> {
        self.events[..before].iter().rposition(matches)
    }

    /// Whether `event` is about the unit or its template. A scale concerns only the replicas that it adds or removes.
    fn concerns_unit(&self, event: &TimelineEvent) -> bool {
        let scale = event.replicas.filter(|_| event.kind == UnitChanged).zip(replica_number(self.unit));
        event.unit.as_deref().is_some_and(|unit| unit == self.unit || is_template_of(unit, self.unit))
            && scale.is_none_or(|((before, after), number)| (number <= before) != (number <= after))
    }

    fn last_file_change(&self, before: usize) -> Option<usize> {
        self.last_matching(before, |it| {
            it.kind == UnitChanged && it.replicas.is_none() && self.concerns_unit(it)
        })
    }

    /// Returns the present number of `template`'s replicas, and the index of the event that has set it.
    fn replica_count(&self, template: &str) -> Option<(u64, usize)> {
        let at = self.last_matching(self.events.len(), |it| {
            it.unit.as_deref() == Some(template) && (it.replicas.is_some() || it.kind == UnitRemoved)
        })?;
        Some((self.events[at].replicas?.1, at))
    }

    fn state_without_replicas(&self) -> Option<ExplainedState> {
        let (_, at) = self.replica_count(self.unit).filter(|(count, _)| *count == 0)?;
        let summary = format!("{} has no replicas", self.unit);
        Some(ExplainedState { at, state: State::Stopped, summary, causes: vec![at] })
    }

    fn last_unit_event(&self, before: usize, kinds: &[EventKind]) -> Option<usize> {
        self.last_matching(before, |event| kinds.contains(&event.kind) && self.concerns_unit(event))
    }

    fn last_unit_event_on_machine(
        &self,
        before: usize,
        machine: Option<&str>,
        kinds: &[EventKind],
    ) -> Option<usize> {
        self.last_matching(before, |event| {
            kinds.contains(&event.kind) && self.concerns_unit(event) && event.machine.as_deref() == machine
        })
    }

    fn last_machine_event(&self, before: usize, id: Option<&str>, kinds: &[EventKind]) -> Option<usize> {
        self.last_matching(before, |event| {
            kinds.contains(&event.kind) && id.is_some() && event.machine.as_deref() == id
        })
    }

    fn has_kind(&self, at: usize, kinds: &[EventKind]) -> bool {
        kinds.contains(&self.events[at].kind)
    }

    /// Returns the current state of each instance of `template`. Omits the replicas that were scaled away, and
    /// stopped and removed instances if any other instance should be running.
    fn instance_states(&self, template: &str) -> Vec<(&'a str, ExplainedState)> {
        let units = self.events.iter().filter_map(|event| event.unit.as_deref());
        let mut names: Vec<&str> = units.filter(|unit| is_template_of(template, unit)).collect();
        names.sort_unstable();
        names.dedup();
        if let Some((count, _)) = self.replica_count(template) {
            let has_own_record = |unit: &str| {
                self.events.iter().any(|it| it.kind == UnitSubmitted && it.unit.as_deref() == Some(unit))
            };
            names.retain(|unit| {
                replica_number(unit).is_none_or(|number| number <= count) || has_own_record(unit)
            });
        }
        let mut instances: Vec<_> =
            names.into_iter().filter_map(|unit| Some((unit, Self { unit, ..*self }.unit_state()?))).collect();
        if instances.iter().any(|(_, present)| attention_rank(present.state) > 0) {
            instances.retain(|(_, present)| !matches!(present.state, State::Stopped | State::Removed));
        }
        instances
    }

    /// Returns the index of the event that reports the unit's current state on its machine. A global unit has one such
    /// event per machine; the event whose state needs the most attention is returned.
    fn current_state_event(&self, placement: Option<usize>) -> Option<usize> {
        if let Some(machine) = placement.and_then(|at| self.events[at].machine.as_deref()) {
            // Ignore a stop or loss that precedes the current placement on this machine.
            let is_current = |at: &usize| {
                Some(*at) > placement
                    || !matches!(self.events[*at].state, Some(State::Stopped | State::Unknown))
            };
            return self
                .last_unit_event_on_machine(self.events.len(), Some(machine), &UNIT_STATE_EVENTS)
                .filter(is_current);
        }
        let reports = self.events.iter().enumerate();
        let reports =
            reports.filter(|(_, event)| UNIT_STATE_EVENTS.contains(&event.kind) && self.concerns_unit(event));
        let newest: BTreeMap<_, _> = reports.map(|(at, event)| (&event.machine, at)).collect_map();
        newest.into_values().max_by_key(|at| (self.events[*at].state.map_or(0, attention_rank), *at))
    }

    fn unit_state(&self) -> Option<ExplainedState> {
        let (end, unit) = (self.events.len(), self.unit);
        let own_cause = |at, state, what: &str| {
            Some(ExplainedState { at, state, summary: format!("{unit} {what}"), causes: vec![at] })
        };
        let request = self.last_unit_event(end, &[UnitSubmitted, StartRequested, StopRequested, UnitRemoved]);
        if let Some(at) = request.filter(|at| self.has_kind(*at, &[UnitRemoved])) {
            return own_cause(at, State::Removed, "does not exist");
        }
        let placement = self.last_unit_event(end, &PLACEMENT_EVENTS);
        let report = self.current_state_event(placement);
        if let Some(at) = placement.filter(|at| self.has_kind(*at, &[UnitPending, UnitPreempted])) {
            if let Some(stop) = request.filter(|stop| *stop > at && self.has_kind(*stop, &[StopRequested])) {
                return own_cause(stop, State::Stopped, "is stopped");
            }
            // A later start ends the pending state, because a global unit starts without a new placement event.
            if !report
                .is_some_and(|report| report > at && self.has_kind(report, &[UnitStarted, UnitFinished]))
            {
                return own_cause(at, State::Pending, "is pending");
            }
        }
        if let Some(waiting) = self.waiting_state(placement.or(report)) {
            return Some(waiting);
        }
        let Some(at) = report.map(|at| self.beginning_of_state(at)) else {
            let is_wanted = request.is_some_and(|at| self.has_kind(at, &[StartRequested]));
            return match is_wanted {
                true => own_cause(placement.max(request)?, State::Pending, "is waiting to start"),
                false => own_cause(request.or(placement)?, State::Stopped, "is not started"),
            };
        };
        let event = &self.events[at];
        let (state, host) = (event.state?, machine_name_of(event));
        if let Some(degraded) = self.health_state(at) {
            return Some(degraded);
        }
        let summary = match state {
            State::Failed if event.kind == UnitBlocked => {
                return own_cause(at, state, &format!("is blocked on {host}"));
            }
            State::Failed => return own_cause(at, state, &format!("is failed on {host}")),
            State::Running => format!("{unit} runs on {host}"),
            State::Starting => format!("{unit} is starting on {host}"),
            State::Finished => format!("{unit} is finished on {host}"),
            State::Unknown => format!("{unit} is in an unknown state on {host}"),
            _ => format!("{unit} is stopped"),
        };
        let mut causes = self.causes_of(at);
        // The rollback event comes after the replicas have restarted, so look for it among later events.
        if causes.first().is_some_and(|cause| self.has_kind(*cause, &[UpdateFailed]))
            && let Some(rollback) = self.last_unit_event(end, &[UpdateRolledBack]).filter(|it| *it > at)
        {
            causes.insert(0, rollback);
        }
        Some(ExplainedState { at, state, summary, causes })
    }

    /// Returns the unit's state if a crash loop, a failing check or a lost heartbeat overrides the event at index `at`.
    fn health_state(&self, at: usize) -> Option<ExplainedState> {
        let event = &self.events[at];
        let (state, host) = (event.state?, machine_name_of(event));
        let last = |kinds: &[EventKind]| {
            self.last_unit_event_on_machine(self.events.len(), event.machine.as_deref(), kinds)
        };
        let ongoing = |kinds: &[EventKind]| last(kinds).filter(|it| self.events[*it].kind == kinds[0]);
        let of_this_run =
            |kinds: &[EventKind]| ongoing(kinds).filter(|it| *it > at && state == State::Running);
        let (at, cause, what) = if let Some(since) = ongoing(&[UnitRestarting, CrashLoopEnded, UnitLost]) {
            (since, last(&[UnitFailed, UnitStopped]).unwrap_or(since), format!("is restarting on {host}"))
        } else if let Some(check) = of_this_run(&[UnitUnhealthy, UnitHealthy, HeartbeatUp]) {
            (check, check, format!("is unhealthy on {host}"))
        } else {
            let lost = of_this_run(&[HeartbeatLost, HeartbeatUp])?;
            (lost, lost, format!("runs on {host} without a heartbeat"))
        };
        Some(ExplainedState { at, state, summary: format!("{} {what}", self.unit), causes: vec![cause] })
    }

    /// Returns the unit's state if it waits for a condition. `located` is an event that names the unit's machine.
    fn waiting_state(&self, located: Option<usize>) -> Option<ExplainedState> {
        let (end, machine) = (self.events.len(), located.and_then(|at| self.events[at].machine.as_deref()));
        let at = match machine {
            Some(_) => self.last_unit_event_on_machine(end, machine, &[UnitWaiting, ConditionMet]),
            None => self.last_unit_event(end, &[UnitWaiting, ConditionMet]),
        };
        let at = at
            .max(self.last_unit_event(end, &[StopRequested, UnitRemoved]))
            .filter(|at| self.has_kind(*at, &[UnitWaiting]))?;
        Some(ExplainedState {
            at,
            state: State::Pending,
            summary: self.events[at].text.clone(),
            causes: vec![at],
        })
    }

    /// Returns the index of the event with which the state at index `at` began. A machine that registers again only
    /// repeats that state.
    fn beginning_of_state(&self, at: usize) -> usize {
        let event = &self.events[at];
        let is_repeat =
            |it: &TimelineEvent| it.kind == UnitLost || it.kind == UnitReported && it.state == event.state;
        let is_change = |it: &TimelineEvent| {
            UNIT_STATE_EVENTS.contains(&it.kind)
                && it.unit == event.unit
                && it.machine == event.machine
                && !is_repeat(it)
        };
        self.last_matching(at + 1, is_change).filter(|it| self.events[*it].state == event.state).unwrap_or(at)
    }

    fn machine_state(&self, id: &str, name: &str) -> Option<ExplainedState> {
        let last = |kinds: &[EventKind]| self.last_machine_event(self.events.len(), Some(id), kinds);
        let presence = last(&[MachineUp, MachineLost, AgentStopped]);
        let reboot = last(&REBOOT_EVENTS);
        let ongoing_reboot = reboot.filter(|at| !self.has_kind(*at, &[RebootDone, RebootCancelled]));
        let restriction =
            last(&CORDON_AND_DRAIN_EVENTS).filter(|at| !self.has_kind(*at, &[MachineUncordoned]));
        let kind = |at: Option<usize>| at.map(|at| self.events[at].kind);
        let has_shut_down = last(&[RebootStarted]) > last(&[RebootDone, RebootCancelled]);
        let (at, state, what) = match (kind(presence), kind(ongoing_reboot), kind(restriction)) {
            (_, Some(RebootStuck), _) => (ongoing_reboot?, State::Rebooting, "is unhealthy after its reboot"),
            (_, Some(_), _) if has_shut_down => (last(&[RebootStarted])?, State::Rebooting, "is rebooting"),
            (Some(MachineLost), ..) => (presence?, State::Unreachable, "is unreachable"),
            (Some(AgentStopped), ..) => (presence?, State::Unreachable, "has no running agent"),
            (_, _, Some(MachineDrained)) => (restriction?, State::Draining, "is drained"),
            (_, _, Some(_)) => (restriction?, State::Cordoned, "is cordoned"),
            (_, Some(_), _) => (ongoing_reboot?, State::Up, "is up and has a pending reboot"),
            _ => (presence.or(reboot)?, State::Up, "is up"),
        };
        Some(ExplainedState { at, state, summary: format!("{name} {what}"), causes: vec![at] })
    }
}

fn machine_name_of(event: &TimelineEvent) -> &str {
    event.hostname.as_deref().or(event.machine.as_deref()).unwrap_or_default()
}

fn replica_number(unit: &str) -> Option<u64> {
    split_instance_name(unit)?.1.parse().ok()
}

pub(super) fn is_template_of(template: &str, unit: &str) -> bool {
    match (split_instance_name(template), split_instance_name(unit)) {
        (Some((prefix, "", suffix)), Some(other)) => {
            (prefix, suffix) == (other.0, other.2) && !other.1.is_empty()
        }
        _ => false,
    }
}
