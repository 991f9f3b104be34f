//! Events of units that follow keys, heartbeats or other units.

use serde_json::Value;

use muster_model::journal::JournalKeyChange;

use super::change::{RecordChange, str_or_empty};
use crate::event::{EventKind, TimelineEvent};

/// Returns the event for a change of the field `conditions` in a placement, or in an assignment of a global unit.
pub(super) fn condition_event(change: &RecordChange, unit: &str, machine: &str) -> Option<TimelineEvent> {
    let (old, new) = (&change.old["conditions"], &change.new["conditions"]);
    let (wait, cause) = (&new["waits_for"], str_or_empty(&new["cause"]));
    let event = |kind, verb: &str, reason: &str| {
        let event = change.event(kind, format!("{unit} {verb} on {}", change.hostname(machine)));
        Some(TimelineEvent {
            user: new["changed_by"].as_str().map(Into::into),
            condition: wait["condition"].as_str().or(old["waits_for"]["condition"].as_str()).map(Into::into),
            ..event.with_unit(unit).with_machine(machine).with_reason(reason)
        })
    };
    let is_digest_changed =
        |name: &str| !cause.is_empty() && !old.is_null() && old["digests"][name] != new["digests"][name];
    let is_told_to_stop = new.is_object() && new["permit"].is_null() && change.new["job"].is_null();
    if *wait != Value::Null {
        let is_new = wait["reason"] != old["waits_for"]["reason"]
            || old["stopped"] != new["stopped"]
            || change.is_field_changed("machine");
        let verb = if !new["permit"].is_null() { "waits to replace its running copy" } else { "waits" };
        event(EventKind::UnitWaiting, verb, str_or_empty(&wait["reason"])).filter(|_| is_new)
    } else if change.raw.is_removal() || is_told_to_stop {
        None
    } else if !old["waits_for"].is_null() {
        event(EventKind::ConditionMet, "may start", cause)
    } else if is_digest_changed("restart") {
        event(EventKind::RestartRequested, "was told to restart", cause)
    } else if is_digest_changed("reload") {
        event(
            EventKind::ReloadRequested,
            "was told to reload",
            if new["restart_pending"] == true { "" } else { cause },
        )
    } else {
        None
    }
}

pub(super) fn flag_event(change: &RecordChange) -> Option<TimelineEvent> {
    let raw = change.raw;
    let is_changed = raw.is_removal() || raw.withheld || raw.value != raw.prev_value;
    is_changed.then(|| change.event(EventKind::RecordChanged, describe_key_change(raw)))
}

pub(crate) fn describe_key_change(change: &JournalKeyChange) -> String {
    let verb = match change.action.as_str() {
        "expire" => "expired",
        _ if change.is_removal() => "was removed",
        _ => "was set",
    };
    format!("key {} {verb}", change.key)
}
