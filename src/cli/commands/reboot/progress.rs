//! The summary line of `reboot watch` and `--wait`: how many machines remain, and the expected end or what blocks it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use jiff::Timestamp;
use tokio::time::Instant;

use muster_base::clock::wall_time;
use muster_base::ids::MachineId;
use muster_base::util::collect::CollectMap;
use muster_cluster::MachineLookup;
use muster_model::RecordTime;
use muster_reboot::blockers::RebootBlockers;
use muster_reboot::rollout::RebootForecast;

use super::render::format_local_time;
use crate::{Failure, Format};

/// Interval at which the reboot forecast is recomputed even if nothing changes in the store. This detects machines that
/// take too long to return from a reboot.
pub(super) const FORECAST_INTERVAL: Duration = Duration::from_secs(3);

/// Data shown in the line that summarizes the progress of a group's reboots.
#[derive(Clone, PartialEq, Eq)]
struct ProgressSummary {
    remaining_machines: usize,
    blocked: RebootBlockers,
    paused_until: Option<RecordTime>,
}

/// Prints a one-line summary of the remaining reboots whenever that summary changes.
#[derive(Default)]
pub(super) struct ProgressReporter {
    last_computed: Option<(Instant, ProgressSummary)>,
    last_printed: Option<ProgressSummary>,
}

impl ProgressReporter {
    /// Returns whether the reboot forecast should be recomputed. `remaining` is the number of machines that still have
    /// to reboot.
    pub(super) fn is_forecast_due(&self, remaining: usize) -> bool {
        self.last_computed.as_ref().is_none_or(|(at, summary)| {
            summary.remaining_machines != remaining || at.elapsed() >= FORECAST_INTERVAL
        })
    }

    /// Prints the progress summary if it has changed. `remaining` lists the machines that still have to reboot, out of
    /// `total`.
    pub(super) fn print_if_changed(
        &mut self,
        forecast: &RebootForecast,
        remaining: &BTreeSet<MachineId>,
        total: usize,
        lookup: &MachineLookup,
        output: Format,
    ) -> Result<(), Failure> {
        let holders = forecast.group_status.machines.iter().filter(|status| status.holds_lock);
        let holders: BTreeSet<&MachineId> = holders.map(|status| &status.machine).collect();
        let blocked = remaining
            .iter()
            .filter_map(|id| Some((id.clone(), blocking_reason(forecast, id, holders.contains(id))?)))
            .collect_map();
        let summary = ProgressSummary {
            remaining_machines: remaining.len(),
            blocked,
            paused_until: forecast.group_status.paused_until,
        };
        let reboots: BTreeMap<_, _> =
            forecast.reboots.iter().map(|reboot| (&reboot.id, reboot)).collect_map();
        let end_of = |id: &MachineId| Some(reboots.get(id)?.downtime?.1);
        let ends: Option<Vec<Timestamp>> = remaining.iter().map(end_of).collect();
        let until = ends.filter(|_| summary.blocked.is_empty()).and_then(|ends| ends.into_iter().max());
        // Records are briefly out of date after each reboot, so report a new blocker only after two consecutive
        // forecasts show it.
        let previous = self.last_computed.replace((Instant::now(), summary.clone()));
        let is_confirmed = previous.map_or(!summary.blocked.is_empty(), |(_, previous)| previous == summary);
        if (until.is_some() || is_confirmed) && self.last_printed.as_ref() != Some(&summary) {
            print_summary(&summary, until, total, lookup, output)?;
            self.last_printed = Some(summary);
        }
        Ok(())
    }
}

/// Returns the reason why a machine cannot reboot, or `None` if nothing blocks it. A pause counts as a reason only if
/// it has no end time.
fn blocking_reason(forecast: &RebootForecast, id: &MachineId, holds_lock: bool) -> Option<String> {
    let overview = &forecast.group_status;
    let group_pause = overview.pause_reason.as_ref().filter(|_| overview.paused_until.is_none());
    let machine_pause =
        overview.machine_pause_reasons.get(id).filter(|_| !overview.machine_pause_ends.contains_key(id));
    let pause = group_pause
        .or(machine_pause)
        .filter(|_| !holds_lock)
        .map(|reason| format!("reboots are paused: {reason}"));
    pause.or_else(|| forecast.blocked.get(id).cloned())
}

fn print_summary(
    summary: &ProgressSummary,
    until: Option<Timestamp>,
    total: usize,
    lookup: &MachineLookup,
    output: Format,
) -> Result<(), Failure> {
    let ProgressSummary { remaining_machines: remaining, blocked, .. } = summary;
    if output == Format::Json {
        jsonln!(
            serde_json::json!({"left": remaining, "until": until.map(RecordTime::new), "blocked": blocked})
        );
    } else if let Some(until) = until {
        let minutes = until.duration_since(wall_time()).as_secs().max(0).unsigned_abs().div_ceil(60);
        let time_left = humantime::format_duration(Duration::from_secs(60 * minutes));
        outln!("{remaining} of {total} to go, about {time_left} left, until {}", format_local_time(until));
    } else if let Some((id, reason)) = blocked.first_key_value() {
        let more = match blocked.len() {
            1 => String::new(),
            count => format!(" (`muster reboot plan` shows all {count})"),
        };
        outln!(
            "{remaining} of {total} to go; {} is blocked: {}{more}",
            lookup.display_name(id),
            lookup.replace_ids_with_names(reason)
        );
    } else {
        outln!(
            "{remaining} of {total} to go, end time unknown; run `muster reboot plan` to see which machines cannot \
             reboot"
        );
    }
    Ok(())
}
