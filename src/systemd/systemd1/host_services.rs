//! Finds the enabled services that run, and later those of them that are down, have failed or keep restarting.

use std::collections::{BTreeMap, BTreeSet};

use crate::bus::{BusObject, MANAGER, SYSTEMD_BUS_NAME, SystemdUnitRow, UNIT_INTERFACE};
use crate::{Bus, BusError};

const SERVICE_INTERFACE: &str = "org.freedesktop.systemd1.Service";
/// `ExecMainCode` of a process that has called exit(2).
const CLD_EXITED: i32 = 1;
/// A service that was once found running, and now exits sooner than this, has given up rather than finished its work.
const MIN_RUN_US: u64 = 5_000_000;

pub async fn running(bus: &Bus) -> Result<BTreeSet<String>, BusError> {
    let rows: Vec<SystemdUnitRow> =
        bus.call(MANAGER, "ListUnitsByPatterns", &(vec!["running"], vec!["*.service"])).await?;
    let mut services = BTreeSet::new();
    for (name, _, _, _, _, _, path, ..) in rows {
        if is_enabled(bus, path.as_str()).await? {
            services.insert(name);
        }
    }
    Ok(services)
}

/// Returns those of `services` that have no process and are still enabled, unless they start on demand or have finished.
pub async fn stopped(bus: &Bus, services: &BTreeSet<String>) -> Result<BTreeSet<String>, BusError> {
    let mut stopped = BTreeSet::new();
    for (name, _, _, state, sub_state, _, path, job, ..) in
        list(bus, Vec::from_iter(services.iter().cloned())).await?
    {
        let path = path.as_str();
        // The service of an init script stays active without a process.
        if (state == "inactive" || sub_state == "exited")
            && job == 0
            && is_enabled(bus, path).await?
            && !starts_on_demand(bus, path).await?
            && !has_finished(bus, path, &state).await?
        {
            stopped.insert(name);
        }
    }
    Ok(stopped)
}

/// Returns the units that have failed, including services that wait for their restart after a failure.
pub async fn failed_units(bus: &Bus) -> Result<BTreeSet<String>, BusError> {
    let rows: Vec<SystemdUnitRow> =
        bus.call(MANAGER, "ListUnitsFiltered", &vec!["failed", "auto-restart"]).await?;
    let mut failed = BTreeSet::new();
    for (name, _, _, _, sub_state, _, path, ..) in rows {
        let service = object(path.as_str(), SERVICE_INTERFACE);
        if sub_state != "auto-restart" || bus.property::<String>(service, "Result").await? != "success" {
            failed.insert(name);
        }
    }
    Ok(failed)
}

/// Returns how often systemd has restarted each service that runs, apart from login prompts, which end with each session.
pub async fn restart_counts(bus: &Bus) -> Result<BTreeMap<String, u32>, BusError> {
    let rows: Vec<SystemdUnitRow> =
        bus.call(MANAGER, "ListUnitsByPatterns", &(vec!["running", "activating"], vec!["*.service"])).await?;
    let mut counts = BTreeMap::new();
    for (name, _, _, _, _, _, path, ..) in rows.into_iter().filter(|(name, ..)| !name.contains("getty")) {
        counts.insert(name, bus.property(object(path.as_str(), SERVICE_INTERFACE), "NRestarts").await?);
    }
    Ok(counts)
}

async fn list(bus: &Bus, names: Vec<String>) -> Result<Vec<SystemdUnitRow>, BusError> {
    if names.is_empty() { Ok(Vec::new()) } else { bus.call(MANAGER, "ListUnitsByNames", &names).await }
}

fn object<'a>(path: &'a str, interface: &'a str) -> BusObject<'a> {
    BusObject { service: SYSTEMD_BUS_NAME, path, interface }
}

/// Returns whether the service starts at boot. Generators enable services at run time, as for Debian's PostgreSQL. A service
/// that is not enabled itself, such as that of a Quadlet, starts if another unit pulls it in.
async fn is_enabled(bus: &Bus, path: &str) -> Result<bool, BusError> {
    let unit = object(path, UNIT_INTERFACE);
    Ok(match bus.property::<String>(unit, "UnitFileState").await?.as_str() {
        "enabled" | "enabled-runtime" => true,
        "generated" | "static" | "indirect" | "disabled" => !pulling_units(bus, path).await?.is_empty(),
        _ => false,
    })
}

pub(super) async fn starts_at_boot(bus: &Bus, path: &str) -> Result<bool, BusError> {
    Ok(is_enabled(bus, path).await?
        || !bus.property::<Vec<String>>(object(path, UNIT_INTERFACE), "TriggeredBy").await?.is_empty())
}

async fn starts_on_demand(bus: &Bus, path: &str) -> Result<bool, BusError> {
    let unit = object(path, UNIT_INTERFACE);
    let triggers = list(bus, bus.property(unit, "TriggeredBy").await?).await?;
    Ok(triggers.iter().any(|(_, _, _, state, ..)| state == "active")
        || bus.property(unit, "StopWhenUnneeded").await?
        || !is_wanted(bus, path).await?)
}

/// Returns whether a unit that is up or starting pulls the service in. A server enables services such as udisks2 for
/// `graphical.target`, and only D-Bus ever starts them. An update may also stop a service that only pulls in others, such as
/// `postgresql.service`, so the search goes on through inactive services.
async fn is_wanted(bus: &Bus, path: &str) -> Result<bool, BusError> {
    let (mut pending, mut seen) = (vec![path.to_string()], BTreeSet::new());
    while let Some(path) = pending.pop() {
        for (name, _, _, state, _, _, path, job, ..) in list(bus, pulling_units(bus, &path).await?).await? {
            if state != "inactive" || job != 0 {
                return Ok(true);
            }
            pending.extend((name.ends_with(".service") && seen.insert(name)).then(|| path.to_string()));
        }
    }
    Ok(false)
}

async fn pulling_units(bus: &Bus, path: &str) -> Result<Vec<String>, BusError> {
    let mut names = Vec::new();
    for property in ["WantedBy", "RequiredBy", "UpheldBy"] {
        names.extend(bus.property::<Vec<String>>(object(path, UNIT_INTERFACE), property).await?);
    }
    Ok(names)
}

/// Returns whether the main process has exited by itself with status 0. A stop ends the active state before the process.
async fn has_finished(bus: &Bus, path: &str, state: &str) -> Result<bool, BusError> {
    let service = object(path, SERVICE_INTERFACE);
    let started_us: u64 = bus.property(service, "ExecMainStartTimestampMonotonic").await?;
    let exited_us: u64 = bus.property(service, "ExecMainExitTimestampMonotonic").await?;
    let active_until_us: u64 = if state == "active" {
        u64::MAX
    } else {
        bus.property(object(path, UNIT_INTERFACE), "ActiveExitTimestampMonotonic").await?
    };
    Ok((started_us + MIN_RUN_US..=active_until_us).contains(&exited_us)
        && bus.property::<i32>(service, "ExecMainCode").await? == CLD_EXITED)
}
