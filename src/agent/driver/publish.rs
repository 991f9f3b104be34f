//! Builds the unit states that this machine publishes.

use tokio::time::Instant;

use muster_base::ids::UnitName;
use muster_base::util::collect::CollectMap;
use muster_model::ActiveState;
use muster_model::records::unit::{UNMET_CONDITION_PREFIX, UnitState};
use muster_systemd::UnitStatus;

use super::UnitDriver;
use super::unit_table::UnitSlot;
use crate::events::ReportStage;
use crate::presence::UnitStates;
use crate::report;
use crate::stops::StopProtocol;
use crate::units::files::CompletedRequest;

impl UnitDriver {
    /// Adds what the agent knows of a unit, and systemd does not.
    fn with_observations(&self, unit: &UnitName, mut state: UnitState) -> UnitState {
        if state.since.is_empty() && state.active.is_inactive() {
            state.since = report::format_timestamp(self.context.events.last_end_us(unit));
        }
        let reports = self.context.health_reports.borrow();
        UnitState {
            heartbeat_lost_at: reports.lost.get(unit).map(|loss| loss.since),
            failing_check: reports.failing_checks.get(unit).filter(|_| !state.active.is_stopped()).cloned(),
            refusing_address: reports
                .refusing_addresses
                .get(unit)
                .filter(|_| state.active.is_running())
                .copied(),
            crash_loop: self.units[unit].restarts.crash_loop(),
            ..state
        }
    }

    /// Returns `state` with the `refused` flag set if this machine cannot run the unit. The flag makes the scheduler try
    /// another machine.
    fn mark_if_refused(&self, unit: &UnitName, state: UnitState) -> UnitState {
        // The machine has not given up while another attempt is under way, which may well succeed.
        let refusal = self.units.problems.refused_request(unit, Instant::now());
        if let Some((hash, refused_request)) = refusal.filter(|_| !self.units[unit].is_starting()) {
            let (generation, request) = (refused_request.generation, refused_request.request);
            return UnitState {
                refused: true,
                finished: false,
                hash: hash.into(),
                generation,
                unit_generation: request,
                ..state
            };
        }
        let completed = self.units[unit].completed();
        UnitState { refused: completed.is_some_and(|completed| completed.refused), ..state }
    }

    pub(super) fn publish_states(&self) {
        let before = self.context.states.borrow().clone();
        let draining = self.context.stops.read(StopProtocol::draining_copies);
        let state = |(unit, status): (&UnitName, &UnitStatus)| {
            if keeps_previous_state(&self.units[unit]) {
                // A restarted agent has no previous state, and a missing one would delete what the store has.
                let withheld = || awaits_output(&self.units[unit]).then(report::withheld_state);
                return Some((unit.clone(), before.get(unit).cloned().or_else(withheld)?));
            }
            let (output, starts) = (self.units[unit].exit_output.as_ref(), self.units[unit].is_starting());
            let installed = self.units[unit].managed.as_ref();
            // Report a stopped dependent as not yet started, or the scheduler would take it for failed or finished.
            let (awaited, waiting) = self.dependents.awaited_units(&self.units, status).unzip();
            let completed =
                installed.and_then(|installed| installed.completed.as_ref()).filter(|_| waiting.is_none());
            let problem = self.units.problems.error_message(unit).filter(|_| !(starts && status.is_alive()));
            let stopped_with = awaited.filter(|_| problem.is_none()).unwrap_or_default();
            let problem = problem
                .or(waiting.as_deref())
                .or(self.context.known_data.errors.get(unit).map(String::as_str))
                .or(completed.map(|completed| completed.problem.as_str()))
                .unwrap_or_default();
            let hint = if problem.is_empty() { explain_inactive(status, completed) } else { String::new() };
            let problem = if hint.is_empty() { problem } else { &hint };
            let hash = installed.map(|installed| installed.hash.as_str());
            let state =
                report::unit_state(status, hash, completed.map(|completed| completed.request), problem);
            let state = if status.is_alive() { state } else { self.mark_if_refused(unit, state) };
            let log = output.and_then(|(_, lines)| lines.clone()).unwrap_or_default();
            let drift = self.units[unit].drift.clone();
            let finished = self.has_finished(status, completed, problem);
            let failed_moves = self.pending_moves.failures(unit);
            Some((
                unit.clone(),
                UnitState {
                    log,
                    drift,
                    finished,
                    failed_moves,
                    withdrawn: draining.contains(unit),
                    stopped_with,
                    was_stopped: status.active.is_inactive()
                        && completed.is_some_and(|it| it.request.launched)
                        && self.context.events.was_stopped(unit),
                    ..self.with_observations(unit, state)
                },
            ))
        };
        let statuses = self.units.iter().filter_map(|(unit, slot)| Some((unit, slot.status.as_ref()?)));
        let known = statuses.filter(|(unit, _)| {
            self.units[*unit].managed.is_some()
                || self.units.problems.error_message(unit).is_some()
                    && !self.units.may_have_name_conflict(unit)
        });
        let blocked = self.units.problems.iter().filter(|(unit, _)| self.units.may_have_name_conflict(unit));
        let blocked = blocked.map(|(unit, problem)| (unit.clone(), report::not_installed_state(problem)));
        let mut states: UnitStates = known
            .filter_map(state)
            .chain(blocked)
            .chain(self.units.name_checker.refused_unit_states())
            .collect_map();
        self.add_unknown_states(&mut states);
        self.send_states(states);
    }

    fn has_finished(&self, status: &UnitStatus, completed: Option<&CompletedRequest>, problem: &str) -> bool {
        let is_waiting = completed.is_some_and(|completed| completed.request.conditions.is_waiting);
        // After a service has finished, the scheduler only keeps it loaded.
        let has_run = |completed: &CompletedRequest| {
            completed.request.launched
                || !is_waiting && self.context.events.has_run_without_failure(&status.name)
        };
        // If a oneshot service that has run is no longer loaded, it has succeeded, because systemd keeps failed units
        // loaded.
        let was_done = status.is_unloaded_oneshot
            && completed.is_some_and(|completed| has_run(completed) && !completed.failed);
        status.finished && !is_waiting || was_done && problem.is_empty()
    }

    /// Publishes an "unknown" state rather than none. The scheduler takes a missing state as proof that the unit does
    /// not run here.
    fn add_unknown_states(&self, states: &mut UnitStates) {
        for (unit, installed) in self.units.managed() {
            let needs_state = installed.stop_within.is_some() || self.units[unit].status.is_none();
            if needs_state && !states.contains_key(unit) {
                let mut state = report::unknown_state(&installed.hash);
                if self.units[unit].is_starting() {
                    state.active = ActiveState::Activating;
                }
                states.insert(unit.clone(), state);
            }
        }
    }

    fn send_states(&self, states: UnitStates) {
        let has_new_events = self.context.events.release(|unit| match &self.units[unit] {
            slot if !slot.is_watched() => ReportStage::Forgotten,
            slot if slot.managed.is_none() => ReportStage::NotInstalled,
            slot if keeps_previous_state(slot) => ReportStage::Outdated,
            _ => ReportStage::Current,
        });
        self.context.states.send_if_modified(|published| {
            let differs = *published != states;
            if differs {
                self.context.metrics.update_unit_gauges(&states);
                *published = states;
            }
            differs || has_new_events
        });
    }
}

fn awaits_output(slot: &UnitSlot) -> bool {
    slot.exit_output.as_ref().is_some_and(|(_, lines)| lines.is_none())
}

/// Returns whether the unit's status must not be published yet.
fn keeps_previous_state(slot: &UnitSlot) -> bool {
    // Until the result of a start job is recorded, a new state would carry the generations of the previous request.
    let awaits_job = |status: &UnitStatus| {
        slot.is_starting() && (status.active == ActiveState::Active || status.load == "not-found")
    };
    slot.is_status_stale || awaits_output(slot) || slot.status.as_ref().is_some_and(awaits_job)
}

/// Returns why systemd has left a unit inactive without an error, or an empty string.
fn explain_inactive(status: &UnitStatus, completed: Option<&CompletedRequest>) -> String {
    let unit = &status.name;
    match completed {
        _ if !status.active.is_inactive() => String::new(),
        _ if !status.failed_condition.is_empty() => {
            format!("{UNMET_CONDITION_PREFIX}{} is not met", status.failed_condition)
        }
        Some(completed) if completed.failed && completed.request.launched => {
            format!("systemd refused to start the unit; run `muster unit logs {unit}` for details")
        }
        _ => String::new(),
    }
}
