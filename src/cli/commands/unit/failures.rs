//! Builds the error messages of commands that change many units. The messages name every unit that was not changed.

use muster_loader::unit_name;

use crate::{EX_USAGE, Failure};

fn display_name(argument: &str) -> String {
    unit_name(argument).map_or_else(|_| argument.into(), |unit| unit.to_string())
}

/// Adds the unit's name to each error message that lacks it. Units with the same message are merged into one failure.
pub(super) fn label_failures_by_unit(failed: Vec<(String, Failure)>) -> Vec<Failure> {
    let (mut failures, mut groups) = (Vec::new(), Vec::<(Failure, Vec<String>)>::new());
    for (argument, failure) in failed {
        let name = display_name(&argument);
        if failure.message.contains(&name) {
            failures.push(failure);
        } else if let Some((_, names)) = groups.iter_mut().find(|(it, _)| it.message == failure.message) {
            names.push(name);
        } else {
            groups.push((failure, vec![name]));
        }
    }
    failures.extend(groups.into_iter().map(|(failure, names)| {
        let label = match names.as_slice() {
            [name] => name.clone(),
            _ => format!("failed for {} units ({})", names.len(), names.join(" ")),
        };
        Failure { message: format!("{label}: {}", failure.message), ..failure }
    }));
    failures
}

/// Returns a closure for `map_err` that appends a line such as `not started: a.service b.service` to an error.
/// `outcome` is the verb (`started`), and `arguments` are the units.
pub(super) fn append_unprocessed_units<T: ToString>(
    outcome: &str,
    arguments: &[T],
) -> impl Fn(Failure) -> Failure + Copy {
    move |failure| {
        if arguments.len() < 2 || failure.code == EX_USAGE {
            return failure;
        }
        let names: Vec<String> = arguments.iter().map(|it| display_name(&it.to_string())).collect();
        let message = format!("{}\nmuster: not {outcome}: {}", failure.message, names.join(" "));
        Failure { message, ..failure }
    }
}
