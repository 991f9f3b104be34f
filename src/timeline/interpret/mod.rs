//! Turns journal entries into timeline events.
//!
//! An entry holds a key's old and new value, so it can be read without the entries before it; those only add detail.
//! Records are read as untyped JSON, because the journal may hold records that older releases wrote.

mod change;
mod compared_states;
mod conditions;
mod expectations;
mod machines;
mod patching;
mod placement_cause;
mod problems;
mod transfers;
mod unit_states;
mod units;

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use muster_model::bounded;
use muster_model::builtin_roles::{MACHINE_USER_PREFIX, STORE_USER_PREFIX};
use muster_model::journal::{JournalChange, JournalEntry, JournalKeyChange, MemberObservation, TimelineKey};
use muster_model::routine::is_routine;

use super::event::{EventKind, Severity, State, TimelineEvent};
use change::{RecordChange, str_or_empty};
use machines::KnownAgent;
use unit_states::UnitStateInterpreter;

pub(super) use change::{hostname_or_id, parse_record};
pub(super) use conditions::describe_key_change;

#[derive(Debug, Default)]
pub struct JournalInterpreter {
    /// Host names by machine id.
    pub(super) hostnames: BTreeMap<String, String>,
    agents: BTreeMap<String, KnownAgent>,
    unit_states: UnitStateInterpreter,
    /// The keys that vanished with each machine's last registration and have not returned.
    lost_keys: BTreeMap<String, BTreeSet<String>>,
    /// Units, each with its machine, whose heartbeat is known to be lost.
    lost_heartbeats: BTreeSet<(String, String)>,
    /// Machines that are shutting down for a reboot. Their absence is not reported as a failure.
    rebooting: BTreeSet<String>,
    /// Machines with a reboot request for which rebootd has reported nothing yet.
    unanswered: BTreeSet<String>,
    /// State of each cordoned or drained machine. It is shown instead of `Up` when the machine comes back online.
    restricted: BTreeMap<String, State>,
}

impl JournalInterpreter {
    /// Returns the events of one journal entry. Entries must be passed in journal order.
    pub fn events_of(&mut self, entry: &JournalEntry) -> Vec<TimelineEvent> {
        let is_person =
            |name: &String| !name.starts_with(MACHINE_USER_PREFIX) && !name.starts_with(STORE_USER_PREFIX);
        let blank = TimelineEvent {
            index: entry.index,
            time: entry.time,
            kind: EventKind::RecordChanged,
            severity: Severity::Info,
            unit: None,
            machine: None,
            hostname: None,
            from_machine: None,
            user: entry.user.clone().filter(is_person),
            state: None,
            reason: None,
            placement: None,
            replicas: None,
            condition: None,
            text: String::new(),
            occurred: None,
            repeats: None,
        };
        let mut events = match &entry.change {
            JournalChange::Key(change) => self.events_of_key_change(change, blank),
            JournalChange::Leader { member, term } => {
                let text = format!("{member} became the store's leader (term {term})");
                vec![blank.with_kind(EventKind::LeaderElected, text)]
            }
            JournalChange::Member { text, problem: Some(problem), .. } => {
                vec![problems::observed_problem_event(blank, text, *problem)]
            }
            JournalChange::Member { text, observation: Some(seen), .. } => {
                vec![self.outage_event(blank, text, seen)]
            }
            JournalChange::Member { text, .. } => vec![blank.with_kind(EventKind::MemberChanged, text)],
            JournalChange::Access { text } => vec![blank.with_kind(EventKind::AccessChanged, text)],
            JournalChange::Gap { after_index, reason } => {
                let text = format!("the journal misses the changes after index {after_index}");
                vec![blank.with_kind(EventKind::Gap, text).with_reason(reason).into_warning()]
            }
        };
        events.retain(|event| !self.repeats_heartbeat_loss(event));
        for event in &mut events {
            // The text may quote a key, which a machine can choose freely.
            event.text = bounded::line(&event.text, bounded::MAX_TEXT_BYTES).into();
            if let Some(id) = &event.machine {
                event.hostname = self.hostnames.get(id).cloned();
            }
            self.unit_states.note_event(event);
            self.refine_with_machine_history(event);
            debug_assert!(
                event.severity == Severity::Info
                    || event.kind == EventKind::UnitDuplicated
                    || !is_routine_entry(entry),
                "a search for warnings would miss: {}",
                event.text
            );
        }
        events
    }

    /// The agent reports a loss for `OnHeartbeatLost=`, and the key expires too.
    fn repeats_heartbeat_loss(&mut self, event: &TimelineEvent) -> bool {
        use EventKind::*;
        let Some(copy) = event.unit.clone().zip(event.machine.clone()) else { return false };
        match event.kind {
            HeartbeatLost => return !self.lost_heartbeats.insert(copy),
            HeartbeatUp | UnitStarted => drop(self.lost_heartbeats.remove(&copy)),
            _ => {}
        }
        false
    }

    pub(super) fn knows_agent(&self, id: &str) -> bool {
        self.agents.contains_key(id)
    }

    /// Takes note of a machine's info record, to compare it with the next one.
    pub(super) fn note_machine_info(&mut self, id: &str, info: &Value) {
        self.agents.extend(KnownAgent::from_info(info).map(|agent| (id.into(), agent)));
    }

    fn outage_event(&self, blank: TimelineEvent, text: &str, seen: &MemberObservation) -> TimelineEvent {
        let is_rebooting = |name| self.rebooting.iter().any(|id| self.hostnames.get(id) == Some(name));
        let (kind, severity, name) = match seen {
            MemberObservation::Unreachable(name) if is_rebooting(name) => {
                (EventKind::MemberDown, Severity::Info, Some(name))
            }
            MemberObservation::Unreachable(name) => (EventKind::MemberDown, Severity::Error, Some(name)),
            MemberObservation::Reachable(name) => (EventKind::MemberUp, Severity::Info, Some(name)),
            MemberObservation::QuorumLost => (EventKind::QuorumLost, Severity::Error, None),
            MemberObservation::QuorumRestored => (EventKind::QuorumRestored, Severity::Info, None),
        };
        TimelineEvent { severity, hostname: name.cloned(), ..blank.with_kind(kind, text) }
    }

    fn events_of_key_change(&mut self, raw: &JournalKeyChange, blank: TimelineEvent) -> Vec<TimelineEvent> {
        let Some(key) = TimelineKey::parse(&raw.key) else { return Vec::new() };
        let is_rewrite = raw.value.is_some() && raw.value == raw.prev_value;
        if is_rewrite || raw.dir != matches!(key, TimelineKey::Presence(_)) {
            return Vec::new();
        }
        let (old, new) = RecordChange::parse_values(raw);
        if let TimelineKey::MachineInfo(id) = key
            && !str_or_empty(&new["hostname"]).is_empty()
        {
            self.hostnames.insert(id.into(), str_or_empty(&new["hostname"]).into());
            self.note_machine_info(id, &old);
        }
        let change = RecordChange { raw, old, new, blank, hostnames: &self.hostnames };
        let problems = problems::problem_events(&change, key);
        let RecordChange { old, new, blank, .. } = change;
        let mut events = self.events_of_record(key, raw, [old, new], blank);
        events.extend(problems);
        events
    }

    fn events_of_record(
        &mut self,
        key: TimelineKey<'_>,
        raw: &JournalKeyChange,
        [old, new]: [Value; 2],
        blank: TimelineEvent,
    ) -> Vec<TimelineEvent> {
        let change = RecordChange { raw, old, new, blank, hostnames: &self.hostnames };
        let event = match key {
            TimelineKey::Unit(unit) => return units::unit_record_events(&change, unit),
            TimelineKey::Presence(id) => {
                let lost = (!raw.removed.is_empty()).then(|| raw.removed.iter().cloned().collect());
                self.lost_keys.extend(lost.map(|keys| (id.into(), keys)));
                return machines::presence_events(&change, id);
            }
            TimelineKey::RebootLock => return machines::reboot_lock_events(&change),
            TimelineKey::Placement(unit) => {
                let condition = change.new["machine"]
                    .as_str()
                    .and_then(|id| conditions::condition_event(&change, unit, id));
                let of_placement = [units::preemption_event, units::placement_event, units::job_event]
                    .map(|read| read(&change, unit));
                let success = self.unit_states.unseen_success(&change, unit);
                return of_placement.into_iter().chain([condition, success]).flatten().collect();
            }
            TimelineKey::Assignment { machine, unit } => conditions::condition_event(&change, unit, machine),
            TimelineKey::Transfer => return transfers::transfer_events(&change),
            TimelineKey::Flag => conditions::flag_event(&change),
            TimelineKey::Update(unit) => units::rolling_update_event(&change, unit),
            TimelineKey::UnitState { machine, unit } => {
                return self.unit_states.events_of(&change, machine, unit);
            }
            TimelineKey::Heartbeat { machine, name } => {
                let was_lost = self.lost_keys.get_mut(machine).is_some_and(|keys| keys.remove(&raw.key));
                units::heartbeat_event(&change, machine, name, was_lost)
            }
            TimelineKey::Receipt => expectations::receipt_event(&change),
            TimelineKey::MachineInfo(id) => {
                let event = machines::machine_info_event(
                    &change,
                    id,
                    self.agents.get(id),
                    self.rebooting.contains(id),
                );
                self.note_machine_info(id, &change.new);
                event
            }
            TimelineKey::MachineSettings(id) => machines::machine_settings_event(&change, id),
            TimelineKey::RebootRequest(id) => {
                machines::reboot_request_event(&change, id, self.unanswered.contains(id))
            }
            TimelineKey::Reboot(id) => machines::reboot_phase_event(&change, id),
            TimelineKey::RebootPause { group, machine } => {
                Some(machines::reboot_pause_event(&change, group, machine))
            }
            TimelineKey::PatchOrder(group) => patching::order_event(&change, group),
            TimelineKey::PatchProgress(group) => patching::progress_event(&change, group),
            TimelineKey::PatchReport(id) => patching::report_event(&change, id),
            TimelineKey::SchedulerLease => machines::scheduler_lease_event(&change),
            TimelineKey::Secret(name) => units::secret_event(&change, name),
            TimelineKey::StepWait(_)
            | TimelineKey::Home(_)
            | TimelineKey::RefusedMachine(_)
            | TimelineKey::RebootdInfo(_)
            | TimelineKey::Delivery(_)
            | TimelineKey::SenderAlive => None,
            TimelineKey::Record(noun, name) => generic_record_event(&change, noun, name),
        };
        event.into_iter().collect()
    }

    /// Corrects `event` using earlier events of the same machine. For example, a machine that goes offline during a
    /// reboot is reported as rebooting, not as lost.
    fn refine_with_machine_history(&mut self, event: &mut TimelineEvent) {
        let Some(id) = &event.machine else { return };
        match event.kind {
            EventKind::RebootRequested => {
                self.unanswered.insert(id.clone());
            }
            EventKind::RebootProgress
            | EventKind::RebootStarted
            | EventKind::RebootDone
            | EventKind::RebootCancelled => {
                self.unanswered.remove(id);
            }
            _ => {}
        }
        match (event.kind, event.state) {
            (EventKind::RebootStarted, _) => drop(self.rebooting.insert(id.clone())),
            (EventKind::RebootDone | EventKind::RebootCancelled | EventKind::MachineUp, _) => {
                self.rebooting.remove(id);
            }
            (EventKind::MachineCordoned | EventKind::MachineDrained, Some(state)) => {
                self.restricted.insert(id.clone(), state);
            }
            (EventKind::MachineUncordoned, _) => drop(self.restricted.remove(id)),
            (EventKind::MachineLost, _) if self.rebooting.contains(id) => {
                event.text =
                    format!("{} is unreachable during its reboot", hostname_or_id(&self.hostnames, id));
                (event.severity, event.state) = (Severity::Info, Some(State::Rebooting));
            }
            (EventKind::UnitLost, _) if self.rebooting.contains(id) => event.severity = Severity::Info,
            _ => {}
        }
        if event.state == Some(State::Up) {
            event.state = self.restricted.get(id).copied().or(event.state);
        }
    }
}

pub(super) fn is_routine_entry(entry: &JournalEntry) -> bool {
    let JournalChange::Key(change) = &entry.change else { return false };
    change.removed.is_empty()
        && is_routine(&change.key, &change.action, change.value.as_deref().map(str::as_bytes))
}

/// Returns the event for a record that has no event kind of its own, such as a budget. Ignores the record's expiry, and
/// modifications that no user made.
fn generic_record_event(change: &RecordChange, noun: &str, name: &str) -> Option<TimelineEvent> {
    let verb = match (change.is_new(), change.raw.is_removal()) {
        (true, _) => "created",
        _ if change.raw.action == "expire" => return None,
        (_, true) => "removed",
        _ if change.blank.user.is_none() || change.is_field_changed("holders") => return None,
        // `muster notify test` leaves the channel as it is.
        _ if change.is_field_changed("test") => return None,
        _ => "changed",
    };
    Some(change.event(EventKind::RecordChanged, format!("{noun} {name} was {verb}")))
}
