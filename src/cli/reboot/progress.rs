//! The summary line of `reboot watch` and `--wait`: how many machines remain, and the expected end or what blocks it.

use std::collections::BTreeSet;
use std::time::Duration;

use jiff::Timestamp;
use tokio::time::Instant;

use super::blockers::RebootBlockers;
use super::forecast::RebootForecast;
use super::render::local_time;
use crate::cli::terminal::machines::MachineLookup;
use crate::cli::{Failure, Format};
use crate::clock::wall_time;
use crate::ids::MachineId;
use crate::model::RecordTime;

/// Time between forecasts. A machine becomes overdue without any change in the store.
pub(super) const FORECAST_INTERVAL: Duration = Duration::from_secs(3);

/// The facts whose change causes a new summary line.
#[derive(Clone, PartialEq, Eq)]
struct ProgressSummary {
    left: usize,
    blocked: RebootBlockers,
    paused_until: Option<RecordTime>,
}

/// Prints the summary line when it changes.
#[derive(Default)]
pub(super) struct ProgressReporter {
    latest: Option<(Instant, ProgressSummary)>,
    printed: Option<ProgressSummary>,
}

impl ProgressReporter {
    /// Whether to make a new forecast, with `left` machines remaining.
    pub(super) fn is_due(&self, left: usize) -> bool {
        self.latest
            .as_ref()
            .is_none_or(|(at, summary)| summary.left != left || at.elapsed() >= FORECAST_INTERVAL)
    }

    /// Reports on the `remaining` machines out of `total`.
    pub(super) fn report(
        &mut self,
        outlook: &RebootForecast,
        remaining: &BTreeSet<MachineId>,
        total: usize,
        known: &MachineLookup,
        output: Format,
    ) -> Result<(), Failure> {
        let blocked = remaining.iter().filter_map(|id| Some((id.clone(), blocker(outlook, id)?))).collect();
        let summary =
            ProgressSummary { left: remaining.len(), blocked, paused_until: outlook.overview.paused_until };
        let end_of = |id: &MachineId| Some(outlook.reboots.iter().find(|turn| turn.id == *id)?.downtime?.1);
        let ends: Option<Vec<Timestamp>> = remaining.iter().map(end_of).collect();
        let until = ends.filter(|_| summary.blocked.is_empty()).and_then(|ends| ends.into_iter().max());
        // Records lag for a moment after each reboot, so a new blocker must show in two forecasts in a row.
        let previous = self.latest.replace((Instant::now(), summary.clone()));
        let is_confirmed = previous.map_or(!summary.blocked.is_empty(), |(_, previous)| previous == summary);
        if (until.is_some() || is_confirmed) && self.printed.as_ref() != Some(&summary) {
            print(&summary, until, total, known, output)?;
            self.printed = Some(summary);
        }
        Ok(())
    }
}

/// Returns what blocks a machine, including a pause without an end.
fn blocker(outlook: &RebootForecast, id: &MachineId) -> Option<String> {
    let overview = &outlook.overview;
    let of_group = overview.paused.as_ref().filter(|_| overview.paused_until.is_none());
    let own = overview.pauses.get(id).filter(|_| !overview.pauses_until.contains_key(id));
    let holds = overview.machines.iter().any(|line| line.machine == *id && line.holds);
    let pause = of_group.or(own).filter(|_| !holds).map(|why| format!("reboots are paused: {why}"));
    pause.or_else(|| outlook.blocked.get(id).cloned())
}

fn print(
    summary: &ProgressSummary,
    until: Option<Timestamp>,
    total: usize,
    known: &MachineLookup,
    output: Format,
) -> Result<(), Failure> {
    let ProgressSummary { left, blocked, .. } = summary;
    if output == Format::Json {
        jsonln!(serde_json::json!({"left": left, "until": until.map(RecordTime::new), "blocked": blocked}));
    } else if let Some(until) = until {
        let minutes = until.duration_since(wall_time()).as_secs().max(0).unsigned_abs().div_ceil(60);
        let takes = humantime::format_duration(Duration::from_secs(60 * minutes));
        outln!("{left} of {total} to go, about {takes} left, until {}", local_time(until));
    } else if let Some((id, why)) = blocked.first_key_value() {
        let more = match blocked.len() {
            1 => String::new(),
            count => format!(" (`muster reboot plan` shows all {count})"),
        };
        outln!(
            "{left} of {total} to go; {} is blocked: {}{more}",
            known.name(id),
            known.with_host_names(why)
        );
    } else {
        outln!("{left} of {total} to go, with no end in sight: `muster reboot plan` shows who may not go");
    }
    Ok(())
}
