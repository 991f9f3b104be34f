//! Changes that decide which units a machine gets: cordon, drain, metadata, leaving and rebalancing.

use std::collections::BTreeMap;

use muster_base::clock::wall_time;
use muster_base::ids::MachineId;
use muster_client::{Client, ClientError, PutOptions, RecordError};
use muster_cluster::{ClusterView, Snapshot};
use muster_model::homes::transfer::{ORDERS_DIR, order_key};
use muster_model::records::machine::{MachineInfo, MachineSettings};
use muster_model::{self as model, Key, REBALANCE_REQUEST_KEY, RecordTime};

use super::OpsError;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MachineChange {
    Cordon(bool),
    Drain(bool),
    /// A value overrides the machine's configuration, an empty one hides the configured value, and `None` restores it.
    Metadata(BTreeMap<String, Option<String>>),
}

impl MachineChange {
    /// Returns the settings after the change, or `None` if they stay the same.
    pub fn next_settings(&self, before: &MachineSettings) -> Option<MachineSettings> {
        let mut settings = before.clone();
        match self {
            Self::Cordon(is_on) => settings.cordon = *is_on,
            Self::Drain(is_on) => settings.drain = *is_on,
            Self::Metadata(changes) => {
                settings.metadata.retain(|key, _| !changes.contains_key(key));
                settings
                    .metadata
                    .extend(changes.iter().filter_map(|(key, value)| Some((key.clone(), value.clone()?))));
            }
        }
        (settings != *before).then_some(settings)
    }

    /// Cordons or drains the machine in a copy of the cluster state.
    pub fn simulate(&self, cluster: &mut ClusterView, id: &MachineId) {
        match (cluster.machines.get_mut(id), self) {
            (Some(machine), Self::Cordon(is_on)) => machine.cordon = *is_on,
            (Some(machine), Self::Drain(is_on)) => machine.drained = *is_on,
            _ => {}
        }
    }

    /// Returns whether the machine's settings have changed.
    pub async fn apply(&self, client: &Client, id: &MachineId) -> Result<bool, OpsError> {
        if matches!(self, Self::Drain(false)) {
            call_off_drain(client, id).await?;
        }
        let key = Key::<MachineSettings>::new(model::machine_settings_key(id));
        client.update_record(&key, |settings| Ok(self.next_settings(&settings.unwrap_or_default()))).await
    }
}

pub fn is_metadata_key(key: &str) -> bool {
    !key.is_empty() && key.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte))
}

/// Parses a `KEY=VALUE` pair that selects machines by their metadata.
pub fn parse_metadata_pair(text: &str) -> Result<(String, String), OpsError> {
    let pair = text.split_once('=').filter(|(key, value)| !key.is_empty() && !value.is_empty());
    let invalid = || OpsError::Usage(format!("invalid metadata \"{text}\": expected KEY=VALUE"));
    pair.map(|(key, value)| (key.into(), value.into())).ok_or_else(invalid)
}

/// Sets or clears the flag that marks a machine as leaving the cluster. The machine's agent keeps the flag when it
/// rewrites the record. An absent machine has no record, and gets no units anyway.
pub async fn set_machine_leaving(client: &Client, id: &MachineId, leaving: bool) -> Result<(), OpsError> {
    let key = Key::<MachineInfo>::new(model::machine_info_key(id));
    client.update_record(&key, |info| Ok(info.map(|info| MachineInfo { leaving, ..info }))).await.map(drop)
}

/// Asks the scheduler to spread the units evenly. Returns the store index of the request.
pub async fn request_rebalance(client: &Client) -> Result<u64, ClientError> {
    let value = Some(serde_json::json!({ "since": RecordTime::new(wall_time()) }).to_string());
    Ok(client
        .put(REBALANCE_REQUEST_KEY, &PutOptions { value, ..Default::default() })
        .await?
        .node
        .modified_index)
}

/// Deletes the orders that a drain of machine `id` has given. A group whose data has arrived stays on its target.
async fn call_off_drain(client: &Client, id: &MachineId) -> Result<(), RecordError> {
    let snapshot = match Snapshot::load(client, &[ORDERS_DIR]).await {
        // A user with rights on machines alone has given no orders.
        Err(error) if error.is_denied() => return Ok(()),
        snapshot => snapshot?,
    };
    for (unit, _) in
        snapshot.transfer_orders.all_valid().filter(|(_, order)| order.drain && order.from == *id)
    {
        client.delete_if_present(order_key(unit).path(), false).await?;
    }
    Ok(())
}
