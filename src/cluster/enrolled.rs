//! Lists the machines that have joined the cluster, including offline ones.

use std::collections::{BTreeMap, BTreeSet};

use muster_base::ids::MachineId;
use muster_base::util::collect::CollectMap;
use muster_client::{Client, ClientError};
use muster_model::REBOOT_DIR;
use muster_model::records::certificate::{ADMISSIONS_DIR, REVOCATIONS_DIR};
use muster_model::records::machine::MachineInfo;
use muster_model::records::reboot::parse_rebootd_info_key;

use super::read::Directories;
use super::snapshot::Snapshot;
use super::table::Table;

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

    /// Like [`Self::load`], but falls back to the records of rebootd, as [`Self::new`] does.
    pub async fn load_with_fallback(client: &Client) -> Result<Self, ClientError> {
        let enrolled = Self::load(client).await?;
        if !enrolled.unrevoked.is_empty() {
            return Ok(enrolled);
        }
        let directories = Directories { required: &[], optional: &[REBOOT_DIR] };
        Ok(Self::new(&Snapshot::load_permitted(client, directories).await?))
    }

    /// Needs both the admissions and the revocations. Without admissions, as in a cluster without the CA, a machine counts
    /// if `snapshot` has a record in which its rebootd has seen an agent.
    pub fn new(snapshot: &Snapshot) -> Self {
        let mut enrolled = Self::default();
        if snapshot.admissions.is_empty() {
            let infos = snapshot.rebootd_infos.all_valid().filter(|(_, info)| info.has_agent);
            enrolled.unrevoked.extend(
                infos.filter_map(|(key, info)| Some((parse_rebootd_info_key(key)?, info.hostname.clone()))),
            );
        }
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

    /// Returns whether the machine cannot return: it was removed, or belonged to the cluster that a backup came from.
    pub fn is_locked_out(&self, id: &MachineId) -> bool {
        self.revoked.contains_key(id) || !self.unrevoked.is_empty() && !self.unrevoked.contains_key(id)
    }

    /// Returns the offline machines: those that have an unrevoked certificate or an invalid info record, but no valid one in
    /// `infos`. Each ID maps to the machine's host name, or to `None` if an online machine now uses that name.
    pub(crate) fn absent_machines(
        &self,
        infos: &Table<MachineId, MachineInfo>,
    ) -> BTreeMap<MachineId, Option<String>> {
        let used_names = BTreeSet::from_iter(infos.all_valid().map(|(_, info)| &info.hostname));
        let name = |id| self.unrevoked.get(id).filter(|name| !used_names.contains(name)).cloned();
        let absent = self.unrevoked.keys().chain(infos.names()).filter(|id| infos.valid(id).is_none());
        absent.map(|id| (id.clone(), name(id))).collect_map()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_machine_that_the_ca_does_not_know_is_locked_out() {
        let [known, other] = ["m1", "m2"].map(|id| id.parse::<MachineId>().unwrap());
        let mut enrolled = EnrolledMachines::default();
        assert!(!enrolled.is_locked_out(&other), "a cluster without a CA admits every machine");
        enrolled.unrevoked.insert(known.clone(), String::new());
        assert!(enrolled.is_locked_out(&other) && !enrolled.is_locked_out(&known));
    }
}
