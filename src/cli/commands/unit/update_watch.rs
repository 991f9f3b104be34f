//! Follows an update or a restart in steps until it ends.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, sleep_until};

use muster_base::ids::UnitName;
use muster_base::util::collect::CollectMap;
use muster_client::Client;
use muster_cluster::view::update_status::{UpdateState, UpdateStatus, restart_progress, restart_summary};
use muster_cluster::{AwaitedUnitState, ClusterView, LiveClusterView};
use muster_ops::{self as ops, UnitRecords};

use super::wait::{self, DEFAULT_TIMEOUT, INTERRUPTED_EXIT_STATUS};
use super::{WaitArgs, combine_failures};
use crate::terminal::brief::StepLines;
use crate::terminal::screen;
use crate::{Failure, Format};

/// Like [`wait::wait_for_unit_states`], but if the command started a rolling update, prints the progress
/// of that update until it ends. Does nothing with `--no-block`.
pub(in crate::commands) async fn wait_for_states_and_updates(
    client: &Client,
    goals: Vec<(UnitName, AwaitedUnitState)>,
    wait_args: WaitArgs,
) -> Result<(), Failure> {
    if wait_args.no_block || goals.is_empty() {
        return Ok(());
    }
    let mut goals = goals.collect_map();
    let started = |(unit, goal): (&UnitName, &AwaitedUnitState)| match goal {
        AwaitedUnitState::Started(generation) if *generation > 0 => Some((unit.clone(), *generation)),
        _ => None,
    };
    let mut started_units: Vec<(UnitName, u64)> = goals.iter().filter_map(started).collect();
    // The records cost far less to read than the whole view, and most units have no update.
    let records =
        UnitRecords::read(client, &Vec::from_iter(started_units.iter().map(|it| it.0.clone()))).await?;
    started_units
        .retain(|(unit, _)| matches!(records.get(unit), Ok(Some(record)) if record.update.is_some()));
    let (mut updates, mut failures) = (Vec::new(), Vec::new());
    if !started_units.is_empty() {
        let view = ClusterView::load(client).await?;
        for (unit, generation) in started_units {
            match UpdateStatus::latest(&view, &unit) {
                Some(status) if status.id >= generation => {
                    goals.remove(&unit);
                    updates.push((unit, generation));
                }
                Some(status) if !status.failure.is_empty() => {
                    failures.push(Failure::new(format!("{unit}: {}", status.summary())))
                }
                Some(status) => conclude_update(client, &status).await?,
                None => {}
            }
        }
    }
    let watch = |(unit, id): &(UnitName, u64)| {
        let (unit, id) = (unit.clone(), *id);
        async move { watch_update(client, &unit, id, wait_args.wait, Format::Simple).await }
    };
    let (states, updates) = tokio::join!(
        wait::wait_for_unit_states(client, goals, wait_args),
        join_all(updates.iter().map(watch))
    );
    combine_failures(updates.into_iter().chain([states]).filter_map(Result::err).chain(failures).collect())
}

/// Prints the progress of the rolling update `id` until it ends or needs a user's action.
///
/// # Errors
/// Fails if the update fails, is paused or blocked, if another command replaces it, or if `timeout` expires. If `timeout` is `None`, a
/// default timeout applies only until the scheduler starts the update.
pub(super) async fn watch_update(
    client: &Client,
    unit: &UnitName,
    id: u64,
    timeout: Option<Duration>,
    format: Format,
) -> Result<(), Failure> {
    let (mut watch, mut state) = (ProgressWatch::new(client, unit, "update", timeout), UpdateState::Running);
    loop {
        let view = watch.next_view().await?;
        let Some(status) = UpdateStatus::latest(&view, unit).filter(|status| status.id == id) else {
            return Err(watch.replaced());
        };
        let has_begun = view.updates.get(unit).is_some_and(|progress| progress.target == id);
        watch.has_begun = has_begun;
        if std::mem::replace(&mut state, status.state) != status.state {
            watch.lines.start_over();
        }
        let done =
            if state == UpdateState::Reverting { status.replicas - status.updated } else { status.updated };
        let is_step = !status.is_finished_or_awaits_user() && format != Format::Json;
        let progress = is_step.then_some((done, status.replicas));
        if (has_begun || status.is_finished_or_awaits_user())
            && watch.lines.should_print(format!("{status:?}"), progress, Instant::now())
        {
            print_update_status(&status, format)?;
        }
        if status.is_finished_or_awaits_user() {
            conclude_update(client, &status).await?;
            if status.state == UpdateState::Paused {
                return Err(Failure::new(format!(
                    "{unit}: the update is paused; `muster unit resume {unit}` continues it"
                )));
            }
            if status.is_blocked {
                return Err(Failure::new(format!(
                    "{unit}: the update has not ended; it continues once it can"
                )));
            }
            return status.outdated_copy.map_or(Ok(()), |copy| Err(Failure::new(copy)));
        }
    }
}

/// Prints the progress of restarts in steps, given by unit and id, until they end. Does nothing with `--no-block`.
pub(super) async fn watch_restarts(
    client: &Client,
    restarts: &[(UnitName, u64)],
    wait_args: WaitArgs,
) -> Result<(), Failure> {
    let watches = restarts.iter().filter(|_| !wait_args.no_block);
    let outcomes = join_all(watches.map(|(unit, id)| watch_restart(client, unit, *id, wait_args.wait))).await;
    combine_failures(outcomes.into_iter().filter_map(Result::err).collect())
}

async fn watch_restart(
    client: &Client,
    unit: &UnitName,
    id: u64,
    timeout: Option<Duration>,
) -> Result<(), Failure> {
    let mut watch = ProgressWatch::new(client, unit, "restart", timeout);
    loop {
        let view = watch.next_view().await?;
        // A later restart includes this one.
        let Some(progress) = restart_progress(&view, unit).filter(|it| it.id >= id) else {
            return Err(watch.replaced());
        };
        let is_stored = view.updates.get(unit).is_some_and(|it| it.restart.as_ref() == Some(&progress));
        // The scheduler has yet to store a later restart, but the time for it to begin this one no longer applies.
        watch.has_begun |= is_stored;
        let (line, has_ended) =
            (format!("{unit}: {}", restart_summary(&progress)), progress.waiting_for.is_empty());
        if !progress.failure.is_empty() {
            return Err(Failure::new(line));
        }
        let step = (!has_ended).then_some((progress.restarted, progress.copies));
        if is_stored && watch.lines.should_print(line.clone(), step, Instant::now()) {
            outln!("{line}");
        }
        if has_ended {
            return Ok(());
        }
    }
}

/// The views that follow a request for an update or restart.
struct ProgressWatch<'a> {
    client: &'a Client,
    unit: &'a UnitName,
    /// `update` or `restart`.
    operation: &'static str,
    live: LiveClusterView,
    timeout: Option<Duration>,
    deadline: Instant,
    /// Once the scheduler has begun, only an explicit `timeout` applies.
    has_begun: bool,
    lines: StepLines,
}

impl<'a> ProgressWatch<'a> {
    fn new(
        client: &'a Client,
        unit: &'a UnitName,
        operation: &'static str,
        timeout: Option<Duration>,
    ) -> Self {
        let (live, deadline) =
            (LiveClusterView::open(client), Instant::now() + timeout.unwrap_or(DEFAULT_TIMEOUT));
        let lines = StepLines::new(screen::usable_width().is_some());
        Self { client, unit, operation, live, timeout, deadline, has_begun: false, lines }
    }

    async fn next_view(&mut self) -> Result<Arc<ClusterView>, Failure> {
        let Self { unit, operation, .. } = *self;
        let continues = format!("the {operation} continues; run `muster unit status {unit}` to check it");
        let mut awaits_slow_step = self.has_begun && self.lines.due.is_some();
        loop {
            tokio::select! {
                () = self.live.changed() => {}
                () = sleep_until(self.lines.due.unwrap_or(self.deadline)), if awaits_slow_step => awaits_slow_step = false,
                _ = tokio::signal::ctrl_c() => {
                    return Err(Failure::with_code(INTERRUPTED_EXIT_STATUS, format!("interrupted; {continues}")));
                }
                () = sleep_until(self.deadline), if self.timeout.is_some() || !self.has_begun => {
                    let hint = wait::no_scheduler_hint(self.client).await;
                    return Err(Failure::new(format!("{unit}: timed out{hint}; {continues}")));
                }
            }
            if let Some(view) = self.live.view() {
                return Ok(view);
            }
        }
    }

    fn replaced(&self) -> Failure {
        let Self { unit, operation, .. } = self;
        Failure::new(format!(
            "{unit}: another command has replaced or destroyed the unit during the {operation}"
        ))
    }
}

/// Prints the status of an update as one line. In text output, prints nothing for a failed update, because
/// [`require_update_not_failed`] reports that as an error.
pub(super) fn print_update_status(status: &UpdateStatus, format: Format) -> Result<(), Failure> {
    if format == Format::Json {
        jsonln!(serde_json::to_string(status)?);
    } else if require_update_not_failed(status).is_ok() {
        outln!("{}: {}", status.unit, status.summary());
    }
    Ok(())
}

/// Retires the replaced unit files if the update has succeeded. Returns an error if the update has failed.
pub(super) async fn conclude_update(client: &Client, status: &UpdateStatus) -> Result<(), Failure> {
    let UpdateStatus { unit, id, .. } = status;
    if status.state == UpdateState::Done
        && let Err(error) = ops::retire_replaced_versions(client, unit, *id).await
    {
        errln!(
            "muster: {unit}: cannot retire the replaced unit file: {error}; run `muster unit update {unit}`"
        );
    }
    require_update_not_failed(status)
}

/// Returns an error if the update has ended in a failure.
fn require_update_not_failed(status: &UpdateStatus) -> Result<(), Failure> {
    match status.state {
        UpdateState::Reverted | UpdateState::Failed => Err(Failure::new(format!(
            "{0}: {1}; `muster why {0}` shows its last lines",
            status.unit,
            status.summary()
        ))),
        _ => Ok(()),
    }
}
