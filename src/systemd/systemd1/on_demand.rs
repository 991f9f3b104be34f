//! The services that a timer or a socket starts: which are in the middle of a run, and how to try them without a client.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::{Instant, sleep};
use zbus::OwnedObjectPath;

use muster_base::ids::UnitName;

use super::details::read_repetitions;
use super::host_rows::{is_enabled, list_failed_and_active};
use super::unit_rows::{SERVICE_INTERFACE, list, object};
use crate::bus::{MANAGER, SystemdUnitRow, UNIT_INTERFACE};
use crate::{Bus, BusError};

const TIMER_INTERFACE: &str = "org.freedesktop.systemd1.Timer";
/// systemd's default for `TimeoutStartSec=`.
const START_TIMEOUT: Duration = Duration::from_secs(90);
/// Time in which a program that cannot work exits. systemd calls a simple service active before it runs.
const EXIT_DELAY: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Returns the services of the host and of the cluster that are in the middle of a run, each with its timer.
pub async fn read_timer_runs(bus: &Bus) -> Result<BTreeMap<UnitName, UnitName>, BusError> {
    find_timer_runs(bus, &list_failed_and_active(bus).await?).await
}

pub(super) async fn find_timer_runs(
    bus: &Bus,
    rows: &BTreeMap<String, SystemdUnitRow>,
) -> Result<BTreeMap<UnitName, UnitName>, BusError> {
    let mut runs = BTreeMap::new();
    for (timer, _, _, _, _, _, timer_path, ..) in
        rows.values().filter(|it| it.0.ends_with(".timer") && it.3 == "active")
    {
        let timer_object = object(timer_path.as_str(), TIMER_INTERFACE);
        let name: String = bus.property(timer_object, "Unit").await?;
        let is_busy = |row: &&SystemdUnitRow| row.4.starts_with("start") || row.4 == "running";
        let Some(row) = rows.get(&name).filter(|_| name.ends_with(".service")).filter(is_busy) else {
            continue;
        };
        let service = object(row.6.as_str(), SERVICE_INTERFACE);
        // A timer may also start a daemon, some time after the boot.
        let is_job = bus.property::<String>(service, "Type").await? == "oneshot"
            || !read_repetitions(bus, timer_object).await?.is_empty()
                && bus.property::<String>(service, "Restart").await? != "always"
                && !is_enabled(bus, row.6.as_str()).await?;
        runs.extend(name.parse().ok().zip(timer.parse().ok()).filter(|_| is_job));
    }
    Ok(runs)
}

/// Starts those of `services` that wait for a client of their socket, and waits until a failure would show. Returns whether
/// there were any.
pub async fn start_socket_services(bus: &Bus, services: &BTreeSet<UnitName>) -> Result<bool, BusError> {
    let mut started = Vec::new();
    let names = services.iter().filter(|name| name.suffix() == "service").map(ToString::to_string);
    for (name, _, _, _, _, _, path, ..) in
        list(bus, names.collect()).await?.into_iter().filter(|it| it.3 == "inactive")
    {
        let triggers =
            list(bus, bus.property(object(path.as_str(), UNIT_INTERFACE), "TriggeredBy").await?).await?;
        let is_refused: bool =
            bus.property(object(path.as_str(), UNIT_INTERFACE), "RefuseManualStart").await?;
        if !is_refused && triggers.iter().any(|it| it.0.ends_with(".socket") && it.3 == "active") {
            bus.call::<_, OwnedObjectPath>(MANAGER, "StartUnit", &(&name, "replace")).await?;
            started.push(name);
        }
    }
    if started.is_empty() {
        return Ok(false);
    }
    let deadline = Instant::now() + START_TIMEOUT;
    while Instant::now() < deadline && list(bus, started.clone()).await?.iter().any(|it| it.7 != 0) {
        sleep(POLL_INTERVAL).await;
    }
    sleep(EXIT_DELAY).await;
    Ok(true)
}
