//! Advances a CA rotation through its stages.

use jiff::Timestamp;

use super::{CertificateHolder, RotationProgress, RotationStatus};
use crate::client::{Client, ClientError, PutOptions};
use crate::enrollment::sync::fetch_ca_keys;
use crate::enrollment::{EnrollmentDir, EnrollmentError};
use crate::model::RecordTime;
use crate::model::builtin_roles::store_user_name;
use crate::model::certificate::{
    self, ADMISSION_TTL_SECONDS, AUTHORITY, AuthorityRecord, REASON_NOT_ROTATED, RevocationRecord,
    RotationStage,
};
use crate::trust::authority::{AuthorityError, CertificateAuthority, PrivateKey, match_keys};
use crate::trust::fingerprint::Fingerprint;

/// Drives a CA rotation from a store member.
#[derive(Debug)]
pub struct CaRotation {
    client: Client,
    folder: EnrollmentDir,
}

impl CaRotation {
    /// `client` must have the root role, and `folder` must belong to a store member.
    pub fn new(client: Client, folder: EnrollmentDir) -> Self {
        Self { client, folder }
    }

    /// Reads the rotation status. Fails if the cluster has no built-in CA.
    pub async fn status(&self, now: Timestamp) -> Result<RotationStatus, EnrollmentError> {
        RotationStatus::read(&self.client, now).await?.ok_or(EnrollmentError::NoAuthority)
    }

    /// Creates a new CA, or resumes the rotation in progress. The new key is saved locally before the CA is published.
    /// The rotation does not wait for the common names in `without`.
    pub async fn begin(&self, without: &[String], now: Timestamp) -> Result<(), EnrollmentError> {
        let _alone = self.folder.lock_keys()?;
        let scene = self.status(now).await?;
        let mut left_out = without.to_vec();
        if let Some(mut change) = scene.trusted.change.clone() {
            left_out.retain(|name| !change.without.contains(name));
            let is_more = !left_out.is_empty();
            change.without.append(&mut left_out);
            left_out.clone_from(&change.without);
            if change.stage != RotationStage::Trust || self.try_fetch_new_key(&scene).await? {
                let trusted = AuthorityRecord { change: Some(change), ..scene.trusted.clone() };
                return if is_more { self.write(&scene, &trusted).await } else { Ok(()) };
            }
            // The new key was lost with the machine that created it. It has signed nothing, so start over.
        }
        let certificates = &scene.trusted.certificates;
        let old = Fingerprint::first(certificates).and_then(|first| first.find(certificates));
        let old = old.ok_or(AuthorityError::Certificate)?;
        let new = CertificateAuthority::create(now)?;
        // The old key is not required as long as the certificates that it signed are valid.
        let mut keys = self.folder.authority_keys().unwrap_or_default();
        keys.retain(|key| is_key_of(key, &old));
        keys.push(PrivateKey::read(&new.key_pem())?);
        self.folder.save_authority_keys(&keys)?;
        let change = certificate::RotationRecord {
            stage: RotationStage::Trust,
            made: Some(RecordTime::new(now)),
            without: left_out,
        };
        let certificates = format!("{old}{}", new.pem());
        self.write(
            &scene,
            &AuthorityRecord { certificates, since: scene.trusted.since, change: Some(change) },
        )
        .await
    }

    /// Returns the progress of the current stage, and starts the next stage if all holders are ready. Returns `None` if
    /// no rotation is in progress.
    pub async fn step(&self, now: Timestamp) -> Result<Option<RotationProgress>, EnrollmentError> {
        let scene = self.status(now).await?;
        let Some(change) = RotationProgress::from_status(&scene) else { return Ok(None) };
        if change.pending.is_empty() {
            if change.stage == RotationStage::Renew {
                self.revoke_skipped(&scene, now).await?;
            }
            self.write(&scene, &next_record(&scene.trusted, change.stage)?).await?;
        }
        Ok(Some(change))
    }

    /// Revokes the skipped holders that have no new certificate. Their certificates become invalid, so the cluster must
    /// stop expecting them.
    async fn revoke_skipped(&self, scene: &RotationStatus, now: Timestamp) -> Result<(), EnrollmentError> {
        let without = scene.trusted.change.as_ref().map(|change| change.without.clone()).unwrap_or_default();
        let is_left_out = |bearer: &&CertificateHolder| {
            without.contains(&bearer.name) && !scene.has_completed(bearer, RotationStage::Renew)
        };
        let new = scene.authorities.first();
        for bearer in scene.holders.iter().filter(is_left_out) {
            let mut names = vec![bearer.name.clone()];
            // Record a holder that may have the new CA key as a store member, which signals that another rotation is
            // needed.
            let keys = bearer.authorities.keys.as_ref().zip(new);
            if bearer.is_store_member && keys.is_none_or(|(keys, new)| keys.contains(new)) {
                names.extend(bearer.machine.as_ref().map(store_user_name));
            }
            let (hostname, since) = (bearer.display_name.clone(), RecordTime::new(now));
            let barred = RevocationRecord { names, hostname, reason: REASON_NOT_ROTATED.into(), since };
            let value = Some(serde_json::to_string(&barred).map_err(EnrollmentError::Record)?);
            let options = PutOptions { value, ttl: Some(ADMISSION_TTL_SECONDS), ..PutOptions::default() };
            self.client.put(&certificate::revocation_key(&bearer.admission), &options).await?;
        }
        Ok(())
    }

    /// Tries to fetch the new CA's key from the members. Returns whether this machine now has it.
    async fn try_fetch_new_key(&self, scene: &RotationStatus) -> Result<bool, EnrollmentError> {
        let members = self.client.members().await?;
        let (here, _) = fetch_ca_keys(&self.folder, &scene.trusted.certificates, &members).await?;
        Ok(here.iter().any(|authority| scene.authorities.get(1) == Some(&authority.to_string())))
    }

    /// Updates the CA record by compare-and-swap. A conflict or an unknown outcome is not an error, because the next
    /// status read shows the result.
    async fn write(&self, seen: &RotationStatus, trusted: &AuthorityRecord) -> Result<(), EnrollmentError> {
        let value = Some(serde_json::to_string(trusted).map_err(EnrollmentError::Record)?);
        let options = PutOptions { value, prev_index: Some(seen.index), ..PutOptions::default() };
        match self.client.put(AUTHORITY, &options).await {
            Err(ClientError::UnknownOutcome { .. }) => Ok(()),
            Err(error) if !error.is_compare_failed() => Err(error.into()),
            _ => Ok(()),
        }
    }
}

/// Returns whether `key` belongs to the CA certificate in `text` (PEM).
fn is_key_of(key: &PrivateKey, text: &str) -> bool {
    match_keys(text, std::slice::from_ref(key)).is_ok_and(|known| known.iter().any(|(_, key)| key.is_some()))
}

/// Returns the CA record to write once `stage` is complete.
fn next_record(trusted: &AuthorityRecord, stage: RotationStage) -> Result<AuthorityRecord, EnrollmentError> {
    let certificates = &trusted.certificates;
    let all = Fingerprint::all(certificates);
    let text = |place: usize| {
        let found = all.get(place).and_then(|authority| authority.find(certificates));
        found.ok_or(EnrollmentError::Authority(AuthorityError::Certificate))
    };
    let change = |stage| trusted.change.clone().map(|change| certificate::RotationRecord { stage, ..change });
    let since = trusted.since;
    Ok(match stage {
        RotationStage::Trust => AuthorityRecord {
            certificates: format!("{}{}", text(1)?, text(0)?),
            since: trusted.change.as_ref().and_then(|change| change.made).unwrap_or(since),
            change: change(RotationStage::Renew),
        },
        RotationStage::Renew => {
            AuthorityRecord { certificates: text(0)?, since, change: change(RotationStage::Forget) }
        }
        RotationStage::Forget => AuthorityRecord { change: None, ..trusted.clone() },
    })
}
