//! Events of patch rollouts.

use muster_model::records::patch::{DesiredRolloutState, RolloutProgress, RolloutStage};

use super::change::{RecordChange, str_or_empty};
use crate::event::{EventKind, TimelineEvent};

pub(super) fn order_event(change: &RecordChange, group: &str) -> Option<TimelineEvent> {
    let is_new =
        change.is_field_changed("number") && change.new["attempt"] == 0 || change.old["desired"] == "planned";
    let verb = match change.new["desired"].as_str()? {
        "running" if is_new => "started",
        "running" => "resumed",
        other => other,
    };
    Some(change.event(
        EventKind::PatchRequested,
        format!("patch rollout {} of group {group} was {verb}", change.new["number"]),
    ))
}

pub(super) fn progress_event(change: &RecordChange, group: &str) -> Option<TimelineEvent> {
    let [old, new] =
        [&change.old, &change.new].map(|value| serde_json::from_value::<RolloutProgress>(value.clone()).ok());
    let new = new.filter(|new| !new.is_plan() && old.is_none_or(|old| old.describe() != new.describe()))?;
    let event = |kind| change.event(kind, format!("group {group}: {}", new.describe()));
    match (&new.stop, new.stage) {
        (Some(_), _) => Some(event(EventKind::PatchStopped).into_error()),
        (None, RolloutStage::Done) => Some(event(EventKind::PatchDone)),
        // The order's event has already said so.
        _ if new.order.desired != DesiredRolloutState::Running => None,
        _ => Some(event(EventKind::PatchProgress)),
    }
}

pub(super) fn report_event(change: &RecordChange, id: &str) -> Option<TimelineEvent> {
    let text = |what: &str| format!("{} {what} patch rollout {}", change.hostname(id), change.new["rollout"]);
    let event = |what| change.event(EventKind::PatchProgress, text(what)).with_machine(id);
    if change.is_field_changed("failure") && change.new["failure"].is_object() {
        return Some(
            event("failed in").with_reason(str_or_empty(&change.new["failure"]["reason"])).into_error(),
        );
    }
    match change.new["state"].as_str().filter(|_| change.is_field_changed("state"))? {
        "installing" => Some(event("began to install")),
        "installed" => Some(event("installed")),
        _ => None,
    }
}
