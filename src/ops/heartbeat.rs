//! Removes heartbeats before their TTL ends.

use super::OpsError;
use crate::client::Client;
use crate::ids::MachineId;
use crate::model::records::heartbeat::{HeartbeatName, heartbeat_key};

/// Deletes a heartbeat that `muster heartbeat` has sent, so that watchers see it as stopped.
pub async fn remove(client: &Client, name: &HeartbeatName, machine: &MachineId) -> Result<(), OpsError> {
    client.delete_if_present(&heartbeat_key(name, machine), false).await?;
    Ok(())
}
