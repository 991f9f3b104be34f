//! Prevents commands and APIs that manage cluster units from acting on adopted units.

use super::RegistryError;
use super::text::read_raw_record;
use crate::client::{Client, ClientError, DeleteOptions};
use crate::ids::{MachineId, UnitName};
use crate::model::records::adoption::{self, ADOPTED_UNITS_DIR};

/// Fails if one of `units` is adopted on any machine. A name that also belongs to a cluster unit is accepted, so that
/// users can still destroy the cluster unit.
pub async fn require_not_adopted(client: &Client, units: &[UnitName]) -> Result<(), RegistryError> {
    let records = match client.read_tree(ADOPTED_UNITS_DIR).await {
        // Skip the check if the user may not read adoption records. Agents still refuse a name that a local unit has.
        Err(error) if error.is_denied() => return Ok(()),
        records => records?.files,
    };
    for (_, unit) in records.keys().filter_map(|key| adoption::parse_record_key(key)) {
        if units.contains(&unit) && read_raw_record(client, &unit).await?.is_none() {
            return Err(RegistryError::Refused(format!(
                "{unit} is adopted, so Muster only observes it; use systemctl on its machine, or run `muster unit \
                 release {unit}`"
            )));
        }
    }
    Ok(())
}

/// Releases all adopted units of a machine that is removed from the cluster.
pub async fn release_adopted_units(client: &Client, id: &MachineId) -> Result<(), ClientError> {
    for key in client.read_tree(&adoption::records_dir(id)).await?.files.keys() {
        match client.delete(key, &DeleteOptions::default()).await {
            Err(error) if !error.is_not_found() => return Err(error),
            _ => {}
        }
    }
    Ok(())
}
