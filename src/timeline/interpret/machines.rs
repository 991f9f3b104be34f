//! Events of machines: presence, settings, reboots and the scheduler's lease.

use serde_json::Value;

use muster_model::journal::TimelineKey;

use super::change::{RecordChange, str_or_empty};
use crate::event::{EventKind, State, TimelineEvent};

/// The parts of a machine's last info record that tell a reboot from an interruption.
#[derive(Debug)]
pub(super) struct KnownAgent {
    boot_id: Value,
    started: Value,
    has_stopped: bool,
}

impl KnownAgent {
    pub(crate) fn from_info(info: &Value) -> Option<Self> {
        let (boot_id, started) = (info.get("boot_id")?.clone(), info["since"].clone());
        Some(Self { boot_id, started, has_stopped: info["agent_stopped"] == true })
    }

    fn describe_return(&self, info: &Value, is_rebooting: bool) -> &'static str {
        match (self.boot_id == info["boot_id"], self.has_stopped || is_rebooting) {
            (false, true) => "came online after a new boot",
            (false, false) => {
                "came online after a new boot; it had announced no shutdown, as in a power loss or crash"
            }
            // After a step of the clock, a new agent can have the start time of the one that stopped.
            (true, _) if !self.has_stopped && self.started == info["since"] => {
                "is reachable again; it has not rebooted"
            }
            (true, _) => "came online with a restarted agent",
        }
    }
}

pub(super) fn presence_events(change: &RecordChange, id: &str) -> Vec<TimelineEvent> {
    // A directory can also expire before its agent has completed the registration.
    let had_info = change.raw.removed_more || change.raw.removed.iter().any(|key| key.ends_with("/info"));
    if !change.raw.is_removal() || change.raw.action == "expire" && !had_info {
        return Vec::new();
    }
    let host = change.hostname(id);
    let lost = match change.raw.action.as_str() {
        "expire" => change.event(EventKind::MachineLost, format!("{host} became unreachable")).into_error(),
        _ => change.event(EventKind::MachineLost, format!("{host} is no longer registered")).into_warning(),
    };
    let units = change.raw.removed.iter().filter_map(|key| match TimelineKey::parse(key)? {
        TimelineKey::UnitState { unit, .. } => {
            let event = change.event(EventKind::UnitLost, format!("{unit} is no longer reported by {host}"));
            Some(event.with_unit(unit).with_machine(id).into_warning().with_state(State::Unknown))
        }
        _ => None,
    });
    std::iter::once(lost.with_machine(id).with_state(State::Unreachable)).chain(units).collect()
}

pub(super) fn machine_info_event(
    change: &RecordChange,
    id: &str,
    before: Option<&KnownAgent>,
    is_rebooting: bool,
) -> Option<TimelineEvent> {
    let event =
        |kind, what: &str| change.event(kind, format!("{} {what}", change.hostname(id))).with_machine(id);
    let up = |what| Some(event(EventKind::MachineUp, what).with_state(State::Up));
    match () {
        () if change.raw.is_removal() => None,
        () if change.is_new() || change.is_field_changed("boot_id") => {
            up(before.map_or("came online", |agent| agent.describe_return(&change.new, is_rebooting)))
        }
        () if change.is_flag_turned_on("agent_stopped") => {
            Some(event(EventKind::AgentStopped, "stopped its agent"))
        }
        () if change.is_flag_turned_on("leaving") => {
            Some(event(EventKind::MachineChanged, "began to leave the cluster"))
        }
        () if change.old["agent_stopped"] == true && change.is_field_changed("agent_stopped") => {
            up("started its agent again")
        }
        () if change.is_field_changed("since") => {
            Some(event(EventKind::MachineChanged, "restarted its agent"))
        }
        () => None,
    }
}

pub(super) fn machine_settings_event(change: &RecordChange, id: &str) -> Option<TimelineEvent> {
    let state_of = |settings: &Value| match (settings["drain"] == true, settings["cordon"] == true) {
        (true, _) => State::Draining,
        (_, true) => State::Cordoned,
        _ => State::Up,
    };
    let event =
        |kind, what: &str| change.event(kind, format!("{} {what}", change.hostname(id))).with_machine(id);
    let state = state_of(&change.new);
    if state == state_of(&change.old) {
        return change
            .is_field_changed("metadata")
            .then(|| event(EventKind::MachineChanged, "got new metadata"));
    }
    let event = match state {
        State::Draining => event(EventKind::MachineDrained, "was drained"),
        State::Cordoned if change.old["drain"] == true => {
            event(EventKind::MachineCordoned, "was undrained and stays cordoned")
        }
        State::Up if change.old["drain"] == true => event(EventKind::MachineUncordoned, "was undrained"),
        State::Cordoned => event(EventKind::MachineCordoned, "was cordoned"),
        _ => event(EventKind::MachineUncordoned, "was uncordoned"),
    };
    Some(event.with_state(state))
}

/// Returns the event for a reboot request that was made or withdrawn. `is_unanswered` means that rebootd has not yet
/// acted on the machine's last request.
pub(super) fn reboot_request_event(
    change: &RecordChange,
    id: &str,
    is_unanswered: bool,
) -> Option<TimelineEvent> {
    let host = change.hostname(id);
    let Some(value) = &change.raw.value else {
        // Not every deletion is a withdrawal: rebootd also deletes the request after the reboot.
        let cancelled =
            change.event(EventKind::RebootCancelled, format!("the reboot request of {host} was withdrawn"));
        return (is_unanswered || change.blank.user.is_some()).then(|| cancelled.with_machine(id));
    };
    let reason = if change.new.is_object() { str_or_empty(&change.new["reason"]) } else { value };
    Some(
        change
            .event(EventKind::RebootRequested, format!("{host} was told to reboot"))
            .with_machine(id)
            .with_reason(reason),
    )
}

pub(super) fn reboot_phase_event(change: &RecordChange, id: &str) -> Option<TimelineEvent> {
    let RecordChange { old, new, .. } = change;
    let event =
        |kind, what: &str| change.event(kind, format!("{} {what}", change.hostname(id))).with_machine(id);
    let reason = str_or_empty(&new["reason"]);
    // Both a completed and a cancelled reboot end in the phase `releasing`; the previous phase tells them apart.
    if change.raw.is_removal() || new["phase"] == "releasing" {
        let cancelled = event(EventKind::RebootCancelled, "called off its reboot");
        return match str_or_empty(&old["phase"]) {
            "releasing" | "" => None,
            _ if old["patch"] == "reboot-skipped" => Some(
                event(EventKind::RebootCancelled, "passed its health checks without a reboot")
                    .with_state(State::Up),
            ),
            "back" | "checking" => {
                Some(event(EventKind::RebootDone, "completed its reboot").with_state(State::Up))
            }
            "leaving" | "draining" => Some(cancelled.with_state(State::Up)),
            _ => Some(cancelled),
        };
    }
    if change.is_field_changed("stuck") && !matches!(new["stuck"], Value::Null | Value::Bool(false)) {
        let stuck = event(EventKind::RebootStuck, "did not become healthy after its reboot");
        return Some(stuck.with_reason(str_or_empty(&new["waits_for"])).into_error());
    }
    let progress = |what| event(EventKind::RebootProgress, what);
    // Every reboot passes through this phase, but only one that has to wait gives a reason.
    let is_waiting = |it: &Value| it["phase"] == "waiting-for-window" && it["waits_for"].is_string();
    if is_waiting(new) && !is_waiting(old) {
        let is_paused = str_or_empty(&new["waits_for"]).contains("paused");
        let what = if is_paused {
            "began to wait for the end of a pause"
        } else {
            "began to wait for its reboot window"
        };
        return Some(progress(what).with_reason(reason));
    }
    if !change.is_field_changed("phase") {
        return None;
    }
    Some(match str_or_empty(&new["phase"]) {
        "waiting-for-lock" => progress("began to wait for the reboot lock").with_reason(reason),
        "draining" => progress("began to move its units away for a reboot")
            .with_reason(reason)
            .with_state(State::Draining),
        "leaving" => event(EventKind::RebootStarted, "began to reboot")
            .with_reason(reason)
            .with_state(State::Rebooting),
        "checking" if new["patch"] == "reboot-skipped" => progress("began its health checks"),
        "checking" => progress("began its health checks after the reboot"),
        _ => return None,
    })
}

pub(super) fn reboot_lock_events(change: &RecordChange) -> Vec<TimelineEvent> {
    let [old, new] = [&change.old, &change.new].map(|semaphore| {
        semaphore["holders"].as_array().into_iter().flatten().map(str_or_empty).collect::<Vec<_>>()
    });
    let names: Vec<String> = new.iter().map(|id| change.hostname(id)).collect();
    let holders = if names.is_empty() { "none".into() } else { names.join(", ") };
    let event = |id: &str, verb: &str| {
        let text = format!("{} {verb} the reboot lock (holders: {holders})", change.hostname(id));
        change.event(EventKind::RebootLock, text).with_machine(id)
    };
    let released = old.iter().filter(|id| !new.contains(id)).map(|id| event(id, "released"));
    let taken = new.iter().filter(|id| !old.contains(id)).map(|id| event(id, "took"));
    let resized =
        (change.is_field_changed("max") && !change.is_new() && !change.raw.is_removal()).then(|| {
            change
                .event(EventKind::RebootLock, format!("the reboot lock was resized to {}", change.new["max"]))
        });
    released.chain(taken).chain(resized).collect()
}

pub(super) fn reboot_pause_event(change: &RecordChange, group: &str, machine: Option<&str>) -> TimelineEvent {
    let scope = machine.map_or_else(|| format!("group {group}"), |id| change.hostname(id));
    let event = match change.raw.is_removal() {
        true => change.event(EventKind::RebootsResumed, format!("reboots of {scope} were resumed")),
        false => change.event(EventKind::RebootsPaused, format!("reboots of {scope} were paused")),
    };
    TimelineEvent {
        machine: machine.map(String::from),
        ..event.with_reason(str_or_empty(&change.new["reason"]))
    }
}

pub(super) fn scheduler_lease_event(change: &RecordChange) -> Option<TimelineEvent> {
    let holder = change.new["holder"].as_str().filter(|_| change.is_field_changed("holder"))?;
    Some(
        change
            .event(EventKind::SchedulerElected, format!("{} became the scheduler", change.hostname(holder)))
            .with_machine(holder),
    )
}
