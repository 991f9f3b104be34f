//! Enables and disables Muster's own units.

use muster_base::ids::UnitName;

use super::bus::BusObject;
use super::{Bus, BusError};

const SYSTEMD_MANAGER: BusObject<'static> = BusObject {
    service: "org.freedesktop.systemd1",
    path: "/org/freedesktop/systemd1",
    interface: "org.freedesktop.systemd1.Manager",
};

/// Changes that `EnableUnitFiles` and `DisableUnitFiles` report, as (kind of change, file, link target).
type UnitFileChanges = Vec<(String, String, String)>;

/// Enables `units` persistently, like `systemctl enable --no-reload`.
pub async fn enable(bus: &Bus, units: &[UnitName]) -> Result<(), BusError> {
    let names: Vec<&str> = units.iter().map(UnitName::as_str).collect();
    // Arguments: runtime = false, force = true.
    let body = (&names, false, true);
    let _: (bool, UnitFileChanges) = bus.call(SYSTEMD_MANAGER, "EnableUnitFiles", &body).await?;
    Ok(())
}

/// Disables `units`, like `systemctl disable --no-reload`.
pub async fn disable(bus: &Bus, units: &[UnitName]) -> Result<(), BusError> {
    let names: Vec<&str> = units.iter().map(UnitName::as_str).collect();
    let _: UnitFileChanges = bus.call(SYSTEMD_MANAGER, "DisableUnitFiles", &(&names, false)).await?;
    Ok(())
}
