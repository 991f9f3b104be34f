//! Removes heartbeats before their TTL ends.

use muster_base::ids::MachineId;
use muster_client::Client;
use muster_model::records::heartbeat::{HeartbeatName, heartbeat_key};

use super::OpsError;

/// Deletes a heartbeat that `muster heartbeat` has sent, so that watchers see it as stopped.
pub async fn remove(client: &Client, name: &HeartbeatName, machine: &MachineId) -> Result<(), OpsError> {
    client.delete_if_present(&heartbeat_key(name, machine), false).await?;
    Ok(())
}
