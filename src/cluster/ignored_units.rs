//! Reads which of the hosts' own units an operator has declared as irrelevant.

use muster_client::{Client, ClientError};
use muster_model::records::host::{HOST_MONITOR_KEY, HostMonitorSettings, IgnoredUnits};

pub async fn read_ignored_units(client: &Client) -> Result<IgnoredUnits, ClientError> {
    Ok(read_host_monitor(client).await?.ignored_units())
}

/// Invalid settings count as none, and are a problem of their own. So do those that a role may not read.
pub async fn read_host_monitor(client: &Client) -> Result<HostMonitorSettings, ClientError> {
    let file = match client.read_value(HOST_MONITOR_KEY).await {
        Err(error) if error.is_denied() => None,
        file => file?,
    };
    let settings = file.and_then(|file| serde_json::from_str::<HostMonitorSettings>(&file.value).ok());
    Ok(settings.unwrap_or_default())
}
