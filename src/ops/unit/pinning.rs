//! Records in a unit's text which version of each secret the unit gets.
//!
//! A file that equals the stored one keeps the stored versions, so that submitting it again changes nothing. Any other
//! file gets the newest versions, whatever its text names. A new file also keeps the stored one's last request to pull its
//! container image, and thus that image, and the way in which its replicas' volumes are named.

use std::collections::BTreeMap;

use muster_base::ids::{SecretName, UnitName};
use muster_base::util::collect::CollectMap;
use muster_client::Client;
use muster_cluster::Snapshot;
use muster_model::homes::{HOMES_DIR, Home};
use muster_model::options::credentials::{CredentialOptions, SecretShape};
use muster_model::records::secret::{SECRETS_DIR, SecretRecord, is_reserved};
use muster_model::records::unit::UnitRecord;
use muster_model::unitfile::{self, image, quadlet, secret_versions};

use super::files::{ParsedUnit, parse_unit};
use super::history::read_revision;
use crate::OpsError;

/// The cluster's secrets, read at most once, and only for a unit that has any.
pub struct SecretPinner<'a> {
    client: &'a Client,
    snapshot: Option<Snapshot>,
}

impl<'a> SecretPinner<'a> {
    pub fn new(client: &'a Client) -> Self {
        Self { client, snapshot: None }
    }

    /// Pins the secrets of `file`, which is to replace that of `stored`. Pinning the result again changes nothing.
    pub async fn pin(
        &mut self,
        unit: &UnitName,
        file: &mut ParsedUnit,
        stored: Option<&UnitRecord>,
    ) -> Result<(), OpsError> {
        let (mut records, mut refusals) = (BTreeMap::new(), Vec::new());
        for name in file.record.options.secrets.keys() {
            match self.require_secret(name).await {
                Err(OpsError::Refused(reason)) => refusals.push(reason),
                record => records.extend([(name.clone(), record?)]),
            }
        }
        if !refusals.is_empty() {
            return Err(OpsError::refused(unit, refusals.join("; ")));
        }
        let mut versions: BTreeMap<_, _> =
            records.iter().map(|(name, it)| (name.clone(), it.version)).collect_map();
        if let Some(stored) = stored.filter(|_| pinned_versions(&file.record) != versions) {
            let kept = pinned_versions(stored);
            let all_exist = records
                .iter()
                .all(|(name, it)| kept.get(name).is_some_and(|number| it.versions.contains_key(number)));
            if all_exist && is_stored_file(file, stored) {
                versions = kept;
            }
        }
        if !versions.is_empty() {
            check_values(unit, &file.text, |name| {
                Some(records.get(name)?.versions.get(versions.get(name)?)?.shape)
            })?;
        }
        let text = match stored {
            None if self.may_separate_volumes(unit, file).await? => quadlet::with_replica_volumes(&file.text),
            _ => with_inherited_sections(file, stored),
        };
        let text = secret_versions::pin(&text, &versions);
        if text != file.text {
            // A rollback may have changed the record's update policy.
            let policy = file.record.options.update.clone();
            *file = ParsedUnit {
                is_earlier_revision: file.is_earlier_revision,
                is_rollback: file.is_rollback,
                ..parse_unit(unit, text)?
            };
            file.record.options.update = policy;
        }
        Ok(())
    }

    /// Returns whether a new template needs a volume for each replica, and can have one without losing data.
    async fn may_separate_volumes(&self, unit: &UnitName, file: &ParsedUnit) -> Result<bool, OpsError> {
        let options = &file.record.options;
        let directories = CredentialOptions::of_unit_file(&file.text).unwrap_or_default().data_directories;
        if options.replicas.is_none()
            || options.has_replica_volumes
            || directories.is_empty()
            || !unit.is_template()
        {
            return Ok(false);
        }
        let snapshot = match Snapshot::load(self.client, &[HOMES_DIR]).await {
            Err(error) if error.is_denied() => return Ok(false),
            snapshot => snapshot?,
        };
        // A destroyed template of this name may have left its data in shared volumes.
        let shares_volume = |(replica, home): (&UnitName, &Home)| {
            let is_shared =
                |path: &String| home.data.contains(&quadlet::data_volume_name(replica, path, &[]));
            replica.template().as_ref() == Some(unit)
                && (home.data.is_empty() || directories.iter().any(is_shared))
        };
        Ok(!snapshot.homes.all_valid().any(shares_volume))
    }

    async fn require_secret(&mut self, name: &SecretName) -> Result<SecretRecord, OpsError> {
        if is_reserved(name) {
            return Err(OpsError::Refused(format!("secret {name} is reserved for a notification channel")));
        }
        let snapshot = match &mut self.snapshot {
            Some(snapshot) => snapshot,
            empty => empty.insert(Snapshot::load(self.client, &[SECRETS_DIR]).await?),
        };
        if let Some(invalid) = snapshot.secrets.invalid(name) {
            return Err(OpsError::Corrupt(invalid.to_string()));
        }
        if let Some(record) = snapshot.secrets.valid(name).filter(|it| it.newest().is_some()) {
            return Ok(record.clone());
        }
        let reason = match self.client.secrets_unsupported_reason().await {
            Some(error) => format!("cannot use secret {name}: {error}"),
            None => format!("secret {name} does not exist; run `muster secret set {name}`"),
        };
        Err(OpsError::Refused(reason))
    }
}

fn pinned_versions(record: &UnitRecord) -> BTreeMap<SecretName, u64> {
    record
        .options
        .secrets
        .iter()
        .filter_map(|(name, version)| Some((name.clone(), (*version)?)))
        .collect_map()
}

/// Returns whether `file` is the file of `stored`, apart from the versions of secrets.
pub fn is_stored_file(file: &ParsedUnit, stored: &UnitRecord) -> bool {
    unitfile::hash(&text_with_stored_versions(file, stored)) == stored.hash
}

/// Returns the text of `file` with the versions of secrets that `stored` has, for a comparison with the stored text.
pub fn text_with_stored_versions(file: &ParsedUnit, stored: &UnitRecord) -> String {
    let mut versions = pinned_versions(stored);
    versions.retain(|name, _| file.record.options.secrets.contains_key(name));
    secret_versions::pin(&with_inherited_sections(file, Some(stored)), &versions)
}

fn with_inherited_sections(file: &ParsedUnit, stored: Option<&UnitRecord>) -> String {
    let (options, mut text) = (&file.record.options, file.text.clone());
    let Some(stored) = stored.filter(|_| options.quadlet) else { return text };
    if stored.options.has_replica_volumes && !options.has_replica_volumes {
        text = quadlet::with_replica_volumes(&text);
    }
    match stored.options.image_pull.as_deref() {
        Some(request) if options.image_pull.is_none() && !file.is_earlier_revision => {
            image::with_pull_request(&text, request)
        }
        _ => text,
    }
}

/// Returns the latest revision in the history of `stored` that has `file`, with any versions of secrets.
pub async fn find_revision(
    client: &Client,
    unit: &UnitName,
    stored: &UnitRecord,
    file: &ParsedUnit,
) -> Result<Option<u64>, OpsError> {
    let has_additions = !file.record.options.secrets.is_empty()
        || stored.options.image_pull.is_some()
        || stored.options.has_replica_volumes;
    let text = image::as_written(&file.text);
    for entry in stored.history.iter().rev() {
        if entry.hash == file.record.hash
            || has_additions
                && image::as_written(&read_revision(client, unit, stored, entry.revision).await?).trim_end()
                    == text.trim_end()
        {
            return Ok(Some(entry.revision));
        }
    }
    Ok(None)
}

/// Fails if systemd or podman could not pass values of these shapes to the unit.
pub(crate) fn check_values(
    unit: &UnitName,
    text: &str,
    shape: impl Fn(&SecretName) -> Option<SecretShape>,
) -> Result<(), OpsError> {
    let options = CredentialOptions::of_unit_file(text).map_err(|error| OpsError::refused(unit, error))?;
    options.check_values(shape).map_err(|reason| OpsError::refused(unit, reason))
}
