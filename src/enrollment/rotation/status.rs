//! Progress of each certificate holder in a CA rotation.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use jiff::Timestamp;

use muster_base::ids::{AdmissionId, MachineId};
use muster_client::Client;
use muster_cluster::{Snapshot, machine_infos, read_machine_infos};
use muster_model::builtin_roles;
use muster_model::lookup::{self, KnownMachine};
use muster_model::records::certificate::{
    self, ADMISSIONS_DIR, AdmissionRecord, AuthorityRecord, CA_RECORD_KEY, CaFingerprints,
    REVOCATION_REASON_NOT_ROTATED, REVOCATION_REASON_REMOVED, REVOCATIONS_DIR, RevocationRecord,
    RotationStage,
};
use muster_trust::fingerprint::Fingerprint;

use crate::EnrollmentError;
use crate::sync::fingerprint_strings;

const MAX_LISTED_CERT_HOLDERS: usize = 10;

/// A machine or user with certificates from the built-in CA.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateHolder {
    /// Id of the record under which the certificates of this machine or user were issued. Revoking this id revokes all
    /// of those certificates.
    pub admission: AdmissionId,
    /// Common name (CN) in the certificate of this machine or user.
    pub name: String,
    pub display_name: String,
    /// Id of the machine that holds the certificates; `None` if the holder is a user.
    pub machine: Option<MachineId>,
    pub is_store_member: bool,
    /// Whether the machine's agent is running and connected to the store.
    pub is_present: bool,
    pub ca_state: CaFingerprints,
}

/// Snapshot of the CA record and all certificate holders.
#[derive(Clone, Debug)]
pub struct RotationStatus {
    pub ca_record: AuthorityRecord,
    /// Store index at which the CA record was last modified, for compare-and-swap.
    pub ca_record_index: u64,
    /// SHA-256 fingerprints of the trusted CAs, the signing CA first.
    pub ca_fingerprints: Vec<String>,
    /// All certificate holders: machines first, then users.
    pub holders: Vec<CertificateHolder>,
    /// Host names of the store members that were removed after the signing CA was created. These machines may still have
    /// the CA's private key.
    pub removed_members: Vec<String>,
}

impl RotationStatus {
    /// Reads the status from the store. Returns `None` if the cluster has no built-in CA.
    pub async fn read(client: &Client, now: Timestamp) -> Result<Option<Self>, EnrollmentError> {
        let Some(file) = client.read_value(CA_RECORD_KEY).await? else { return Ok(None) };
        let trusted: AuthorityRecord = serde_json::from_str(&file.value).map_err(EnrollmentError::Record)?;
        let Snapshot { admissions, revocations, .. } =
            Snapshot::load(client, &[ADMISSIONS_DIR, REVOCATIONS_DIR]).await?;
        let revoked = revocations.to_map();
        let valid = admissions.to_map().into_iter().filter(|(id, _)| !revoked.contains_key(id)).collect();
        let machines = machine_infos(&read_machine_infos(client).await?.files);
        let present =
            machines.all_valid().filter(|(_, info)| !info.agent_stopped).map(|(id, _)| id.clone()).collect();
        let may_have_ca_key = |revoked: &&RevocationRecord| {
            let had_key =
                revoked.common_names.iter().any(|name| name.starts_with(builtin_roles::STORE_USER_PREFIX));
            had_key
                && [REVOCATION_REASON_REMOVED, REVOCATION_REASON_NOT_ROTATED]
                    .contains(&revoked.reason.as_str())
                && revoked.since > trusted.since
        };
        Ok(Some(Self {
            ca_record_index: file.modified_index,
            ca_fingerprints: fingerprint_strings(&Fingerprint::all_in_pem(&trusted.certificates)),
            holders: certificate_holders(valid, &present, now),
            removed_members: revoked
                .values()
                .filter(may_have_ca_key)
                .map(|revoked| revoked.hostname.clone())
                .collect(),
            ca_record: trusted,
        }))
    }

    /// Returns the store members that are online but lack the private key of the signing CA, according to their own
    /// reports.
    pub fn members_without_ca_key(&self) -> impl Iterator<Item = &CertificateHolder> {
        let signing_ca = self.ca_fingerprints.first();
        self.holders.iter().filter(move |holder| {
            let keys =
                holder.ca_state.held_ca_keys.as_ref().filter(|_| holder.is_store_member && holder.is_present);
            keys.is_some_and(|keys| signing_ca.is_some_and(|signing_ca| !keys.contains(signing_ca)))
        })
    }

    pub(super) fn has_completed_stage(&self, holder: &CertificateHolder, stage: RotationStage) -> bool {
        let CaFingerprints { trusted_cas: trusts, signed_by, held_ca_keys: keys } = &holder.ca_state;
        // The signing CA is listed first. In the `Trust` stage that is still the old CA, so the new one is second.
        let new = if stage == RotationStage::Trust {
            self.ca_fingerprints.get(1)
        } else {
            self.ca_fingerprints.first()
        };
        let Some(new) = new else { return false };
        let includes = |fingerprints: &Option<Vec<String>>| {
            fingerprints.as_ref().is_some_and(|fingerprints| fingerprints.contains(new))
        };
        let is_only_new_ca =
            |fingerprints: &Option<Vec<String>>| fingerprints.as_deref() == Some(std::slice::from_ref(new));
        let is_machine = holder.machine.is_some();
        match stage {
            RotationStage::Trust if is_machine => {
                includes(trusts) && (!holder.is_store_member || includes(keys))
            }
            // A user learns of the new CA only with a certificate from it, and must before the servers present one.
            RotationStage::Trust | RotationStage::Renew => is_only_new_ca(signed_by),
            // Do not wait for absent machines. The cluster already rejects the old CA, and they remove it when they
            // return.
            RotationStage::Forget => {
                !holder.is_present
                    || (is_only_new_ca(trusts) && (!holder.is_store_member || is_only_new_ca(keys)))
            }
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RotationProgress {
    pub stage: RotationStage,
    /// Number of machines and users that must complete the current stage of the CA rotation.
    pub total: usize,
    /// Machines and users that have not yet completed the current stage of the CA rotation.
    pub pending: Vec<CertificateHolder>,
}

impl RotationProgress {
    /// Returns the progress of the current rotation, if there is one.
    pub fn from_status(status: &RotationStatus) -> Option<Self> {
        let certificate::RotationRecord { stage, skipped_names: without, .. } =
            status.ca_record.rotation.as_ref()?;
        let is_affected = |holder: &&CertificateHolder| {
            !without.contains(&holder.name) && (holder.machine.is_some() || *stage != RotationStage::Forget)
        };
        let all: Vec<&CertificateHolder> = status.holders.iter().filter(is_affected).collect();
        let pending = all
            .iter()
            .filter(|holder| !status.has_completed_stage(holder, *stage))
            .map(|b| (*b).clone())
            .collect();
        Some(Self { stage: *stage, total: all.len(), pending })
    }

    /// Returns a human-readable description of the stage.
    pub fn title(&self) -> &'static str {
        match self.stage {
            RotationStage::Trust => "step 1 of 3: distributing the new CA to all machines and users",
            RotationStage::Renew => "step 2 of 3: issuing certificates from the new CA",
            RotationStage::Forget => "step 3 of 3: removing the old CA and destroying its key",
        }
    }
}

impl fmt::Display for RotationProgress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {} of {}", self.title(), self.total - self.pending.len(), self.total)?;
        let name = |holder: &CertificateHolder| match (&holder.machine, holder.is_present) {
            (Some(_), false) => format!("{} (unreachable)", holder.display_name),
            _ => holder.display_name.clone(),
        };
        let mut names: Vec<String> = self.pending.iter().take(MAX_LISTED_CERT_HOLDERS).map(name).collect();
        if self.pending.len() > MAX_LISTED_CERT_HOLDERS {
            names.push(format!("{} more", self.pending.len() - MAX_LISTED_CERT_HOLDERS));
        }
        if names.is_empty() { Ok(()) } else { write!(f, "; waiting for {}", names.join(", ")) }
    }
}

/// Lists the machines and users that hold certificates, using the most recent `AdmissionRecord` of each. Omits users
/// whose certificates have expired.
fn certificate_holders(
    admitted: Vec<(AdmissionId, AdmissionRecord)>,
    present: &BTreeSet<MachineId>,
    now: Timestamp,
) -> Vec<CertificateHolder> {
    let mut latest: BTreeMap<(bool, String), (AdmissionId, AdmissionRecord)> = BTreeMap::new();
    for (admission, admitted) in admitted {
        let name = match &admitted.machine {
            Some(id) => builtin_roles::machine_user_name(id),
            None => admitted.common_names.first().cloned().unwrap_or_default(),
        };
        if admitted.machine.is_none() && admitted.expires_at.age_seconds(now) > 0 {
            continue;
        }
        let key = (admitted.machine.is_none(), name);
        if latest.get(&key).is_none_or(|(_, known)| known.since <= admitted.since) {
            latest.insert(key, (admission, admitted));
        }
    }
    let holder = |((_, name), (admission, admitted)): ((bool, String), (AdmissionId, AdmissionRecord))| {
        let AdmissionRecord { machine, hostname, common_names: names, ca_state: authorities, .. } = admitted;
        let hostname = Some(hostname).filter(|name| !name.is_empty());
        let known = machine.clone().map(|id| KnownMachine { id, hostname });
        CertificateHolder {
            admission,
            display_name: known.as_ref().map_or_else(|| name.clone(), lookup::display_name),
            is_store_member: names.iter().any(|name| name.starts_with(builtin_roles::STORE_USER_PREFIX)),
            is_present: machine.as_ref().is_some_and(|id| present.contains(id)),
            name,
            machine,
            ca_state: authorities,
        }
    };
    latest.into_iter().map(holder).collect()
}

#[cfg(test)]
mod tests {
    use muster_model::RecordTime;

    use super::*;

    const M1: &str = "8cd4acaff41c4de68c0a81e5d0070daa";
    const M2: &str = "3356019403e64fdb86a46aae9233140f";

    fn at(text: &str) -> RecordTime {
        RecordTime::new(text.parse().unwrap())
    }

    fn admission_record(names: &[&str], machine: Option<&str>, since: &str) -> AdmissionRecord {
        AdmissionRecord {
            used: None,
            common_names: names.iter().map(|name| name.to_string()).collect(),
            keys: None,
            machine: machine.map(|id| id.parse().unwrap()),
            hostname: machine.map(|id| format!("host-{}", &id[..1])).unwrap_or_default(),
            since: at(since),
            expires_at: at("2026-12-31T00:00:00Z"),
            ca_state: CaFingerprints::default(),
        }
    }

    fn numbered(all: Vec<AdmissionRecord>) -> Vec<(AdmissionId, AdmissionRecord)> {
        (1..).map(AdmissionId::new).zip(all).collect()
    }

    fn ca_names(names: &[&str]) -> Option<Vec<String>> {
        Some(names.iter().map(|name| name.to_string()).collect())
    }

    fn sample_status() -> RotationStatus {
        let store = format!("store:{M1}");
        let day = "2026-12-01T00:00:00Z";
        let all = vec![
            admission_record(&["machine:…", &store], Some(M1), day),
            admission_record(&["machine:…"], Some(M2), day),
            admission_record(&["ann"], None, day),
        ];
        let present = BTreeSet::from([M1.parse().unwrap()]);
        let change = Some(certificate::RotationRecord {
            stage: RotationStage::Trust,
            new_ca_created_at: Some(at(day)),
            skipped_names: vec![],
        });
        RotationStatus {
            ca_record: AuthorityRecord { certificates: String::new(), since: at(day), rotation: change },
            ca_record_index: 1,
            ca_fingerprints: vec!["old".into(), "new".into()],
            holders: certificate_holders(numbered(all), &present, "2026-12-17T00:00:00Z".parse().unwrap()),
            removed_members: vec![],
        }
    }

    fn pending_names(status: &RotationStatus) -> Vec<String> {
        RotationProgress::from_status(status)
            .unwrap()
            .pending
            .into_iter()
            .map(|holder| holder.display_name)
            .collect()
    }

    #[test]
    fn trust_stage_waits_for_all_machines_member_keys_and_users() {
        let mut status = sample_status();
        assert_eq!(pending_names(&status), ["host-3/33560194", "host-8/8cd4acaf", "ann"]);
        let text = RotationProgress::from_status(&status).unwrap().to_string();
        assert!(
            text.ends_with("0 of 3; waiting for host-3/33560194 (unreachable), host-8/8cd4acaf, ann"),
            "{text}"
        );
        status.holders[0].ca_state.trusted_cas = ca_names(&["old", "new"]);
        status.holders[1].ca_state.trusted_cas = ca_names(&["old", "new"]);
        status.holders[1].ca_state.held_ca_keys = ca_names(&["old"]);
        status.holders[2].ca_state.signed_by = ca_names(&["new"]);
        assert_eq!(pending_names(&status), ["host-8/8cd4acaf"]);
        status.holders[1].ca_state.held_ca_keys = ca_names(&["old", "new"]);
        assert_eq!(pending_names(&status), [""; 0]);
    }

    #[test]
    fn renew_stage_waits_for_machines_and_users() {
        let mut status = sample_status();
        status.ca_fingerprints = vec!["new".into(), "old".into()];
        let without = vec![format!("machine:{M2}")];
        status.ca_record.rotation = Some(certificate::RotationRecord {
            stage: RotationStage::Renew,
            new_ca_created_at: None,
            skipped_names: without,
        });
        for holder in &mut status.holders {
            holder.ca_state.signed_by = ca_names(&["new", "old"]);
        }
        assert_eq!(pending_names(&status), ["host-8/8cd4acaf", "ann"], "excluded holders are not pending");
        for holder in &mut status.holders {
            holder.ca_state.signed_by = ca_names(&["new"]);
        }
        assert_eq!(pending_names(&status), [""; 0]);
    }

    #[test]
    fn forget_stage_does_not_wait_for_absent_machines() {
        let mut status = sample_status();
        status.ca_fingerprints = vec!["new".into()];
        let (stage, made) = (RotationStage::Forget, None);
        status.ca_record.rotation =
            Some(certificate::RotationRecord { stage, new_ca_created_at: made, skipped_names: vec![] });
        assert_eq!(pending_names(&status), ["host-8/8cd4acaf"]);
        status.holders[1].ca_state = CaFingerprints {
            trusted_cas: ca_names(&["new"]),
            signed_by: None,
            held_ca_keys: ca_names(&["old"]),
        };
        assert_eq!(pending_names(&status), ["host-8/8cd4acaf"], "its key is not destroyed");
        assert_eq!(status.members_without_ca_key().count(), 1);
        status.holders[1].ca_state.held_ca_keys = ca_names(&["new"]);
        assert_eq!((pending_names(&status).len(), status.members_without_ca_key().count()), (0, 0));
    }

    #[test]
    fn holders_use_the_latest_admission_and_omit_expired_users() {
        let mut late = admission_record(&["ann"], None, "2026-12-02T00:00:00Z");
        late.ca_state.signed_by = ca_names(&["new"]);
        let mut ended = admission_record(&["bob"], None, "2026-12-01T00:00:00Z");
        ended.expires_at = at("2026-12-16T00:00:00Z");
        let all = vec![late, admission_record(&["ann"], None, "2026-12-01T00:00:00Z"), ended];
        let holders =
            certificate_holders(numbered(all), &BTreeSet::new(), "2026-12-17T00:00:00Z".parse().unwrap());
        assert_eq!(holders.len(), 1);
        assert_eq!(holders[0].ca_state.signed_by, ca_names(&["new"]));
    }
}
