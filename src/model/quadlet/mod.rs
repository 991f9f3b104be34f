//! Podman's Quadlet files (podman-systemd.unit(5)).

use super::unitfile::UnitFileEntry;

/// Returns whether a unit file describes a container.
pub fn is_quadlet(entries: &[UnitFileEntry]) -> bool {
    entries.iter().any(|entry| &*entry.section == "Container")
}
