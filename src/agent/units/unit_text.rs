//! Fetches the text of a unit file from the store.

use muster_base::ids::UnitName;
use muster_client::Client;
use muster_model::options::MAX_REPLICAS;
use muster_model::records::unit::UnitRecord;
use muster_model::{self as model, replicas, unitfile};

/// Fetches the unit file with the given `hash` from the store, and checks that the unit's record names the same hash.
///
/// The check is needed because `hash` comes from a scheduler assignment, which any machine could forge. Only users can
/// write unit records.
pub(crate) async fn fetch_unit_file(client: &Client, unit: &UnitName, hash: &str) -> Result<String, String> {
    let key = model::unit_file_key(hash);
    let (text, record) = tokio::join!(read_value(client, &key), read_unit_record(client, unit));
    let (text, record) = (text?.ok_or_else(|| missing(&key))?, record?);
    if !record.file_hashes_in_use().any(|allowed| allowed == hash) {
        return Err(format!("the unit file has changed: its hash is now {}, not {hash}", record.hash));
    }
    if unitfile::hash(&text) != hash {
        return Err(format!("the unit file at {key} does not match its hash"));
    }
    Ok(text)
}

/// Returns the unit's record, or its template's record if the unit is a replica.
async fn read_unit_record(client: &Client, unit: &UnitName) -> Result<UnitRecord, String> {
    let parse_record = |text: String| {
        serde_json::from_str::<UnitRecord>(&text)
            .map_err(|error| format!("cannot parse the unit record: {error}"))
    };
    let key = model::unit_record_key(unit);
    if let Some(text) = read_value(client, &key).await? {
        return parse_record(text);
    }
    let template = unit.template().ok_or_else(|| missing(&key))?;
    let has_replica = |record: &UnitRecord| {
        let is_sidecar = replicas::sidecar_target(&template, record).is_some();
        let count = if is_sidecar {
            MAX_REPLICAS
        } else {
            replicas::max_count(&template, record).unwrap_or_default()
        };
        // During an update, up to twice the configured number of replicas may run.
        let count = if record.update.is_some() { count.saturating_mul(2) } else { count };
        replicas::instance_names(&template, count).any(|name| name == *unit)
    };
    let text = read_value(client, &model::unit_record_key(&template)).await?;
    text.map(parse_record).transpose()?.filter(has_replica).ok_or_else(|| missing(&key))
}

async fn read_value(client: &Client, key: &str) -> Result<Option<String>, String> {
    let file = client.read_value(key).await.map_err(|error| format!("cannot read {key}: {error}"))?;
    Ok(file.map(|file| file.value))
}

fn missing(key: &str) -> String {
    format!("{key} is not in the store")
}
