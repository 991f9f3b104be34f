//! Tells which secrets a machine can fetch, so that the scheduler places no unit where its fetch would be denied.

use std::collections::BTreeMap;
use std::sync::Arc;

use muster_base::ids::{MachineId, SecretName};
use muster_model::records::secret::SecretRecord;

pub type SecretRecords = Arc<BTreeMap<SecretName, SecretRecord>>;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SecretAccess {
    /// The labels from the machine's settings, without the metadata that it announces.
    pub labels: BTreeMap<String, String>,
    /// All machines share these records.
    pub records: SecretRecords,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SecretObstacle {
    NotSelected,
    KeyLost,
}

impl SecretAccess {
    /// Returns why machine `id` cannot read the secret, if it cannot. An unknown secret or version counts as readable:
    /// units and secrets arrive through different watches, and a late record must not evict a unit.
    pub fn find_obstacle(
        &self,
        id: &MachineId,
        name: &SecretName,
        version: Option<u64>,
    ) -> Option<SecretObstacle> {
        let record = self.records.get(name)?;
        if version.and_then(|number| record.versions.get(&number)).is_some_and(|it| it.is_lost) {
            return Some(SecretObstacle::KeyLost);
        }
        (!record.selection.includes(id, &self.labels)).then_some(SecretObstacle::NotSelected)
    }
}
