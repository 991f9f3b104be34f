//! Keeps the machines of an expectation in step with the metadata that selects them.

use std::collections::{BTreeMap, BTreeSet};

use muster_base::ids::MachineId;
use muster_client::{Client, ClientError, RecordError};
use muster_cluster::ClusterView;
use muster_model::records::expectation::Expectation;
use muster_model::records::heartbeat::HeartbeatName;
use muster_model::records::machine::effective_metadata;

use crate::receipts::write_placeholder;

/// Returns the machines that have the expectation's metadata. An unreachable machine keeps its place until it leaves the cluster.
pub fn select_machines(view: &ClusterView, expectation: &Expectation) -> BTreeSet<MachineId> {
    let matches = |metadata: &BTreeMap<String, String>| {
        expectation.metadata.iter().all(|(key, value)| metadata.get(key) == Some(value))
    };
    let settings = |id: &MachineId| view.settings.get(id).cloned().unwrap_or_default();
    let present = view.machine_infos().filter(|(id, info)| matches(&effective_metadata(info, &settings(id))));
    let absent = view
        .absent_machines
        .keys()
        .filter(|id| expectation.machines.contains(id) || matches(&settings(id).metadata));
    present.map(|(id, _)| id).chain(absent).cloned().collect()
}

/// Gives each of `machines` that `expectation` lacks the time for its first run.
pub async fn admit_machines(
    client: &Client,
    name: &HeartbeatName,
    expectation: &Expectation,
    machines: &BTreeSet<MachineId>,
) -> Result<(), ClientError> {
    for machine in machines.difference(&expectation.machines) {
        write_placeholder(client, name, expectation, machine).await?;
    }
    Ok(())
}

/// An expectation whose metadata now selects other machines than it lists.
pub struct SelectionChange {
    pub name: HeartbeatName,
    stored: Expectation,
    machines: BTreeSet<MachineId>,
}

impl SelectionChange {
    pub fn find_all(view: &ClusterView) -> Vec<Self> {
        let by_metadata =
            view.snapshot.expectations.all_valid().filter(|(_, stored)| !stored.metadata.is_empty());
        let change = |(name, stored): (&HeartbeatName, &Expectation)| {
            let machines = select_machines(view, stored);
            (machines != stored.machines).then(|| Self {
                name: name.clone(),
                stored: stored.clone(),
                machines,
            })
        };
        by_metadata.filter_map(change).collect()
    }

    /// Writes the change, unless the expectation has changed meanwhile.
    pub async fn apply(&self, client: &Client) -> Result<(), RecordError> {
        let Self { name, stored, machines } = self;
        admit_machines(client, name, stored, machines).await?;
        let replace = |current: Option<Expectation>| {
            Ok(current
                .filter(|current| current == stored)
                .map(|current| Expectation { machines: machines.clone(), ..current }))
        };
        client.update_record(&Expectation::key(name), replace).await.map(drop)
    }
}
