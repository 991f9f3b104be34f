//! Builds the unit states that this machine publishes.

use tokio::time::Instant;

use crate::agent::presence::UnitStates;
use crate::agent::report;
use crate::ids::UnitName;
use crate::model::unit::UnitState;
use crate::systemd::UnitStatus;

use super::UnitDriver;

impl UnitDriver {
    /// Marks the state of a unit that this machine refuses, so that the scheduler tries another machine.
    fn with_refusal(&self, unit: &UnitName, state: UnitState) -> UnitState {
        if let Some((hash, ticket)) = self.problems.refused_request(unit, Instant::now()) {
            let (generation, request) = (ticket.generation, ticket.request);
            return UnitState {
                refused: true,
                finished: false,
                hash: hash.into(),
                generation,
                request,
                ..state
            };
        }
        let done = self.managed.get(unit).and_then(|disk| disk.completed.as_ref());
        UnitState { refused: done.is_some_and(|done| done.refused), ..state }
    }

    pub(super) fn publish(&self) {
        let before = self.context.states.borrow().clone();
        let state = |(unit, status): (&UnitName, &UnitStatus)| {
            // Keep the previous state while the status is stale or the failure output is still being read.
            let words = self.failure_output.get(unit);
            let is_open =
                self.stale_statuses.contains(unit) || words.is_some_and(|(_, lines)| lines.is_none());
            // Also keep it until a running start job is recorded, so that the new state carries the matching request.
            let starts = self.running_jobs.get(unit).is_some_and(|work| work.is_start);
            let is_between = starts && (status.active == "active" || status.load == "not-found");
            match before.get(unit) {
                Some(before) if is_open || is_between => return Some((unit.clone(), before.clone())),
                None if is_open || is_between => return None,
                _ => {}
            }
            let disk = self.managed.get(unit);
            let done = disk.and_then(|disk| disk.completed.as_ref());
            let problem = self.problems.text(unit).filter(|_| !(starts && status.is_running()));
            let problem = problem.or(done.map(|done| done.problem.as_str())).unwrap_or_default();
            let more = match done {
                _ if !problem.is_empty() || status.active != "inactive" => String::new(),
                _ if !status.failed_condition.is_empty() => {
                    format!("not started: {} does not hold", status.failed_condition)
                }
                Some(done) if done.failed && done.ticket.launched => {
                    format!("systemd refuses to start it: muster unit logs {unit} says why")
                }
                _ => String::new(),
            };
            let problem = if more.is_empty() { problem } else { &more };
            let hash = disk.map(|disk| disk.hash.as_str());
            let state = report::unit_state(status, hash, done.map(|done| done.ticket), problem);
            let state = if status.is_running() { state } else { self.with_refusal(unit, state) };
            let log = words.and_then(|(_, lines)| lines.clone()).unwrap_or_default();
            let drift = self.drifts.get(unit).cloned().unwrap_or_default();
            // systemd keeps failed units loaded, so an unloaded oneshot has succeeded.
            let was_done =
                status.is_unloaded_oneshot && done.is_some_and(|done| done.ticket.launched && !done.failed);
            let finished = state.finished || was_done && problem.is_empty();
            let lost = self.context.lost_heartbeats.borrow().get(unit).map(|loss| loss.since);
            Some((unit.clone(), UnitState { log, drift, finished, lost, ..state }))
        };
        let known = self.statuses.iter().filter(|(unit, _)| {
            self.managed.contains_key(*unit)
                || self.problems.text(unit).is_some() && !self.is_name_blocked(unit)
        });
        let barred = self.problems.iter().filter(|(unit, _)| self.is_name_blocked(unit));
        let barred = barred.map(|(unit, problem)| (unit.clone(), report::not_installed(problem)));
        let mut states: UnitStates =
            known.filter_map(state).chain(barred).chain(self.name_checker.states()).collect();
        // The scheduler takes a missing state as proof that the unit does not run here.
        for (unit, disk) in &self.managed {
            let needs_state = disk.stop_within.is_some() || !self.statuses.contains_key(unit);
            if needs_state && !states.contains_key(unit) {
                let mut state = report::unknown(&disk.hash);
                if self.running_jobs.get(unit).is_some_and(|work| work.is_start) {
                    state.active = "activating".into();
                }
                states.insert(unit.clone(), state);
            }
        }
        self.context.states.send_if_modified(|published| {
            let differs = *published != states;
            if differs {
                self.context.metrics.units(&states);
                *published = states;
            }
            differs
        });
    }
}
