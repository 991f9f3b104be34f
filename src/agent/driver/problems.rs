//! Tracks unit errors across retries, so that each error is logged and published once.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use muster_base::ids::UnitName;
use muster_systemd::BusError;

use crate::steps::{UnitAssignment, UnitRequest};

/// Time for which the agent retries a unit after a local error, such as a full disk. After this time the machine refuses
/// the unit, so that the scheduler tries another machine.
const LOCAL_ERROR_RETRY_TIMEOUT: Duration = Duration::from_secs(20);

/// Category of a unit error. It determines whether the scheduler should try another machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ProblemKind {
    /// An error that moving the unit would not fix, such as a store outage.
    Transient,
    /// A local error that may be temporary, such as a full `/run`.
    MachineFault,
    /// This machine rejects the unit.
    Refusal,
}

impl ProblemKind {
    /// Classifies an error from linking, enabling or starting a unit.
    pub(crate) fn from_bus_error(error: &BusError) -> Self {
        match error {
            BusError::Refused { name, .. } if name.starts_with("org.freedesktop.systemd1.") => Self::Refusal,
            _ => Self::MachineFault,
        }
    }
}

struct UnitProblem {
    kind: ProblemKind,
    text: String,
    since: Instant,
    /// The unit's assignment at the time of the failed attempt. It is `None` until [`UnitProblems::update`] fills it in.
    assignment: Option<UnitAssignment>,
}

#[derive(Default)]
pub(super) struct UnitProblems(BTreeMap<UnitName, UnitProblem>);

impl UnitProblems {
    /// Records a failed attempt. Returns whether the problem is new and should be logged.
    pub(crate) fn record(&mut self, unit: &UnitName, kind: ProblemKind, text: &str, now: Instant) -> bool {
        let previous = self.0.get(unit);
        let is_new = previous.is_none_or(|previous| previous.text != text);
        let since = previous.filter(|previous| previous.kind == kind).map_or(now, |previous| previous.since);
        self.0.insert(unit.clone(), UnitProblem { kind, text: text.into(), since, assignment: None });
        is_new
    }

    /// Removes the errors of units for which `is_retried` returns false. Also stores the unit's current assignment in
    /// each new error, for [`Self::has_assignment_changed`].
    pub(crate) fn update(
        &mut self,
        desired: &BTreeMap<UnitName, UnitAssignment>,
        is_retried: impl Fn(&UnitName) -> bool,
    ) {
        self.0.retain(|unit, _| is_retried(unit));
        for (unit, problem) in self.0.iter_mut().filter(|(_, problem)| problem.assignment.is_none()) {
            problem.assignment = desired.get(unit).cloned();
        }
    }

    /// Returns whether the unit's assignment has changed since its last failed attempt.
    pub(crate) fn has_assignment_changed(&self, unit: &UnitName, current: Option<&UnitAssignment>) -> bool {
        self.0
            .get(unit)
            .and_then(|problem| problem.assignment.as_ref())
            .is_some_and(|old| Some(old) != current)
    }

    pub(crate) fn remove(&mut self, unit: &UnitName) {
        self.0.remove(unit);
    }

    pub(crate) fn error_message(&self, unit: &UnitName) -> Option<&str> {
        self.0.get(unit).map(|problem| problem.text.as_str())
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&UnitName, &str)> {
        self.0.iter().map(|(unit, problem)| (unit, problem.text.as_str()))
    }

    /// If this machine has given up on `unit`, returns the unit file hash and the request that failed. The machine gives
    /// up at once if it rejects the unit, and after [`LOCAL_ERROR_RETRY_TIMEOUT`] if a local error persists.
    pub(crate) fn refused_request(&self, unit: &UnitName, now: Instant) -> Option<(&str, UnitRequest)> {
        let problem = self.0.get(unit)?;
        let Some(UnitAssignment::Assigned { hash, request, .. }) = &problem.assignment else { return None };
        let is_refusal = match problem.kind {
            ProblemKind::Transient => false,
            ProblemKind::MachineFault => now >= problem.since + LOCAL_ERROR_RETRY_TIMEOUT,
            ProblemKind::Refusal => true,
        };
        is_refusal.then_some((hash.as_str(), *request))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn unit() -> UnitName {
        "a.service".parse().unwrap()
    }

    fn desired(request: u64) -> BTreeMap<UnitName, UnitAssignment> {
        let ticket = UnitRequest {
            generation: 7,
            request,
            launched: true,
            job_type: Default::default(),
            conditions: Default::default(),
            restart: 0,
        };
        [(unit(), UnitAssignment::Assigned { hash: "h".into(), request: ticket, stop_within: None })].into()
    }

    #[test]
    fn persistent_problem_is_logged_once_and_escalates_by_kind() {
        for (kind, expected) in [
            (ProblemKind::Transient, [false, false]),
            (ProblemKind::MachineFault, [false, true]),
            (ProblemKind::Refusal, [true, true]),
        ] {
            let (mut problems, start) = (UnitProblems::default(), Instant::now());
            let refused = [start, start + LOCAL_ERROR_RETRY_TIMEOUT].map(|now| {
                assert_eq!(problems.record(&unit(), kind, "no space", now), now == start);
                problems.update(&desired(1), |_| true);
                problems.refused_request(&unit(), now).is_some()
            });
            assert_eq!(refused, expected, "{kind:?}");
        }
    }

    #[test]
    fn a_refusal_does_not_answer_a_later_request() {
        let (mut problems, now) = (UnitProblems::default(), Instant::now());
        problems.record(&unit(), ProblemKind::Refusal, "taken", now);
        problems.update(&desired(1), |_| true);
        problems.update(&desired(2), |_| true);
        assert_eq!(problems.refused_request(&unit(), now).unwrap().1.request, 1);
        assert!(problems.has_assignment_changed(&unit(), desired(2).get(&unit())));
        problems.update(&desired(2), |_| false);
        assert_eq!(problems.error_message(&unit()), None);
    }
}
