//! Events of unit records, placements, jobs, updates and heartbeats.

use serde_json::Value;

use muster_base::ids::UnitName;

use super::change::{RecordChange, str_or_empty};
use super::placement_cause::placement_details;
use crate::event::{EventKind, State, TimelineEvent};

pub(super) fn unit_record_events(change: &RecordChange, unit: &str) -> Vec<TimelineEvent> {
    let RecordChange { old, new, .. } = change;
    let event = |kind, what: &str| change.event(kind, format!("{unit} {what}")).with_unit(unit);
    if change.raw.is_removal() {
        return vec![event(EventKind::UnitRemoved, "was removed").with_state(State::Removed)];
    }
    let count = |record: &Value| record["scale"].as_u64().or(record["options"]["replicas"].as_u64());
    let replicas = count(new).map(|after| (count(old).unwrap_or(0), after));
    let mut events = Vec::new();
    if change.is_new() {
        events.push(TimelineEvent { replicas, ..event(EventKind::UnitSubmitted, "was submitted") });
    } else {
        events.extend(replicas.filter(|(before, after)| before != after).map(|(before, after)| {
            let scaled =
                event(EventKind::UnitChanged, &format!("was scaled from {before} to {after} replicas"));
            TimelineEvent { replicas, ..scaled }
        }));
        events.extend(new_file_event(change, unit));
    }
    let is_launched = |record: &Value| record["desired"] == "launched";
    match (is_launched(old), is_launched(new)) {
        (false, true) => events.push(event(EventKind::StartRequested, "was told to start")),
        (true, false) => events.push(event(EventKind::StopRequested, "was told to stop")),
        _ => {}
    }
    let update_flag = |record: &Value, name: &str| record["update"][name] == true;
    let toggled = |name: &str| update_flag(old, name) != update_flag(new, name);
    let other_request = match str_or_empty(&new["verb"]) {
        _ if !events.is_empty() => None,
        _ if toggled("paused") && update_flag(new, "paused") => {
            Some((EventKind::UpdateProgress, "had its update paused"))
        }
        _ if toggled("paused") => Some((EventKind::UpdateProgress, "had its update resumed")),
        _ if toggled("promoted") => Some((EventKind::UpdateProgress, "had its update promoted")),
        _ if new["update"]["restart"].as_u64() > old["update"]["restart"].as_u64() => {
            Some((EventKind::RestartRequested, "was told to restart in steps"))
        }
        _ if !change.is_field_changed("generation") => None,
        _ if new["run_now"] == new["generation"] => Some((EventKind::StartRequested, "was told to run now")),
        "restart" => Some((EventKind::RestartRequested, "was told to restart")),
        "reload" => Some((EventKind::RestartRequested, "was told to reload")),
        _ if is_launched(new) => Some((EventKind::StartRequested, "was told to start")),
        _ if new["desired"] == "loaded" && change.is_field_changed("desired") => {
            Some((EventKind::UnitChanged, "was told to load"))
        }
        _ if change.is_field_changed("desired") => Some((EventKind::UnitChanged, "was told to unload")),
        _ => None,
    };
    events.extend(other_request.map(|(kind, what)| event(kind, what)));
    events
}

fn new_file_event(change: &RecordChange, unit: &str) -> Option<TimelineEvent> {
    let RecordChange { old, new, .. } = change;
    let revision = new["history"].as_array().and_then(|history| history.last()).unwrap_or(&Value::Null);
    let number = revision["revision"].as_u64().map(|it| format!(" (revision {it})")).unwrap_or_default();
    let mut event = change.event(EventKind::UnitChanged, format!("{unit} got a new unit file{number}"));
    event.user = event.user.or(revision["by"].as_str().map(String::from));
    change.is_field_changed("hash").then(|| event.with_unit(unit).with_reason(&new_secret_versions(old, new)))
}

/// Names the secrets whose pinned version differs between two unit records.
fn new_secret_versions(old: &Value, new: &Value) -> String {
    let pinned = new["options"]["secrets"].as_object().into_iter().flatten();
    let changed = pinned.filter(|(name, version)| old["options"]["secrets"][name.as_str()] != **version);
    changed
        .map(|(name, version)| format!("version {version} of secret {name}"))
        .collect::<Vec<_>>()
        .join(", ")
}

pub(super) fn secret_event(change: &RecordChange, name: &str) -> Option<TimelineEvent> {
    let exists = |record: &Value| record["versions"].as_object().is_some_and(|versions| !versions.is_empty());
    let what = match (exists(&change.old), exists(&change.new)) {
        (true, false) => "was removed".to_string(),
        (_, true) if change.is_field_changed("version") => format!("got version {}", change.new["version"]),
        (_, true) if change.is_field_changed("selection") => "got a new selection of machines".to_string(),
        _ => return None,
    };
    Some(change.event(EventKind::RecordChanged, format!("secret {name} {what}")))
}

pub(super) fn preemption_event(change: &RecordChange, unit: &str) -> Option<TimelineEvent> {
    let preempted = &change.new["preempted"];
    let machine = preempted["machine"].as_str().filter(|_| change.is_field_changed("preempted"))?;
    let text =
        format!("{unit} was preempted on {} by {}", change.hostname(machine), str_or_empty(&preempted["by"]));
    let event = change.event(EventKind::UnitPreempted, text).with_unit(unit).into_warning();
    Some(TimelineEvent { from_machine: Some(machine.into()), ..event.with_state(State::Pending) })
}

pub(super) fn placement_event(change: &RecordChange, unit: &str) -> Option<TimelineEvent> {
    let RecordChange { old, new, .. } = change;
    if !new.is_object() {
        return None;
    }
    let (from, to) = (old["machine"].as_str(), new["machine"].as_str());
    let mut reason = str_or_empty(&new["reason"]).to_string();
    if let Some(id) = from {
        reason = reason.replace(
            &format!("machine {} ", id.get(..8).unwrap_or(id)),
            &format!("{} ", change.hostname(id)),
        );
    }
    let event = |kind, what: String| TimelineEvent {
        from_machine: from.filter(|_| from != to).map(String::from),
        placement: Some(placement_details(new)),
        ..change.event(kind, format!("{unit} {what}")).with_unit(unit)
    };
    let placed = match (from, to) {
        (None, None) if !change.is_field_changed("reason") => return None,
        (_, None) if preemption_event(change, unit).is_some() => return None,
        (_, None) => {
            event(EventKind::UnitPending, "cannot be placed".into()).into_warning().with_state(State::Pending)
        }
        (None, Some(to)) => {
            event(EventKind::UnitPlaced, format!("was placed on {}", change.hostname(to))).with_machine(to)
        }
        (Some(from), Some(to)) if from != to => event(
            EventKind::UnitMoved,
            format!("moved from {} to {}", change.hostname(from), change.hostname(to)),
        )
        .with_machine(to),
        (Some(_), Some(to)) if new["failures"]["count"].as_u64() > old["failures"]["count"].as_u64() => {
            event(EventKind::UnitPlaced, format!("was retried on {}", change.hostname(to))).with_machine(to)
        }
        (Some(_), Some(_)) => return None,
    };
    Some(placed.with_reason(&reason))
}

/// Returns the event for a run of a job that no user has just asked for.
pub(super) fn job_event(change: &RecordChange, unit: &str) -> Option<TimelineEvent> {
    let [old, run] = [&change.old, &change.new].map(|placement| &placement["job"]["current"]);
    let machine = run["machine"].as_str().filter(|_| run["number"] != old["number"])?;
    let reason = match () {
        () if !run["retry"].is_null() => "its last run failed",
        () if !run["run_now"].is_null() => return None,
        () => "its schedule says so",
    };
    let event =
        change.event(EventKind::JobTriggered, format!("{unit} is due on {}", change.hostname(machine)));
    Some(event.with_unit(unit).with_machine(machine).with_reason(reason))
}

pub(super) fn rolling_update_event(change: &RecordChange, unit: &str) -> Option<TimelineEvent> {
    let RecordChange { old, new, .. } = change;
    // The target is 0 for a unit that has only been restarted in steps.
    if !change.is_field_changed("phase") && !change.is_field_changed("target") || new["target"] == 0 {
        return None;
    }
    let event = |kind, what: &str| change.event(kind, format!("the update of {unit} {what}")).with_unit(unit);
    let failure = str_or_empty(&new["failure"]);
    Some(match str_or_empty(&new["phase"]) {
        "running" if old["phase"] == "canary" && !change.is_field_changed("target") => {
            event(EventKind::UpdateProgress, "continued after its canaries")
        }
        "running" => event(EventKind::UpdateStarted, "began"),
        "canary" if change.is_field_changed("target") => {
            event(EventKind::UpdateStarted, "began with canaries")
        }
        "canary" => event(EventKind::UpdateProgress, "reached its canaries"),
        "done" => event(EventKind::UpdateDone, "was completed"),
        "reverting" if old["phase"] == "failed" && !change.is_field_changed("target") => {
            event(EventKind::UpdateProgress, "began to roll back")
        }
        "failed" | "reverting" => event(EventKind::UpdateFailed, "failed").with_reason(failure).into_error(),
        "reverted" if old["phase"] == "reverting" => {
            event(EventKind::UpdateRolledBack, "was rolled back").into_warning()
        }
        "reverted" => {
            event(EventKind::UpdateRolledBack, "was rolled back").with_reason(failure).into_warning()
        }
        _ => return None,
    })
}

/// `was_lost` means that the key has last vanished with its machine's registration, not because of the unit.
pub(super) fn heartbeat_event(
    change: &RecordChange,
    machine: &str,
    name: &str,
    was_lost: bool,
) -> Option<TimelineEvent> {
    let host = change.hostname(machine);
    let event = match change.raw.action.as_str() {
        "expire" => change
            .event(EventKind::HeartbeatLost, format!("{name} lost its heartbeat on {host}"))
            .into_error(),
        _ if change.raw.is_removal() => {
            change.event(EventKind::HeartbeatStopped, format!("{name} ended its heartbeat on {host}"))
        }
        _ if change.is_new() && was_lost => {
            change.event(EventKind::HeartbeatUp, format!("{name} has a heartbeat on {host} again"))
        }
        _ if change.is_new() => {
            change.event(EventKind::HeartbeatUp, format!("{name} began its heartbeat on {host}"))
        }
        _ => return None,
    };
    Some(TimelineEvent {
        unit: name.parse::<UnitName>().is_ok().then(|| name.into()),
        ..event.with_machine(machine)
    })
}
