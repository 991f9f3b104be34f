//! Keeps a machine's trusted CAs, certificates and CA keys in step with the cluster.

use std::collections::BTreeSet;
use std::net::IpAddr;

use jiff::Timestamp;
use url::Url;

use muster_client::{Client, MemberInfo};
use muster_model::records::certificate::CaFingerprints;
use muster_trust::authority::{AuthorityError, PrivateKey, pair_cas_with_keys};
use muster_trust::fingerprint::Fingerprint;

use super::{EnrollmentDir, EnrollmentError, EnrollmentFile, LocalCertificate, renew};

/// Updates the trusted CAs from the store, renews certificates that are due, and reports the result to the store.
/// Returns the CA certificates as PEM, the signing CA first.
pub async fn sync_certificates(
    directory: &EnrollmentDir,
    endpoints: &[Url],
    hostname: &str,
    addresses: &[IpAddr],
    now: Timestamp,
) -> Result<String, EnrollmentError> {
    // If updating the CAs fails, report that only after the renewals: if the store's certificates have expired, the
    // store is unreachable until they are renewed.
    let trusted = update_trusted_cas(directory, endpoints).await;
    for local in LocalCertificate::load_all(directory)? {
        if let Some(why) = local.renewal_reason(now, addresses) {
            renew(directory, &local, endpoints, hostname, addresses, now).await?;
            tracing::info!(file = %directory.path(local.file).display(), reason = ?why, "local certificate renewed");
        }
    }
    let trusted = trusted?;
    let authorities = read_local_ca_state(directory)?;
    // Send the report once per certificate, authenticated with it, so that the store learns which keys are in use.
    for local in LocalCertificate::load_all(directory)? {
        Client::new(&directory.client_settings(endpoints.to_vec(), Some(local.file)))?
            .report_ca_status(&authorities)
            .await?;
    }
    Ok(trusted)
}

async fn update_trusted_cas(directory: &EnrollmentDir, endpoints: &[Url]) -> Result<String, EnrollmentError> {
    let client = Client::new(&directory.client_settings(endpoints.to_vec(), Some(EnrollmentFile::Machine)))?;
    let trusted = client.trusted_certificates().await?;
    if Fingerprint::all_in_pem(&trusted).is_empty() {
        return Err(AuthorityError::Certificate.into());
    }
    if directory.read(EnrollmentFile::Authority)?.as_deref() != Some(&trusted) {
        directory.write(EnrollmentFile::Authority, &trusted)?;
    }
    Ok(trusted)
}

/// Fetches missing CA private keys from the other store `members`. Keeps only the keys of the trusted CAs, which
/// `certificates` lists as PEM.
///
/// Returns the fingerprints of the CAs whose keys this member now has. If a key could not be fetched, also returns the
/// reason.
///
/// # Errors
/// The keys cannot be saved. The previous keys then remain.
pub async fn fetch_ca_keys(
    directory: &EnrollmentDir,
    certificates: &str,
    members: &[MemberInfo],
) -> Result<(Vec<Fingerprint>, Option<EnrollmentError>), EnrollmentError> {
    let mut errors = Vec::new();
    // Unsealing fails if the disk moved to another machine or the sealing key was lost. Treat the keys as missing.
    let local_keys = directory.load_ca_keys().unwrap_or_else(|error| {
        errors.push(error.to_string());
        Vec::new()
    });
    let count = local_keys.len();
    let mut keys = local_keys;
    let urls = members.iter().flat_map(|member| &member.client_urls);
    for member in urls.filter_map(|url| Url::parse(url).ok()) {
        if pair_cas_with_keys(certificates, &keys)?.iter().all(|(_, key)| key.is_some()) {
            break;
        }
        match fetch_ca_keys_from_member(directory, &member).await {
            Ok(more) => keys.extend(more),
            Err(error) => errors.push(error.to_string()),
        }
    }
    let wanted = pair_cas_with_keys(certificates, &keys)?;
    let found: Vec<&PrivateKey> = wanted.iter().filter_map(|(_, key)| *key).collect();
    let is_unchanged = found.len() == count && keys.len() == count;
    if is_unchanged && count > 0 {
        directory.unseal_keys_for_store()?;
    } else if !found.is_empty() {
        directory.save_ca_keys(found)?;
    }
    let missing = wanted.iter().find(|(_, key)| key.is_none()).map(|(authority, _)| *authority);
    let missing = missing.map(|authority| EnrollmentError::Keys { authority, problems: errors.join("; ") });
    let held_keys = wanted.iter().filter(|(_, key)| key.is_some()).map(|(authority, _)| *authority);
    Ok((held_keys.collect(), missing))
}

async fn fetch_ca_keys_from_member(
    directory: &EnrollmentDir,
    member: &Url,
) -> Result<Vec<PrivateKey>, EnrollmentError> {
    let client = Client::new(&directory.client_settings(vec![member.clone()], Some(EnrollmentFile::Store)))?;
    Ok(PrivateKey::all_from_pem(&client.fetch_ca_private_key().await?)?)
}

/// Returns the CAs that this machine trusts and those that signed its certificates.
fn read_local_ca_state(directory: &EnrollmentDir) -> Result<CaFingerprints, EnrollmentError> {
    let trusted = Fingerprint::all_in_pem(&directory.read(EnrollmentFile::Authority)?.unwrap_or_default());
    let signers = LocalCertificate::load_all(directory)?.into_iter().map(|local| match local.signed_by {
        Some(signer) => signer.to_string(),
        None => "unknown".into(),
    });
    let signed_by: BTreeSet<String> = signers.collect();
    Ok(CaFingerprints {
        trusted_cas: Some(fingerprint_strings(&trusted)),
        signed_by: Some(signed_by.into_iter().collect()),
        held_ca_keys: None,
    })
}

pub fn fingerprint_strings(authorities: &[Fingerprint]) -> Vec<String> {
    authorities.iter().map(Fingerprint::to_string).collect()
}
