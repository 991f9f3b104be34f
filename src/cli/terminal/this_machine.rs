//! Defaults a machine argument to the local machine.

use muster_agent::presence::facts;
use muster_base::ids::MachineId;

use crate::Failure;

/// Returns the given machine ID, or the local machine's ID if the argument is `None`.
pub fn machine_id_or_local(given: Option<MachineId>) -> Result<MachineId, Failure> {
    match given {
        Some(id) => Ok(id),
        None => facts::machine_id().map_err(|error| {
            Failure::new(format!("cannot determine this machine's ID: {error}; specify a machine ID"))
        }),
    }
}
