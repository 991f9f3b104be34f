//! Writes, links and removes the files of units, and makes systemd load them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use futures_util::future::join_all;

use muster_base::ids::UnitName;
use muster_base::util::collect::CollectMap;
use muster_base::util::error_chain::format_error_chain;

use super::DriverContext;
use super::drop_ins::write_drop_in;
use super::install_section::{should_enable_unit, would_change_enabled_unit};
use super::jobs::daemon_reload_error;
use super::problems::ProblemKind;
use super::slices::stop_unused_slices;
use super::triggers::remove_stamp;
use super::unit_table::UnitTable;
use crate::images::has_foreign_container;
use crate::units::containers::podman_name;
use crate::units::files::ManagedUnit;

/// A unit whose file has been written but is not yet linked into systemd's search path.
struct UnitPendingLink<'a> {
    unit: &'a UnitName,
    generation: u64,
}

/// Writes unit files and links them into systemd. Returns the units that were installed completely.
///
/// Each entry of `writes` is `(name, unit file hash, placement generation, stop timeout in seconds)`. Only
/// `OnPartition=stop` units have a stop timeout.
pub(super) async fn install_units(
    context: &mut DriverContext,
    units: &mut UnitTable,
    fetched_unit_files: &BTreeMap<String, String>,
    writes: Vec<(&UnitName, &String, u64, Option<u64>)>,
) -> BTreeSet<UnitName> {
    if writes.is_empty() {
        return BTreeSet::new();
    }
    let (mut written, mut to_enable) = (Vec::new(), BTreeSet::new());
    // The store's endpoints may have changed.
    context.files.set_unit_environment(&context.machine_id, &context.client.endpoints());
    let mut podman_names = None;
    for (unit, hash, generation, stop_within) in writes {
        let converted = units.slot(unit).converted.take().filter(|converted| converted.hash == *hash);
        let service = converted.as_ref().map(|converted| &converted.service);
        let Some(text) = service.or(fetched_unit_files.get(hash)) else { continue };
        if let Some(name) = converted.as_ref().and_then(|it| podman_name(unit, &it.source)) {
            let owners = podman_names.get_or_insert_with(|| read_podman_names(context, units));
            if let Err((kind, problem)) = require_free_name(context, owners, unit, &name).await {
                units.retry_later(unit.clone(), kind, problem);
                continue;
            }
            owners.insert(unit.clone(), name);
        }
        match should_enable_unit(context, units, unit, text).await {
            Ok(needs_enable) => to_enable.extend(needs_enable.then_some(unit)),
            Err((kind, problem)) => {
                units.retry_later(unit.clone(), kind, problem);
                continue;
            }
        }
        if would_change_enabled_unit(context, unit, text) {
            // Mark the old version as incompletely installed, because its links are about to be removed.
            if let Some(disk) = &mut units.slot(unit).managed {
                disk.generation = None;
            }
            if let Err(error) = context.systemd.unlink(std::slice::from_ref(unit)).await {
                let kind = ProblemKind::from_bus_error(&error);
                units.retry_later(unit.clone(), kind, format_error_chain(&error));
                continue;
            }
        }
        let result = match &converted {
            Some(converted) => context.files.write_converted_service(unit, &converted.source, text),
            None => context.files.write_unit(unit, text),
        };
        if let Err(error) = result {
            units.retry_later(unit.clone(), ProblemKind::MachineFault, format_error_chain(&error));
            continue;
        }
        remove_stamp_of_replaced_timer(context, units, unit, hash).await;
        let completed = units.slot(unit).managed.take().and_then(|disk| disk.completed);
        units.slot(unit).managed =
            Some(ManagedUnit { hash: hash.into(), generation: None, completed, stop_within });
        written.push(UnitPendingLink { unit, generation });
    }
    complete_installation(context, units, written, to_enable).await
}

/// A timer that has been active until now has missed no run, whatever the times of its new file.
async fn remove_stamp_of_replaced_timer(
    context: &DriverContext,
    units: &UnitTable,
    unit: &UnitName,
    hash: &str,
) {
    if unit.suffix() == "timer"
        && units[unit].managed.as_ref().is_some_and(|installed| installed.hash != hash)
        && units.completed_request(unit).is_some_and(|request| request.launched)
    {
        remove_stamp(context, unit).await;
    }
}

/// Fails if starting `unit` would remove another container or pod. `name` is its [`podman_name`].
async fn require_free_name(
    context: &DriverContext,
    owners: &BTreeMap<UnitName, String>,
    unit: &UnitName,
    name: &str,
) -> Result<(), (ProblemKind, String)> {
    let refusal = match (owners.iter().find(|(_, used)| *used == name), name.strip_prefix("container ")) {
        (Some((owner, _)), _) if owner != unit => format!(
            "{owner} already runs the {name} here; change ContainerName= or PodName= in one of the two"
        ),
        // A default name follows from the unit's, which no unit of the host has.
        (None, Some(own))
            if !own.starts_with("systemd-")
                && has_foreign_container(&context.systemd, own, unit)
                    .await
                    .map_err(|error| (ProblemKind::MachineFault, error))? =>
        {
            format!(
                "this machine has its own {name}, which the start would remove; remove it, or change ContainerName="
            )
        }
        _ => return Ok(()),
    };
    Err((ProblemKind::Refusal, refusal))
}

/// Returns podman's name for each installed container and pod. A second unit with that name would remove the first.
fn read_podman_names(context: &DriverContext, units: &UnitTable) -> BTreeMap<UnitName, String> {
    let name = |unit: &UnitName| {
        Some((unit.clone(), podman_name(unit, &context.files.read_unit_source(unit).ok()?)?))
    };
    units.managed_names().filter_map(name).collect_map()
}

/// Links and enables units whose files were just written, and adds their drop-ins. Returns the units for which all
/// of that succeeded.
async fn complete_installation(
    context: &DriverContext,
    units: &mut UnitTable,
    written: Vec<UnitPendingLink<'_>>,
    to_enable: BTreeSet<&UnitName>,
) -> BTreeSet<UnitName> {
    let mut installed = BTreeSet::new();
    for UnitPendingLink { unit, generation } in link_units(context, units, written).await {
        if to_enable.contains(unit)
            && let Err(error) = context.systemd.enable(&[context.files.unit_path(unit)]).await
        {
            let kind = ProblemKind::from_bus_error(&error);
            units.retry_later(unit.clone(), kind, format_error_chain(&error));
            continue;
        }
        let Some(managed) = &units[unit].managed else { continue };
        if let Err(problem) = write_drop_in(context, unit, managed, generation).await {
            units.retry_later(unit.clone(), ProblemKind::MachineFault, problem);
            continue;
        }
        if units[unit].status.as_ref().is_none_or(|status| status.load != "not-found") {
            units.slot(unit).needs_reload = true;
        }
        if let Some(disk) = &mut units.slot(unit).managed {
            disk.generation = Some(generation);
        }
        installed.insert(unit.clone());
    }
    let enabled = to_enable.into_iter().filter(|unit| installed.contains(*unit)).cloned().collect();
    reload_after_enable(context, units, enabled).await;
    installed
}

/// Runs a daemon-reload if enabling units has made one necessary. After a unit is enabled, recent systemd versions
/// report all units as "changed on disk" until they reload.
async fn reload_after_enable(context: &DriverContext, units: &mut UnitTable, enabled: Vec<UnitName>) {
    let Some(sample) = enabled.get(..1) else { return };
    if !context.systemd.units_needing_reload(sample).await.is_ok_and(|needs_reload| needs_reload.is_empty()) {
        units.require_reload(&enabled);
        daemon_reload(context, units).await;
    }
}

/// Links unit files into systemd. Returns the units for which that succeeded.
async fn link_units<'a>(
    context: &DriverContext,
    units: &mut UnitTable,
    written: Vec<UnitPendingLink<'a>>,
) -> Vec<UnitPendingLink<'a>> {
    let path_of = |unit: &UnitName| context.files.unit_path(unit);
    let all: Vec<PathBuf> = written.iter().map(|written| path_of(written.unit)).collect();
    if all.is_empty() || context.systemd.link(&all).await.is_ok() {
        return written;
    }
    // Retry one by one, so that one failure does not block the other units.
    let mut linked = Vec::new();
    for UnitPendingLink { unit, generation } in written {
        match context.systemd.link(&[context.files.unit_path(unit)]).await {
            Ok(()) => linked.push(UnitPendingLink { unit, generation }),
            Err(error) => units.retry_later(
                unit.clone(),
                ProblemKind::from_bus_error(&error),
                format_error_chain(&error),
            ),
        }
    }
    linked
}

/// Runs a daemon-reload. If the reload fails, schedules a retry for every unit whose files have changed.
pub(super) async fn daemon_reload(context: &DriverContext, units: &mut UnitTable) {
    match context.systemd.reload().await {
        Ok(()) => {
            for unit in units.names_where(|slot| slot.needs_reload) {
                units.slot(&unit).needs_reload = false;
                if units[&unit].managed.is_none() {
                    units.remove_cached_status(&unit);
                }
            }
        }
        Err(error) => {
            let problem = daemon_reload_error(&error);
            for unit in units.names_where(|slot| slot.needs_reload) {
                units.retry_later(unit, ProblemKind::MachineFault, problem.clone());
            }
        }
    }
}

/// Filters `names` down to the units that are still stopped, whose files can safely be deleted.
///
/// A timer, path or socket may have just started an `OnPartition=stop` unit, so systemd is queried again for these
/// units. No later start is possible: such a unit starts only while the store assigns it to this machine.
async fn filter_still_stopped(
    context: &DriverContext,
    units: &mut UnitTable,
    names: Vec<UnitName>,
) -> Vec<UnitName> {
    let is_guarded = |unit: &UnitName| units[unit].is_guarded();
    let (guarded, mut stopped): (Vec<_>, Vec<_>) = names.into_iter().partition(is_guarded);
    if guarded.is_empty() {
        return stopped;
    }
    match context.systemd.brief_status(&guarded).await {
        Ok(statuses) => {
            for status in statuses {
                if status.is_alive() {
                    units.slot(&status.name).is_status_stale = true;
                } else {
                    stopped.push(status.name);
                }
            }
        }
        Err(error) => guarded
            .into_iter()
            .for_each(|unit| units.retry_after_transient_error(unit, format_error_chain(&error))),
    }
    stopped
}

/// Removes the files of stopped units.
pub(super) async fn remove_units(context: &DriverContext, units: &mut UnitTable, names: Vec<UnitName>) {
    let names = filter_still_stopped(context, units, names).await;
    if names.is_empty() {
        return;
    }
    let names = unlink_units(context, units, names).await;
    let names = stop_unused_slices(context, units, names).await;
    // systemd keeps failed units loaded until they are reset.
    let has_failed =
        |unit: &UnitName| units[unit].status.as_ref().is_none_or(|status| status.active.is_failed());
    let systemd = &context.systemd;
    let reset = names
        .iter()
        .map(|unit| async move { if has_failed(unit) { systemd.reset_failed(unit).await } else { Ok(()) } });
    let mut removed = Vec::new();
    for (unit, reset) in names.iter().zip(join_all(reset).await) {
        let outcome = match reset {
            Ok(()) => context.files.remove_unit(unit).map_err(|error| format_error_chain(&error)),
            Err(error) => Err(format_error_chain(&error)),
        };
        if let Err(problem) = outcome {
            units.retry_after_transient_error(unit.clone(), problem);
            continue;
        }
        tracing::info!(%unit, "removed the unit's files");
        units.slot(unit).managed = None;
        removed.push(unit.clone());
    }
    // systemd unloads stopped units unless another unit refers to them. Only those still loaded need a slow
    // daemon-reload.
    let still_loaded = context.systemd.units_needing_reload(&removed).await.unwrap_or_else(|error| {
        tracing::debug!(error = %format_error_chain(&error), "cannot check whether removed units are still loaded; reloading systemd");
        removed.clone()
    });
    for unit in removed {
        if still_loaded.contains(&unit) {
            units.slot(&unit).needs_reload = true;
        } else {
            units.remove_cached_status(&unit);
        }
    }
}

/// Unlinks unit files from systemd. Returns the units for which that succeeded.
async fn unlink_units(context: &DriverContext, units: &mut UnitTable, names: Vec<UnitName>) -> Vec<UnitName> {
    if context.systemd.unlink(&names).await.is_ok() {
        return names;
    }
    // Retry one by one, so that one failure does not block the other units.
    let mut unlinked = Vec::new();
    for unit in names {
        match context.systemd.unlink(std::slice::from_ref(&unit)).await {
            Err(error) if !error.is_no_such_unit() => {
                units.retry_after_transient_error(unit, format_error_chain(&error))
            }
            // Either the unlink succeeded, or systemd does not know the unit.
            _ => unlinked.push(unit),
        }
    }
    unlinked
}
