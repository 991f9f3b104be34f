//! Lists the machines that have joined the cluster, including offline ones.

use crate::client::{Client, ClientError};
use crate::ids::MachineId;
use crate::model::records::certificate::{self, ADMISSIONS_DIR, AdmissionRecord, REVOCATIONS_DIR};
use crate::model::tree::DirectoryTree;
use std::collections::{BTreeMap, BTreeSet};

/// Machines that have received certificates from the cluster's CA.
#[derive(Clone, Debug, Default)]
pub struct EnrolledMachines {
    /// Host names of the machines that still have an unrevoked certificate.
    pub unrevoked: BTreeMap<MachineId, String>,
    /// Host names of the machines whose certificates are all revoked.
    pub revoked: BTreeMap<MachineId, String>,
}

impl EnrolledMachines {
    /// Loads the records of issued and revoked machine certificates. Returns an empty result if the client lacks
    /// permission to read them.
    pub async fn load(client: &Client) -> Result<Self, ClientError> {
        let read = tokio::try_join!(client.read_tree(ADMISSIONS_DIR), client.read_tree(REVOCATIONS_DIR));
        let (admissions, revocations) = match read {
            Ok(read) => read,
            Err(error) if error.is_denied() => return Ok(Self::default()),
            Err(error) => return Err(error),
        };
        Ok(Self::from_trees(&admissions, &revocations))
    }

    /// Builds the machine lists from the store's records of issued (`admissions`) and revoked certificates. Ignores
    /// unrelated keys in `admissions`.
    pub fn from_trees(admissions: &DirectoryTree, revocations: &DirectoryTree) -> Self {
        let mut enrolled = Self::default();
        for (key, file) in admissions.files.iter().filter(|(key, _)| key.starts_with(ADMISSIONS_DIR)) {
            let Ok(AdmissionRecord { machine: Some(machine), hostname, .. }) =
                serde_json::from_str(&file.value)
            else {
                continue;
            };
            let is_revoked = certificate::admission_to_revocation_key(key)
                .is_some_and(|revocation_key| revocations.files.contains_key(&revocation_key));
            let target = if is_revoked { &mut enrolled.revoked } else { &mut enrolled.unrevoked };
            target.insert(machine, hostname);
        }
        // A machine that has rejoined no longer counts as revoked.
        enrolled.revoked.retain(|id, _| !enrolled.unrevoked.contains_key(id));
        enrolled
    }

    /// Returns the offline machines: those that have an unrevoked certificate but are not in `present`. Each ID maps to
    /// the machine's host name, or to `None` if an online machine now uses that name.
    pub fn absent_machines(
        &self,
        present: &BTreeSet<MachineId>,
        name: impl Fn(&MachineId) -> Option<String>,
    ) -> BTreeMap<MachineId, Option<String>> {
        let used_names: BTreeSet<String> = present.iter().filter_map(name).collect();
        let absent = self.unrevoked.iter().filter(|(id, _)| !present.contains(*id));
        absent
            .map(|(id, name)| (id.clone(), Some(name.clone()).filter(|name| !used_names.contains(name))))
            .collect()
    }
}
