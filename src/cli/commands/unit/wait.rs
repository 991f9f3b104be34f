//! Waits until the units changed by a command reach the requested state, such as started or stopped.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use muster_base::ids::UnitName;
use muster_base::util::collect::CollectMap;
use muster_client::{Client, GetOptions};
use muster_cluster::{AwaitedUnitState, ClusterView, LiveClusterView};
use muster_model::SCHEDULER_LEASE_KEY;
use muster_status::progress::{UnitOperationStatus, unit_operation_status};

use super::{WaitArgs, combine_failures};
use crate::Failure;
use crate::terminal::status_lines::StatusLines;

/// Exit status after Ctrl-C, as shells report it.
pub(super) const INTERRUPTED_EXIT_STATUS: u8 = 130;

pub(in crate::commands) const DEFAULT_TIMEOUT: Duration = Duration::from_secs(90);

/// Waits until every unit has reached the state given for it in `goals`, and prints a line whenever one does.
///
/// # Errors
/// Fails if a unit fails, cannot be placed or times out. The message has one line per such unit.
pub(super) async fn wait_for_unit_states(
    client: &Client,
    goals: BTreeMap<UnitName, AwaitedUnitState>,
    wait_args: WaitArgs,
) -> Result<(), Failure> {
    let status_of = |view: &ClusterView, unit: &UnitName| unit_operation_status(view, unit, goals[unit]);
    wait_for_units(client, goals.keys().cloned().collect(), wait_args, None, status_of).await
}

/// Like [`wait_for_unit_states`], with the status that `status_of` gives. It is called after each change, and also after
/// `poll_interval`.
pub(super) async fn wait_for_units(
    client: &Client,
    units: Vec<UnitName>,
    wait_args: WaitArgs,
    poll_interval: Option<Duration>,
    mut status_of: impl FnMut(&ClusterView, &UnitName) -> UnitOperationStatus,
) -> Result<(), Failure> {
    if units.is_empty() {
        return Ok(());
    }
    let mut live = LiveClusterView::open(client);
    let deadline = Instant::now() + wait_args.wait.unwrap_or(DEFAULT_TIMEOUT);
    let mut pending =
        units.into_iter().map(|unit| (unit, "no response from the store".to_string())).collect_map();
    let (mut failures, mut lines) = (Vec::new(), StatusLines::new());
    let mut report_progress = |view: &ClusterView| -> Result<_, Failure> {
        let (mut reached, mut retry_errors) = (Vec::new(), Vec::new());
        pending.retain(|unit, status| match status_of(view, unit) {
            UnitOperationStatus::Reached(message) => {
                reached.push(format!("{unit}: {message}"));
                false
            }
            UnitOperationStatus::Failed(reason) => {
                failures.push(Failure::new(format!("{unit}: {reason}")));
                false
            }
            UnitOperationStatus::Blocked(reason) if wait_args.wait.is_none() => {
                failures.push(unplaceable_error(view, unit, &reason));
                false
            }
            UnitOperationStatus::Retrying(reason) => {
                retry_errors.extend(unprinted_failure_text(unit, status, &reason));
                *status = reason;
                true
            }
            UnitOperationStatus::Pending(new_status) | UnitOperationStatus::Blocked(new_status) => {
                *status = new_status;
                true
            }
        });
        lines.clear();
        for line in retry_errors {
            errln!("{line}");
        }
        for line in reached {
            outln!("{line}");
        }
        lines.show(pending.iter().map(|(unit, status)| format!("{unit}: {status}")));
        Ok(pending.is_empty().then_some(()))
    };
    let follow = async {
        loop {
            let until = poll_interval.map_or(deadline, |interval| deadline.min(Instant::now() + interval));
            let printed = live.wait_until(until, |view| report_progress(view).transpose()).await;
            if printed.is_some() || until == deadline {
                break printed;
            }
        }
    };
    let is_interrupted = tokio::select! {
        printed = follow => printed.transpose().map(|_| false)?,
        _ = tokio::signal::ctrl_c() => true,
    };
    lines.clear();
    if is_interrupted {
        return Err(interrupted(pending.keys()));
    }
    failures.extend(timeout_failures(client, &pending).await);
    combine_failures(failures)
}

async fn timeout_failures(client: &Client, pending: &BTreeMap<UnitName, String>) -> Vec<Failure> {
    if pending.is_empty() {
        return Vec::new();
    }
    let hint = no_scheduler_hint(client).await;
    pending.iter().map(|(unit, status)| Failure::new(format!("{unit}: timed out: {status}{hint}"))).collect()
}

pub(super) fn interrupted<'a>(pending: impl Iterator<Item = &'a UnitName>) -> Failure {
    let units = pending.map(UnitName::as_str).collect::<Vec<_>>().join(" ");
    let reason = format!(
        "interrupted; the operation continues in the cluster; run `muster unit status {units}` to check it"
    );
    Failure::with_code(INTERRUPTED_EXIT_STATUS, reason)
}

fn unplaceable_error(view: &ClusterView, unit: &UnitName, reason: &str) -> Failure {
    let running_note = view
        .machine_running_unit(unit)
        .map(|id| format!("; it keeps running unchanged on {}", view.machine_name(id)));
    Failure::new(format!("{unit} cannot be placed: {reason}{}", running_note.unwrap_or_default()))
}

/// Returns the part of a unit's failure message that has not been printed yet. `reason` is the current message and
/// `previous` is the one seen before. The message grows as the failed unit's log lines arrive.
fn unprinted_failure_text(unit: &UnitName, previous: &str, reason: &str) -> Option<String> {
    match reason.strip_prefix(previous) {
        Some("") => None,
        Some(more) => Some(more.trim_start_matches('\n').into()),
        None => Some(format!("{unit}: {reason}")),
    }
}

/// Returns a hint to append to a timeout message if no agent holds the scheduler's lease, and otherwise an empty string.
pub(super) async fn no_scheduler_hint(client: &Client) -> String {
    match client.get(SCHEDULER_LEASE_KEY, &GetOptions::linearizable()).await {
        Err(error) if error.is_not_found() => {
            "; no scheduler is active: check that muster-agent is running".into()
        }
        _ => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_text_is_not_repeated() {
        let text_for = |previous: &str, reason: &str| {
            unprinted_failure_text(&"a.service".parse().unwrap(), previous, reason)
        };
        assert_eq!(text_for("placed on m1", "failed on m1").as_deref(), Some("a.service: failed on m1"));
        assert_eq!(text_for("failed on m1", "failed on m1"), None);
        assert_eq!(
            text_for("failed on m1", "failed on m1\n    no such file").as_deref(),
            Some("    no such file")
        );
    }
}
