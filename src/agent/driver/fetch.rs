//! Prepares a new version of a unit while the old version keeps running: fetches its text, converts a Quadlet, and
//! pulls the images.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::agent::steps::UnitAssignment;
use crate::agent::units::{containers, unit_text};
use crate::ids::UnitName;
use crate::model::unitfile::quadlet::UPDATE_FAILED_MESSAGE_SUFFIX;
use crate::systemd::UnitStatus;
use crate::systemd::quadlet_generator::GeneratorError;

use super::UnitDriver;
use super::jobs::{DriverTaskResult, FetchOutcome, RunningJob, TASK_PANIC_MESSAGE};
use super::problems::ProblemKind;

/// Delay before a rejected Quadlet or a failed image pull is retried. The delay is long because image registries limit
/// the request rate. A new user request for the unit skips the delay.
const CONTAINER_RETRY_DELAY: Duration = Duration::from_secs(30);

/// A Quadlet that has been converted to a service for one specific unit, and is ready to be installed.
pub(super) struct ConvertedQuadlet {
    /// Hash of the original Quadlet text, which is in `source`.
    pub hash: String,
    pub source: String,
    pub service: String,
}

/// Handle for cancelling the download of a running unit's next version. The download may include an image pull, which
/// can take minutes.
pub(super) struct UnitPrefetchHandle {
    hash: String,
    cancel: CancellationToken,
}

impl UnitDriver {
    pub(super) fn spawn_fetch(&mut self, unit: UnitName, hash: String) {
        let (client, name) = (self.context.client.clone(), unit.clone());
        let (systemd, files) = (self.context.systemd.clone(), self.context.files.clone());
        // Pull images in advance only if an old version is running. Otherwise the service pulls them when it starts.
        let is_update = self.managed.get(&unit).is_some_and(|installed| installed.hash != hash)
            && self.statuses.get(&unit).is_some_and(UnitStatus::is_running);
        let cancel = CancellationToken::new();
        self.update_fetches.remove(&unit);
        if is_update {
            self.update_fetches
                .insert(unit.clone(), UnitPrefetchHandle { hash: hash.clone(), cancel: cancel.clone() });
        }
        let saved = self.offline_units.as_ref().and_then(|saved| saved.units.get(&unit)).cloned();
        let number = self.next_job_number();
        let on_panic = |unit| DriverTaskResult::Deferred { unit, problem: TASK_PANIC_MESSAGE.into() };
        let task = self.spawn_task(unit.clone(), on_panic, async move {
            let prepare = async {
                let text = match saved {
                    Some(saved) => Ok(saved.text),
                    None => unit_text::fetch_unit_file(&client, &unit, &hash).await,
                };
                let text = text.map_err(FetchOutcome::ReadFailed)?;
                let service = containers::convert_quadlet(&unit, &text)
                    .await
                    .map_err(FetchOutcome::ConversionFailed)?;
                if let Some(service) = service.as_ref().filter(|_| is_update) {
                    let pulled = containers::pull_images(&systemd, &files, &unit, service, &cancel).await;
                    pulled.map_err(FetchOutcome::PullFailed)?;
                }
                Ok(FetchOutcome::Ready(text, service))
            };
            let (Ok(outcome) | Err(outcome)) = prepare.await;
            let outcome = if cancel.is_cancelled() { FetchOutcome::Cancelled } else { outcome };
            DriverTaskResult::Fetched { unit, hash, outcome }
        });
        self.track_job(name, RunningJob { number, is_start: false, missing_target: None, task });
    }

    /// Cancels the image pulls for unit versions that are no longer wanted, and clears their errors. A rollback or a
    /// stop then does not wait for those pulls.
    pub(super) fn cancel_obsolete_fetches(&mut self, desired: &BTreeMap<UnitName, UnitAssignment>) {
        self.update_fetches.retain(|unit, fetch| {
            let is_wanted = matches!(
                desired.get(unit),
                Some(UnitAssignment::Assigned { hash, request, .. }) if *hash == fetch.hash && request.launched
            );
            if !is_wanted {
                fetch.cancel.cancel();
                self.problems.remove(unit);
                self.retry_times.remove(unit);
            }
            is_wanted || self.running_jobs.contains_key(unit)
        });
    }

    pub(super) fn handle_fetch_outcome(&mut self, unit: UnitName, hash: String, outcome: FetchOutcome) {
        if matches!(outcome, FetchOutcome::Ready(..) | FetchOutcome::Cancelled)
            && self.update_fetches.remove(&unit).is_some()
            && self.problems.error_message(&unit).is_some_and(|it| it.ends_with(UPDATE_FAILED_MESSAGE_SUFFIX))
        {
            // Clear the earlier attempt's error, which would otherwise be published until the new version has started.
            self.problems.remove(&unit);
        }
        let (kind, problem) = match outcome {
            FetchOutcome::Ready(text, None) => return drop(self.fetched_unit_files.insert(hash, text)),
            FetchOutcome::Ready(source, Some(service)) => {
                let converted = ConvertedQuadlet { hash, source, service: service.text };
                return drop(self.converted_quadlets.insert(unit, converted));
            }
            FetchOutcome::Cancelled => return,
            FetchOutcome::ReadFailed(problem) => return self.retry_after_transient_error(unit, problem),
            FetchOutcome::ConversionFailed(error @ GeneratorError::Io(_)) => {
                return self.retry_later(unit, ProblemKind::MachineFault, error.to_string());
            }
            FetchOutcome::ConversionFailed(error) => (ProblemKind::Refusal, error.to_string()),
            FetchOutcome::PullFailed(problem) => (ProblemKind::Transient, problem),
        };
        let suffix = if self.update_fetches.contains_key(&unit) { UPDATE_FAILED_MESSAGE_SUFFIX } else { "" };
        self.retry_later(unit.clone(), kind, format!("{problem}{suffix}"));
        self.retry_times.insert(unit, Instant::now() + CONTAINER_RETRY_DELAY);
    }
}
