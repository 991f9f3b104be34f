//! What others are told of this machine's units.

use tokio::time::Instant;

use crate::agent::presence::States;
use crate::agent::report;
use crate::ids::UnitName;
use crate::model::unit::UnitState;
use crate::systemd::UnitStatus;

use super::Driver;

impl Driver {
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
        let done = self.managed.get(unit).and_then(|disk| disk.done.as_ref());
        UnitState { refused: done.is_some_and(|done| done.refused), ..state }
    }

    pub(super) fn publish(&self) {
        let before = self.parts.states.borrow().clone();
        let state = |(unit, status): (&UnitName, &UnitStatus)| {
            // What was done about it is not told together with what it was before.
            // Nor that it has failed without its last words.
            let words = self.last_words.get(unit);
            let is_open = self.unasked.contains(unit) || words.is_some_and(|(_, lines)| lines.is_none());
            // Nor that it is not there yet, or runs, without the request that this answers, which comes in a moment.
            let starts = self.work.get(unit).is_some_and(|work| work.starts);
            let is_between = starts && (status.active == "active" || status.load == "not-found");
            match before.get(unit) {
                Some(before) if is_open || is_between => return Some((unit.clone(), before.clone())),
                None if is_open || is_between => return None,
                _ => {}
            }
            let disk = self.managed.get(unit);
            let done = disk.and_then(|disk| disk.done.as_ref());
            let problem = self.problems.text(unit).filter(|_| !(starts && status.is_up()));
            let problem = problem.or(done.map(|done| done.problem.as_str())).unwrap_or_default();
            let more = match done {
                _ if !problem.is_empty() || status.active != "inactive" => String::new(),
                _ if !status.unmet.is_empty() => format!("not started: {} does not hold", status.unmet),
                Some(done) if done.failed && done.ticket.launched => {
                    format!("systemd refuses to start it: muster unit logs {unit} says why")
                }
                _ => String::new(),
            };
            let problem = if more.is_empty() { problem } else { &more };
            let hash = disk.map(|disk| disk.hash.as_str());
            let state = report::state(status, hash, done.map(|done| done.ticket), problem);
            let state = if status.is_up() { state } else { self.with_refusal(unit, state) };
            let log = words.and_then(|(_, lines)| lines.clone()).unwrap_or_default();
            let drift = self.drifts.get(unit).cloned().unwrap_or_default();
            // A failure would be remembered.
            let was_done =
                status.is_forgotten_work && done.is_some_and(|done| done.ticket.launched && !done.failed);
            let finished = state.finished || was_done && problem.is_empty();
            let lost = self.parts.lost.borrow().get(unit).map(|loss| loss.since);
            Some((unit.clone(), UnitState { log, drift, finished, lost, ..state }))
        };
        let known = self.statuses.iter().filter(|(unit, _)| {
            self.managed.contains_key(*unit) || self.problems.text(unit).is_some() && !self.bars(unit)
        });
        let barred = self.problems.iter().filter(|(unit, _)| self.bars(unit));
        let barred = barred.map(|(unit, problem)| (unit.clone(), report::nothing(problem)));
        let mut states: States = known.filter_map(state).chain(barred).chain(self.vetting.states()).collect();
        // The scheduler takes a missing state as proof that the unit does not run here.
        for (unit, disk) in &self.managed {
            let needs_state = disk.stop_within.is_some() || !self.statuses.contains_key(unit);
            if needs_state && !states.contains_key(unit) {
                let mut state = report::unknown(&disk.hash);
                if self.work.get(unit).is_some_and(|work| work.starts) {
                    state.active = "activating".into();
                }
                states.insert(unit.clone(), state);
            }
        }
        self.parts.states.send_if_modified(|published| {
            let differs = *published != states;
            if differs {
                self.parts.metrics.units(&states);
                *published = states;
            }
            differs
        });
    }
}
