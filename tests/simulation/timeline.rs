//! The properties of the timeline. T1: each event has happened. T2: each start, failure and move has its event.
//!
//! Every change of the store passes through the real interpreter. Each start or end in the timeline uses up one
//! transition of the systemd model, so an event that is invented or repeated finds none.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use muster_base::ids::UnitName;
use muster_keyspace::AppliedChange;
use muster_model::journal::{JournalChange, JournalEntry, JournalKeyChange};
use muster_model::records::unit::PlacementRecord;
use muster_model::{self as model, MachineKey};
use muster_timeline::{EventKind, JournalInterpreter, State, TimelineEvent};

use crate::machine::{Power, id, number_of};
use crate::process::{Process, Role};
use crate::systemd::name;
use crate::world::{self, World, now, record, seconds, true_time};

/// An agent must notice a transition that systemd shows for this time plus [`NOTICE_MESSAGES`] message delays.
const NOTICE_TIME: Duration = seconds(1);
const NOTICE_MESSAGES: u32 = 50;
/// Time without faults within which a noticed transition must reach the timeline.
const DELIVERY_TIMEOUT: Duration = seconds(60);
/// Time after a fault of an agent or a call for which reported states may be outdated.
const MAX_REPORT_AGE: Duration = seconds(90);

/// A step in one invocation of a unit.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Transition {
    Began,
    Activated,
    /// A oneshot service has exited with 0, and the agent has not stopped it.
    Succeeded,
    Failed,
    /// The SIGTERM of a stop has killed a oneshot service, which systemd counts as a failure.
    Terminated,
    Stopped,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Obligation {
    /// The agent has been able to see the transition since this time.
    VisibleSince(Duration),
    Required,
    Exempt,
}

/// A transition that no event has used yet.
#[derive(Debug)]
struct UnreportedTransition {
    machine: usize,
    unit: UnitName,
    transition: Transition,
    invocation: u64,
    time: Duration,
    obligation: Obligation,
}

#[derive(Default)]
pub struct TimelineCheck {
    pub events: Vec<TimelineEvent>,
    /// The machines whose wall clock has jumped, which falsifies the age of their events.
    pub wrong_clocks: BTreeSet<usize>,
    interpreter: JournalInterpreter,
    unreported: Vec<UnreportedTransition>,
    /// Number of ends of each copy, of any kind, that no event has used.
    unreported_ends: BTreeMap<(usize, UnitName), usize>,
    /// The copies that are between the beginning and the end of an invocation.
    running: BTreeSet<(usize, UnitName)>,
    ended_at: BTreeMap<(usize, UnitName), Duration>,
    /// The copies that have run while another machine ran the same unit.
    duplicated: BTreeSet<(usize, UnitName)>,
    /// The machine of each placed unit according to the events.
    placements: BTreeMap<String, String>,
    /// The boot in which each machine last wrote its info record.
    registered_boots: BTreeMap<usize, Option<u64>>,
    blind_until: BTreeMap<usize, Duration>,
    reports_late_until: Duration,
}

impl TimelineCheck {
    /// Notes that an agent learns nothing from systemd for `time`.
    pub fn note_blind_agent(&mut self, number: usize, time: Duration) {
        let until = self.blind_until.entry(number).or_default();
        *until = (now() + time).max(*until);
        self.note_late_reports(now() + time);
    }

    pub fn note_late_reports(&mut self, fault_end: Duration) {
        self.reports_late_until = self.reports_late_until.max(fault_end + MAX_REPORT_AGE);
    }

    /// Notes that the agent is removing `units`, so that it looks only for their end.
    pub fn note_removal(&mut self, number: usize, units: &[UnitName]) {
        for it in self.unreported.iter_mut().filter(|it| it.machine == number && units.contains(&it.unit)) {
            if it.obligation != Obligation::Required {
                it.obligation = Obligation::Exempt;
            }
        }
    }

    pub fn note_power_off(&mut self, number: usize) {
        self.unreported
            .iter_mut()
            .filter(|it| it.machine == number)
            .for_each(|it| it.obligation = Obligation::Exempt);
        self.ended_at.extend(self.running.extract_if(.., |copy| copy.0 == number).map(|copy| (copy, now())));
    }

    /// Checks that the required transitions before `time` are in the timeline.
    pub fn check_complete(&self, time: Duration) -> Result<(), String> {
        let missing =
            self.unreported.iter().find(|it| it.obligation == Obligation::Required && it.time < time);
        missing.map_or(Ok(()), |it| {
            Err(format!(
                "T2: the timeline lacks that {} {:?} on m{} at {:?}",
                it.unit, it.transition, it.machine, it.time
            ))
        })
    }

    /// Uses up a transition of the first of `kinds` that has one. Returns false if there is none.
    fn take(&mut self, (number, unit): &(usize, UnitName), kinds: &[Transition]) -> bool {
        let find = |kind: &Transition| {
            let all = self.unreported.iter().enumerate();
            let matching =
                all.filter(|(_, it)| (it.machine, &it.unit, it.transition) == (*number, unit, *kind));
            matching
                .max_by_key(|(_, it)| {
                    (it.obligation == Obligation::Required, it.obligation != Obligation::Exempt)
                })
                .map(|(at, _)| at)
        };
        kinds.iter().find_map(find).map(|at| self.unreported.remove(at)).is_some()
    }

    fn has_unit_event_happened(
        &mut self,
        event: &TimelineEvent,
        copy: &(usize, UnitName),
        staleness: Duration,
    ) -> bool {
        use Transition::*;
        let may_be_outdated = now() < self.reports_late_until;
        let has_just_ended =
            self.ended_at.get(copy).is_some_and(|end| now() < *end + staleness + seconds(10));
        match (event.kind, event.state) {
            (EventKind::UnitStarting, _) => self.take(copy, &[Began]),
            (EventKind::UnitStarted, _) => self.take(copy, &[Activated]),
            (EventKind::UnitFinished, _) => self.take(copy, &[Succeeded]) && self.take_any_end(copy),
            (EventKind::UnitFailed, _) if event.text.contains("was refused") => event.reason.is_some(),
            (EventKind::UnitFailed, _) => {
                event.reason.is_some() && self.take(copy, &[Failed, Terminated]) && self.take_any_end(copy)
            }
            (EventKind::UnitStopped, _) => self.take_any_end(copy),
            (EventKind::UnitDuplicated, _) => {
                self.duplicated.contains(copy) || may_be_outdated || self.wrong_clocks.contains(&copy.0)
            }
            (EventKind::UnitReported, Some(State::Running | State::Starting)) => {
                self.running.contains(copy) || has_just_ended || may_be_outdated
            }
            (EventKind::UnitRestarting, _) | (EventKind::UnitReported, Some(State::Failed)) => {
                self.ended_at.contains_key(copy)
            }
            _ => true,
        }
    }

    /// Uses up one end of any kind, because "stopped" does not say how a run has ended.
    fn take_any_end(&mut self, copy: &(usize, UnitName)) -> bool {
        let left = self.unreported_ends.entry(copy.clone()).or_default();
        left.checked_sub(1).map(|rest| *left = rest).is_some()
    }
}

fn journal_entry(change: &AppliedChange) -> JournalEntry {
    let (event, text) = (&change.event, |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned());
    let previous = event.prev.as_ref().map(|prev| &prev.node);
    let mut raw = JournalKeyChange {
        action: event.action.as_str().into(),
        key: text(event.key().as_bytes()),
        dir: event.node.node.is_dir() || previous.is_some_and(|node| node.is_dir()),
        prev_index: previous.map(|node| node.modified),
        prev_value: previous.filter(|node| !node.is_dir()).map(|node| text(node.value())),
        removed: change.removed_descendants.iter().map(|key| text(key.as_bytes())).collect(),
        ..Default::default()
    };
    raw.value = (!raw.dir && !raw.is_removal()).then(|| text(event.node.node.value()));
    JournalEntry { index: event.index, time: true_time(), user: None, change: JournalChange::Key(raw) }
}

impl World {
    pub fn note_transition(
        &mut self,
        machine: usize,
        unit: UnitName,
        transition: Transition,
        invocation: u64,
    ) {
        let (check, manager) = (&mut self.history.timeline, &self.machines[machine].manager);
        let copy = (machine, unit.clone());
        if transition == Transition::Began {
            for other in check.running.iter().filter(|other| other.1 == unit) {
                check.duplicated.extend([other.clone(), copy.clone()]);
            }
            check.running.insert(copy);
        } else if transition != Transition::Activated {
            check.running.remove(&copy);
            *check.unreported_ends.entry(copy.clone()).or_default() += 1;
            check.ended_at.insert(copy, now());
        }
        let is_oneshot = manager.units.get(&unit).is_some_and(|it| it.spec.is_oneshot && !it.spec.remains);
        let is_promised = matches!(transition, Transition::Activated | Transition::Failed)
            || transition == Transition::Began && is_oneshot;
        let obligation = match is_promised && manager.links.contains_key(&unit) {
            true => Obligation::VisibleSince(now()),
            false => Obligation::Exempt,
        };
        check.unreported.push(UnreportedTransition {
            machine,
            unit,
            transition,
            invocation,
            time: now(),
            obligation,
        });
    }

    /// Decides which transitions the agents must have noticed by now, and checks that they arrive in time.
    pub fn check_timeline_delays(&mut self) {
        let (check, now) = (&mut self.history.timeline, now());
        for it in &mut check.unreported {
            let Obligation::VisibleSince(since) = it.obligation else { continue };
            let machine = &self.machines[it.machine];
            let has_agent =
                machine.process(Role::Agent).is_some_and(|it| it.is_alive() && !it.sigterm.is_cancelled());
            if !machine.manager.shows(&it.unit, it.transition, it.invocation)
                || !machine.manager.links.contains_key(&it.unit)
            {
                it.obligation = Obligation::Exempt;
            } else if !has_agent || check.blind_until.get(&it.machine).is_some_and(|until| now < *until) {
                it.obligation = Obligation::VisibleSince(now);
            } else if now > since + NOTICE_TIME + self.setup.latency * NOTICE_MESSAGES {
                it.obligation = Obligation::Required;
            }
        }
        if now > self.faults.end + DELIVERY_TIMEOUT
            && let Err(finding) = check.check_complete(now - DELIVERY_TIMEOUT)
        {
            world::fail(finding);
        }
    }

    /// A restore yields no event for the placements that it changes.
    pub fn note_restore_in_timeline(&mut self) {
        let placement = |key: &String| {
            let Some(muster_cluster::RecordKey::Placement(unit)) = muster_cluster::RecordKey::parse(key)
            else {
                return None;
            };
            Some((unit.to_string(), id(self.placed_on(&unit)?).to_string()))
        };
        let placements = self.store.keys(muster_model::PLACEMENTS_DIR).iter().filter_map(placement).collect();
        self.history.timeline.placements = placements;
        self.history.timeline.note_late_reports(now());
    }

    /// Checks the events that one change of the store yields.
    pub fn check_timeline(&mut self, change: &AppliedChange, writer: Option<&Process>) {
        for event in self.history.timeline.interpreter.events_of(&journal_entry(change)) {
            record(world::EventKind::Change, format!("timeline: {}", event.text));
            require!(self.has_happened(&event, writer), "T1: the timeline invents \"{}\"", event.text);
            self.history.timeline.events.push(event);
        }
        let key = String::from_utf8_lossy(change.event.key().as_bytes());
        if let Some((machine, MachineKey::Info)) = model::parse_machine_key(&key) {
            let number = number_of(&machine);
            self.history.timeline.registered_boots.insert(number, self.boot_of(writer));
        }
        let unit = model::parse_unit_key(&key).filter(|unit| model::placement_key(unit) == key);
        let (Some(unit), placements) = (unit, &mut self.history.timeline.placements) else { return };
        let Some(placement) = self.store.read::<PlacementRecord>(&key) else {
            return drop(placements.remove(unit.as_str()));
        };
        let (placed, shown) = (placement.machine.map(|id| id.to_string()), placements.get(unit.as_str()));
        require!(
            placed.as_ref() == shown,
            "T2: {unit} is placed on {placed:?}, but on {shown:?} in the timeline"
        );
    }

    /// Returns `None` for a dead writer. A write that has hung in a member can arrive in a later boot.
    fn boot_of(&self, writer: Option<&Process>) -> Option<u64> {
        Some(self.machines[writer.filter(|it| it.is_alive())?.machine?].boots)
    }

    fn has_happened(&mut self, event: &TimelineEvent, writer: Option<&Process>) -> bool {
        use EventKind::*;
        let number = (0..self.machines.len()).find(|it| event.machine.as_deref() == Some(id(*it).as_str()));
        let (staleness, boot, check) = (self.staleness(), self.boot_of(writer), &mut self.history.timeline);
        let is_calm = staleness <= seconds(1) && now() >= check.reports_late_until;
        match (event.kind, &event.unit, number) {
            (StartRequested | StopRequested, ..) if event.text.contains("its move with data") => {
                writer.is_some_and(|it| it.role == Role::Agent)
            }
            (UnitSubmitted | UnitRemoved | StartRequested | StopRequested, ..) => {
                writer.is_some_and(|it| it.role == Role::Operator)
            }
            (UnitPlaced | UnitMoved, Some(unit), Some(number)) => {
                let before = check.placements.insert(unit.clone(), id(number).to_string());
                before.is_none() || before.filter(|it| it != id(number).as_str()) == event.from_machine
            }
            (UnitPending | UnitPreempted, Some(unit), _) => {
                check.placements.remove(unit).is_none_or(|before| Some(before) == event.from_machine)
            }
            (MachineLost, _, Some(number)) => {
                let machine = &self.machines[number];
                !is_calm || machine.power != Power::On || now() < machine.booted_at + MAX_REPORT_AGE
            }
            (MachineUp, _, Some(number)) => {
                let boots = check.registered_boots.get(&number).copied().flatten().zip(boot);
                boots.is_none_or(|(before, now)| {
                    !event.text.contains(if before == now { "new boot" } else { "has not rebooted" })
                })
            }
            (RebootDone, _, Some(number)) => self.machines[number].boots > 1,
            (SchedulerElected, ..) => writer.is_some_and(|it| it.machine == number),
            (_, Some(unit), Some(number)) => {
                check.has_unit_event_happened(event, &(number, name(unit)), staleness)
            }
            _ => true,
        }
    }
}
