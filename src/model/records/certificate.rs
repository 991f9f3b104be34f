//! Records of the built-in CA, and the request and response bodies for joining and renewal.
//!
//! An *admission* is the acceptance of one machine or user into the cluster. All certificates issued for it, including
//! renewals, carry its id and are revoked together.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use muster_base::ids::{AdmissionId, MachineId};
use muster_base::util::collect::CollectMap;

use crate::RecordTime;
use crate::builtin_roles::{ROOT, machine_user_name, parse_machine_or_store_user, store_user_name};

pub use crate::{CA_RECORD_KEY, REVOCATIONS_DIR};

/// Directory with one [`AdmissionRecord`] for each time a machine or user was admitted to the cluster.
pub const ADMISSIONS_DIR: &str = "/muster/certificates/admissions";

/// Maximum number of seconds for which an expired certificate can still be renewed.
pub const MAX_RENEWAL_GRACE_SECONDS: u64 = 60 * 24 * 60 * 60;

/// TTL of the records of issued and revoked certificates. It is the certificate lifetime of 30 days, plus the time for
/// which an expired certificate can still be renewed.
pub const ADMISSION_TTL_SECONDS: u64 = 30 * 24 * 60 * 60 + MAX_RENEWAL_GRACE_SECONDS;

/// Revocation reason for a machine that an operator removed. The machine may still have its keys.
pub const REVOCATION_REASON_REMOVED: &str = "it was removed";

/// Revocation reason for a machine or user that was excluded from a CA rotation.
pub const REVOCATION_REASON_NOT_ROTATED: &str = "it was left out when the authority was changed";

pub fn admission_record_key(admission: &AdmissionId) -> String {
    format!("{ADMISSIONS_DIR}/{admission}")
}

pub fn revocation_key(admission: &AdmissionId) -> String {
    format!("{REVOCATIONS_DIR}/{admission}")
}

/// Extracts the id from the store key of an [`AdmissionRecord`] or a [`RevocationRecord`].
pub fn parse_admission_key(key: &str) -> Option<AdmissionId> {
    let name = key.strip_prefix(ADMISSIONS_DIR).or_else(|| key.strip_prefix(REVOCATIONS_DIR))?;
    name.strip_prefix('/')?.parse().ok()
}

/// Converts the store key of an [`AdmissionRecord`] to the store key of the corresponding [`RevocationRecord`].
pub fn admission_to_revocation_key(key: &str) -> Option<String> {
    parse_admission_key(key).map(|admission| revocation_key(&admission))
}

/// `/muster/certificates/admissions/ADMISSION`: the certificates issued to one machine or user.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdmissionRecord {
    /// Common names of the certificates.
    #[serde(rename = "names")]
    pub common_names: Vec<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keys: Option<CertifiedPublicKeys>,
    /// Id of the machine that the certificates were issued to; `None` if they were issued to a user.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub machine: Option<MachineId>,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub hostname: String,
    /// Time at which the machine or user was admitted to the cluster.
    pub since: RecordTime,
    /// Expiry time of the latest certificate.
    #[serde(rename = "until")]
    pub expires_at: RecordTime,
    #[serde(default, skip_serializing_if = "CaFingerprints::is_empty")]
    #[serde(rename = "holds")]
    pub ca_state: CaFingerprints,
    /// Last known use of a user's certificate since that became overdue.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub used: Option<RecordTime>,
}

/// Remaining validity below which a certificate of the cluster's CA is overdue: a quarter of its 30 days, as in `muster
/// doctor`. Agents renew at half.
pub const MIN_VALIDITY_SECONDS: u64 = 30 * 24 * 60 * 60 / 4;

/// Returns the machines whose certificates are overdue for renewal. `admissions` must not be revoked.
pub fn overdue_admissions<'a>(
    admissions: impl IntoIterator<Item = &'a AdmissionRecord>,
    now: RecordTime,
) -> BTreeMap<&'a MachineId, &'a AdmissionRecord> {
    // A machine that has joined again has several admissions, and uses the latest.
    let mut by_expiry = Vec::from_iter(admissions);
    by_expiry.sort_by_key(|record| record.expires_at);
    let mut latest: BTreeMap<_, _> =
        by_expiry.into_iter().filter_map(|record| Some((record.machine.as_ref()?, record))).collect_map();
    latest.retain(|_, record| now.age_seconds(record.expires_at.into()) < MIN_VALIDITY_SECONDS);
    latest
}

/// Returns the users' certificates that are about to expire, and were used after the newest one of their name was issued.
pub fn overdue_user_admissions<'a>(
    admissions: &[&'a AdmissionRecord],
    now: RecordTime,
) -> Vec<&'a AdmissionRecord> {
    let is_in_use = |record: &&AdmissionRecord| {
        let mut namesakes = admissions.iter().filter(|other| other.common_names == record.common_names);
        record.is_overdue_for_user(now)
            && record.used.is_some_and(|used| namesakes.all(|other| other.since <= used))
    };
    admissions.iter().copied().filter(is_in_use).collect()
}

/// Public keys for which certificates were issued.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertifiedPublicKeys {
    /// Id of the cluster that recorded these public keys. Restoring a backup creates a cluster with a new id. The new
    /// cluster ignores the recorded keys, because machines may have changed their keys since the backup.
    #[serde(rename = "cluster")]
    pub cluster_id: String,
    /// Valid public keys for each certificate common name. After a renewal, the old key stays in the list until the new
    /// key is first used.
    #[serde(rename = "of")]
    pub by_common_name: BTreeMap<String, Vec<String>>,
}

impl AdmissionRecord {
    pub fn is_overdue_for_user(&self, now: RecordTime) -> bool {
        self.machine.is_none() && now.age_seconds(self.expires_at.into()) < MIN_VALIDITY_SECONDS
    }

    /// Returns whether this record lists a certificate with the common name `name` and the public key `key`.
    ///
    /// Returns `None` if the record cannot tell: it does not list `name`, but its machine or user could legitimately
    /// have that name. A machine can have the name `root` only if it runs a store node.
    pub fn has_issued_key(&self, cluster: &str, name: &str, key: &str) -> Option<bool> {
        let keys = self.keys.as_ref().filter(|keys| keys.cluster_id == cluster);
        if let Some(keys) = keys.and_then(|keys| keys.by_common_name.get(name)) {
            return Some(keys.iter().any(|known| known == key));
        }
        let is_named = |name: &str| self.common_names.iter().any(|known| known == name);
        let is_plausible = match &self.machine {
            None => is_named(ROOT),
            Some(id) => {
                let node = store_user_name(id);
                name == machine_user_name(id) || name == node || (name == ROOT && is_named(&node))
            }
        };
        if !is_named(name) && is_plausible { None } else { Some(is_named(name)) }
    }

    /// Records a certificate renewal that replaces the public key `current` with `new`. Both keys stay valid, because
    /// the response with the new certificate may be lost.
    pub fn record_issued_key(&mut self, cluster: &str, name: &str, current: &str, new: &str) {
        let keys = self.public_keys_mut(cluster, name);
        *keys = vec![current.into(), new.into()];
        keys.dedup();
    }

    /// Records that a client has used the certificate with the public key `key`. If that is the client's newest key, its
    /// previous key becomes invalid.
    pub fn record_certificate_key_use(&mut self, cluster: &str, name: &str, key: &str) {
        let keys = self.public_keys_mut(cluster, name);
        if keys.last().is_none_or(|last| last == key) {
            *keys = vec![key.into()];
        }
    }

    fn public_keys_mut(&mut self, cluster: &str, name: &str) -> &mut Vec<String> {
        if !self.common_names.iter().any(|known| known == name) {
            self.common_names.push(name.into());
            self.machine = self.machine.take().or_else(|| parse_machine_or_store_user(name));
        }
        let keys = self.keys.get_or_insert_with(|| CertifiedPublicKeys {
            cluster_id: cluster.into(),
            by_common_name: BTreeMap::new(),
        });
        if keys.cluster_id != cluster {
            *keys = CertifiedPublicKeys { cluster_id: cluster.into(), by_common_name: BTreeMap::new() };
        }
        keys.by_common_name.entry(name.into()).or_default()
    }
}

/// Three sets of CAs for one machine or user: the trusted ones, the issuers of its certificates, and those whose private
/// key it holds. Each CA is named by its SHA-256 fingerprint, and an unknown set is `None`. This is also the body of
/// `POST /muster/v1/certificates`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CaFingerprints {
    /// Fingerprints of the CAs that the machine or user trusts.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "trusts")]
    pub trusted_cas: Option<Vec<String>>,
    /// Fingerprints of the CAs that signed the certificates of the machine or user.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub signed_by: Option<Vec<String>>,
    /// Fingerprints of the CAs whose private key the machine or user has.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "keys")]
    pub held_ca_keys: Option<Vec<String>>,
}

impl CaFingerprints {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Overwrites the fields that are set in `update`.
    pub fn merge(&mut self, update: &Self) {
        for (known, new) in [
            (&mut self.trusted_cas, &update.trusted_cas),
            (&mut self.signed_by, &update.signed_by),
            (&mut self.held_ca_keys, &update.held_ca_keys),
        ] {
            if new.is_some() {
                known.clone_from(new);
            }
        }
    }
}

/// Record that revokes all certificates of one machine or user. It is stored at `/muster/certificates/barred/ID`, where
/// `ID` is the [`AdmissionId`] in those certificates.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevocationRecord {
    /// Common names of the revoked certificates.
    #[serde(rename = "names")]
    pub common_names: Vec<String>,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub hostname: String,
    /// Human-readable reason.
    pub reason: String,
    pub since: RecordTime,
}

/// `/muster/certificates/authority`: the CAs that machines trust.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuthorityRecord {
    /// CA certificates as PEM, the signing CA first. There are two during a rotation.
    pub certificates: String,
    /// Creation time of the signing CA.
    pub since: RecordTime,
    /// The CA rotation in progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "change")]
    pub rotation: Option<RotationRecord>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RotationRecord {
    pub stage: RotationStage,
    /// Time at which the new CA was created. After this time, any store member may have a copy of the new CA's private
    /// key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "made")]
    pub new_ca_created_at: Option<RecordTime>,
    /// Common names of the machines and users that the rotation does not wait for.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "without")]
    pub skipped_names: Vec<String>,
}

/// Stages of a CA rotation, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RotationStage {
    /// The old CA still signs. Machines start trusting the new CA, and store members fetch its key.
    Trust,
    /// The new CA signs certificates. All machines and users renew their certificates.
    Renew,
    /// Machines stop trusting the old CA and destroy its key.
    Forget,
}

/// Body of `POST /muster/v1/join`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct JoinRequest {
    /// The secret of a join token.
    pub secret: String,
    pub machine: MachineId,
    pub hostname: String,
    /// The joining machine's wall-clock time.
    pub time: RecordTime,
    /// Peer URL that the machine will use if it becomes a store member.
    pub peer_url: String,
    pub requests: CertificateRequests,
}

/// PEM signing requests for all certificates that a joining machine may receive.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CertificateRequests {
    /// Signing request for the client certificate that the machine's daemons use.
    pub machine: String,
    /// Request for the store node's certificate; contains the machine's addresses.
    pub store: String,
    /// Signing request for the client certificate that `muster` commands use when root runs them.
    pub root: String,
}

/// Leaves the join secret out of the debug output.
impl fmt::Debug for JoinRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { machine, hostname, .. } = self;
        f.debug_struct("JoinRequest")
            .field("machine", machine)
            .field("hostname", hostname)
            .finish_non_exhaustive()
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinResponse {
    pub admission: AdmissionId,
    /// PEM certificate for the joining machine's agent, rebootd and heartbeat senders.
    pub machine: String,
    /// Additional certificates, present only if the machine becomes a store member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub store: Option<StoreCertificates>,
    /// CA certificates, as PEM.
    pub authority: String,
    /// Client URLs of the store's members.
    pub endpoints: Vec<String>,
}

/// Part of the join response that only new store members receive.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreCertificates {
    /// The node's certificate in PEM.
    pub store: String,
    /// PEM client certificate that `muster` commands use when root runs them.
    pub root: String,
    /// Number of store members, excluding the joining machine.
    #[serde(rename = "members")]
    pub member_count: usize,
}

/// Body of `POST /muster/v1/renew`. The certificate to renew is the connection's client certificate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RenewRequest {
    /// A signing request in PEM.
    pub request: String,
    /// Host name to put in a store node's certificate.
    #[serde(default)]
    pub hostname: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RenewResponse {
    /// The certificate in PEM.
    pub certificate: String,
    /// CA certificates, as PEM.
    pub authority: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_key_is_valid_until_the_new_key_is_used() {
        let record = r#"{"names":["machine:m1"],"machine":"m1","since":"2026-12-01T00:00:00Z","until":"2026-12-31T00:00:00Z"}"#;
        let mut admitted: AdmissionRecord = serde_json::from_str(record).unwrap();
        let given =
            |admitted: &AdmissionRecord, name: &str, key: &str| admitted.has_issued_key("c", name, key);
        assert_eq!(given(&admitted, "root", "r"), Some(false), "the machine has no node");
        assert_eq!(given(&admitted, "machine:m2", "a"), Some(false));
        assert_eq!(given(&admitted, "machine:m1", "a"), Some(true), "which key it has is not known yet");
        admitted.record_certificate_key_use("c", "machine:m1", "a");
        admitted.record_issued_key("c", "machine:m1", "a", "b");
        let known =
            |admitted: &AdmissionRecord| ["a", "b", "c"].map(|key| given(admitted, "machine:m1", key));
        assert_eq!(known(&admitted), [true, true, false].map(Some));
        // The response was lost, so the machine keeps using the old key.
        admitted.record_certificate_key_use("c", "machine:m1", "a");
        assert_eq!(known(&admitted), [true, true, false].map(Some));
        admitted.record_certificate_key_use("c", "machine:m1", "b");
        assert_eq!(known(&admitted), [false, true, false].map(Some));
        assert_eq!(given(&admitted, "store:m1", "s"), None);
        admitted.record_certificate_key_use("c", "store:m1", "s");
        assert_eq!(given(&admitted, "root", "r"), None);
        // In a cluster restored from a backup, the machine has changed its key since.
        assert_eq!(admitted.has_issued_key("d", "machine:m1", "z"), Some(true));
        admitted.record_certificate_key_use("d", "machine:m1", "z");
        assert_eq!(admitted.has_issued_key("d", "machine:m1", "b"), Some(false));
    }

    #[test]
    fn admission_keys_round_trip() {
        let id = AdmissionId::new(0xabc);
        assert_eq!(parse_admission_key(&admission_record_key(&id)), Some(id.clone()));
        assert_eq!(admission_to_revocation_key(&admission_record_key(&id)), Some(revocation_key(&id)));
        assert_eq!(parse_admission_key(&revocation_key(&id)), Some(id));
        assert_eq!(parse_admission_key(CA_RECORD_KEY), None);
    }

    #[test]
    fn a_request_to_join_is_logged_without_its_secret() {
        let requests =
            CertificateRequests { machine: String::new(), store: String::new(), root: String::new() };
        let (time, secret) = (RecordTime::new("2026-12-17T12:00:00Z".parse().unwrap()), "hush".to_string());
        let (machine, hostname) = ("m1".parse().unwrap(), "m1".into());
        let peer_url = "https://m1:2380".into();
        let request = JoinRequest { secret, machine, hostname, time, peer_url, requests };
        assert!(!format!("{request:?}").contains("hush"));
        let text = serde_json::to_string(&request).unwrap();
        assert_eq!(serde_json::from_str::<JoinRequest>(&text).unwrap(), request);
    }
}
