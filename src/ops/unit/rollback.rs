//! Turns an earlier revision of a unit file into a change.

use muster_base::ids::UnitName;
use muster_client::Client;
use muster_cluster::view::update_status::{UpdateState, UpdateStatus};
use muster_cluster::{ClusterView, Scope};
use muster_model::options::update_policy::UpdateStrategy;
use muster_model::records::unit::UnitRecord;

use super::history::{read_revision, revisions};
use super::pinning::SecretPinner;
use super::records::require_record;
use crate::{ChangeRequest, OpsError, ParsedUnit, parse_unit};

/// Returns the change that restores revision `to`, by default the last healthy one, and that revision's number.
pub async fn rollback_change(
    client: &Client,
    unit: &UnitName,
    to: Option<u64>,
) -> Result<(ChangeRequest, u64), OpsError> {
    let record = require_record(client, unit).await?;
    let number = match to {
        Some(number) => number,
        None => {
            let status =
                UpdateStatus::latest(&ClusterView::load_scope(client, Scope::units([unit])).await?, unit);
            let stable = status.filter(|it| it.state != UpdateState::Done).and_then(|it| it.stable_revision);
            last_healthy_revision(unit, &record, stable)?
        }
    };
    let mut file = revision_file(client, unit, &record, number).await?;
    file.is_rollback =
        record.history.iter().rev().skip(1).any(|earlier| earlier.revision == number && !earlier.unverified);
    if to.is_none() && file.record.hash == record.hash && !record.options.secrets.is_empty() {
        return Err(OpsError::refused(
            unit,
            format!(
                "revision {number} differs only in the versions of secrets, and a rollback keeps the newest secrets; run \
             `muster secret set` for an old value, or use --to for an earlier file (see `muster unit history {unit}`)"
            ),
        ));
    }
    // A rollback that stopped at a canary would leave the other replicas with the file that the user wants to be rid of.
    if let Some(policy) =
        file.record.options.update.as_mut().filter(|it| it.strategy == UpdateStrategy::Canary)
    {
        policy.strategy = UpdateStrategy::Rolling;
    }
    Ok((ChangeRequest::replacement(unit.clone(), file, &record.hash), number))
}

/// Returns the latest revision that has another file than the current one, and was not replaced before it had proved
/// healthy. `stable` is the revision to which an unfinished or failed update reverts.
fn last_healthy_revision(unit: &UnitName, record: &UnitRecord, stable: Option<u64>) -> Result<u64, OpsError> {
    let revisions = revisions(record);
    let mut others = revisions.iter().filter(|it| it.hash != record.hash);
    let found = others.clone().find(|it| Some(it.revision) == stable).or(others.rfind(|it| !it.unverified));
    found.map(|it| it.revision).ok_or_else(|| {
        OpsError::Refused(match revisions.as_slice() {
            [only] => format!("{unit} has only revision {}", only.revision),
            _ => format!(
                "{unit} has no other revision that was healthy; use --to (see `muster unit history {unit}`)"
            ),
        })
    })
}

/// Returns the file of revision `number` with the newest secrets, because an old password may have been revoked.
pub(crate) async fn revision_file(
    client: &Client,
    unit: &UnitName,
    record: &UnitRecord,
    number: u64,
) -> Result<ParsedUnit, OpsError> {
    let mut file = parse_unit(unit, read_revision(client, unit, record, number).await?)?;
    file.is_earlier_revision = true;
    SecretPinner::new(client).pin(unit, &mut file, None).await?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_rollback_skips_revisions_that_never_were_healthy() {
        // An upper-case letter is a file whose update did not succeed.
        let choice = |files: &str, stable| {
            let revision = |(hash, revision): (char, u64)| json!({"revision": revision, "hash": hash.to_string(), "unverified": hash.is_uppercase()});
            let history: Vec<_> = files.chars().zip(1..).map(revision).collect();
            let hash = &files[files.len() - 1..];
            let record = json!({"hash": hash, "options": {}, "desired": "launched", "generation": 1, "history": history});
            last_healthy_revision(
                &"a.service".parse().unwrap(),
                &serde_json::from_value(record).unwrap(),
                stable,
            )
            .ok()
        };
        assert_eq!(choice("abc", None), Some(2));
        assert_eq!(choice("aBCd", None), Some(1));
        assert_eq!(choice("abc", Some(1)), Some(1));
        assert_eq!(
            choice("ab", Some(2)),
            Some(1),
            "the update has succeeded, but still removes its extra replicas"
        );
        assert_eq!(choice("aBa", None), None);
    }
}
