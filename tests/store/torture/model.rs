//! The sequential model of one key for the linearizability tester.

use stateright::semantics::SequentialSpec;

use super::history::{Operation, Outcome, VersionedValue};

/// A key's value and index. The index of an unanswered write is unknown until a client observes it.
#[derive(Clone, Debug, Default)]
pub struct KeyModel(Option<(u64, Option<u64>)>);

impl KeyModel {
    /// Returns whether `cell` matches the current state, adopting its index if that was unknown.
    fn observe(&mut self, cell: VersionedValue) -> bool {
        match &mut self.0 {
            Some((value, index)) if *value == cell.value => *index.get_or_insert(cell.index) == cell.index,
            _ => false,
        }
    }

    fn observe_previous(&mut self, before: Option<VersionedValue>) -> bool {
        match before {
            Some(cell) => self.observe(cell),
            None => self.0.is_none(),
        }
    }

    /// Returns whether the precondition of `act` holds. An unobserved index cannot match a client's `prevIndex`.
    fn accepts(&self, act: Operation) -> bool {
        match (act, self.0) {
            (Operation::Get, _) | (Operation::Set(_), _) => true,
            (Operation::Create(_), current) => current.is_none(),
            (Operation::Swap { from, .. }, current) => current.is_some_and(|(value, _)| value == from),
            (Operation::SwapAt { at, .. }, current) => current.is_some_and(|(_, index)| index == Some(at)),
            (Operation::Delete, current) => current.is_some(),
        }
    }

    fn apply(&mut self, act: Operation, index: Option<u64>) {
        match act {
            Operation::Get => {}
            Operation::Set(to)
            | Operation::Create(to)
            | Operation::Swap { to, .. }
            | Operation::SwapAt { to, .. } => self.0 = Some((to, index)),
            Operation::Delete => self.0 = None,
        }
    }
}

impl SequentialSpec for KeyModel {
    type Op = Operation;
    type Ret = Outcome;

    /// Applies an unanswered operation. The return value is ignored.
    fn invoke(&mut self, act: &Operation) -> Outcome {
        if self.accepts(*act) {
            self.apply(*act, None);
        }
        Outcome::Absent
    }

    fn is_valid_step(&mut self, act: &Operation, outcome: &Outcome) -> bool {
        match (*act, *outcome) {
            (_, Outcome::Untouched) => true,
            (Operation::Get, Outcome::Found(cell)) => self.observe(cell),
            (Operation::Get, Outcome::Absent) => self.0.is_none(),
            (Operation::Get, _) => false,
            (act, Outcome::Done { index, before }) => {
                let fits = self.observe_previous(before) && self.accepts(act);
                self.apply(act, Some(index));
                fits
            }
            (Operation::Create(_), Outcome::Exists) => self.0.is_some(),
            (Operation::Swap { .. } | Operation::SwapAt { .. } | Operation::Delete, Outcome::Absent) => {
                self.0.is_none()
            }
            (Operation::Swap { .. } | Operation::SwapAt { .. }, Outcome::Differs) => {
                self.0.is_some() && !self.accepts(*act)
            }
            _ => false,
        }
    }
}
