//! Events of expected heartbeats: failed runs, missed periods, and the ends of both.

use serde::Deserialize;

use muster_model::records::expectation::{Receipt, parse_overdue_key, parse_receipt_key};
use muster_model::records::heartbeat::HeartbeatName;

use super::change::RecordChange;
use crate::event::{EventKind, TimelineEvent};

pub(super) fn receipt_event(change: &RecordChange) -> Option<TimelineEvent> {
    let event = |name: &HeartbeatName, kind, what: &str| TimelineEvent {
        unit: name.service_unit().map(|unit| unit.to_string()),
        ..change.event(kind, format!("heartbeat {name} {what}"))
    };
    if let Some(name) = parse_overdue_key(&change.raw.key) {
        let last = change.new["last"]["at"].as_str().map(|at| format!("its last beat came at {at}"));
        return Some(match change.raw.is_removal() {
            true => event(&name, EventKind::HeartbeatRecovered, "is no longer overdue"),
            false => event(&name, EventKind::HeartbeatOverdue, "is overdue")
                .with_reason(&last.unwrap_or_default())
                .into_error(),
        });
    }
    let (name, source) = parse_receipt_key(&change.raw.key)?;
    let machine = source.machine().map(ToString::to_string);
    let place = machine.as_ref().map(|id| format!(" on {}", change.hostname(id))).unwrap_or_default();
    let [old, new] = [&change.old, &change.new].map(|value| Receipt::deserialize(value).ok());
    let new = new?;
    // A failure that arrives after a later result changes only `hidden_failure`.
    let event =
        match new.last_failure().filter(|failure| old.and_then(|old| old.last_failure()) != Some(*failure)) {
            Some(failure) => event(&name, EventKind::HeartbeatFailed, &format!("failed{place}"))
                .with_reason(&failure.reason())
                .into_error(),
            None if new.status == 0 && old?.status != 0 => {
                event(&name, EventKind::HeartbeatRecovered, &format!("succeeded again{place}"))
            }
            None => return None,
        };
    Some(TimelineEvent { machine, ..event })
}
