//! Events of the moves that take a group's data along.

use muster_model::homes::transfer::{TransferPhase, TransferProgress};

use super::change::RecordChange;
use crate::event::{EventKind, TimelineEvent};

/// Returns an event for each unit of the group.
pub(super) fn transfer_events(change: &RecordChange) -> Vec<TimelineEvent> {
    let progress = serde_json::from_value::<TransferProgress>(change.new.clone()).ok();
    let Some(TransferProgress { order, phase, reason }) = progress else { return Vec::new() };
    let [from, to] = [&order.from, &order.to].map(|id| change.hostname(id.as_str()));
    let (kind, text) = match phase {
        TransferPhase::Copying => {
            (EventKind::StopRequested, format!("had to stop for its move with data to {to}"))
        }
        TransferPhase::Done => (EventKind::RecordChanged, format!("completed its move with data to {to}")),
        TransferPhase::Failed => {
            let kind = if change.old["phase"] == "copying" {
                EventKind::StartRequested
            } else {
                EventKind::RecordChanged
            };
            (kind, format!("stayed on {from}, because its move with data to {to} failed: {reason}"))
        }
        // The placement tells of the start.
        TransferPhase::Waiting | TransferPhase::Starting => return Vec::new(),
    };
    let events =
        order.units.keys().map(|unit| change.event(kind, format!("{unit} {text}")).with_unit(unit.as_str()));
    events.map(|event| if phase == TransferPhase::Failed { event.into_warning() } else { event }).collect()
}
