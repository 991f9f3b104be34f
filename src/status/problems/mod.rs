//! The one list of what is wrong with the cluster. `muster status`, `doctor`, `unit ls`, `unit status`, the metrics, the
//! dashboard and the notifications all show it.
//!
//! A [`Problem`] is a state and not an event: it is in the list for as long as it lasts, under the same id. The list is a
//! pure function of the cluster's records, the health of the store's members and the time.

mod host;
mod machines;
mod monitoring;
mod patching;
mod problem;
mod reboots;
mod steps;
mod store;
mod unit_fault;
mod units;

use std::collections::BTreeSet;

use jiff::Timestamp;

use muster_cluster::{ClusterView, RecordKey};
use muster_reboot::overview::RebootGroupStatus;

use super::invalid_records::{invalid_record_problems, invalid_records_in_turns};

pub use host::{host_unit_problems, source_problems};
pub use monitoring::failed_run_problem;
pub use patching::{patch_problems, undecided_patch_problems};
pub use problem::{Problem, ProblemKind, ProblemSeverity, ProblemSubject};
pub use reboots::reboot_request_command_line;
pub(crate) use store::MemberHealth;
pub use store::StoreHealth;
pub(super) use unit_fault::{adopted_fault, copy_fault, health_note};
pub use units::unit_problems;

/// Number of problems of one kind that a summary spells out.
const MAX_SUMMARIZED_PER_KIND: usize = 5;

#[derive(Clone, Copy)]
pub struct ProblemSources<'a> {
    /// A view of [`ALL_RECORDS`](super::ALL_RECORDS), or `None` if they cannot be read.
    pub view: Option<&'a ClusterView>,
    pub store: &'a StoreHealth,
    /// The status of every reboot group.
    pub reboots: &'a [RebootGroupStatus],
}

/// Returns all problems, the worst first.
pub fn list_problems(sources: &ProblemSources<'_>, now: Timestamp) -> Vec<Problem> {
    let mut problems = cluster_problems(sources, now);
    if let Some(view) = sources.view {
        let adopted = view.adopted.iter().map(|adopted| &adopted.unit);
        let units: BTreeSet<_> = view.units.keys().chain(view.reported_by.keys()).chain(adopted).collect();
        problems.extend(units.into_iter().flat_map(|unit| unit_problems(view, unit, now)));
    }
    sort_problems(&mut problems);
    problems
}

/// Returns all problems except the [`unit_problems`], unsorted.
pub fn cluster_problems(sources: &ProblemSources<'_>, now: Timestamp) -> Vec<Problem> {
    let unread = ClusterView::default();
    let view = sources.view.unwrap_or(&unread);
    let mut problems = store::store_problems(sources.store, view, now);
    problems.extend(record_problems(view));
    problems.extend(monitoring::heartbeat_problems(view, now).chain(monitoring::channel_problems(view)));
    problems.extend(monitoring::sender_problem(view));
    problems.extend(machines::machine_problems(view, now));
    problems.extend(host_unit_problems(view).into_iter().chain(source_problems(view)));
    problems.extend(steps::blocked_steps(view).chain(steps::failed_moves(view)));
    problems.extend(sources.reboots.iter().flat_map(|group| reboots::reboot_problems(group, view, now)));
    problems.extend(sources.reboots.iter().flat_map(|group| patch_problems(group, now)));
    problems
}

pub fn sort_problems(problems: &mut [Problem]) {
    problems.sort_by(|a, b| (a.severity, a.kind, &a.id).cmp(&(b.severity, b.kind, &b.id)));
}

/// Returns a line for each of the sorted `problems`, but only counts those of one kind that exceed a limit.
pub fn summarize(problems: &[Problem]) -> Vec<String> {
    let mut lines = Vec::new();
    for (listed, omitted) in abridge(problems) {
        lines.extend(listed.iter().map(Problem::to_string));
        lines.extend(
            (omitted > 0).then(|| format!("… and {omitted} more like this; run `muster status --all`")),
        );
    }
    lines
}

/// Returns the first few of each kind among the sorted `problems`, with the number of the others.
pub fn abridge(problems: &[Problem]) -> impl Iterator<Item = (&[Problem], usize)> {
    problems.chunk_by(|a, b| (a.severity, a.kind) == (b.severity, b.kind)).map(|alike| {
        // The list of invalid records has a limit of its own.
        let limit =
            if alike[0].kind == ProblemKind::InvalidRecord { usize::MAX } else { MAX_SUMMARIZED_PER_KIND };
        let (listed, omitted) = alike.split_at(alike.len().min(limit));
        (listed, omitted.len())
    })
}

fn record_problems(view: &ClusterView) -> Vec<Problem> {
    // The sentence that counts the unlisted records gets the key of the first of them.
    let records = invalid_records_in_turns(&view.snapshot).into_iter().map(|invalid| &invalid.key);
    let invalid = records.zip(invalid_record_problems(&view.snapshot)).map(|(key, (_, text))| {
        let (id, subject) = (format!("record{key}"), ProblemSubject::Key(key.clone()));
        Problem {
            machine: RecordKey::author(key),
            ..Problem::new(id, ProblemKind::InvalidRecord, subject, text, "")
        }
    });
    let unknown = (view.units.is_empty() && !view.reported_by.is_empty()).then(|| {
        let text = format!(
            "machines report {} units that are not in the store, possibly because an older backup was restored; \
             these units keep running until any unit is submitted, and then stop",
            view.reported_by.len()
        );
        Problem::new("unknown-units", ProblemKind::UnknownUnits, ProblemSubject::Cluster, text, "muster unit ls")
    });
    invalid.chain(unknown).collect()
}

#[cfg(test)]
mod tests;
