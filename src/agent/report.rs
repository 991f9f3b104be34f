//! Constructors for published unit states.

use muster_base::ids::UnitName;
use muster_base::util::text::shell_word;
use muster_model::ActiveState;
use muster_model::records::unit::{FailedMoves, UnitState};
use muster_systemd::UnitStatus;

use super::steps::UnitRequest;

/// Builds the unit state that this machine publishes, from systemd's status and the last request that the agent carried
/// out for the unit.
pub(crate) fn unit_state(
    status: &UnitStatus,
    hash: Option<&str>,
    completed: Option<UnitRequest>,
    problem: &str,
) -> UnitState {
    UnitState {
        load: status.load.clone(),
        active: status.active.clone(),
        sub: status.sub.clone(),
        result: status.result.clone(),
        hash: hash.unwrap_or_default().into(),
        generation: completed.map_or(0, |completed| completed.generation),
        unit_generation: completed.map_or(0, |completed| completed.request),
        since: format_timestamp(status.since_us),
        main_pid: status.main_pid,
        exit_status: status.exit_status,
        log: Vec::new(),
        finished: status.finished,
        awaits_readiness: status.awaits_readiness,
        refused: false,
        drift: Vec::new(),
        heartbeat_lost_at: None,
        failing_check: None,
        crash_loop: None,
        refusing_address: None,
        failed_moves: FailedMoves::new(),
        withdrawn: false,
        stopped_with: Vec::new(),
        was_stopped: false,
        restarts: status.restarts.into(),
        error: problem.into(),
    }
}

/// Returns the state to publish for a cluster unit that is not installed on this machine. `problem` is the error message
/// to include.
pub(crate) fn not_installed_state(problem: &str) -> UnitState {
    UnitState {
        load: "not-found".into(),
        active: ActiveState::Inactive,
        sub: "dead".into(),
        result: String::new(),
        hash: String::new(),
        generation: 0,
        unit_generation: 0,
        since: String::new(),
        main_pid: None,
        exit_status: None,
        log: Vec::new(),
        finished: false,
        awaits_readiness: false,
        refused: false,
        drift: Vec::new(),
        heartbeat_lost_at: None,
        failing_check: None,
        crash_loop: None,
        refusing_address: None,
        failed_moves: FailedMoves::new(),
        withdrawn: false,
        stopped_with: Vec::new(),
        was_stopped: false,
        restarts: 0,
        error: problem.into(),
    }
}

/// Returns the state of a unit for which systemd has not answered yet.
pub(crate) fn unknown_state(hash: &str) -> UnitState {
    let [load, sub] = ["unknown"; 2].map(String::from);
    UnitState { load, active: ActiveState::unknown(), sub, hash: hash.into(), ..not_installed_state("") }
}

/// Returns a state that never reaches the store: the publisher leaves the stored state as it is.
pub(crate) fn withheld_state() -> UnitState {
    UnitState { sub: "withheld".into(), ..unknown_state("") }
}

/// Returns the state that the start check writes if the agent has not published one for the unit.
pub(crate) fn placeholder_state() -> UnitState {
    UnitState { active: ActiveState::Activating, ..not_installed_state("") }
}

pub(crate) fn is_placeholder(stored: &str) -> bool {
    serde_json::from_str::<UnitState>(stored).is_ok_and(|state| state == placeholder_state())
}

/// Formats Unix microseconds as RFC 3339 with millisecond precision. Returns an empty string for 0.
pub(crate) fn format_timestamp(microseconds: u64) -> String {
    let milliseconds = i64::try_from(microseconds / 1000).unwrap_or_default();
    match jiff::Timestamp::from_millisecond(milliseconds) {
        Ok(time) if milliseconds > 0 => time.to_string(),
        _ => String::new(),
    }
}

/// Returns the lines that stand in for the output of a unit with secrets.
pub(crate) fn withheld_output(unit: &UnitName) -> Vec<String> {
    vec![format!(
        "(output withheld: the unit has secrets; run `muster unit logs {}`)",
        shell_word(unit.as_str())
    )]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_rfc_3339() {
        assert_eq!(format_timestamp(1_700_000_000_123_456), "2023-11-14T22:13:20.123Z");
        assert_eq!(format_timestamp(0), "");
    }
}
