//! Loads the unit files that a command names from this computer, and verifies them before they are stored.
//!
//! - [`unit_name`] turns an argument into a unit's name, and `local_units` finds that unit's file or template.
//! - [`UnitReader`] adds drop-ins and named files to a unit file, and `search` finds Quadlet files in other folders.
//! - [`read_folder`] does the same for all units of a folder.
//! - `verify` runs systemd-analyze and podman's generator on the result.

mod folder;
mod local_units;
mod names;
mod reader;
mod search;
mod verify;

pub use folder::read_folder;
pub use local_units::{
    differs_from_stored, find_companion, find_unit_file, local_unit_path, pod_arguments, read_local_unit,
    require_local_file,
};
pub use names::unit_name;
pub use reader::UnitReader;
pub use verify::{verify_new_files, verify_unit_texts};

use muster_ops::OpsError;

/// Receives a warning for the user.
pub type Warn = fn(&str);

/// Fails with a line for each of `reasons`, in the form in which commands print errors.
fn refuse_if_any(reasons: Vec<String>) -> Result<(), OpsError> {
    if reasons.is_empty() { Ok(()) } else { Err(OpsError::Refused(reasons.join("\nmuster: "))) }
}

#[cfg(test)]
mod tests;
