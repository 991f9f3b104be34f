//! Fetches unit files from the store.

use crate::client::{Client, GetOptions};
use crate::ids::UnitName;
use crate::model::unit::UnitRecord;
use crate::model::{self, replicas, unitfile};

/// Fetches the unit file with `hash` and verifies it against the unit record. Any machine can write assignments, so only
/// the record, which users write, is trusted.
pub(super) async fn fetch(client: &Client, unit: &UnitName, hash: &str) -> Result<String, String> {
    let (text, record) = tokio::join!(read(client, model::unit_file_key(hash)), record(client, unit));
    let (text, record) = (text?, record?);
    if record.hash != hash {
        return Err(format!("its text is {} by now, and not {hash}", record.hash));
    }
    if unitfile::hash(&text) != hash {
        return Err(format!("the text under {} is not the one with that hash", model::unit_file_key(hash)));
    }
    Ok(text)
}

/// Returns the unit's record, or its template's record if the unit is a replica.
async fn record(client: &Client, unit: &UnitName) -> Result<UnitRecord, String> {
    let parsed = |text: String| {
        serde_json::from_str::<UnitRecord>(&text)
            .map_err(|error| format!("its record cannot be read: {error}"))
    };
    let own = read(client, model::unit_record_key(unit)).await;
    let Some(template) = unit.template().filter(|_| own.is_err()) else { return parsed(own?) };
    let stands_for = |record: &UnitRecord| {
        let count = replicas::count(&template, record).unwrap_or_default();
        replicas::names(&template, count).any(|name| name == *unit)
    };
    match read(client, model::unit_record_key(&template)).await.and_then(parsed) {
        Ok(record) if stands_for(&record) => Ok(record),
        _ => parsed(own?),
    }
}

async fn read(client: &Client, key: String) -> Result<String, String> {
    match client.get(&key, &GetOptions::linearizable()).await {
        Ok(answer) => Ok(answer.node.value.unwrap_or_default()),
        Err(error) if error.is_not_found() => Err(format!("{key} is not in the store")),
        Err(error) => Err(format!("{key} cannot be read: {error}")),
    }
}
