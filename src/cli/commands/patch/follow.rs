//! Waits for a plan, and prints the progress of a rollout.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::json;
use tokio::time::{Instant, sleep};

use muster_base::util::log_throttle::LogThrottle;
use muster_cluster::patch::{PatchRecordError, PatchRecords};
use muster_model::records::patch::{RolloutProgress, RolloutStage};
use muster_status::patch::PatchStatus;

use super::render;
use crate::{Failure, Format};

const UPDATES_FOUND_EXIT_STATUS: u8 = 2;
const STOPPED_EXIT_STATUS: u8 = 2;
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(500);
const POLL_INTERVAL_PER_MACHINE: Duration = Duration::from_millis(5);
/// Time for the scheduler to take up a rollout. It covers the scheduler's delay after `muster role setup`.
const SCHEDULER_TIMEOUT: Duration = Duration::from_secs(90);

/// Calls `on_status` with each state of the rollout `number`, until only an operator can change it.
async fn poll_until_at_rest(
    records: &PatchRecords,
    number: u64,
    mut on_status: impl FnMut(&PatchStatus, &RolloutProgress) -> Result<(), Failure>,
) -> Result<(PatchStatus, RolloutProgress), Failure> {
    let (began, error_log) = (Instant::now(), LogThrottle::log_once_until_reset());
    loop {
        let status = match PatchStatus::read(records).await {
            Err(PatchRecordError::Store(error)) if !error.is_denied() => {
                if error_log.should_log(&error.to_string()).is_some() {
                    errln!("muster: {error}; still waiting");
                }
                sleep(MIN_POLL_INTERVAL).await;
                continue;
            }
            status => status?,
        };
        let rollout = status.rollout.clone().filter(|rollout| rollout.order.number == number);
        let rollout = rollout
            .ok_or_else(|| Failure::new(format!("another plan or rollout has replaced number {number}")))?;
        on_status(&status, &rollout)?;
        if rollout.is_at_rest() && !(rollout.has_ended() && status.is_installing) {
            return Ok((status.with_packages(records).await?, rollout));
        }
        if status.awaits_scheduler && began.elapsed() >= SCHEDULER_TIMEOUT {
            return Err(Failure::new(render::NO_SCHEDULER_NOTE));
        }
        sleep(MIN_POLL_INTERVAL.max(POLL_INTERVAL_PER_MACHINE * u32::try_from(status.machines.len())?)).await;
    }
}

pub(super) async fn print_plan(records: &PatchRecords, number: u64, output: Format) -> Result<(), Failure> {
    errln!("The machines of group {} are downloading their updates", records.group);
    let (status, plan) = poll_until_at_rest(records, number, |_, _| Ok(())).await?;
    render::print_status(&status, output)?;
    let has_failed_sources = status.machines.iter().any(|row| !row.failed_sources.is_empty());
    match (&plan.stop, plan.waves.is_empty() && plan.kept_back.is_empty()) {
        (Some(_), _) => Err(Failure::new("")),
        (None, false) => Err(Failure::with_code(UPDATES_FOUND_EXIT_STATUS, "")),
        (None, true) if plan.skips_machines() => Err(Failure::new("the skipped machines may have updates")),
        (None, true) if plan.order.options.updates.is_all() && has_failed_sources => {
            Err(Failure::new("the sources that cannot be read may have updates"))
        }
        (None, true) => Ok(()),
    }
}

pub(super) async fn watch_rollout(records: &PatchRecords, output: Format) -> Result<(), Failure> {
    let Some(rollout) = records.read_rollout().await?.current() else {
        errln!("muster: group {} has had no patch rollout", records.group);
        return Ok(());
    };
    let (mut headline, mut printed) = (String::new(), BTreeMap::new());
    let print_changes = |status: &PatchStatus, rollout: &RolloutProgress| -> Result<(), Failure> {
        for row in status.machines.iter().filter(|_| rollout.stage != RolloutStage::Freezing) {
            if printed.insert(row.machine.clone(), row.clone()).as_ref() != Some(row) {
                match output {
                    Format::Json => jsonln!(json!(row)),
                    _ if row.note.is_empty() => outln!("{} {}", render::machine_name(row), row.state),
                    _ => outln!(
                        "{} {}: {}",
                        render::machine_name(row),
                        row.state,
                        render::note_with_names(status, row)
                    ),
                }
            }
        }
        if headline != rollout.describe() {
            headline = rollout.describe();
            match output {
                Format::Json => jsonln!(json!({ "rollout": rollout })),
                _ => outln!("{headline}"),
            }
        }
        Ok(())
    };
    let (status, rollout) = poll_until_at_rest(records, rollout.order.number, print_changes).await?;
    if rollout.stop.is_some() {
        err!("{}", render::format_failures(&status, &rollout));
        return Err(Failure::with_code(STOPPED_EXIT_STATUS, ""));
    }
    match rollout.stage {
        RolloutStage::Cancelled => Err(Failure::new("")),
        _ if rollout.skips_machines() || !rollout.kept_back.is_empty() => {
            let command = render::command_line(records.group.as_str(), "status");
            Err(Failure::with_code(
                UPDATES_FOUND_EXIT_STATUS,
                format!("not all machines are up to date; see `{command}`"),
            ))
        }
        _ => Ok(()),
    }
}
