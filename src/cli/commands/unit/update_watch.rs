//! Follows an update of a template's replicas until it ends.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, sleep_until};

use super::wait::{self, DEFAULT_TIMEOUT, INTERRUPTED_EXIT_STATUS};
use super::{WaitArgs, combine_failures};
use crate::cli::{Failure, Format};
use crate::client::Client;
use crate::ids::UnitName;
use crate::ops;
use crate::status::progress::AwaitedUnitState;
use crate::status::update_status::{UpdateState, UpdateStatus};
use crate::status::{ClusterView, LiveClusterView};

/// Like [`wait::wait_for_unit_states`], but if the command started a rolling update of a template, prints the progress
/// of that update until it ends. Does nothing with `--no-block`.
pub(in crate::cli::commands) async fn wait_for_states_and_updates(
    client: &Client,
    goals: Vec<(UnitName, AwaitedUnitState)>,
    wait_args: WaitArgs,
) -> Result<(), Failure> {
    if wait_args.no_block || goals.is_empty() {
        return Ok(());
    }
    let mut goals = BTreeMap::from_iter(goals);
    let started_template = |(unit, goal): (&UnitName, &AwaitedUnitState)| match goal {
        AwaitedUnitState::Started(generation) if unit.is_template() && *generation > 0 => {
            Some((unit.clone(), *generation))
        }
        _ => None,
    };
    let templates: Vec<(UnitName, u64)> = goals.iter().filter_map(started_template).collect();
    let mut updates = Vec::new();
    if !templates.is_empty() {
        let view = ClusterView::load(client).await?;
        for (template, generation) in templates {
            match UpdateStatus::latest_for_template(&view, &template) {
                Some(status) if status.id >= generation => {
                    goals.remove(&template);
                    updates.push((template, generation));
                }
                Some(status) if !status.failure.is_empty() => {
                    errln!("muster: {template}: {}", status.summary())
                }
                Some(status) => conclude_update(client, &status).await?,
                None => {}
            }
        }
    }
    let watch = |(template, id): &(UnitName, u64)| {
        let (template, id) = (template.clone(), *id);
        async move { watch_update(client, &template, id, wait_args.wait, Format::Simple).await }
    };
    let (states, updates) = tokio::join!(
        wait::wait_for_unit_states(client, goals, wait_args),
        join_all(updates.iter().map(watch))
    );
    combine_failures(updates.into_iter().chain([states]).filter_map(Result::err).collect())
}

/// Prints the progress of the rolling update `id` until it ends or needs a user's action.
///
/// # Errors
/// Fails if the update fails, if another command replaces it, or if `timeout` expires. If `timeout` is `None`, a
/// default timeout applies only until the scheduler starts the update.
pub(super) async fn watch_update(
    client: &Client,
    template: &UnitName,
    id: u64,
    timeout: Option<Duration>,
    format: Format,
) -> Result<(), Failure> {
    let mut live = LiveClusterView::open(client);
    let deadline = Instant::now() + timeout.unwrap_or(DEFAULT_TIMEOUT);
    let (mut shown, mut has_begun) = (None::<UpdateStatus>, false);
    let continues = format!("the update continues; run `muster unit status {template}` to check it");
    loop {
        tokio::select! {
            () = live.changed() => {}
            _ = tokio::signal::ctrl_c() => {
                return Err(Failure::with_code(INTERRUPTED_EXIT_STATUS, format!("interrupted; {continues}")));
            }
            () = sleep_until(deadline), if timeout.is_some() || !has_begun => {
                let hint = wait::no_scheduler_hint(client).await;
                return Err(Failure::new(format!("{template}: timed out{hint}; {continues}")));
            }
        }
        let Some(view) = live.view() else { continue };
        let Some(status) =
            UpdateStatus::latest_for_template(&view, template).filter(|status| status.id == id)
        else {
            return Err(Failure::new(format!(
                "{template}: another command has replaced or destroyed the unit during the update"
            )));
        };
        has_begun = view.updates.get(template).is_some_and(|progress| progress.target == id);
        if shown.as_ref() != Some(&status) && (has_begun || status.is_finished_or_awaits_user()) {
            print_update_status(&status, format)?;
        }
        if status.is_finished_or_awaits_user() {
            return conclude_update(client, &status).await;
        }
        shown = Some(status);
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
        UpdateState::Reverted | UpdateState::Failed => {
            Err(Failure::new(format!("{}: {}", status.unit, status.summary())))
        }
        _ => Ok(()),
    }
}
