//! Reads which of the hosts' own units an operator has declared as irrelevant.

use muster_client::{Client, ClientError};
use muster_model::records::host::{HOST_MONITOR_KEY, HostMonitorSettings, IgnoredUnits};

/// Invalid settings ignore no unit, and are a problem of their own. A role that may read only the reboots sees all units.
pub async fn read_ignored_units(client: &Client) -> Result<IgnoredUnits, ClientError> {
    let file = match client.read_value(HOST_MONITOR_KEY).await {
        Err(error) if error.is_denied() => None,
        file => file?,
    };
    let settings = file.and_then(|file| serde_json::from_str::<HostMonitorSettings>(&file.value).ok());
    Ok(settings.map(|settings| settings.ignored_units()).unwrap_or_default())
}
