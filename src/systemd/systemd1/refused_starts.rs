//! Finds the units of the host that systemd has refused to start. An invalid file, or a failed dependency or assertion, leaves a
//! unit inactive and not failed, so only the absence of a start shows it.

use std::os::unix::fs::MetadataExt;

use super::unit_rows::{ENABLED_UNITS_DIR, WORKING_UNIT_TYPES, list, object};
use crate::bus::{MANAGER, SystemdUnitRow, UNIT_INTERFACE};
use crate::{Bus, BusError};

const TIMER_INTERFACE: &str = "org.freedesktop.systemd1.Timer";
/// The targets that every boot of a server reaches, the last one first.
const BOOT_TARGETS: [&str; 4] = ["multi-user.target", "timers.target", "sockets.target", "paths.target"];

/// Returns the units that have not started for this boot, or for the last elapse of one of the `active` units' timers.
pub(super) async fn find<'a>(
    bus: &Bus,
    active: impl Iterator<Item = &'a SystemdUnitRow>,
) -> Result<Vec<SystemdUnitRow>, BusError> {
    // Each unit comes with the monotonic time at which it was due. A soft-reboot keeps the times of earlier starts.
    let booted_us: u64 = bus.property(MANAGER, "UserspaceTimestampMonotonic").await?;
    let mut due =
        Vec::from_iter(enabled_before_boot(bus).await?.into_iter().map(|unit| (unit, booted_us.max(1))));
    for (_, _, _, _, _, _, path, ..) in active.filter(|(name, ..)| name.ends_with(".timer")) {
        let timer = object(path.as_str(), TIMER_INTERFACE);
        let elapsed_us: u64 = bus.property(timer, "LastTriggerUSecMonotonic").await?;
        if elapsed_us > 0 {
            due.push((bus.property(timer, "Unit").await?, elapsed_us));
        }
    }
    let mut refused = Vec::new();
    for row in list(bus, due.iter().map(|(service, _)| service.clone()).collect()).await? {
        let times = due.iter().filter(|(service, _)| *service == row.0).map(|(_, time)| *time);
        if let Some(due_us) = times.max()
            && is_refused(bus, &row, due_us).await?
        {
            refused.push(row);
        }
    }
    Ok(refused)
}

/// Returns the units that the boot was to start, once it has got that far. One that was enabled later was never due.
async fn enabled_before_boot(bus: &Bus) -> Result<Vec<String>, BusError> {
    if !list(bus, vec![BOOT_TARGETS[0].into()]).await?.iter().any(|(_, _, _, state, ..)| state == "active") {
        return Ok(Vec::new());
    }
    let booted_us: u64 = bus.property(MANAGER, "UserspaceTimestamp").await?;
    let directories =
        BOOT_TARGETS.map(|target| std::fs::read_dir(format!("{ENABLED_UNITS_DIR}/{target}.wants")));
    let links = directories.into_iter().flatten().flatten().flatten();
    let earlier = links.filter(|link| {
        let changed_us = link.metadata().map(|file| file.ctime() * 1_000_000 + file.ctime_nsec() / 1000);
        changed_us.is_ok_and(|changed_us| changed_us < booted_us.cast_signed())
    });
    let names = earlier.filter_map(|link| link.file_name().into_string().ok());
    Ok(names
        .filter(|name| name.rsplit('.').next().is_some_and(|suffix| WORKING_UNIT_TYPES.contains(&suffix)))
        .collect())
}

/// A condition that is not met, or a conflict with a unit that runs, keeps a service down on purpose.
async fn is_refused(bus: &Bus, row: &SystemdUnitRow, due_us: u64) -> Result<bool, BusError> {
    let (_, _, load, state, _, _, path, job, ..) = row;
    if matches!(load.as_str(), "masked" | "not-found") || state != "inactive" || *job != 0 {
        return Ok(false);
    }
    let unit = object(path.as_str(), UNIT_INTERFACE);
    let is_since = async |property| Ok::<_, BusError>(bus.property::<u64>(unit, property).await? >= due_us);
    if is_since("InactiveEnterTimestampMonotonic").await?
        || is_since("InactiveExitTimestampMonotonic").await?
        || is_since("ConditionTimestampMonotonic").await? && !bus.property(unit, "ConditionResult").await?
    {
        return Ok(false);
    }
    let mut rivals: Vec<String> = bus.property(unit, "Conflicts").await?;
    rivals.extend(bus.property::<Vec<String>>(unit, "ConflictedBy").await?);
    Ok(!list(bus, rivals).await?.iter().any(|(_, _, _, state, ..)| state == "active"))
}
