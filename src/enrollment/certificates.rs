//! Records and revokes issued certificates, and reports what is wrong with them or their CA.

use futures_util::future::join_all;
use serde::Serialize;

use muster_base::clock::wall_time;
use muster_base::ids::{AdmissionId, MachineId};
use muster_client::{Client, ClientError, PutOptions};
use muster_model::RecordTime;
use muster_model::records::certificate::{
    self, ADMISSION_TTL_SECONDS, ADMISSIONS_DIR, AdmissionRecord, REVOCATION_REASON_REMOVED, REVOCATIONS_DIR,
    RevocationRecord,
};

use super::EnrollmentError;
use crate::{RotationProgress, RotationStatus};

pub const MACHINE_REMOVED_MESSAGE: &str = "this machine was removed from its cluster: run `muster leave --force` to clean up, then `muster join` with a new \
 token to rejoin";

/// Returns whether a request for the member list was denied. Every machine in the cluster may list the members, so a
/// denial means that this machine was removed.
pub fn indicates_machine_removed<T>(members: &Result<T, ClientError>) -> bool {
    members
        .as_ref()
        .is_err_and(|error| error.is_denied() || matches!(error, ClientError::Http { status: 403, .. }))
}

/// Returns whether any store member rejects this machine as removed from the cluster. Asks every endpoint, because the
/// local store node may not know of the removal yet.
pub async fn is_rejected_by_members(client: &Client) -> bool {
    let is_rejected_by = async |url| indicates_machine_removed(&client.with_endpoint(url).members().await);
    join_all(client.endpoints().into_iter().map(is_rejected_by)).await.contains(&true)
}

/// Revokes all certificates of a machine. Returns whether any were newly revoked.
pub async fn revoke_machine(client: &Client, id: &MachineId) -> Result<bool, ClientError> {
    let barred = revoke_matching_certificates(client, REVOCATION_REASON_REMOVED, |_, admitted| {
        admitted.machine.as_ref() == Some(id)
    })
    .await?;
    Ok(barred > 0)
}

/// Revokes all certificates of a user. Returns the number newly revoked.
pub async fn revoke_user(client: &Client, name: &str) -> Result<usize, ClientError> {
    let is_theirs = |_: &AdmissionId, admitted: &AdmissionRecord| {
        admitted.machine.is_none() && admitted.common_names == [name]
    };
    revoke_matching_certificates(client, "they were revoked", is_theirs).await
}

/// Revokes the certificates of every machine and user that `should_revoke` selects. Each [`AdmissionRecord`] stands for
/// the certificates issued to one machine or user. Returns the number of newly revoked records.
pub async fn revoke_matching_certificates(
    client: &Client,
    reason: &str,
    mut should_revoke: impl FnMut(&AdmissionId, &AdmissionRecord) -> bool,
) -> Result<usize, ClientError> {
    let revocations = client.read_tree(REVOCATIONS_DIR).await?.files;
    let mut count = 0;
    for (key, file) in client.read_tree(ADMISSIONS_DIR).await?.files {
        let Some(admission) = certificate::parse_admission_key(&key) else { continue };
        let revocation_key = certificate::revocation_key(&admission);
        let record = serde_json::from_str::<AdmissionRecord>(&file.value).ok();
        let Some(record) = record.filter(|record| should_revoke(&admission, record)) else { continue };
        if revocations.contains_key(&revocation_key) {
            continue;
        }
        let AdmissionRecord { common_names: names, hostname, .. } = record;
        let revocation = RevocationRecord {
            common_names: names,
            hostname,
            reason: reason.into(),
            since: RecordTime::new(wall_time()),
        };
        put_certificate_record(client, &revocation_key, &revocation).await?;
        count += 1;
    }
    Ok(count)
}

/// Writes a record of issued or revoked certificates to the store at `key`. The record's TTL is long enough to outlast
/// the certificates.
pub async fn put_certificate_record(
    client: &Client,
    key: &str,
    record: &impl Serialize,
) -> Result<(), ClientError> {
    let value = Some(serde_json::to_string(record).expect("a record is valid JSON"));
    let options = PutOptions { value, ttl: Some(ADMISSION_TTL_SECONDS), ..PutOptions::default() };
    client.put(key, &options).await.map(drop)
}

/// Returns warnings about the cluster's CA for the operator, one sentence each.
pub async fn ca_warnings(client: &Client) -> Result<Vec<String>, EnrollmentError> {
    let scene = RotationStatus::read(client, wall_time()).await?;
    let Some(scene) = scene else { return Ok(Vec::new()) };
    let mut remarks = Vec::new();
    if let Some(change) = RotationProgress::from_status(&scene) {
        remarks.push(format!(
            "CA rotation in progress ({change}): to resume it, run `muster cert rotate-ca` on a store member"
        ));
    }
    for bearer in scene.members_without_ca_key() {
        remarks.push(format!(
            "{} cannot sign certificates because it lacks the CA key: run `journalctl -u muster-agent` there",
            bearer.display_name
        ));
    }
    for name in &scene.removed_members {
        remarks.push(format!(
            "{name} was removed but still has a copy of the CA key: run `muster cert rotate-ca` to replace the key"
        ));
    }
    Ok(remarks)
}
