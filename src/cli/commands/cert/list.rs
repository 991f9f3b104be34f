//! Lists and revokes issued certificates: `muster cert ls` and `muster cert revoke`.

use std::collections::BTreeSet;

use serde_json::json;

use muster_base::clock::wall_time;
use muster_base::ids::AdmissionId;
use muster_client::Client;
use muster_enrollment::certificates::{ca_warnings, revoke_matching_certificates};
use muster_model::RecordTime;
use muster_model::records::certificate::{self, ADMISSIONS_DIR, AdmissionRecord, REVOCATIONS_DIR};

use crate::terminal::table;
use crate::{Failure, Format};

pub(super) async fn list_certificates(client: &Client, format: Format) -> Result<(), Failure> {
    let read = |text: &str| serde_json::from_str::<AdmissionRecord>(text).ok();
    let issued = client.read_tree(ADMISSIONS_DIR).await?.files;
    let revoked = client.read_tree(REVOCATIONS_DIR).await?.files;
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
