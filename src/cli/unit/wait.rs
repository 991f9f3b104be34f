//! Waiting for what was asked, for all units of a command together.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use super::progress::{Goal, Progress, progress};
use super::view::{Live, View};
use super::{Wait, summary};
use crate::cli::Failure;
use crate::cli::terminal::lines::Lines;
use crate::client::{Client, GetOptions};
use crate::ids::UnitName;
use crate::model::ENGINE_LEASE;

/// Exit status after Ctrl-C, as shells report it.
const INTERRUPTED: u8 = 130;

/// How long to wait when nobody says.
pub(super) const PATIENCE: Duration = Duration::from_secs(90);

/// Waits until every unit has reached its goal, telling of each as it does.
///
/// # Errors
/// One line for every unit that did not: what stands in its way, or how far it came.
pub(super) async fn wait(client: &Client, goals: BTreeMap<UnitName, Goal>, how: Wait) -> Result<(), Failure> {
    let mut live = Live::open(client);
    let deadline = Instant::now() + how.wait.unwrap_or(PATIENCE);
    let mut open: BTreeMap<UnitName, (Goal, String)> = goals
        .into_iter()
        .map(|(unit, goal)| (unit, (goal, "the store does not answer".to_string())))
        .collect();
    let mut failures = Vec::new();
    let mut lines = Lines::new();
    while !open.is_empty() {
        tokio::select! {
            () = live.changed() => {}
            _ = tokio::signal::ctrl_c() => {
                lines.clear();
                let units: Vec<&str> = open.keys().map(UnitName::as_str).collect();
                let units = units.join(" ");
                let why = format!("interrupted; the cluster goes on with it: muster unit status {units}");
                return Err(Failure::with_code(INTERRUPTED, why));
            }
            () = sleep_until(deadline) => {
                lines.clear();
                let hint = hint(client).await;
                let late = open.iter().map(|(unit, (_, at))| Failure::new(format!("{unit}: {at}, and time is up{hint}")));
                failures.extend(late);
                break;
            }
        }
        let Some(view) = live.view() else { continue };
        let (mut reached, mut complaints) = (Vec::new(), Vec::new());
        open.retain(|unit, (goal, at)| match progress(&view, unit, *goal) {
            Progress::Reached(word) => {
                reached.push(format!("{unit}: {word}"));
                false
            }
            Progress::Failed(why) => {
                failures.push(Failure::new(format!("{unit}: {why}")));
                false
            }
            Progress::Blocked(why) if how.wait.is_none() => {
                failures.push(nowhere(&view, unit, &why));
                false
            }
            Progress::Again(why) => {
                complaints.extend(complaint(unit, at, &why));
                *at = why;
                true
            }
            Progress::Under(where_it_is) | Progress::Blocked(where_it_is) => {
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
    summary(failures)
}

fn nowhere(view: &View, unit: &UnitName, why: &str) -> Failure {
    let runs = view.running_on(unit).map(|id| format!("; it goes on as it was on {}", view.name(id)));
    Failure::new(format!("{unit} cannot be placed: {why}{}", runs.unwrap_or_default()))
}

/// What is new in a complaint about a unit after the one of `before`: what it has written may be known a moment later than that it has
/// failed.
fn complaint(unit: &UnitName, before: &str, why: &str) -> Option<String> {
    match why.strip_prefix(before) {
        Some("") => None,
        Some(more) => Some(more.trim_start_matches('\n').into()),
        None => Some(format!("{unit}: {why}")),
    }
}

/// Why nothing may be happening at all.
async fn hint(client: &Client) -> String {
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
        let told = |before: &str, why: &str| complaint(&"a.service".parse().unwrap(), before, why);
        assert_eq!(told("placed on m1", "failed on m1").as_deref(), Some("a.service: failed on m1"));
        assert_eq!(told("failed on m1", "failed on m1"), None);
        assert_eq!(
            told("failed on m1", "failed on m1\n    no such file").as_deref(),
            Some("    no such file")
        );
    }
}
