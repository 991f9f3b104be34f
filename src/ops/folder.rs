//! Records which folder of `muster apply` a unit belongs to.

use super::RegistryError;
use super::change::update_record;
use crate::client::Client;
use crate::ids::UnitName;

/// Records the folder from which `muster apply` applied a unit. The unit's generation is not raised, so agents ignore
/// the change.
pub async fn set_unit_source_folder(
    client: &Client,
    unit: &UnitName,
    folder: &str,
) -> Result<(), RegistryError> {
    update_record(client, unit, None, |record| record.folder = Some(folder.into())).await.map(drop)
}
