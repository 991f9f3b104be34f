//! Finds the units that an update has taken out of service discovery.

use std::collections::BTreeMap;

use muster_base::ids::UnitName;
use muster_model as model;
use muster_model::records::unit::AssignmentRecord;
use muster_model::tree::{DirectoryTree, VersionedValue};

/// Returns the units that an update has taken out of service discovery, each with the hash of its outgoing unit file.
/// The agent sends no heartbeat for such a unit while it still runs that file.
pub(super) fn units_withdrawn_from_discovery(assignments: &DirectoryTree) -> BTreeMap<UnitName, String> {
    let withdrawn = |(key, file): (&String, &VersionedValue)| {
        let hash = serde_json::from_str::<AssignmentRecord>(&file.value).ok()?.withdrawn?;
        Some((model::parse_assignment_key(key)?.1, hash))
    };
    assignments.files.iter().filter_map(withdrawn).collect()
}
