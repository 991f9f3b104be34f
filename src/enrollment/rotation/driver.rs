//! Advances a CA rotation through its stages.

use jiff::Timestamp;

use muster_client::{Client, ClientError, PutOptions};
use muster_model::RecordTime;
use muster_model::builtin_roles::store_user_name;
use muster_model::records::certificate::{
    self, ADMISSION_TTL_SECONDS, AuthorityRecord, CA_RECORD_KEY, REVOCATION_REASON_NOT_ROTATED,
    RevocationRecord, RotationStage,
};
use muster_model::records::secret::SECRETS_DIR;
use muster_trust::authority::{AuthorityError, CertificateAuthority, PrivateKey, pair_cas_with_keys};
use muster_trust::fingerprint::Fingerprint;
use muster_trust::secret_key::SecretKey;

use super::{CertificateHolder, RotationProgress, RotationStatus};
use crate::sync::fetch_ca_keys;
use crate::{EnrollmentDir, EnrollmentError};

/// Drives a CA rotation from a store member.
#[derive(Debug)]
pub struct CaRotation {
    client: Client,
    directory: EnrollmentDir,
}

impl CaRotation {
    /// Creates the rotation driver. `client` must have the root role, and `directory` must be the enrollment directory
    /// of a store member.
    pub fn new(client: Client, directory: EnrollmentDir) -> Self {
        Self { client, directory }
    }

    /// Reads the rotation status. Fails if the cluster has no built-in CA.
    pub async fn status(&self, now: Timestamp) -> Result<RotationStatus, EnrollmentError> {
        RotationStatus::read(&self.client, now).await?.ok_or(EnrollmentError::NoAuthority)
    }

    /// Starts a CA rotation by creating a new CA, or resumes the rotation in progress. The new CA's private key is saved
    /// locally before its certificate is published.
    ///
    /// The rotation does not wait for the machines and users whose common names are in `excluded_names`.
    pub async fn begin(&self, excluded_names: &[String], now: Timestamp) -> Result<(), EnrollmentError> {
        let _lock = self.directory.lock_ca_keys()?;
        let status = self.status(now).await?;
        let mut skipped = excluded_names.to_vec();
        if let Some(mut change) = status.ca_record.rotation.clone() {
            skipped.retain(|name| !change.skipped_names.contains(name));
            let skips_more = !skipped.is_empty();
            change.skipped_names.append(&mut skipped);
            skipped.clone_from(&change.skipped_names);
            if change.stage != RotationStage::Trust || self.try_fetch_new_ca_key(&status).await? {
                let record = AuthorityRecord { rotation: Some(change), ..status.ca_record.clone() };
                return if skips_more { self.write_ca_record(&status, &record).await } else { Ok(()) };
            }
            // No member has the new CA's key, so it is lost. That CA has signed only users' certificates yet, so start
            // over with another.
        }
        let certificates = &status.ca_record.certificates;
        let old =
            Fingerprint::first_in_pem(certificates).and_then(|first| first.find_certificate(certificates));
        let old = old.ok_or(AuthorityError::Certificate)?;
        let new = CertificateAuthority::create(now)?;
        // Continue even if the old CA's key cannot be loaded. A rotation needs only valid certificates from the old CA,
        // not its key.
        let mut keys = self.directory.load_ca_keys().unwrap_or_default();
        keys.retain(|key| key_matches_certificate(key, &old));
        keys.push(PrivateKey::from_pem(&new.key_pem())?);
        self.directory.save_ca_keys(&keys)?;
        let change = certificate::RotationRecord {
            stage: RotationStage::Trust,
            new_ca_created_at: Some(RecordTime::new(now)),
            skipped_names: skipped,
        };
        let certificates = format!("{old}{}", new.pem());
        self.write_ca_record(
            &status,
            &AuthorityRecord { certificates, since: status.ca_record.since, rotation: Some(change) },
        )
        .await
    }

    /// Advances the CA rotation to its next stage if all machines and users have completed the current stage. Returns
    /// the progress of the current stage, or `None` if no rotation is in progress.
    pub async fn advance_stage(&self, now: Timestamp) -> Result<Option<RotationProgress>, EnrollmentError> {
        let status = self.status(now).await?;
        let Some(progress) = RotationProgress::from_status(&status) else { return Ok(None) };
        if progress.pending.is_empty() {
            if progress.stage == RotationStage::Renew {
                self.reencrypt_secrets().await?;
                self.revoke_excluded_certificates(&status, now).await?;
            }
            self.write_ca_record(&status, &ca_record_after_stage(&status.ca_record, progress.stage)?).await?;
        }
        Ok(Some(progress))
    }

    /// Returns the new CA with the certificates of both, if a rotation waits for users to get theirs from it. That is so once
    /// the store's members trust it, and this one has its key.
    pub async fn new_ca_for_users(
        &self,
        now: Timestamp,
    ) -> Result<Option<(CertificateAuthority, String)>, EnrollmentError> {
        let Some(status) = RotationStatus::read(&self.client, now).await? else { return Ok(None) };
        let Some(progress) = RotationProgress::from_status(&status) else { return Ok(None) };
        let lacks_trust = |holder: &CertificateHolder| holder.is_store_member && holder.is_present;
        if progress.stage != RotationStage::Trust || progress.pending.iter().any(lacks_trust) {
            return Ok(None);
        }
        let new_first = ca_record_after_stage(&status.ca_record, RotationStage::Trust)?.certificates;
        let authority = CertificateAuthority::from_pem(&new_first, &self.directory.load_ca_keys()?).ok();
        Ok(authority.map(|authority| (authority, new_first)))
    }

    /// Moves the secrets to the key of the new CA, before the next stage destroys the old one.
    async fn reencrypt_secrets(&self) -> Result<(), EnrollmentError> {
        if !self.client.read_tree(SECRETS_DIR).await?.files.is_empty() {
            // The member that serves the request may lack the old key. If all do, the rotation must still end.
            let keys = self.directory.load_ca_keys().unwrap_or_default();
            self.client
                .reencrypt_secrets(&Vec::from_iter(keys.iter().filter_map(SecretKey::from_ca_key)))
                .await?;
        }
        Ok(())
    }

    /// Revokes the certificates of machines and users that were excluded from the CA rotation and have no certificate
    /// from the new CA. Their certificates stop working anyway when the old CA is removed.
    async fn revoke_excluded_certificates(
        &self,
        status: &RotationStatus,
        now: Timestamp,
    ) -> Result<(), EnrollmentError> {
        let excluded_names =
            status.ca_record.rotation.as_ref().map(|change| change.skipped_names.clone()).unwrap_or_default();
        let is_skipped = |holder: &&CertificateHolder| {
            excluded_names.contains(&holder.name) && !status.has_completed_stage(holder, RotationStage::Renew)
        };
        let new = status.ca_fingerprints.first();
        for holder in status.holders.iter().filter(is_skipped) {
            let mut names = vec![holder.name.clone()];
            // An excluded store member may still have the new CA's key. Record its `store:ID` name in the revocation,
            // so that the CA status later warns the operator to rotate the CA again.
            let keys = holder.ca_state.held_ca_keys.as_ref().zip(new);
            if holder.is_store_member && keys.is_none_or(|(keys, new)| keys.contains(new)) {
                names.extend(holder.machine.as_ref().map(store_user_name));
            }
            let (hostname, since) = (holder.display_name.clone(), RecordTime::new(now));
            let revocation = RevocationRecord {
                common_names: names,
                hostname,
                reason: REVOCATION_REASON_NOT_ROTATED.into(),
                since,
            };
            let value = Some(serde_json::to_string(&revocation).map_err(EnrollmentError::Record)?);
            let options = PutOptions { value, ttl: Some(ADMISSION_TTL_SECONDS), ..PutOptions::default() };
            self.client.put(&certificate::revocation_key(&holder.admission), &options).await?;
        }
        Ok(())
    }

    /// Tries to fetch the new CA's key from the members. Returns whether this machine now has it.
    async fn try_fetch_new_ca_key(&self, status: &RotationStatus) -> Result<bool, EnrollmentError> {
        let members = self.client.members().await?;
        let (held_keys, _) = fetch_ca_keys(&self.directory, &status.ca_record.certificates, &members).await?;
        Ok(held_keys.iter().any(|authority| status.ca_fingerprints.get(1) == Some(&authority.to_string())))
    }

    /// Updates the CA record in the store by compare-and-swap. `Ok` does not prove that the write was applied: a
    /// conflict and a lost response also return `Ok`. The caller must read the record again.
    async fn write_ca_record(
        &self,
        status: &RotationStatus,
        record: &AuthorityRecord,
    ) -> Result<(), EnrollmentError> {
        let value = Some(serde_json::to_string(record).map_err(EnrollmentError::Record)?);
        let options = PutOptions { value, prev_index: Some(status.ca_record_index), ..PutOptions::default() };
        match self.client.put(CA_RECORD_KEY, &options).await {
            Err(ClientError::UnknownOutcome { .. }) => Ok(()),
            Err(error) if !error.is_compare_failed() => Err(error.into()),
            _ => Ok(()),
        }
    }
}

/// Returns whether `key` belongs to the CA certificate in `certificate_pem` (PEM).
fn key_matches_certificate(key: &PrivateKey, certificate_pem: &str) -> bool {
    pair_cas_with_keys(certificate_pem, std::slice::from_ref(key))
        .is_ok_and(|known| known.iter().any(|(_, key)| key.is_some()))
}

/// Returns the store's record of trusted CAs as it must be after `stage` of a CA rotation is complete.
fn ca_record_after_stage(
    record: &AuthorityRecord,
    stage: RotationStage,
) -> Result<AuthorityRecord, EnrollmentError> {
    let certificates = &record.certificates;
    let all = Fingerprint::all_in_pem(certificates);
    let text = |position: usize| {
        let found = all.get(position).and_then(|authority| authority.find_certificate(certificates));
        found.ok_or(EnrollmentError::Authority(AuthorityError::Certificate))
    };
    let change =
        |stage| record.rotation.clone().map(|change| certificate::RotationRecord { stage, ..change });
    let since = record.since;
    Ok(match stage {
        RotationStage::Trust => AuthorityRecord {
            certificates: format!("{}{}", text(1)?, text(0)?),
            since: record.rotation.as_ref().and_then(|change| change.new_ca_created_at).unwrap_or(since),
            rotation: change(RotationStage::Renew),
        },
        RotationStage::Renew => {
            AuthorityRecord { certificates: text(0)?, since, rotation: change(RotationStage::Forget) }
        }
        RotationStage::Forget => AuthorityRecord { rotation: None, ..record.clone() },
    })
}
