//! Tells which changes of records can be no warning or error in the timeline, so that a search for those can skip them.

use serde::de::DeserializeOwned;

use crate::journal::TimelineKey;
use crate::records::adoption::AdoptedUnitReport;
use crate::records::unit::{PlacementRecord, UnitRecord, UnitState};

/// In a query's topics, this leaves out the entries that are [routine](is_routine). It is no parameter, because the stores of
/// release 0.4 refuse unknown ones; they return the routine entries too.
pub const WITHOUT_ROUTINE: &str = "-routine";

/// Returns whether a change of a file is routine. `action` is etcd's name for it, and `value` is the new one.
///
/// Only the records that grow with the units can be routine. The timeline still needs them to judge a unit that has lost its
/// heartbeat or its machine.
pub fn is_routine(key: &str, action: &str, value: Option<&[u8]>) -> bool {
    fn holds<T: DeserializeOwned>(value: &[u8], condition: impl Fn(&T) -> bool) -> bool {
        serde_json::from_slice(value).is_ok_and(|record| condition(&record))
    }
    let is_deleted = matches!(action, "delete" | "compareAndDelete");
    match (TimelineKey::parse(key), value) {
        (Some(TimelineKey::Flag), _) => true,
        (Some(TimelineKey::Heartbeat { .. }), _) => action != "expire",
        (Some(TimelineKey::Unit(_) | TimelineKey::Placement(_) | TimelineKey::UnitState { .. }), None) => {
            is_deleted
        }
        (Some(TimelineKey::Unit(_)), Some(value)) => holds(value, |_: &UnitRecord| true),
        (Some(TimelineKey::Placement(_)), Some(value)) => {
            holds(value, |it: &PlacementRecord| it.machine.is_some() && it.preempted.is_none())
        }
        (Some(TimelineKey::UnitState { .. }), Some(value)) => {
            // These words are states of systemd, and kinds of the events that follow the fields of the state.
            let is_calm = |text: &str| !text.contains("\"failed\"") && !text.contains("\"omitted\"");
            str::from_utf8(value).is_ok_and(is_calm)
                && match key.contains("/adopted/") {
                    true => holds(value, |it: &AdoptedUnitReport| is_sound(&it.state)),
                    false => holds(value, is_sound),
                }
        }
        _ => false,
    }
}

fn is_sound(state: &UnitState) -> bool {
    matches!(state.result.as_str(), "" | "success")
        && state.error.is_empty()
        && !state.refused
        && state.heartbeat_lost_at.is_none()
        && state.failing_check.is_none()
        && state.crash_loop.is_none()
        && state.refusing_address.is_none()
}
