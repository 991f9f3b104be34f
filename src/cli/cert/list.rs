//! Lists and revokes issued certificates: `muster cert ls` and `muster cert revoke`.

use std::collections::BTreeSet;

use serde::Serialize;
use serde_json::json;

use crate::cli::terminal::table;
use crate::cli::terminal::tree::tree;
use crate::cli::{Failure, Format};
use crate::client::{Client, PutOptions};
use crate::clock::wall_time;
use crate::enrollment::{RotationProgress, RotationStatus};
use crate::ids::{AdmissionId, MachineId};
use crate::model::RecordTime;
use crate::model::certificate::{
    self, ADMISSION_TTL_SECONDS, ADMISSIONS, AdmissionRecord, REASON_REMOVED, REVOCATIONS, RevocationRecord,
};

pub(super) async fn ls(client: &Client, format: Format) -> Result<(), Failure> {
    let read = |text: &str| serde_json::from_str::<AdmissionRecord>(text).ok();
    let admitted = tree(client, ADMISSIONS).await?.files;
    let barred = tree(client, REVOCATIONS).await?.files;
    let is_barred =
        |key: &str| certificate::revocation_key_for(key).is_some_and(|place| barred.contains_key(&place));
    let all: Vec<_> = admitted
        .iter()
        .filter_map(|(key, file)| {
            Some((certificate::parse_admission_key(key)?, read(&file.value)?, is_barred(key)))
        })
        .collect();
    if format == Format::Json {
        let document = |(admission, admitted, barred): &(_, AdmissionRecord, bool)| json!({ "admission": admission, "admitted": admitted, "barred": barred });
        let documents: Vec<_> = all.iter().map(document).collect();
        jsonln!(serde_json::to_string_pretty(&documents).map_err(Failure::new)?);
        return Ok(());
    }
    let now = RecordTime::new(wall_time());
    let rows: Vec<Vec<String>> = all
        .iter()
        .map(|(admission, admitted, barred)| {
            let left = match now.seconds_until(admitted.until.into()) {
                _ if *barred => "barred".into(),
                0 => "ended".into(),
                left => table::format_duration(left),
            };
            let names = admitted.names.join(",");
            vec![admission.to_string(), admitted.hostname.clone(), names, admitted.since.to_string(), left]
        })
        .collect();
    out!("{}", table::render(&["ADMISSION", "MACHINE", "NAMES", "SINCE", "LASTS"], &rows));
    for remark in ca_warnings(client).await? {
        outln!("{remark}");
    }
    Ok(())
}

/// Returns warnings about the cluster's CA for the operator, one sentence each.
pub(in crate::cli) async fn ca_warnings(client: &Client) -> Result<Vec<String>, Failure> {
    let scene = RotationStatus::read(client, wall_time()).await.map_err(Failure::new)?;
    let Some(scene) = scene else { return Ok(Vec::new()) };
    let mut remarks = Vec::new();
    if let Some(change) = RotationProgress::from_status(&scene) {
        remarks.push(format!(
            "The authority is being changed ({change}): muster cert rotate-ca, on a member of the store, goes on with it"
        ));
    }
    for bearer in scene.members_without_key() {
        remarks.push(format!(
            "{} signs no certificates: it has not got the authority's key (journalctl -u muster-agent says why)",
            bearer.display_name
        ));
    }
    for name in &scene.removed {
        remarks.push(format!(
            "{name} was removed, and has a copy of the authority's key: muster cert rotate-ca makes it worthless"
        ));
    }
    Ok(remarks)
}

/// Revokes all certificates of a machine. Returns whether any were newly revoked.
pub(in crate::cli) async fn revoke_machine(client: &Client, id: &MachineId) -> Result<bool, Failure> {
    let barred =
        revoke_matching(client, REASON_REMOVED, |_, admitted| admitted.machine.as_ref() == Some(id)).await?;
    Ok(barred > 0)
}

/// Revokes all certificates of a user. Returns the number newly revoked.
pub(in crate::cli) async fn revoke_user(client: &Client, name: &str) -> Result<usize, Failure> {
    let is_theirs =
        |_: &AdmissionId, admitted: &AdmissionRecord| admitted.machine.is_none() && admitted.names == [name];
    revoke_matching(client, "they were revoked", is_theirs).await
}

/// Runs `muster cert revoke` for a user name or an admission ID. Never revokes a machine's certificates.
pub(super) async fn revoke(client: &Client, whose: &str) -> Result<(), Failure> {
    let mut machines = BTreeSet::new();
    let admission = whose.parse::<AdmissionId>().ok();
    let is_meant = |known: &AdmissionId, admitted: &AdmissionRecord| {
        let is_meant = admission.as_ref() == Some(known) || admitted.names.iter().any(|name| name == whose);
        let is_machine = admitted.machine.is_some() && (is_meant || admitted.hostname == whose);
        if is_machine {
            machines.insert(admitted.hostname.clone());
        }
        is_meant && !is_machine
    };
    let count = revoke_matching(client, "they were revoked", is_meant).await?;
    let machines: Vec<String> = machines.into_iter().collect();
    match (count, machines.as_slice()) {
        (0, [machine]) => Err(Failure::new(format!(
            "these certificates belong to the machine {machine}: muster machine remove {machine} takes it out of the cluster with them"
        ))),
        (0, [_, ..]) => Err(Failure::new(format!(
            "{whose} has certificates only as part of the machines {}, which need them; one that is to have no access any more is \
             taken out by muster machine remove",
            machines.join(", ")
        ))),
        (0, []) => Err(Failure::new(format!(
            "no certificate was given to {whose}, or all are barred: muster cert ls lists them"
        ))),
        (count, _) => {
            outln!("{whose}: {count} barred");
            Ok(())
        }
    }
}

/// Revokes the admissions that match `is_meant`. Returns the number newly revoked.
async fn revoke_matching(
    client: &Client,
    reason: &str,
    mut is_meant: impl FnMut(&AdmissionId, &AdmissionRecord) -> bool,
) -> Result<usize, Failure> {
    let known = tree(client, REVOCATIONS).await?.files;
    let mut count = 0;
    for (key, file) in tree(client, ADMISSIONS).await?.files {
        let Some(admission) = certificate::parse_admission_key(&key) else { continue };
        let place = certificate::revocation_key(&admission);
        let admitted = serde_json::from_str::<AdmissionRecord>(&file.value).ok();
        let Some(admitted) = admitted.filter(|admitted| is_meant(&admission, admitted)) else { continue };
        if known.contains_key(&place) {
            continue;
        }
        let AdmissionRecord { names, hostname, .. } = admitted;
        let barred =
            RevocationRecord { names, hostname, reason: reason.into(), since: RecordTime::new(wall_time()) };
        put_certificate_record(client, &place, &barred).await?;
        count += 1;
    }
    Ok(count)
}

/// Writes a certificate record with a TTL that covers the time in which its certificates can be accepted.
pub(in crate::cli) async fn put_certificate_record(
    client: &Client,
    key: &str,
    record: &impl Serialize,
) -> Result<(), Failure> {
    let value = Some(serde_json::to_string(record).map_err(Failure::new)?);
    let options = PutOptions { value, ttl: Some(ADMISSION_TTL_SECONDS), ..PutOptions::default() };
    client.put(key, &options).await.map(drop).map_err(Failure::new)
}
