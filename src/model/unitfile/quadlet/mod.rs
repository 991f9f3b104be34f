//! Podman's Quadlet files (podman-systemd.unit(5)).
//!
//! `web.container` is the unit `web.service`. The `.volume`, `.network` and `.image` files that it names are its
//! *companion files*.
//!
//! - `bundle` stores the container file and its companion files as one text.
//! - `check` refuses what cannot work in a cluster.
//! - `service` turns the output of podman's generator into the service that the agent installs.

mod bundle;
mod check;
mod service;

pub use bundle::{
    QuadletFiles, bundle, is_companion_file, is_relative_volume_source, to_systemd_analyze_input,
};
pub use check::check;
pub use service::{
    ContainerService, GENERATED_STOP_COMMAND_COUNT, PULL_TIMEOUT, UPDATE_FAILED_MESSAGE_SUFFIX,
};

use super::UnitFileEntry;
use crate::ids::UnitName;

pub const CONTAINER_SUFFIX: &str = ".container";

/// Returns whether a unit file describes a container.
pub fn is_quadlet(entries: &[UnitFileEntry]) -> bool {
    entries.iter().any(|entry| &*entry.section == "Container")
}

/// Returns the name of the Quadlet file for a service: `web.container` for `web.service`.
pub fn file_name(unit: &UnitName) -> String {
    format!("{}{CONTAINER_SUFFIX}", unit.stem())
}

/// Returns the last value assigned to a key, unless it is empty.
fn last_value<'a>(entries: &'a [UnitFileEntry], section: &str, key: &str) -> Option<&'a str> {
    let entry = entries.iter().rfind(|entry| &*entry.section == section && entry.key == key)?;
    Some(entry.value.as_str()).filter(|value| !value.is_empty())
}
