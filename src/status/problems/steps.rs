//! Problems of planned steps that cannot go on, or have failed.

use muster_base::ids::UnitName;
use muster_base::util::text::shell_word;
use muster_cluster::ClusterView;
use muster_model::homes::transfer::{CALLED_OFF, TransferPhase};

use super::machines::{explain_command, host_name};
use super::problem::{Problem, ProblemKind, ProblemSubject};

/// Returns the steps that wait for the repair of a copy, because they would stop the last one that serves.
pub(super) fn blocked_steps(view: &ClusterView) -> impl Iterator<Item = Problem> {
    view.snapshot.last_copy_waits.all_valid().filter(|(_, wait)| wait.is_broken).map(|(unit, wait)| {
        let text = format!("the {} of {unit} is blocked: waiting for {}", wait.step, wait.reason());
        let command = explain_command(view, "unit", wait.awaited.as_str());
        Problem::new(format!("step/{unit}"), ProblemKind::StepBlocked, subject(unit), text, command)
    })
}

/// Returns the moves with data that have failed, for as long as their units are still where they were.
pub(super) fn failed_moves(view: &ClusterView) -> impl Iterator<Item = Problem> {
    view.snapshot.transfers.all_valid().filter_map(|(unit, progress)| {
        let order = &progress.order;
        let is_unmoved = view.snapshot.homes.valid(unit).is_some_and(|home| home.machine == order.from);
        let has_failed = progress.phase == TransferPhase::Failed && progress.reason != CALLED_OFF;
        (has_failed && is_unmoved && view.units.contains_key(unit)).then(|| {
            let [from, to] = [&order.from, &order.to].map(|id| host_name(view, id));
            let command = format!("muster unit move {} --to", shell_word(unit.as_str()));
            let text = format!(
                "{unit} has not moved to {to} with its data: {}; try again, or leave it with `{command} {from}`",
                progress.reason
            );
            let retry = format!("{command} {to}{}", if order.force { " --force" } else { "" });
            let problem = Problem::new(format!("move/{unit}"), ProblemKind::MoveFailed, subject(unit), text, retry);
            Problem { since: Some(order.since), ..problem }
        })
    })
}

fn subject(unit: &UnitName) -> ProblemSubject {
    ProblemSubject::Unit(unit.clone())
}
