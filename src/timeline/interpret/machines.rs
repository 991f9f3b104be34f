//! Events of machines: presence, settings, reboots and the scheduler's lease.

use serde_json::Value;

use super::change::{Change, text_of};
use crate::model::journal::ClusterKey;
use crate::timeline::event::{EventKind, State, TimelineEvent};

pub(super) fn presence(change: &Change, id: &str) -> Vec<TimelineEvent> {
    if !change.raw.is_removal() {
        return Vec::new();
    }
    let host = change.host(id);
    let lost = match change.raw.action.as_str() {
        "expire" => change.event(EventKind::MachineLost, format!("{host} became unreachable")).error(),
        _ => change.event(EventKind::MachineLost, format!("{host} went offline")).warning(),
    };
    let units = change.raw.removed.iter().filter_map(|key| match ClusterKey::parse(key)? {
        ClusterKey::UnitState { unit, .. } => {
            let event = change.event(EventKind::UnitLost, format!("{unit} is no longer reported by {host}"));
            Some(event.about(unit).on(id).warning().entering(State::Unknown))
        }
        _ => None,
    });
    std::iter::once(lost.on(id).entering(State::Unreachable)).chain(units).collect()
}

pub(super) fn info(change: &Change, id: &str) -> Option<TimelineEvent> {
    let event = |kind, what: &str| change.event(kind, format!("{} {what}", change.host(id))).on(id);
    let up = |what| Some(event(EventKind::MachineUp, what).entering(State::Up));
    match () {
        () if change.raw.is_removal() => None,
        () if change.is_new() => up("came online"),
        () if change.differs("boot_id") => up("came online after a new boot"),
        () if change.sets("agent_stopped") => Some(event(EventKind::AgentStopped, "stopped its agent")),
        () if change.sets("leaving") => Some(event(EventKind::MachineChanged, "began to leave the cluster")),
        () if change.old["agent_stopped"] == true && change.differs("agent_stopped") => {
            up("started its agent again")
        }
        () => None,
    }
}

pub(super) fn settings(change: &Change, id: &str) -> Option<TimelineEvent> {
    let state_of = |settings: &Value| match (settings["drain"] == true, settings["cordon"] == true) {
        (true, _) => State::Draining,
        (_, true) => State::Cordoned,
        _ => State::Up,
    };
    let event = |kind, what: &str| change.event(kind, format!("{} {what}", change.host(id))).on(id);
    let state = state_of(&change.new);
    if state == state_of(&change.old) {
        return change.differs("metadata").then(|| event(EventKind::MachineChanged, "got new metadata"));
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
    Some(event.entering(state))
}

/// Returns the event for a reboot request that was made or withdrawn. `is_unanswered` means that rebootd has not yet
/// acted on the machine's last request.
pub(super) fn reboot_request(change: &Change, id: &str, is_unanswered: bool) -> Option<TimelineEvent> {
    let host = change.host(id);
    let Some(value) = &change.raw.value else {
        // rebootd also removes a request once it has fulfilled it, which is not a withdrawal.
        let cancelled =
            change.event(EventKind::RebootCancelled, format!("the reboot request of {host} was withdrawn"));
        return (is_unanswered || change.blank.user.is_some()).then(|| cancelled.on(id));
    };
    let reason = if change.new.is_object() { text_of(&change.new["reason"]) } else { value };
    Some(
        change.event(EventKind::RebootRequested, format!("{host} was told to reboot")).on(id).because(reason),
    )
}

pub(super) fn reboot(change: &Change, id: &str) -> Option<TimelineEvent> {
    let Change { old, new, .. } = change;
    let event = |kind, what: &str| change.event(kind, format!("{} {what}", change.host(id))).on(id);
    let reason = text_of(&new["reason"]);
    // Both a completed and a cancelled reboot end in the phase `releasing`, so the phase before it decides.
    if change.raw.is_removal() || new["phase"] == "releasing" {
        let cancelled = event(EventKind::RebootCancelled, "called off its reboot");
        return match text_of(&old["phase"]) {
            "releasing" | "" => None,
            "back" | "checking" => {
                Some(event(EventKind::RebootDone, "completed its reboot").entering(State::Up))
            }
            "leaving" | "draining" => Some(cancelled.entering(State::Up)),
            _ => Some(cancelled),
        };
    }
    if change.differs("stuck") && !matches!(new["stuck"], Value::Null | Value::Bool(false)) {
        let stuck = event(EventKind::RebootStuck, "did not become healthy after its reboot");
        return Some(stuck.because(text_of(&new["waits_for"])).error());
    }
    if !change.differs("phase") {
        return None;
    }
    let progress = |what| event(EventKind::RebootProgress, what);
    Some(match text_of(&new["phase"]) {
        "waiting-for-window" => progress("began to wait for its reboot window").because(reason),
        "waiting-for-lock" => progress("began to wait for the reboot lock").because(reason),
        "draining" => {
            progress("began to move its units away for a reboot").because(reason).entering(State::Draining)
        }
        "leaving" => {
            event(EventKind::RebootStarted, "began to reboot").because(reason).entering(State::Rebooting)
        }
        "checking" => progress("began its health checks after the reboot"),
        _ => return None,
    })
}

pub(super) fn reboot_lock(change: &Change) -> Vec<TimelineEvent> {
    let [old, new] = [&change.old, &change.new].map(|semaphore| {
        semaphore["holders"].as_array().into_iter().flatten().map(text_of).collect::<Vec<_>>()
    });
    let names: Vec<String> = new.iter().map(|id| change.host(id)).collect();
    let holders = if names.is_empty() { "none".into() } else { names.join(", ") };
    let event = |id: &str, verb: &str| {
        let text = format!("{} {verb} the reboot lock (holders: {holders})", change.host(id));
        change.event(EventKind::RebootLock, text).on(id)
    };
    let released = old.iter().filter(|id| !new.contains(id)).map(|id| event(id, "released"));
    let taken = new.iter().filter(|id| !old.contains(id)).map(|id| event(id, "took"));
    let resized = (change.differs("max") && !change.is_new() && !change.raw.is_removal()).then(|| {
        change.event(EventKind::RebootLock, format!("the reboot lock was resized to {}", change.new["max"]))
    });
    released.chain(taken).chain(resized).collect()
}

pub(super) fn reboot_pause(change: &Change, group: &str, machine: Option<&str>) -> TimelineEvent {
    let scope = machine.map_or_else(|| format!("group {group}"), |id| change.host(id));
    let event = match change.raw.is_removal() {
        true => change.event(EventKind::RebootsResumed, format!("reboots of {scope} were resumed")),
        false => change.event(EventKind::RebootsPaused, format!("reboots of {scope} were paused")),
    };
    TimelineEvent { machine: machine.map(String::from), ..event.because(text_of(&change.new["reason"])) }
}

pub(super) fn scheduler_lease(change: &Change) -> Option<TimelineEvent> {
    let holder = change.new["holder"].as_str().filter(|_| change.differs("holder"))?;
    Some(
        change
            .event(EventKind::SchedulerElected, format!("{} became the scheduler", change.host(holder)))
            .on(holder),
    )
}
