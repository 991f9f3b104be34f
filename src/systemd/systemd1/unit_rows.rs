//! The D-Bus calls that the readers of the host's units share.

use std::collections::BTreeSet;

use muster_model::ActiveState;

use crate::bus::{BusObject, MANAGER, SYSTEMD_BUS_NAME, SystemdUnitRow};
use crate::{Bus, BusError};

pub(crate) const SERVICE_INTERFACE: &str = "org.freedesktop.systemd1.Service";
/// Directory in which `systemctl enable` creates its links.
pub(super) const ENABLED_UNITS_DIR: &str = "/etc/systemd/system";
/// Types of the units that do a host's work, or start it.
pub(super) const WORKING_UNIT_TYPES: [&str; 4] = ["service", "socket", "timer", "path"];

/// Returns the rows of the units `names`, and loads those that are not loaded. Leaves out templates, for which systemd would
/// refuse the whole call.
pub(crate) async fn list(bus: &Bus, mut names: Vec<String>) -> Result<Vec<SystemdUnitRow>, BusError> {
    names.retain(|name| !name.contains("@."));
    if names.is_empty() { Ok(Vec::new()) } else { bus.call(MANAGER, "ListUnitsByNames", &names).await }
}

pub(crate) fn object<'a>(path: &'a str, interface: &'a str) -> BusObject<'a> {
    BusObject { service: SYSTEMD_BUS_NAME, path, interface }
}

/// Returns the names in `units` that are active. The names must be valid and may be aliases.
///
/// # Errors
/// The bus or systemd cannot be reached.
pub async fn active_units(bus: &Bus, units: &[&str]) -> Result<BTreeSet<String>, BusError> {
    let rows: Vec<SystemdUnitRow> = bus.call(MANAGER, "ListUnitsByNames", &units).await?;
    let active = units
        .iter()
        .zip(rows)
        .filter(|(_, (_, _, _, state, ..))| ActiveState::from(state.as_str()).is_running());
    Ok(active.map(|(name, _)| name.to_string()).collect())
}
