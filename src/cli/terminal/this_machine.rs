//! Defaults a machine argument to the local machine.

use crate::agent::presence::facts;
use crate::cli::Failure;
use crate::ids::MachineId;

/// Returns the given machine ID, or the local machine's ID if the argument is `None`.
pub(in crate::cli) fn machine_id_or_local(given: Option<MachineId>) -> Result<MachineId, Failure> {
    match given {
        Some(id) => Ok(id),
        None => facts::machine_id().map_err(|error| {
            Failure::new(format!("cannot determine this machine's ID: {error}; specify a machine ID"))
        }),
    }
}
