//! Which of Muster's own units start at boot.

use super::bus::Object;
use super::{Bus, BusError};
use crate::ids::UnitName;

const MANAGER: Object<'static> = Object {
    service: "org.freedesktop.systemd1",
    path: "/org/freedesktop/systemd1",
    interface: "org.freedesktop.systemd1.Manager",
};

/// What systemd answers: kind of change, file, link target.
type FileChanges = Vec<(String, String, String)>;

/// Has `units` start at every boot, as `systemctl enable --no-reload` does.
///
/// # Errors
/// There is no such unit, or systemd cannot be reached.
pub async fn enable(bus: &Bus, units: &[UnitName]) -> Result<(), BusError> {
    let names: Vec<&str> = units.iter().map(UnitName::as_str).collect();
    // For good, and over links that are there.
    let body = (&names, false, true);
    let _: (bool, FileChanges) = bus.call(MANAGER, "EnableUnitFiles", &body).await?;
    Ok(())
}

/// Has `units` not start at boot any more, as `systemctl disable --no-reload` does.
///
/// # Errors
/// systemd cannot be reached.
pub async fn disable(bus: &Bus, units: &[UnitName]) -> Result<(), BusError> {
    let names: Vec<&str> = units.iter().map(UnitName::as_str).collect();
    let _: FileChanges = bus.call(MANAGER, "DisableUnitFiles", &(&names, false)).await?;
    Ok(())
}
