//! Lists the machines that have joined the cluster, including offline ones.

use std::collections::{BTreeMap, BTreeSet};

use super::feed::Directories;
use super::snapshot::Snapshot;
use crate::client::{Client, ClientError};
use crate::ids::MachineId;
use crate::model::records::certificate::{ADMISSIONS_DIR, REVOCATIONS_DIR};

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
        let directories = Directories { required: &[], optional: &[ADMISSIONS_DIR, REVOCATIONS_DIR] };
        Ok(Self::new(&Snapshot::load_permitted(client, directories).await?))
    }

    /// The result is empty unless `snapshot` has both the admissions and the revocations.
    pub fn new(snapshot: &Snapshot) -> Self {
        let mut enrolled = Self::default();
        if !snapshot.has_loaded(REVOCATIONS_DIR) {
            return enrolled;
        }
        for (admission, record) in snapshot.admissions.all_valid() {
            let is_revoked = snapshot.revocations.row(admission).is_some();
            let target = if is_revoked { &mut enrolled.revoked } else { &mut enrolled.unrevoked };
            target.extend(record.machine.clone().map(|id| (id, record.hostname.clone())));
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
