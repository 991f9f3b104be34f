//! Keeps a machine's trusted CAs, certificates and CA keys in step with the cluster.

use std::collections::BTreeSet;
use std::net::IpAddr;

use jiff::Timestamp;
use url::Url;

use super::{EnrollmentDir, EnrollmentError, EnrollmentFile, LocalCertificate, renew};
use crate::client::{Client, MemberInfo};
use crate::model::certificate::HeldAuthorities;
use crate::trust::authority::{AuthorityError, PrivateKey, match_keys};
use crate::trust::fingerprint::Fingerprint;

/// Updates the trusted CAs from the store, renews certificates that are due, and reports the result to the store.
/// Returns the CA certificates as PEM, the signing CA first.
pub async fn sync_certificates(
    folder: &EnrollmentDir,
    endpoints: &[Url],
    hostname: &str,
    addresses: &[IpAddr],
    now: Timestamp,
) -> Result<String, EnrollmentError> {
    // Renew even if this fails: the store is unreachable once its own certificates have expired.
    let trusted = update_trusted_cas(folder, endpoints).await;
    for held in LocalCertificate::all(folder)? {
        if let Some(why) = held.renewal_reason(now, addresses) {
            renew(folder, &held, endpoints, hostname, addresses, now).await?;
            tracing::info!(file = %folder.path(held.file).display(), ?why, "local certificate renewed");
        }
    }
    let trusted = trusted?;
    let holding = local_authorities(folder)?;
    // Report once with each certificate, so that the store learns which keys are in use.
    for held in LocalCertificate::all(folder)? {
        Client::new(&folder.client_settings(endpoints.to_vec(), Some(held.file)))?
            .report_authorities(&holding)
            .await?;
    }
    Ok(trusted)
}

async fn update_trusted_cas(folder: &EnrollmentDir, endpoints: &[Url]) -> Result<String, EnrollmentError> {
    let client = Client::new(&folder.client_settings(endpoints.to_vec(), Some(EnrollmentFile::Machine)))?;
    let trusted = client.trusted_certificates().await?;
    if Fingerprint::all(&trusted).is_empty() {
        return Err(AuthorityError::Certificate.into());
    }
    if folder.read(EnrollmentFile::Authority)?.as_deref() != Some(&trusted) {
        folder.write(EnrollmentFile::Authority, &trusted)?;
    }
    Ok(trusted)
}

/// Ensures that this member holds exactly the keys of the CAs in `certificates` (PEM), fetching missing keys from
/// `members`. Returns the CAs whose keys it now holds, and an error if a key is still missing.
///
/// # Errors
/// The keys cannot be saved. The previous keys remain.
pub async fn fetch_ca_keys(
    folder: &EnrollmentDir,
    certificates: &str,
    members: &[MemberInfo],
) -> Result<(Vec<Fingerprint>, Option<EnrollmentError>), EnrollmentError> {
    let mut problems = Vec::new();
    // Unsealing fails if the disk moved to another machine or the sealing key was lost. Treat the keys as missing.
    let own = folder.authority_keys().unwrap_or_else(|error| {
        problems.push(error.to_string());
        Vec::new()
    });
    let count = own.len();
    let mut keys = own;
    let urls = members.iter().flat_map(|member| &member.client_urls);
    for member in urls.filter_map(|url| Url::parse(url).ok()) {
        if match_keys(certificates, &keys)?.iter().all(|(_, key)| key.is_some()) {
            break;
        }
        match fetch_keys_from(folder, &member).await {
            Ok(more) => keys.extend(more),
            Err(error) => problems.push(error.to_string()),
        }
    }
    let wanted = match_keys(certificates, &keys)?;
    let found: Vec<&PrivateKey> = wanted.iter().filter_map(|(_, key)| *key).collect();
    let is_as_before = found.len() == count && keys.len() == count;
    if is_as_before && count > 0 {
        folder.unseal_keys_for_store()?;
    } else if !found.is_empty() {
        folder.save_authority_keys(found)?;
    }
    let missing = wanted.iter().find(|(_, key)| key.is_none()).map(|(authority, _)| *authority);
    let missing = missing.map(|authority| EnrollmentError::Keys { authority, problems: problems.join("; ") });
    let here = wanted.iter().filter(|(_, key)| key.is_some()).map(|(authority, _)| *authority);
    Ok((here.collect(), missing))
}

async fn fetch_keys_from(folder: &EnrollmentDir, member: &Url) -> Result<Vec<PrivateKey>, EnrollmentError> {
    let client = Client::new(&folder.client_settings(vec![member.clone()], Some(EnrollmentFile::Store)))?;
    Ok(PrivateKey::read_all(&client.authority_key().await?)?)
}

/// Returns the CAs that this machine trusts and those that signed its certificates.
fn local_authorities(folder: &EnrollmentDir) -> Result<HeldAuthorities, EnrollmentError> {
    let trusted = Fingerprint::all(&folder.read(EnrollmentFile::Authority)?.unwrap_or_default());
    let signers = LocalCertificate::all(folder)?.into_iter().map(|held| match held.signed_by {
        Some(signer) => signer.to_string(),
        None => "unknown".into(),
    });
    let signed_by: BTreeSet<String> = signers.collect();
    Ok(HeldAuthorities {
        trusts: Some(fingerprint_strings(&trusted)),
        signed_by: Some(signed_by.into_iter().collect()),
        keys: None,
    })
}

pub fn fingerprint_strings(authorities: &[Fingerprint]) -> Vec<String> {
    authorities.iter().map(Fingerprint::to_string).collect()
}
