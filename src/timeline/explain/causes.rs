//! The direct causes of each kind of event.

use std::collections::BTreeMap;

use muster_base::util::collect::CollectMap;
use muster_model::records::unit::PlacementCause;

use super::{CORDON_AND_DRAIN_EVENTS, EventHistory, machine_name_of};
use crate::event::EventKind::{self, *};
use crate::event::{PlacementDetails, TimelineEvent};

/// Events by which a user, an update or a condition makes a unit start.
const START_REQUEST_EVENTS: [EventKind; 7] = [
    ConditionMet,
    UnitSubmitted,
    UnitChanged,
    StartRequested,
    RestartRequested,
    UpdateFailed,
    UpdateRolledBack,
];

/// The starts and ends of a unit.
const RUN_EVENTS: [EventKind; 5] = [UnitStarting, UnitStarted, UnitStopped, UnitFinished, UnitFailed];

impl EventHistory<'_> {
    /// Returns the indexes of the events that directly caused the event at index `at`. The search for earlier causes
    /// continues from the last element.
    pub(super) fn causes_of(&self, at: usize) -> Vec<usize> {
        let event = &self.events[at];
        let machine = event.machine.as_deref();
        let cause = match event.kind {
            UnitStarting | UnitStarted | UnitFinished | UnitFailed | UnitBlocked => self.cause_of_start(at),
            UnitStopped => {
                let kinds = [
                    StopRequested,
                    RestartRequested,
                    UnitRemoved,
                    UnitChanged,
                    UnitPreempted,
                    UnitMoved,
                    UnitPending,
                ];
                let started = self.last_unit_event_on_machine(at, machine, &[UnitStarting, UnitStarted]);
                self.last_unit_event(at, &kinds).filter(|cause| Some(*cause) > started)
            }
            UnitLost => self.last_machine_event(at, machine, &[MachineLost]),
            UnitPlaced | UnitMoved | UnitPending => return self.causes_of_placement(at),
            UpdateRolledBack => self.last_unit_event(at, &[UpdateFailed]).max(self.last_file_change(at)),
            UpdateFailed => self.last_file_change(at),
            MachineLost | AgentStopped => {
                let earlier = self.last_machine_event(at, machine, &[MachineUp, RebootDone, RebootCancelled]);
                let reboot =
                    self.last_machine_event(at, machine, &[RebootStarted]).filter(|it| Some(*it) > earlier);
                reboot.or(self
                    .last_machine_event(at, machine, &[AgentStopped])
                    .filter(|it| Some(*it) > earlier))
            }
            MachineUp => {
                let earlier = self.last_machine_event(at, machine, &[MachineUp, RebootCancelled]);
                let reboot =
                    self.last_machine_event(at, machine, &[RebootStarted]).filter(|it| Some(*it) > earlier);
                reboot.or(self
                    .last_machine_event(at, machine, &[MachineLost, AgentStopped])
                    .filter(|it| Some(*it) > earlier))
            }
            RebootStuck | RebootDone => self.last_machine_event(at, machine, &[RebootStarted]),
            RebootStarted | RebootProgress => self
                .last_machine_event(at, machine, &[RebootRequested, RebootDone, RebootCancelled])
                .filter(|it| self.has_kind(*it, &[RebootRequested])),
            _ => None,
        };
        cause.into_iter().collect()
    }

    /// Returns the index of the first event of the run to which the event at index `at` belongs.
    fn beginning_of_run(&self, at: usize) -> usize {
        let earlier_phases: &[EventKind] = match self.events[at].kind {
            UnitStarted => &[UnitStarting],
            UnitStopped | UnitFinished | UnitFailed => &[UnitStarting, UnitStarted],
            _ => &[],
        };
        self.last_unit_event_on_machine(at, self.events[at].machine.as_deref(), &RUN_EVENTS)
            .filter(|previous| self.has_kind(*previous, earlier_phases))
            .map_or(at, |previous| self.beginning_of_run(previous))
    }

    /// Returns the index of the event that caused the run to which the event at index `at` belongs.
    fn cause_of_start(&self, at: usize) -> Option<usize> {
        let (machine, begin) = (self.events[at].machine.as_deref(), self.beginning_of_run(at));
        // An event that was reported late may have happened before the ones that precede it.
        let end = match self.events[begin].occurred {
            Some(time) => self.last_matching(begin, |event| event.time <= time).map_or(0, |last| last + 1),
            None => begin,
        };
        let ordered = self.last_unit_event_on_machine(end, machine, &[UnitPlaced, UnitMoved, JobTriggered]);
        let requested = self.last_unit_event(end, &START_REQUEST_EVENTS);
        let booted = self.last_machine_event(end, machine, &[MachineUp]);
        let broke = self.last_unit_event_on_machine(begin, machine, &[UnitFailed, HeartbeatLost]);
        let broke = broke.filter(|_| self.has_kind(at, &[UnitStarting, UnitStarted]));
        // A cause explains only the first run after it.
        let previous =
            self.last_unit_event_on_machine(begin, machine, &RUN_EVENTS).map(|it| self.beginning_of_run(it));
        let is_unanswered = |cause: &usize| Some(*cause) >= previous;
        ordered.max(requested).filter(is_unanswered).or(booted.max(broke).filter(is_unanswered))
    }

    /// Returns the events that caused the placement event at position `at`.
    fn causes_of_placement(&self, at: usize) -> Vec<usize> {
        let event = &self.events[at];
        let Some(PlacementDetails { cause, cordoned }) = &event.placement else { return Vec::new() };
        let from = event.from_machine.as_deref();
        let of_source = |kinds: &[EventKind]| self.last_machine_event(at, from, kinds);
        let evicted = match cause {
            PlacementCause::MachineLost => of_source(&[MachineLost]),
            PlacementCause::HeartbeatLost => self.last_unit_event(at, &[HeartbeatLost]),
            PlacementCause::UnitFailed => self.last_unit_event(at, &[UnitFailed]),
            PlacementCause::Reboot => of_source(&[RebootProgress, RebootStarted]),
            PlacementCause::Drain => of_source(&[MachineDrained]),
            PlacementCause::MachineChanged => of_source(&[MachineChanged]),
            PlacementCause::Other => None,
        };
        let mut causes = Vec::new();
        let earlier = self.last_unit_event(at, &[UnitPending, UnitPreempted, UnitPlaced, UnitMoved]);
        let waited = earlier.filter(|it| self.has_kind(*it, &[UnitPending, UnitPreempted]));
        if event.kind == UnitPending && !cordoned.is_empty() {
            causes = self.cordons_and_drains_of(at, cordoned);
            causes.retain(|cause| Some(*cause) != evicted);
        } else if waited.is_some() {
            let freed = self.last_machine_event(
                at,
                event.machine.as_deref(),
                &[MachineUncordoned, MachineUp, MachineChanged],
            );
            causes.extend(freed.filter(|it| Some(*it) > waited));
        }
        let requested = self.last_unit_event(at, &START_REQUEST_EVENTS).filter(|it| Some(*it) > earlier);
        causes.extend(evicted.or(requested.max(waited)));
        causes
    }

    /// Returns the indexes of the cordons and drains of `machines` that were still in effect at index `at`.
    fn cordons_and_drains_of(&self, at: usize, machines: &[String]) -> Vec<usize> {
        let is_named = |event: &TimelineEvent| {
            machines
                .iter()
                .any(|machine| event.machine.as_ref() == Some(machine) || machine == machine_name_of(event))
        };
        let changes = self.events[..at].iter().enumerate();
        let changes =
            changes.filter(|(_, event)| CORDON_AND_DRAIN_EVENTS.contains(&event.kind) && is_named(event));
        let newest: BTreeMap<_, _> = changes.map(|(at, event)| (&event.machine, at)).collect_map();
        let mut causes: Vec<usize> =
            newest.into_values().filter(|it| !self.has_kind(*it, &[MachineUncordoned])).collect();
        causes.sort_unstable_by(|a, b| b.cmp(a));
        causes
    }
}
