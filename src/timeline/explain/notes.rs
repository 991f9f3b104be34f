//! Facts that belong to an explanation without being causes.

use super::{EventHistory, event_to_cause, machine_name_of};
use crate::event::EventKind::*;
use crate::event::{Explanation, State, TimelineEvent};

impl EventHistory<'_> {
    /// Returns the notes on a unit whose state began with the event at index `at`.
    pub(super) fn unit_notes(&self, at: usize) -> Vec<String> {
        let (end, event) = (self.events.len(), &self.events[at]);
        let mut notes = Vec::new();
        if let Some(request) =
            self.last_unit_event(end, &[StartRequested, StopRequested]).filter(|it| *it > at)
            && (event.state == Some(State::Running)) == self.has_kind(request, &[StopRequested])
        {
            notes.push(format!("since then, {}", event_to_cause(&self.events[request]).text));
        }
        if self.last_unit_event_on_machine(end, event.machine.as_deref(), &[UnitLost]) > Some(at) {
            notes.push(format!("since then, {} was unreachable for a time", machine_name_of(event)));
        }
        let duplicate = self.last_unit_event(end, &[UnitDuplicated]).filter(|it| *it > at);
        notes.extend(duplicate.map(|it| self.events[it].text.clone()));
        let calm = self.last_unit_event(end, &[UnitFinished, UnitStopped, UnitChanged, UnitSubmitted]);
        let is_failure = |it: &&TimelineEvent| {
            it.kind == UnitFailed && it.machine == event.machine && self.concerns_unit(it)
        };
        let failures = self.events[calm.unwrap_or(0)..].iter().filter(is_failure).count();
        if failures > 1 {
            notes.push(format!(
                "its last {failures} runs that ended on {} have failed",
                machine_name_of(event)
            ));
        }
        notes
    }

    /// Returns the outage of the machine's store member, if it has begun since the machine last came online.
    pub(super) fn member_note(&self, id: &str, name: &str) -> Option<String> {
        let is_of_member = |it: &TimelineEvent| {
            matches!(it.kind, MemberDown | MemberUp) && it.hostname.as_deref() == Some(name)
        };
        let online = self.last_machine_event(self.events.len(), Some(id), &[MachineUp]);
        let at = self.last_matching(self.events.len(), is_of_member).filter(|it| Some(*it) > online)?;
        self.has_kind(at, &[MemberDown]).then(|| self.events[at].text.clone())
    }

    /// Says how the loss of a machine was noticed, and what cannot be known about its cause.
    pub(super) fn explain_machine_loss(name: &str, explanation: &mut Explanation) {
        let is_announced = explanation.causes.len() > 1;
        if let Some(loss) = explanation.causes.first_mut() {
            let detail = if is_announced { "" } else { ", without announcing a stop or reboot" };
            loss.text = format!("the agent of {name} stopped renewing its registration{detail}");
        }
        let check = format!("run `systemctl status muster-agent` on {name}");
        explanation.notes.push(match is_announced {
            true => check,
            false => format!(
                "a power loss, a network failure and a dead agent look alike until {name} returns, so its units may still run; {check}"
            ),
        });
    }
}
