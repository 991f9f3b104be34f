//! Prepares a new version of a unit while the old version keeps running: fetches its text and secrets, converts a
//! Quadlet, and pulls the images.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Duration;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use muster_base::ids::UnitName;
use muster_daemon::logging::UNIT_LOG_TARGET;
use muster_model::unitfile::image::TaggedImage;
use muster_model::unitfile::quadlet::{
    ContainerService, UPDATE_FAILED_MESSAGE_SUFFIX, translate_dependencies,
};
use muster_systemd::quadlet_generator::GeneratorError;

use super::DriverContext;
use super::jobs::{DriverTaskResult, DriverTasks, FetchOutcome, TASK_PANIC_MESSAGE};
use super::problems::ProblemKind;
use super::unit_table::{ConvertedUnit, RunningJob, UnitPrefetchHandle, UnitTable};
use crate::steps::UnitAssignment;
use crate::units::containers;
use crate::units::credentials::{DeliveryError, SecretSource};
use crate::units::host_units::describe_name_conflict;
use crate::units::image_digest::{DigestError, DigestResolver};
use crate::units::saved_units::SavedUnit;
use crate::units::unit_text::fetch_unit_file;

/// Delay before a rejected unit, a denied secret or a failed image pull is retried. The delay is long because image
/// registries limit the request rate. A new user request for the unit skips the delay.
const REJECTION_RETRY_DELAY: Duration = Duration::from_secs(30);

pub(super) fn spawn_fetch(
    context: &DriverContext,
    units: &mut UnitTable,
    tasks: &mut DriverTasks,
    unit: UnitName,
    hash: String,
) {
    let (client, name, images) = (context.client.clone(), unit.clone(), context.images.clone());
    let (systemd, files, dns) = (context.systemd.clone(), context.files.clone(), context.container_dns);
    // Pull images in advance only if an old version is running. Otherwise the service pulls them when it starts,
    // unless their digest must be recorded first.
    let is_update = units[&unit].managed.as_ref().is_some_and(|installed| installed.hash != hash)
        && units[&unit].is_alive();
    let cancel = CancellationToken::new();
    let slot = units.slot(&unit);
    let had_store_error = slot.has_store_error;
    (slot.prefetch, slot.converted, slot.fetched_hash) = (None, None, Some(hash.clone()));
    if is_update {
        units.slot(&unit).prefetch = Some(UnitPrefetchHandle { hash: hash.clone(), cancel: cancel.clone() });
    }
    let saved = tasks.offline_units.as_ref().and_then(|saved| saved.units.get(&unit)).cloned();
    let number = tasks.next_job_number();
    let on_panic = |unit| DriverTaskResult::Deferred { unit, problem: TASK_PANIC_MESSAGE.into() };
    let task = tasks.spawn_task(unit.clone(), on_panic, async move {
        let prepare = async {
            let (text, secrets) = match &saved {
                Some(saved) => (Ok(saved.text.clone()), SecretSource::Saved(saved.secrets.as_ref())),
                None => (fetch_unit_file(&client, &unit, &hash).await, SecretSource::Store(&client)),
            };
            let text = text.map_err(FetchOutcome::ReadFailed)?;
            let delivered = files.credentials.deliver(&systemd, secrets, &unit, &hash, &text).await;
            let rewritten = delivered.map_err(FetchOutcome::DeliveryFailed)?;
            if had_store_error && TaggedImage::find(&text).is_some() {
                return Ok(FetchOutcome::StoreIsBack);
            }
            let rewritten = translate_dependencies(rewritten.as_ref().unwrap_or(&text)).or(rewritten);
            let resolver = DigestResolver {
                client: &client,
                systemd: &systemd,
                files: &files,
                images: &images,
                unit: &unit,
                cancel: &cancel,
            };
            let service =
                convert(&resolver, rewritten.as_ref().unwrap_or(&text), saved.as_ref(), dns).await?;
            match &service {
                Some(service) if is_update => {
                    drop(resolver.pull(service).await.map_err(FetchOutcome::PullFailed)?)
                }
                Some(service) => images.expect_pull(&service.images).await,
                None => {}
            }
            Ok(FetchOutcome::Ready(text, service.map(|service| service.text).or(rewritten)))
        };
        let (Ok(outcome) | Err(outcome)) = prepare.await;
        let outcome = if cancel.is_cancelled() { FetchOutcome::Cancelled } else { outcome };
        DriverTaskResult::Fetched { unit, hash, outcome }
    });
    units.track_job(name, RunningJob { number, is_start: false, missing_target: None, task });
}

/// Does what the first start of a unit on this machine would, up to its installation: checks its name, delivers its secrets
/// and pulls its images. Returns `Ok(false)` if the store has not answered.
pub(crate) async fn rehearse_start(
    resolver: &DigestResolver<'_>,
    hash: &str,
    dns: Option<Ipv4Addr>,
) -> Result<bool, String> {
    let DigestResolver { client, systemd, files, unit, .. } = *resolver;
    let looked_up =
        tokio::try_join!(systemd.unit_search_path(), systemd.look_up_units(std::slice::from_ref(unit)));
    let Ok((directories, origins)) = looked_up else { return Ok(false) };
    let host_files = files.find_local_unit_files(unit, &directories);
    if let Some(conflict) = origins
        .first()
        .and_then(|origin| describe_name_conflict(unit, origin, &host_files, &files.fragment_paths(unit)))
    {
        return Err(conflict);
    }
    let prepare = async {
        let text = fetch_unit_file(client, unit, hash).await.map_err(FetchOutcome::ReadFailed)?;
        let delivered =
            files.credentials.deliver(systemd, SecretSource::Store(client), unit, hash, &text).await;
        let text = delivered.map_err(FetchOutcome::DeliveryFailed)?.unwrap_or(text);
        if let Some(service) =
            convert(resolver, &translate_dependencies(&text).unwrap_or(text), None, dns).await?
        {
            resolver.pull(&service).await.map_err(FetchOutcome::PullFailed)?;
        }
        Ok(())
    };
    match prepare.await {
        Ok(()) => Ok(true),
        Err(FetchOutcome::PullFailed(problem)) => Err(problem),
        Err(FetchOutcome::ConversionFailed(error)) => Err(error.to_string()),
        Err(FetchOutcome::DeliveryFailed(error)) if !matches!(error, DeliveryError::Unreachable(_)) => {
            Err(error.to_string())
        }
        Err(_) => Ok(false),
    }
}

/// Converts a Quadlet to a service that names its image by the recorded digest. `saved` replaces the unreachable store.
async fn convert(
    resolver: &DigestResolver<'_>,
    text: &str,
    saved: Option<&SavedUnit>,
    dns: Option<Ipv4Addr>,
) -> Result<Option<ContainerService>, FetchOutcome> {
    let convert = async |text: &str| {
        containers::convert_quadlet(resolver.unit, text, dns).await.map_err(FetchOutcome::ConversionFailed)
    };
    let Some(service) = convert(text).await? else { return Ok(None) };
    let Some(image) = TaggedImage::find(text).filter(TaggedImage::is_recorded) else {
        return Ok(Some(service));
    };
    let digest = match saved {
        Some(saved) => saved.image.clone(),
        None => resolver.resolve(&image, &service).await.map_err(|error| match error {
            DigestError::Store(problem) => FetchOutcome::ReadFailed(problem),
            DigestError::Pull(problem) => FetchOutcome::PullFailed(problem),
        })?,
    };
    match digest {
        Some(digest) => convert(&image.pin(text, &digest)).await,
        None => Ok(Some(service)),
    }
}

/// Cancels the image pulls for unit versions that are no longer wanted, and clears their errors. A rollback or a
/// stop then does not wait for those pulls.
pub(super) fn cancel_obsolete_fetches(units: &mut UnitTable, desired: &BTreeMap<UnitName, UnitAssignment>) {
    for unit in units.names_where(|slot| slot.prefetch.is_some()) {
        let slot = units.slot(&unit);
        let is_wanted = |fetch: &UnitPrefetchHandle| {
            matches!(
                desired.get(&unit),
                Some(UnitAssignment::Assigned { hash, request, .. }) if *hash == fetch.hash && request.launched
            )
        };
        let Some(fetch) = slot.prefetch.as_ref().filter(|fetch| !is_wanted(fetch)) else { continue };
        fetch.cancel.cancel();
        slot.retry_at = None;
        if slot.job.is_none() {
            slot.prefetch = None;
        }
        units.problems.remove(&unit);
    }
}

pub(super) fn handle_fetch_outcome(
    units: &mut UnitTable,
    fetched_unit_files: &mut BTreeMap<String, String>,
    unit: UnitName,
    hash: String,
    outcome: FetchOutcome,
) {
    if matches!(outcome, FetchOutcome::Ready(..) | FetchOutcome::Cancelled)
        && units.slot(&unit).prefetch.take().is_some()
        && units.problems.error_message(&unit).is_some_and(|it| it.ends_with(UPDATE_FAILED_MESSAGE_SUFFIX))
    {
        // Clear the earlier attempt's error, which would otherwise be published until the new version has started.
        units.problems.remove(&unit);
    }
    units.slot(&unit).has_store_error = matches!(
        outcome,
        FetchOutcome::ReadFailed(_) | FetchOutcome::DeliveryFailed(DeliveryError::Unreachable(_))
    );
    let (kind, problem) = match outcome {
        FetchOutcome::StoreIsBack => return units.problems.remove(&unit),
        FetchOutcome::Ready(text, None) => return drop(fetched_unit_files.insert(hash, text)),
        FetchOutcome::Ready(source, Some(service)) => {
            let converted = ConvertedUnit { hash, source, service };
            units.slot(&unit).converted = Some(converted);
            return;
        }
        FetchOutcome::Cancelled => return,
        FetchOutcome::ReadFailed(problem)
        | FetchOutcome::DeliveryFailed(DeliveryError::Unreachable(problem)) => {
            return units.retry_after_transient_error(unit, problem);
        }
        FetchOutcome::DeliveryFailed(error @ DeliveryError::Write(_)) => {
            return units.retry_later(unit, ProblemKind::MachineFault, error.to_string());
        }
        FetchOutcome::DeliveryFailed(DeliveryError::Value(problem)) => (ProblemKind::Transient, problem),
        FetchOutcome::DeliveryFailed(error) => (ProblemKind::Refusal, error.to_string()),
        FetchOutcome::ConversionFailed(error @ GeneratorError::Io(_)) => {
            return units.retry_later(unit, ProblemKind::MachineFault, error.to_string());
        }
        FetchOutcome::ConversionFailed(error) => (ProblemKind::Refusal, error.to_string()),
        // Without an old version that keeps running, another machine may do better, and the command must not wait.
        FetchOutcome::PullFailed(problem) if !units[&unit].is_alive() => (ProblemKind::Refusal, problem),
        FetchOutcome::PullFailed(problem) => (ProblemKind::Transient, problem),
    };
    let suffix = if units[&unit].prefetch.is_some() { UPDATE_FAILED_MESSAGE_SUFFIX } else { "" };
    let problem = format!("{problem}{suffix}");
    if units.problems.error_message(&unit) != Some(&problem) {
        tracing::error!(target: UNIT_LOG_TARGET, object_systemd_unit = %unit, "{problem}");
    }
    units.retry_later(unit.clone(), kind, problem);
    units.slot(&unit).retry_at = Some(Instant::now() + REJECTION_RETRY_DELAY);
}
