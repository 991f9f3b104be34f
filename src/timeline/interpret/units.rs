//! Events of unit records, placements, unit states, updates and heartbeats.

use serde_json::Value;

use super::change::{Change, text_of};
use crate::ids::UnitName;
use crate::model::unit::describe_exit;
use crate::timeline::event::{EventKind, State, TimelineEvent};

pub(super) fn record(change: &Change, unit: &str) -> Vec<TimelineEvent> {
    let Change { old, new, .. } = change;
    let event = |kind, what: &str| change.event(kind, format!("{unit} {what}")).about(unit);
    if change.raw.is_removal() {
        return vec![event(EventKind::UnitRemoved, "was removed").entering(State::Removed)];
    }
    let mut events = Vec::new();
    let replicas = |record: &Value| record["options"]["replicas"].as_u64();
    if change.is_new() {
        events.push(event(EventKind::UnitSubmitted, "was submitted"));
    } else if let (Some(before), Some(after)) = (replicas(old), replicas(new))
        && before != after
    {
        events.push(event(EventKind::UnitChanged, &format!("was scaled from {before} to {after} replicas")));
    } else if change.differs("hash") {
        let revision = new["history"].as_array().and_then(|history| history.last()).unwrap_or(&Value::Null);
        let number = revision["revision"].as_u64().map(|it| format!(" (revision {it})")).unwrap_or_default();
        let mut changed = event(EventKind::UnitChanged, &format!("got a new unit file{number}"));
        changed.user = changed.user.or(revision["by"].as_str().map(String::from));
        events.push(changed);
    }
    let is_launched = |record: &Value| record["desired"] == "launched";
    match (is_launched(old), is_launched(new)) {
        (false, true) => events.push(event(EventKind::StartRequested, "was told to start")),
        (true, false) => events.push(event(EventKind::StopRequested, "was told to stop")),
        _ => {}
    }
    let update_flag = |record: &Value, name: &str| record["update"][name] == true;
    let toggled = |name: &str| update_flag(old, name) != update_flag(new, name);
    let other_request = match text_of(&new["verb"]) {
        _ if !events.is_empty() => None,
        _ if toggled("paused") && update_flag(new, "paused") => {
            Some((EventKind::UpdateProgress, "had its update paused"))
        }
        _ if toggled("paused") => Some((EventKind::UpdateProgress, "had its update resumed")),
        _ if toggled("promoted") => Some((EventKind::UpdateProgress, "had its update promoted")),
        _ if !change.differs("generation") => None,
        _ if new["run_now"] == new["generation"] => Some((EventKind::StartRequested, "was told to run now")),
        "restart" => Some((EventKind::RestartRequested, "was told to restart")),
        "reload" => Some((EventKind::RestartRequested, "was told to reload")),
        _ if is_launched(new) => Some((EventKind::StartRequested, "was told to start")),
        _ if new["desired"] == "loaded" && change.differs("desired") => {
            Some((EventKind::UnitChanged, "was told to load"))
        }
        _ if change.differs("desired") => Some((EventKind::UnitChanged, "was told to unload")),
        _ => None,
    };
    events.extend(other_request.map(|(kind, what)| event(kind, what)));
    events
}

pub(super) fn placement(change: &Change, unit: &str) -> Option<TimelineEvent> {
    let Change { old, new, .. } = change;
    if !new.is_object() {
        return None;
    }
    let (from, to) = (old["machine"].as_str(), new["machine"].as_str());
    let mut reason = text_of(&new["reason"]).to_string();
    if let Some(id) = from {
        reason = reason
            .replace(&format!("machine {} ", id.get(..8).unwrap_or(id)), &format!("{} ", change.host(id)));
    }
    let event = |kind, what: String| TimelineEvent {
        from_machine: from.filter(|_| from != to).map(String::from),
        ..change.event(kind, format!("{unit} {what}")).about(unit)
    };
    if let Some(machine) = new["preempted"]["machine"].as_str().filter(|_| change.differs("preempted")) {
        let what =
            format!("was preempted on {} by {}", change.host(machine), text_of(&new["preempted"]["by"]));
        return Some(event(EventKind::UnitPreempted, what).warning().entering(State::Pending));
    }
    let placed = match (from, to) {
        (None, None) if !change.differs("reason") => return None,
        (_, None) => {
            event(EventKind::UnitPending, "cannot be placed".into()).warning().entering(State::Pending)
        }
        (None, Some(to)) => event(EventKind::UnitPlaced, format!("was placed on {}", change.host(to))).on(to),
        (Some(from), Some(to)) if from != to => {
            event(EventKind::UnitMoved, format!("moved from {} to {}", change.host(from), change.host(to)))
                .on(to)
        }
        (Some(_), Some(to)) if new["failures"]["count"].as_u64() > old["failures"]["count"].as_u64() => {
            event(EventKind::UnitPlaced, format!("was retried on {}", change.host(to))).on(to)
        }
        (Some(_), Some(_)) => return None,
    };
    Some(placed.because(&reason))
}

/// Returns the state that a machine reports for a unit; `None` while it stops, or before systemd has answered.
fn reported_state(report: &Value) -> Option<State> {
    let has_failed = !matches!(text_of(&report["result"]), "" | "success");
    match text_of(&report["active"]) {
        _ if report["refused"] == true => Some(State::Failed),
        _ if report["finished"] == true => Some(State::Finished),
        "active" | "reloading" => Some(State::Running),
        "failed" => Some(State::Failed),
        "activating" if has_failed && text_of(&report["sub"]).starts_with("auto-restart") => {
            Some(State::Failed)
        }
        "activating" => Some(State::Starting),
        _ if !text_of(&report["problem"]).is_empty() => Some(State::Failed),
        "inactive" => Some(State::Stopped),
        _ => None,
    }
}

fn failure_reason(report: &Value) -> String {
    let (result, status) = (text_of(&report["result"]), report["exit"].as_i64());
    if let Some(exit) = status.and_then(|status| describe_exit(result, status)) {
        return exit;
    }
    match (result, status) {
        ("oom-kill", _) => "out of memory".into(),
        ("watchdog", _) => "watchdog timeout".into(),
        ("" | "success", _) => text_of(&report["problem"]).into(),
        (result, Some(status)) if status != 0 => format!("{result}, last exit status {status}"),
        (result, _) => result.into(),
    }
}

pub(super) fn state(change: &Change, machine: &str, unit: &str) -> Option<TimelineEvent> {
    // The report of an adopted unit wraps its state.
    let [old, new] = [&change.old, &change.new].map(|report| report.get("state").unwrap_or(report));
    let host = change.host(machine);
    let event =
        |kind, verb: &str| change.event(kind, format!("{unit} {verb} on {host}")).about(unit).on(machine);
    if !new["lost"].is_null() && new["lost"] != old["lost"] {
        return Some(event(EventKind::HeartbeatLost, "lost its heartbeat").error());
    }
    let before = reported_state(old);
    let was_up = matches!(before, Some(State::Running | State::Starting)) || old["active"] == "deactivating";
    let after = if change.raw.is_removal() { State::Stopped } else { reported_state(new)? };
    // A quick restart may show only as a new process id or start time, without a change of state.
    let is_new_run = |field: &str| !old[field].is_null() && !new[field].is_null() && old[field] != new[field];
    let is_repeat = before == Some(after);
    let event = match after {
        State::Running if !is_repeat => event(EventKind::UnitStarted, "started"),
        State::Running if is_new_run("main_pid") => event(EventKind::UnitStarted, "restarted"),
        State::Starting if !is_repeat => event(EventKind::UnitStarting, "began to start"),
        State::Finished if !is_repeat || is_new_run("since") => event(EventKind::UnitFinished, "finished"),
        State::Failed if !is_repeat || is_new_run("since") || failure_reason(old) != failure_reason(new) => {
            let verb = if new["refused"] == true { "was refused" } else { "failed" };
            event(EventKind::UnitFailed, verb).because(&failure_reason(new)).error()
        }
        State::Stopped if was_up => event(EventKind::UnitStopped, "stopped"),
        State::Stopped if before == Some(State::Failed) => event(EventKind::UnitStopped, "was cleared"),
        _ => return None,
    };
    Some(event.entering(after))
}

pub(super) fn update(change: &Change, unit: &str) -> Option<TimelineEvent> {
    let Change { old, new, .. } = change;
    if !change.differs("phase") && !change.differs("target") {
        return None;
    }
    let event = |kind, what: &str| change.event(kind, format!("the update of {unit} {what}")).about(unit);
    let failure = text_of(&new["failure"]);
    Some(match text_of(&new["phase"]) {
        "running" if old["phase"] == "canary" && !change.differs("target") => {
            event(EventKind::UpdateProgress, "continued after its canaries")
        }
        "running" => event(EventKind::UpdateStarted, "began"),
        "canary" if change.differs("target") => event(EventKind::UpdateStarted, "began with canaries"),
        "canary" => event(EventKind::UpdateProgress, "reached its canaries"),
        "done" => event(EventKind::UpdateDone, "was completed"),
        "failed" | "reverting" => event(EventKind::UpdateFailed, "failed").because(failure).error(),
        "reverted" if old["phase"] == "reverting" => {
            event(EventKind::UpdateRolledBack, "was rolled back").warning()
        }
        "reverted" => event(EventKind::UpdateRolledBack, "was rolled back").because(failure).warning(),
        _ => return None,
    })
}

pub(super) fn heartbeat(change: &Change, machine: &str, name: &str) -> Option<TimelineEvent> {
    let host = change.host(machine);
    let event = match change.raw.action.as_str() {
        "expire" => {
            change.event(EventKind::HeartbeatLost, format!("{name} lost its heartbeat on {host}")).error()
        }
        _ if change.raw.is_removal() => {
            change.event(EventKind::HeartbeatStopped, format!("{name} ended its heartbeat on {host}"))
        }
        _ if change.is_new() => {
            change.event(EventKind::HeartbeatUp, format!("{name} began its heartbeat on {host}"))
        }
        _ => return None,
    };
    Some(TimelineEvent { unit: name.parse::<UnitName>().is_ok().then(|| name.into()), ..event.on(machine) })
}
