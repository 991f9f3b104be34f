//! Reads Muster's records from the nodes of a backup or of the running cluster.

use serde::de::DeserializeOwned;

use muster_base::ids::UnitName;
use muster_model as model;
use muster_model::records::unit::UnitRecord;
use muster_model::records::update::{UpdatePhase, UpdateProgress, progress_key};
use muster_model::tree::StoredNodes;

pub(super) fn record<T: DeserializeOwned>(nodes: &StoredNodes, key: &str) -> Option<T> {
    serde_json::from_str(nodes.get(key)?.value.as_ref()?).ok()
}

pub(super) fn files(nodes: &StoredNodes) -> impl Iterator<Item = &String> {
    nodes.iter().filter(|(_, node)| node.value.is_some()).map(|(key, _)| key)
}

/// Returns the records whose keys `parse_key` accepts.
pub(super) fn records<T: DeserializeOwned>(
    nodes: &StoredNodes,
    parse_key: fn(&str) -> Option<UnitName>,
) -> impl Iterator<Item = (UnitName, T)> {
    files(nodes).filter_map(move |key| Some((parse_key(key)?, record(nodes, key)?)))
}

/// Returns the record of a unit with the file that runs, which after a revert is not the stored one.
pub(super) fn record_in_effect(nodes: &StoredNodes, unit: &UnitName) -> Option<UnitRecord> {
    let mut stored: UnitRecord = record(nodes, &model::unit_record_key(unit))?;
    stored.migrate(unit, |hash| nodes.get(&model::unit_file_key(hash))?.value.as_deref());
    if let Some((request, progress)) =
        stored.update.as_ref().zip(record::<UpdateProgress>(nodes, &progress_key(unit)))
        && progress.target == request.id
        && matches!(progress.phase, UpdatePhase::Reverting | UpdatePhase::Reverted)
        && let Some(stable) = request.previous.iter().find(|version| version.id == progress.stable)
    {
        (stored.hash, stored.options) = (stable.hash.clone(), stable.options.clone());
    }
    Some(stored)
}
