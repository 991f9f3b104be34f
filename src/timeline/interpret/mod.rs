//! Turns journal entries into timeline events.
//!
//! An entry holds a key's old and new value, so it can be read without the entries before it. Records are read as
//! untyped JSON, because the journal may hold records that older releases wrote.

mod change;
mod conditions;
mod machines;
mod patching;
mod units;

use std::collections::{BTreeMap, BTreeSet};

use super::event::{EventKind, Severity, State, TimelineEvent};
use crate::model::builtin_roles::{MACHINE_USER_PREFIX, STORE_USER_PREFIX};
use crate::model::journal::{JournalChange, JournalEntry, JournalKeyChange, TimelineKey};
pub(super) use change::hostname_or_id;
use change::{RecordChange, str_or_empty};
pub(super) use conditions::describe_key_change;

#[derive(Debug, Default)]
pub(super) struct JournalInterpreter {
    /// Host names by machine id.
    pub hostnames: BTreeMap<String, String>,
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
            condition: None,
            text: String::new(),
        };
        let mut events = match &entry.change {
            JournalChange::Key(change) => self.events_of_key_change(change, blank),
            JournalChange::Leader { member, term } => {
                let text = format!("{member} became the store's leader (term {term})");
                vec![blank.with_kind(EventKind::LeaderElected, text)]
            }
            JournalChange::Member { text } => vec![blank.with_kind(EventKind::MemberChanged, text)],
            JournalChange::Access { text } => vec![blank.with_kind(EventKind::AccessChanged, text)],
            JournalChange::Gap { after_index, reason } => {
                let text = format!("the journal misses the changes after index {after_index}");
                vec![blank.with_kind(EventKind::Gap, text).with_reason(reason).into_warning()]
            }
        };
        for event in &mut events {
            event.hostname = event.machine.as_ref().and_then(|id| self.hostnames.get(id)).cloned();
            self.refine_with_machine_history(event);
        }
        events
    }

    fn events_of_key_change(&mut self, raw: &JournalKeyChange, blank: TimelineEvent) -> Vec<TimelineEvent> {
        let Some(key) = TimelineKey::parse(&raw.key) else { return Vec::new() };
        if raw.dir != matches!(key, TimelineKey::Presence(_)) {
            return Vec::new();
        }
        let (old, new) = RecordChange::parse_values(raw);
        if let TimelineKey::MachineInfo(id) = key
            && !str_or_empty(&new["hostname"]).is_empty()
        {
            self.hostnames.insert(id.into(), str_or_empty(&new["hostname"]).into());
        }
        let change = RecordChange { raw, old, new, blank, hostnames: &self.hostnames };
        let event = match key {
            TimelineKey::Unit(unit) => return units::unit_record_events(&change, unit),
            TimelineKey::Presence(id) => return machines::presence_events(&change, id),
            TimelineKey::RebootLock => return machines::reboot_lock_events(&change),
            TimelineKey::Placement(unit) => {
                let condition = change.new["machine"]
                    .as_str()
                    .and_then(|id| conditions::condition_event(&change, unit, id));
                return units::placement_event(&change, unit).into_iter().chain(condition).collect();
            }
            TimelineKey::Assignment { machine, unit } => conditions::condition_event(&change, unit, machine),
            TimelineKey::Flag => conditions::flag_event(&change),
            TimelineKey::Update(unit) => units::rolling_update_event(&change, unit),
            TimelineKey::UnitState { machine, unit } => units::unit_state_event(&change, machine, unit),
            TimelineKey::Heartbeat { machine, name } => units::heartbeat_event(&change, machine, name),
            TimelineKey::MachineInfo(id) => machines::machine_info_event(&change, id),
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
                event.text = format!("{} went offline for its reboot", hostname_or_id(&self.hostnames, id));
                (event.severity, event.state) = (Severity::Info, Some(State::Rebooting));
            }
            _ => {}
        }
        if event.state == Some(State::Up) {
            event.state = self.restricted.get(id).copied().or(event.state);
        }
    }
}

/// Returns the event for a record that has no event kind of its own, such as a budget. Ignores the record's expiry, and
/// modifications that no user made.
fn generic_record_event(change: &RecordChange, noun: &str, name: &str) -> Option<TimelineEvent> {
    let verb = match (change.is_new(), change.raw.is_removal()) {
        (true, _) => "created",
        _ if change.raw.action == "expire" => return None,
        (_, true) => "removed",
        _ if change.blank.user.is_none() || change.is_field_changed("holders") => return None,
        _ => "changed",
    };
    Some(change.event(EventKind::RecordChanged, format!("{noun} {name} was {verb}")))
}
