//! Turns an earlier revision of a unit file into a change.

use super::history::{current_revision, read_revision};
use super::pinning::SecretPinner;
use super::records::require_record;
use crate::client::Client;
use crate::ids::UnitName;
use crate::ops::{ChangeRequest, OpsError, parse_unit};
use crate::status::ClusterView;
use crate::status::update_status::rollback_revision;

/// Returns the change that restores revision `to`, by default the last healthy one, and that revision's number.
pub async fn rollback_change(
    client: &Client,
    unit: &UnitName,
    to: Option<u64>,
) -> Result<(ChangeRequest, u64), OpsError> {
    let record = require_record(client, unit).await?;
    let number = match to {
        Some(number) => number,
        None => rollback_revision(&ClusterView::load(client).await?, unit, current_revision(&record)),
    };
    let mut file = match read_revision(client, unit, &record, number).await {
        Err(OpsError::UnknownRevision(reason)) if to.is_none() => return Err(OpsError::Refused(reason)),
        text => parse_unit(unit, text?)?,
    };
    // The earlier file gets the newest secrets, because an old password may have been revoked.
    SecretPinner::new(client).pin(unit, &mut file, None).await?;
    if to.is_none() && file.record.hash == record.hash && !record.options.secrets.is_empty() {
        return Err(OpsError::refused(
            unit,
            format!(
                "revision {number} differs only in the versions of secrets, and a rollback keeps the newest secrets; run \
             `muster secret set` for an old value, or use --to for an earlier file (see `muster unit history {unit}`)"
            ),
        ));
    }
    // If the earlier file has no `Update=`, keep the current policy, so that the rollback is a rolling update too.
    let options = &mut file.record.options;
    if options.update.is_none() && options.replicas.is_some() {
        options.update.clone_from(&record.options.update);
    }
    Ok((ChangeRequest::replacement(unit.clone(), file, &record.hash), number))
}
