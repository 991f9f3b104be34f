//! Selects the units that concern the host, and tells which of them start at boot.

use std::collections::BTreeMap;
use std::path::Path;

use muster_base::ids::UnitName;
use muster_base::util::collect::CollectMap;

use super::links::RUNTIME_UNIT_DIR;
use super::unit_rows::{WORKING_UNIT_TYPES, object};
use crate::bus::{MANAGER, SystemdUnitRow, UNIT_INTERFACE};
use crate::{Bus, BusError, CLUSTER_DROP_IN_NAME, transient};

pub(crate) const SCOPE_PATTERNS: [&str; 2] = ["libpod-*.scope", "docker-*.scope"];
/// Prefixes of Muster's own units whose failure says nothing about the machine: users' commands and lost leases.
const IGNORED_UNIT_PREFIXES: [&str; 2] = [transient::UNIT_PREFIX, "muster-guard"];

/// Returns whether a change of this unit can never concern the host, by its name alone.
pub fn is_ignored(name: &str) -> bool {
    transient::is_podman_health_check(name)
        || IGNORED_UNIT_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

pub(super) async fn list_failed_and_active(bus: &Bus) -> Result<BTreeMap<String, SystemdUnitRow>, BusError> {
    let mut rows: Vec<SystemdUnitRow> = bus.call(MANAGER, "ListUnitsFiltered", &vec!["failed"]).await?;
    let mut patterns = Vec::from(WORKING_UNIT_TYPES.map(|suffix| format!("*.{suffix}")));
    patterns.extend(SCOPE_PATTERNS.map(String::from));
    let filter = (vec!["active", "activating", "deactivating", "reloading"], patterns);
    rows.extend(bus.call::<_, Vec<SystemdUnitRow>>(MANAGER, "ListUnitsByPatterns", &filter).await?);
    // logind abandons the scope of a session that has ended, and systemd drops it with its last process.
    let filter = (vec!["abandoned"], vec!["session-*.scope"]);
    rows.extend(bus.call::<_, Vec<SystemdUnitRow>>(MANAGER, "ListUnitsByPatterns", &filter).await?);
    Ok(rows.into_iter().filter(|(name, ..)| !is_ignored(name)).map(|row| (row.0.clone(), row)).collect_map())
}

/// The agent adds its drop-in to every cluster unit. A socket's instances have that of their template.
pub(crate) fn is_host_unit(unit: &UnitName) -> bool {
    let drop_in = |name: &UnitName| format!("{RUNTIME_UNIT_DIR}/{name}.d/{CLUSTER_DROP_IN_NAME}");
    !unit.template().iter().chain([unit]).any(|name| Path::new(&drop_in(name)).exists())
}

/// Returns whether the service starts at boot. Generators enable services at run time, as for Debian's PostgreSQL. A service
/// that is not enabled itself, such as that of a Quadlet, starts if another unit pulls it in.
pub(crate) async fn is_enabled(bus: &Bus, path: &str) -> Result<bool, BusError> {
    let unit = object(path, UNIT_INTERFACE);
    Ok(match bus.property::<String>(unit, "UnitFileState").await?.as_str() {
        "enabled" | "enabled-runtime" => true,
        "generated" | "static" | "indirect" | "disabled" => !pulling_units(bus, path).await?.is_empty(),
        _ => false,
    })
}

pub(super) async fn pulling_units(bus: &Bus, path: &str) -> Result<Vec<String>, BusError> {
    let mut names = Vec::new();
    for property in ["WantedBy", "RequiredBy", "UpheldBy"] {
        names.extend(bus.property::<Vec<String>>(object(path, UNIT_INTERFACE), property).await?);
    }
    Ok(names)
}
