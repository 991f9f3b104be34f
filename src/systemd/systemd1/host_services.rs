//! Reads the units that belong to the host and not to the cluster: which have failed, which run, and whether those would run
//! again after a boot. Patch rollouts, reboots and the monitoring of hosts all judge by this one reading.

use std::collections::BTreeSet;

use muster_base::ids::UnitName;
use muster_model::records::host::BootRemedy;
use muster_model::records::host_containers::HostContainer;
use muster_model::records::unit_event::describe_exit;

pub use super::host_rows::is_ignored;
use super::host_rows::{SCOPE_PATTERNS, is_enabled, is_host_unit, list_failed_and_active, pulling_units};
use super::on_demand::find_timer_runs;
use super::refused_starts;
use super::unit_rows::{ENABLED_UNITS_DIR, SERVICE_INTERFACE, WORKING_UNIT_TYPES, list, object};
use crate::bus::{BusObject, MANAGER, SystemdUnitRow, UNIT_INTERFACE};
use crate::containers::ContainerReader;
use crate::{Bus, BusError, HostUnit, Startup, UnitStatus};

const MESSAGE_BUS: BusObject<'static> = BusObject {
    service: "org.freedesktop.DBus",
    path: "/org/freedesktop/DBus",
    interface: "org.freedesktop.DBus",
};
/// `ExecMainCode` of a process that has called exit(2).
const CLD_EXITED: i32 = 1;
/// A service that was once found running, and now exits sooner than this, has given up rather than finished its work.
const MIN_RUN_US: u64 = 5_000_000;
const BOOT_TARGETS: [&str; 6] = [
    "sysinit.target",
    "sockets.target",
    "timers.target",
    "basic.target",
    "multi-user.target",
    "graphical.target",
];
/// Programs that outlast a login, and start again with the next one.
const LOGIN_HELPERS: [&str; 8] =
    ["ssh-agent", "gpg-agent", "dirmngr", "keyboxd", "scdaemon", "dbus-daemon", "sshd", "sshd-session"];
const MAX_PROGRAM_NAME_BYTES: usize = 64;

/// Returns the units that have failed or were refused their start, the services and their triggers that are not inactive, the
/// logins that have left processes behind, the host's containers, and the units `names` in any state.
pub async fn read(
    bus: &Bus,
    containers: &ContainerReader,
    names: &BTreeSet<String>,
) -> Result<Vec<HostUnit>, BusError> {
    let mut rows = list_failed_and_active(bus).await?;
    let mut units = Box::pin(containers.read(bus, &rows, names)).await?;
    // The containers stand for their scopes.
    rows.retain(|name, _| {
        !SCOPE_PATTERNS
            .iter()
            .any(|it| name.starts_with(it.trim_end_matches("*.scope")) && name.ends_with(".scope"))
    });
    let mut timer_runs = find_timer_runs(bus, &rows).await?;
    let refused = refused_starts::find(bus, rows.values()).await?;
    let refused_names = BTreeSet::from_iter(refused.iter().map(|(name, ..)| name.clone()));
    rows.extend(refused.into_iter().filter(|(name, ..)| !is_ignored(name)).map(|row| (row.0.clone(), row)));
    let missing = names
        .iter()
        .filter(|name| !rows.contains_key(*name) && HostContainer::of_unit(name).is_none())
        .cloned()
        .collect();
    rows.extend(list(bus, missing).await?.into_iter().map(|row| (row.0.clone(), row)));
    let activatable: BTreeSet<String> = bus.call(MESSAGE_BUS, "ListActivatableNames", &()).await?;
    for (name, row) in rows {
        let Some(unit) = name.parse().ok().filter(is_host_unit) else { continue };
        let is_refused = refused_names.contains(&name);
        let unit = read_unit(bus, unit, row, is_refused || names.contains(&name), &activatable).await?;
        let running_for = timer_runs.remove(unit.name());
        units.push(HostUnit {
            is_refused,
            is_timer_run: running_for.is_some(),
            timer: running_for.or(unit.timer),
            ..unit
        });
    }
    Ok(units)
}

/// Returns a value that changes when a service or container starts, stops or fails, or units are enabled or disabled. It costs far less
/// than [`read`].
pub async fn fingerprint(bus: &Bus, containers: &ContainerReader) -> Result<String, BusError> {
    let reloaded_us: u64 = bus.property(MANAGER, "UnitsLoadTimestampMonotonic").await?;
    let rows = list_failed_and_active(bus).await?.into_values();
    let start = format!("{reloaded_us}{}", containers.fingerprint().await);
    Ok(rows.fold(start, |text, (name, _, _, _, sub_state, ..)| text + &name + &sub_state))
}

async fn read_unit(
    bus: &Bus,
    name: UnitName,
    row: SystemdUnitRow,
    is_named: bool,
    activatable: &BTreeSet<String>,
) -> Result<HostUnit, BusError> {
    let (_, _, load, active, sub, _, path, job, job_type, _) = row.clone();
    let (path, is_service) = (path.as_str(), name.suffix() == "service");
    let status = UnitStatus { load, active: active.as_str().into(), sub, ..UnitStatus::not_found(name) };
    let mut unit = HostUnit::new(status);
    if is_service && !unit.is_login() {
        read_service(bus, path, &mut unit.status, is_named).await?;
    }
    if unit.status.sub == "abandoned" {
        unit.detached_programs = read_programs(bus, unit.name()).await;
    }
    if WORKING_UNIT_TYPES.contains(&unit.name().suffix()) && unit.status.active.is_running() {
        unit.startup = read_startup(bus, &unit, row, activatable).await?;
    }
    if unit.startup == Startup::Manual
        && bus.property::<String>(object(path, UNIT_INTERFACE), "UnitFileState").await? != "disabled"
    {
        unit.remedy = BootRemedy::AddWants;
    }
    if is_named || unit.failure().is_some() {
        let triggers = list(bus, bus.property(object(path, UNIT_INTERFACE), "TriggeredBy").await?).await?;
        let active_triggers = triggers.into_iter().filter(|(_, _, _, state, ..)| state == "active");
        let mut timers = active_triggers.filter(|(name, ..)| name.ends_with(".timer"));
        unit.timer = timers.find_map(|(name, ..)| name.parse().ok());
        let started_us: u64 =
            bus.property(object(path, UNIT_INTERFACE), "InactiveExitTimestampMonotonic").await?;
        unit.has_started = started_us > 0;
    }
    // The service of an init script stays active without a process.
    unit.is_missing = is_named
        && is_service
        && (unit.status.active.is_inactive() || unit.status.sub == "exited")
        && job == 0
        && is_enabled(bus, path).await?
        && !starts_on_demand(bus, path).await?
        && !has_finished(bus, path, &active).await?;
    unit.status = unit.status.with_queued_job(&job_type);
    Ok(unit)
}

/// Returns the names of the programs that a session has left running. Their arguments may hold passwords. A scope that has just
/// ended has none.
async fn read_programs(bus: &Bus, scope: &UnitName) -> BTreeSet<String> {
    let processes: Vec<(String, u32, String)> =
        bus.call(MANAGER, "GetUnitProcesses", &scope.as_str()).await.unwrap_or_default();
    let name = |(_, _, command): &(String, u32, String)| {
        let name =
            command.split_whitespace().next()?.trim_matches(['"', '\'', ':', '-']).rsplit('/').next()?;
        let is_name = name.len() <= MAX_PROGRAM_NAME_BYTES
            && name.starts_with(|first: char| first.is_ascii_alphanumeric());
        (is_name && !LOGIN_HELPERS.contains(&name)).then(|| name.to_string())
    };
    processes.iter().filter_map(name).collect()
}

async fn read_service(
    bus: &Bus,
    path: &str,
    status: &mut UnitStatus,
    is_named: bool,
) -> Result<(), BusError> {
    let service = object(path, SERVICE_INTERFACE);
    if status.sub != "exited" {
        status.restarts = bus.property(service, "NRestarts").await?;
    }
    let awaits_restart = status.sub.starts_with("auto-restart");
    if status.restarts > 0 || awaits_restart || is_named {
        status.since_us = bus.property(object(path, UNIT_INTERFACE), "StateChangeTimestamp").await?;
        status.awaits_readiness = status.sub.starts_with("start");
    }
    if status.active.is_failed() || awaits_restart {
        let exit_status: i32 = bus.property(service, "ExecMainStatus").await?;
        status.result = bus.property(service, "Result").await?;
        status.last_exit = describe_exit(&status.result, exit_status.into());
        status.exit_status = Some(exit_status);
    }
    Ok(())
}

/// Searches the units that pull in or trigger an active unit, and theirs, for one that starts by itself.
async fn read_startup(
    bus: &Bus,
    unit: &HostUnit,
    row: SystemdUnitRow,
    activatable: &BTreeSet<String>,
) -> Result<Startup, BusError> {
    if unit.is_login()
        || unit.name().as_str().starts_with("muster-")
        || is_connection(bus, unit.name()).await?
    {
        return Ok(Startup::Incidental);
    }
    let file_state =
        async |path: &str| bus.property::<String>(object(path, UNIT_INTERFACE), "UnitFileState").await;
    match file_state(row.6.as_str()).await?.as_str() {
        "transient" => return Ok(Startup::Transient),
        // Scripts and udev rules start oneshot services that cannot be enabled, such as `ifup@eth0.service`.
        state if unit.status.sub == "exited" && state != "disabled" => return Ok(Startup::Incidental),
        _ => {}
    }
    let (mut pending, mut seen, mut otherwise) = (vec![row], BTreeSet::new(), Startup::Manual);
    while let Some((name, _, _, state, _, _, path, ..)) = pending.pop() {
        let (path, Ok(name)) = (path.as_str(), name.parse::<UnitName>()) else { continue };
        if !is_host_unit(&name) {
            otherwise = Startup::Cluster;
            continue;
        }
        // Devices, mounts and sessions come and go by themselves.
        if name.suffix() != "target" && !WORKING_UNIT_TYPES.contains(&name.suffix()) {
            return Ok(Startup::Automatic);
        }
        let mut names = Vec::new();
        // A job that is at rest would pull the unit in only at its next run, which may be a day after the boot.
        let trigger = (state != "inactive").then_some("TriggeredBy");
        for property in ["WantedBy", "RequiredBy", "UpheldBy", "BoundBy"].into_iter().chain(trigger) {
            names.extend(bus.property::<Vec<String>>(object(path, UNIT_INTERFACE), property).await?);
            if names.iter().any(|name| BOOT_TARGETS.contains(&name.as_str())) {
                return Ok(Startup::Automatic);
            }
        }
        let pullers = list(bus, names).await?;
        // A unit that is enabled for an active target starts only if that target does.
        let has_target =
            pullers.iter().any(|(name, _, _, state, ..)| name.ends_with(".target") && state == "active");
        if !has_target && file_state(path).await? == "enabled" && !is_enabled_in_vain(bus, &name).await? {
            return Ok(Startup::Automatic);
        }
        if name.suffix() == "service"
            && activatable
                .contains(&bus.property::<String>(object(path, SERVICE_INTERFACE), "BusName").await?)
        {
            return Ok(Startup::Incidental);
        }
        pending.extend(pullers.into_iter().filter(|(name, ..)| seen.insert(name.clone())));
    }
    Ok(otherwise)
}

/// Returns whether a unit is enabled only for units that do not exist, as after a typo in `WantedBy=`.
async fn is_enabled_in_vain(bus: &Bus, unit: &UnitName) -> Result<bool, BusError> {
    let directories = std::fs::read_dir(ENABLED_UNITS_DIR).into_iter().flatten().flatten();
    let owners = directories
        .filter(|directory| directory.path().join(unit.as_str()).is_symlink())
        .filter_map(|directory| Some(directory.file_name().to_str()?.rsplit_once('.')?.0.to_string()));
    let owners = list(bus, owners.collect()).await?;
    Ok(!owners.is_empty() && owners.iter().all(|(_, _, load, ..)| load == "not-found"))
}

/// Returns whether a socket with `Accept=yes` has started the service. A daemon-reload erases its `TriggeredBy=`.
async fn is_connection(bus: &Bus, unit: &UnitName) -> Result<bool, BusError> {
    if unit.suffix() != "service" || unit.instance().is_none() {
        return Ok(false);
    }
    let filter = (vec!["active"], vec![format!("{}.socket", unit.prefix())]);
    Ok(!bus.call::<_, Vec<SystemdUnitRow>>(MANAGER, "ListUnitsByPatterns", &filter).await?.is_empty())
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
