//! Starts and ends of a unit that its agent has seen. They travel in the stored unit state, for the timeline.
//!
//! A write of the state carries the events that the store has not confirmed yet. A state that is merely written again
//! therefore carries none. After a lost reply an event can be written twice; its kind and time identify it.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::unit::UnitState;
use crate::time::rfc3339;

/// Start of the [`UnitEventBatch`] in a stored state. It cannot occur in a JSON string, where quotes are escaped.
const BATCH_MARKER: &str = ",\"events\":[";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnitEvent {
    pub kind: UnitEventKind,
    /// Time on the machine's clock.
    #[serde(with = "rfc3339")]
    pub time: Timestamp,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub reason: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum UnitEventKind {
    /// A start has begun. For a oneshot service this is the beginning of its run.
    Starting,
    Started,
    Restarted,
    Stopped,
    /// A oneshot service has run to a successful end.
    Finished,
    Failed,
    /// The agent has dropped events, because too many were waiting for the store.
    Omitted,
    /// A kind of a later release.
    #[serde(other)]
    Unknown,
}

/// The fields that follow those of [`UnitState`] in the stored record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnitEventBatch {
    /// Oldest first.
    pub events: Vec<UnitEvent>,
    /// The machine's time at the write. It gives the age of the events even if that clock is wrong.
    #[serde(default, with = "rfc3339::optional", skip_serializing_if = "Option::is_none")]
    pub sent: Option<Timestamp>,
}

/// Returns the record to write for `state` and `events`; `None` if there is no event and `stored` shows `state`.
pub fn next_state_record(
    stored: Option<&str>,
    state: &UnitState,
    events: &[UnitEvent],
    now: Timestamp,
) -> Option<String> {
    let state = serde_json::to_string(state).ok()?;
    let fields = state.strip_suffix('}')?;
    let rest = stored.and_then(|stored| stored.strip_prefix(fields));
    if events.is_empty() && rest.is_some_and(|rest| rest == "}" || rest.starts_with(BATCH_MARKER)) {
        return None;
    }
    let batch = UnitEventBatch { events: events.into(), sent: (!events.is_empty()).then_some(now) };
    Some(format!("{fields},{}", serde_json::to_string(&batch).ok()?.strip_prefix('{')?))
}

/// Describes how a service's main process failed, such as `killed by signal 9`. The arguments are systemd's `Result`
/// and `ExecMainStatus`. Returns `None` unless the process exited with a non-zero status or was killed.
pub fn describe_exit(result: &str, status: i64) -> Option<String> {
    match result {
        _ if status == 0 => None,
        "exit-code" => Some(format!("exit status {status}")),
        "signal" => Some(format!("killed by signal {status}")),
        "core-dump" => Some(format!("killed by signal {status}, core dumped")),
        _ => None,
    }
}

/// Describes a start that left its unit inactive, and not failed.
pub const REFUSED_START: &str = "a dependency or an assertion kept it from starting";

/// Describes a failure from systemd's `Result` and `ExecMainStatus`. The text is never empty.
pub fn describe_failure(result: &str, status: Option<i64>) -> String {
    if let Some(exit) = status.and_then(|status| describe_exit(result, status)) {
        return exit;
    }
    match (result, status) {
        ("oom-kill", _) => "out of memory".into(),
        ("watchdog", _) => "watchdog timeout".into(),
        ("exit-code", _) => "one of its commands exited with an error".into(),
        ("signal", _) => "one of its commands was killed by a signal".into(),
        ("" | "success", _) => "see its log".into(),
        (result, Some(status)) if status != 0 => format!("{result}, last exit status {status}"),
        (result, _) => result.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delivered_events_cause_no_further_write() {
        let text = r#"{"load":"loaded","active":"active","sub":"running","generation":1}"#;
        let (state, now): (UnitState, _) = (serde_json::from_str(text).unwrap(), Timestamp::UNIX_EPOCH);
        let events = [UnitEvent { kind: UnitEventKind::Started, time: now, reason: String::new() }];
        let stored = next_state_record(None, &state, &events, now).unwrap();
        assert_eq!(serde_json::from_str::<UnitState>(&stored).unwrap(), state);
        assert_eq!(serde_json::from_str::<UnitEventBatch>(&stored).unwrap().events, events);
        assert_eq!(next_state_record(Some(&stored), &state, &[], now), None);
        let blocked = UnitState { error: "no space".into(), ..state.clone() };
        let stored = next_state_record(Some(&stored), &blocked, &[], now).unwrap();
        assert!(next_state_record(Some(&stored), &state, &[], now).is_some());
    }
}
