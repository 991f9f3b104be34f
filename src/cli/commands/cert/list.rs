//! Lists and revokes issued certificates: `muster cert ls` and `muster cert revoke`.

use std::collections::BTreeSet;

use serde::Serialize;
use serde_json::json;

use crate::cli::terminal::table;
use crate::cli::terminal::tree::read_tree;
use crate::cli::{Failure, Format};
use crate::client::{Client, PutOptions};
use crate::clock::wall_time;
use crate::enrollment::{RotationProgress, RotationStatus};
use crate::ids::{AdmissionId, MachineId};
use crate::model::RecordTime;
use crate::model::records::certificate::{
    self, ADMISSION_TTL_SECONDS, ADMISSIONS_DIR, AdmissionRecord, REVOCATION_REASON_REMOVED, REVOCATIONS_DIR,
    RevocationRecord,
};

pub(super) async fn list_certificates(client: &Client, format: Format) -> Result<(), Failure> {
    let read = |text: &str| serde_json::from_str::<AdmissionRecord>(text).ok();
    let issued = read_tree(client, ADMISSIONS_DIR).await?.files;
    let revoked = read_tree(client, REVOCATIONS_DIR).await?.files;
    let is_revoked = |key: &str| {
        certificate::admission_to_revocation_key(key)
            .is_some_and(|revocation_key| revoked.contains_key(&revocation_key))
    };
    let all: Vec<_> = issued
        .iter()
        .filter_map(|(key, file)| {
            Some((certificate::parse_admission_key(key)?, read(&file.value)?, is_revoked(key)))
        })
        .collect();
    if format == Format::Json {
        let document = |(admission, issued, revoked): &(_, AdmissionRecord, bool)| json!({ "admission": admission, "admitted": issued, "barred": revoked });
        let documents: Vec<_> = all.iter().map(document).collect();
        jsonln!(serde_json::to_string_pretty(&documents)?);
        return Ok(());
    }
    let now = RecordTime::new(wall_time());
    let rows: Vec<Vec<String>> = all
        .iter()
        .map(|(admission, issued, revoked)| {
            let remaining = match now.age_seconds(issued.expires_at.into()) {
                _ if *revoked => "revoked".into(),
                0 => "expired".into(),
                remaining => table::format_duration(remaining),
            };
            let names = issued.common_names.join(",");
            vec![admission.to_string(), issued.hostname.clone(), names, issued.since.to_string(), remaining]
        })
        .collect();
    out!("{}", table::render(&["ADMISSION", "MACHINE", "NAMES", "ADMITTED", "EXPIRES IN"], &rows));
    for warning in ca_warnings(client).await? {
        outln!("{warning}");
    }
    Ok(())
}

/// Returns warnings about the cluster's CA for the operator, one sentence each.
pub(in crate::cli) async fn ca_warnings(client: &Client) -> Result<Vec<String>, Failure> {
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

/// Revokes all certificates of a machine. Returns whether any were newly revoked.
pub(in crate::cli) async fn revoke_machine(client: &Client, id: &MachineId) -> Result<bool, Failure> {
    let barred = revoke_matching_certificates(client, REVOCATION_REASON_REMOVED, |_, admitted| {
        admitted.machine.as_ref() == Some(id)
    })
    .await?;
    Ok(barred > 0)
}

/// Revokes all certificates of a user. Returns the number newly revoked.
pub(in crate::cli) async fn revoke_user(client: &Client, name: &str) -> Result<usize, Failure> {
    let is_theirs = |_: &AdmissionId, admitted: &AdmissionRecord| {
        admitted.machine.is_none() && admitted.common_names == [name]
    };
    revoke_matching_certificates(client, "they were revoked", is_theirs).await
}

/// Runs `muster cert revoke`. `user_or_id` is a user name, or an ID from the ADMISSION column of `muster cert ls`. Only
/// the certificates of users can be revoked this way, not those of machines.
pub(super) async fn revoke_certificates(client: &Client, user_or_id: &str) -> Result<(), Failure> {
    let mut machines = BTreeSet::new();
    let admission = user_or_id.parse::<AdmissionId>().ok();
    let should_revoke = |known: &AdmissionId, record: &AdmissionRecord| {
        let is_match =
            admission.as_ref() == Some(known) || record.common_names.iter().any(|name| name == user_or_id);
        let is_machine = record.machine.is_some() && (is_match || record.hostname == user_or_id);
        if is_machine {
            machines.insert(record.hostname.clone());
        }
        is_match && !is_machine
    };
    let count = revoke_matching_certificates(client, "they were revoked", should_revoke).await?;
    let machines: Vec<String> = machines.into_iter().collect();
    match (count, machines.as_slice()) {
        (0, [machine]) => Err(Failure::new(format!(
            "these certificates belong to the machine {machine}: run `muster machine remove {machine}` to remove the \
             machine and revoke them"
        ))),
        (0, [_, ..]) => Err(Failure::new(format!(
            "cannot revoke the certificates of {user_or_id}: the machines {} need them; to revoke a machine's access, \
             run `muster machine remove`",
            machines.join(", ")
        ))),
        (0, []) => Err(Failure::new(format!(
            "no certificates found for {user_or_id}, or all are already revoked: run `muster cert ls` to list them"
        ))),
        (count, _) => {
            outln!("{user_or_id}: {count} revoked");
            Ok(())
        }
    }
}

/// Revokes the certificates of every machine and user that `should_revoke` selects. Each [`AdmissionRecord`] stands for
/// the certificates issued to one machine or user. Returns the number of newly revoked records.
async fn revoke_matching_certificates(
    client: &Client,
    reason: &str,
    mut should_revoke: impl FnMut(&AdmissionId, &AdmissionRecord) -> bool,
) -> Result<usize, Failure> {
    let revocations = read_tree(client, REVOCATIONS_DIR).await?.files;
    let mut count = 0;
    for (key, file) in read_tree(client, ADMISSIONS_DIR).await?.files {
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
pub(in crate::cli) async fn put_certificate_record(
    client: &Client,
    key: &str,
    record: &impl Serialize,
) -> Result<(), Failure> {
    let value = Some(serde_json::to_string(record)?);
    let options = PutOptions { value, ttl: Some(ADMISSION_TTL_SECONDS), ..PutOptions::default() };
    Ok(client.put(key, &options).await.map(drop)?)
}
