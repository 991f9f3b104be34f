//! Finds the services whose new file announces no port. Their records do not tell, so this reads the stored files.

use muster_base::ids::UnitName;
use muster_client::Client;
use muster_model::unitfile;

use super::change::UnitEffect;
use crate::{OpsError, read_stored_unit_file};

pub(super) async fn dropped_port_notes(
    client: &Client,
    effects: &[UnitEffect],
) -> Result<Vec<(UnitName, String)>, OpsError> {
    let mut notes = Vec::new();
    for effect in effects {
        let Some((before, file)) = effect.before.as_ref().zip(effect.new_file()) else { continue };
        if !before.options.has_heartbeat || !file.record.options.has_heartbeat || has_port(&file.text) {
            continue;
        }
        let old = match read_stored_unit_file(client, &effect.change.unit, &before.hash).await {
            Err(OpsError::Store(error)) if error.is_denied() => continue,
            Err(OpsError::Corrupt(_)) => continue,
            text => text?,
        };
        let text = "no longer has Port=, so a proxy or a client of service discovery will find no port";
        notes.extend(has_port(&old).then(|| (effect.change.unit.clone(), text.into())));
    }
    Ok(notes)
}

fn has_port(text: &str) -> bool {
    let entries = unitfile::parse(text).unwrap_or_default();
    entries
        .iter()
        .rfind(|entry| &*entry.section == "X-Muster" && entry.key == "Port")
        .is_some_and(|entry| !entry.value.is_empty())
}
