//! Updates of machine settings.

use super::RegistryError;
use super::change::MAX_CAS_ATTEMPTS;
use crate::client::{Client, ClientError, GetOptions, PutOptions};
use crate::ids::MachineId;
use crate::model;
use crate::model::records::machine::MachineSettings;

/// Applies `update` to a machine's settings by compare-and-swap. If `update` returns false, nothing is written. Returns the
/// last result of `update`.
pub async fn update_machine_settings(
    client: &Client,
    id: &MachineId,
    update: impl Fn(&mut MachineSettings) -> bool,
) -> Result<bool, RegistryError> {
    let key = model::machine_settings_key(id);
    let corruption_error =
        |error: serde_json::Error| RegistryError::Corrupt(format!("cannot parse {key}: {error}"));
    for _ in 0..MAX_CAS_ATTEMPTS {
        let (text, index) = match client.get(&key, &GetOptions::linearizable()).await {
            Ok(response) => (response.node.value, Some(response.node.modified_index)),
            Err(error) if error.is_not_found() => (None, None),
            Err(error) => return Err(error.into()),
        };
        let mut settings: MachineSettings = match text {
            Some(text) => serde_json::from_str(&text).map_err(corruption_error)?,
            None => MachineSettings::default(),
        };
        if !update(&mut settings) {
            return Ok(false);
        }
        let put = PutOptions {
            value: Some(serde_json::to_string(&settings).map_err(corruption_error)?),
            prev_index: index,
            prev_exist: index.is_none().then_some(false),
            ..PutOptions::default()
        };
        match client.put(&key, &put).await {
            Ok(_) => return Ok(true),
            Err(error) if error.is_compare_failed() || error.is_already_exists() || error.is_not_found() => {}
            // Repeating the update is harmless.
            Err(ClientError::UnknownOutcome { .. }) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Err(RegistryError::Conflict(key))
}
