//! The data that sticky units have left on machines. Muster remembers it until it is told to forget it, and deletes none.

use std::collections::BTreeSet;

use serde::Serialize;

use muster_base::ids::{MachineId, UnitName};
use muster_client::{Client, PutOptions};
use muster_model::homes::{MoveRequest, move_key};
use muster_schedule::ClusterState;
use muster_schedule::planner::homes::is_home_in_use;

use super::OpsError;

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct LeftData {
    pub unit: UnitName,
    pub machine: MachineId,
    pub hostname: String,
    /// Volumes and directories.
    pub data: BTreeSet<String>,
    /// Whether a unit of this name would start on the machine again.
    pub is_home: bool,
}

/// Lists the data of each unit, its home last.
pub fn list(cluster: &ClusterState) -> Vec<LeftData> {
    let of_all_units = cluster.homes.iter().flat_map(|(unit, home)| {
        home.left_behind(is_home_in_use(cluster, unit)).map(|place| LeftData {
            unit: unit.clone(),
            machine: place.machine.clone(),
            hostname: place.hostname.clone(),
            data: place.data.clone(),
            is_home: place.machine == home.machine,
        })
    });
    of_all_units.collect()
}

/// Asks the scheduler to forget a unit's data on a machine. Returns the request's key and store index. The request replaces
/// an earlier one for the unit.
pub async fn forget(
    client: &Client,
    unit: &UnitName,
    machine: &MachineId,
) -> Result<(String, u64), OpsError> {
    let (key, request) = (move_key(unit), MoveRequest { machine: machine.clone(), forget: true });
    let put = PutOptions { value: serde_json::to_string(&request).ok(), ..Default::default() };
    let index = client.put(&key, &put).await?.node.modified_index;
    Ok((key, index))
}

/// Forgets the data on a machine that has left the cluster, so that no new unit waits for it.
pub async fn forget_machine(client: &Client, cluster: &ClusterState, id: &MachineId) -> Result<(), OpsError> {
    for left in list(cluster).iter().filter(|left| left.machine == *id) {
        forget(client, &left.unit, id).await?;
    }
    Ok(())
}
