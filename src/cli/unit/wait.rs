//! Waits for all units of a command to reach their goals.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use super::progress::{GoalProgress, UnitGoal, progress};
use super::view::{ClusterView, LiveClusterView};
use super::{WaitArgs, combine_failures};
use crate::cli::Failure;
use crate::cli::terminal::status_lines::StatusLines;
use crate::client::{Client, GetOptions};
use crate::ids::UnitName;
use crate::model::ENGINE_LEASE;

/// Exit status after Ctrl-C, as shells report it.
const INTERRUPTED_STATUS: u8 = 130;

pub(super) const DEFAULT_TIMEOUT: Duration = Duration::from_secs(90);

/// Waits until every unit has reached its goal, printing each as it does.
///
/// # Errors
/// Has one line per unit that failed, is blocked or timed out.
pub(super) async fn wait(
    client: &Client,
    goals: BTreeMap<UnitName, UnitGoal>,
    how: WaitArgs,
) -> Result<(), Failure> {
    let mut live = LiveClusterView::open(client);
    let deadline = Instant::now() + how.wait.unwrap_or(DEFAULT_TIMEOUT);
    let mut open: BTreeMap<UnitName, (UnitGoal, String)> = goals
        .into_iter()
        .map(|(unit, goal)| (unit, (goal, "the store does not answer".to_string())))
        .collect();
    let mut failures = Vec::new();
    let mut lines = StatusLines::new();
    while !open.is_empty() {
        tokio::select! {
            () = live.changed() => {}
            _ = tokio::signal::ctrl_c() => {
                lines.clear();
                let units: Vec<&str> = open.keys().map(UnitName::as_str).collect();
                let units = units.join(" ");
                let why = format!("interrupted; the cluster goes on with it: muster unit status {units}");
                return Err(Failure::with_code(INTERRUPTED_STATUS, why));
            }
            () = sleep_until(deadline) => {
                lines.clear();
                let hint = no_engine_hint(client).await;
                let late = open.iter().map(|(unit, (_, at))| Failure::new(format!("{unit}: {at}, and time is up{hint}")));
                failures.extend(late);
                break;
            }
        }
        let Some(view) = live.view() else { continue };
        let (mut reached, mut complaints) = (Vec::new(), Vec::new());
        open.retain(|unit, (goal, at)| match progress(&view, unit, *goal) {
            GoalProgress::Reached(word) => {
                reached.push(format!("{unit}: {word}"));
                false
            }
            GoalProgress::Failed(why) => {
                failures.push(Failure::new(format!("{unit}: {why}")));
                false
            }
            GoalProgress::Blocked(why) if how.wait.is_none() => {
                failures.push(unplaceable_error(&view, unit, &why));
                false
            }
            GoalProgress::Retrying(why) => {
                complaints.extend(new_failure_text(unit, at, &why));
                *at = why;
                true
            }
            GoalProgress::Pending(where_it_is) | GoalProgress::Blocked(where_it_is) => {
                *at = where_it_is;
                true
            }
        });
        lines.clear();
        for sentence in complaints {
            errln!("{sentence}");
        }
        for sentence in reached {
            outln!("{sentence}");
        }
        lines.show(open.iter().map(|(unit, (_, at))| format!("{unit}: {at}")));
    }
    lines.clear();
    combine_failures(failures)
}

fn unplaceable_error(view: &ClusterView, unit: &UnitName, why: &str) -> Failure {
    let runs = view.running_on(unit).map(|id| format!("; it goes on as it was on {}", view.name(id)));
    Failure::new(format!("{unit} cannot be placed: {why}{}", runs.unwrap_or_default()))
}

/// Returns the part of the failure message `why` that was not in `before`. Log lines can arrive after the failure
/// itself.
fn new_failure_text(unit: &UnitName, before: &str, why: &str) -> Option<String> {
    match why.strip_prefix(before) {
        Some("") => None,
        Some(more) => Some(more.trim_start_matches('\n').into()),
        None => Some(format!("{unit}: {why}")),
    }
}

/// Returns a suffix for the timeout message if no agent holds the engine lease.
async fn no_engine_hint(client: &Client) -> String {
    match client.get(ENGINE_LEASE, &GetOptions::linearizable()).await {
        Err(error) if error.is_not_found() => "; no agent decides where units run: is any running?".into(),
        _ => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_is_said_twice() {
        let told = |before: &str, why: &str| new_failure_text(&"a.service".parse().unwrap(), before, why);
        assert_eq!(told("placed on m1", "failed on m1").as_deref(), Some("a.service: failed on m1"));
        assert_eq!(told("failed on m1", "failed on m1"), None);
        assert_eq!(
            told("failed on m1", "failed on m1\n    no such file").as_deref(),
            Some("    no such file")
        );
    }
}
