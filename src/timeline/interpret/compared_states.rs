//! Infers a start or end from two successive states. Adopted units send no events, and old journals have none.

use jiff::{SignedDuration, Timestamp};
use serde_json::Value;

use muster_model::ActiveState;
use muster_model::records::unit_event::{UnitEvent, UnitEventKind, describe_failure};

use super::change::str_or_empty;
use crate::event::State;

/// A state without a predecessor counts as a change only up to this age, which is less than a registration's TTL.
const MAX_FIRST_STATE_AGE: SignedDuration = SignedDuration::from_secs(5);

/// Returns the state that systemd shows for a unit; `None` if the unit is stopping or its state is unknown.
pub(super) fn systemd_state(report: &Value) -> Option<State> {
    let has_failed = !matches!(str_or_empty(&report["result"]), "" | "success");
    let sub = str_or_empty(&report["sub"]);
    match ActiveState::from(str_or_empty(&report["active"])) {
        active if active.is_running() => Some(State::Running),
        ActiveState::Failed => Some(State::Failed),
        ActiveState::Activating if sub.starts_with("auto-restart") => {
            Some(if has_failed { State::Failed } else { State::Stopped })
        }
        // In these sub-states the start job is only queued.
        ActiveState::Activating if matches!(sub, "dead" | "failed" | "unknown") => None,
        ActiveState::Activating => Some(State::Starting),
        ActiveState::Inactive => Some(State::Stopped),
        _ => None,
    }
}

pub(super) fn failure_reason(report: &Value) -> String {
    describe_failure(str_or_empty(&report["result"]), report["exit"].as_i64())
}

/// Returns the event that lies between `old` and `new`, which are `Null` if the record does not exist.
pub(super) fn infer_event(old: &Value, new: &Value, written: Timestamp) -> Option<UnitEvent> {
    let time = str_or_empty(&new["since"]).parse().unwrap_or(written);
    let before = systemd_state(old);
    let after = if new.is_null() { State::Stopped } else { systemd_state(new)? };
    let is_first = old.is_null() || old["active"] == "unknown";
    let has_both = |field: &str| [old, new].iter().all(|state| !state[field].is_null() && state[field] != "");
    let differs = |field: &str| has_both(field) && old[field] != new[field];
    if is_first && written.duration_since(time) > MAX_FIRST_STATE_AGE
        || has_both("since") && !differs("since")
    {
        return None;
    }
    let is_repeat = before == Some(after);
    let was_up = matches!(before, Some(State::Running | State::Starting)) || old["active"] == "deactivating";
    // A failed oneshot service looks finished once it has been reset, and so does one whose file has been replaced.
    let has_finished = new["finished"] == true
        && !differs("hash")
        && (before == Some(State::Starting)
            || differs("generation")
            || differs("request")
            || is_first
            || old["finished"] == true && differs("since"));
    let kind = match after {
        State::Running if !is_repeat => UnitEventKind::Started,
        State::Running if differs("main_pid") => UnitEventKind::Restarted,
        State::Starting if !is_repeat => UnitEventKind::Starting,
        // The step from `auto-restart` to `failed` repeats the last failure.
        State::Failed if !is_repeat || differs("since") && !differs("sub") => UnitEventKind::Failed,
        State::Stopped if has_finished => UnitEventKind::Finished,
        State::Stopped if was_up => UnitEventKind::Stopped,
        _ => return None,
    };
    let reason = if kind == UnitEventKind::Failed { failure_reason(new) } else { String::new() };
    Some(UnitEvent { kind, time, reason })
}
