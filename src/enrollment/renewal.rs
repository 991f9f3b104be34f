//! Certificate renewal, at half of the lifetime or after an address or CA change.
//!
//! A store member can sign its own certificates, which lets a cluster recover after all of them have expired.

use std::net::IpAddr;

use jiff::Timestamp;
use url::Url;

use muster_base::ids::AdmissionId;
use muster_client::Client;
use muster_model::records::certificate::RenewRequest;
use muster_trust::Certificate;
use muster_trust::authority::{
    CertificateAuthority, CertificateSubject, PrivateKey, SigningRequest, issuer_fingerprint,
    new_admission_id,
};
use muster_trust::fingerprint::Fingerprint;

use super::{EnrollmentDir, EnrollmentError, EnrollmentFile};

const CERTIFICATE_FILES: [EnrollmentFile; 3] =
    [EnrollmentFile::Machine, EnrollmentFile::Store, EnrollmentFile::Root];

/// Appended to the error when an expired certificate cannot be renewed.
const EXPIRED_CERTIFICATE_HINT: &str = ". The certificate has expired: check the machines' clocks. On a store member, run `muster cert recover`. On any \
 other machine, run `muster leave --force`, then `muster join` with a new token";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalCertificate {
    pub file: EnrollmentFile,
    pub certificate: Certificate,
    /// The issuing CA; `None` if it is not among the locally trusted CAs.
    pub signed_by: Option<Fingerprint>,
    /// Whether this certificate was issued by a CA other than the one that now signs the cluster's certificates.
    pub has_old_signer: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RenewalReason {
    /// Half of the lifetime has passed.
    Half,
    /// The certificate is not valid yet, because the signer's clock was wrong.
    Early,
    /// The machine has an address that the certificate lacks.
    Moved,
    /// The signing CA has changed.
    Authority,
}

impl LocalCertificate {
    pub fn load_all(directory: &EnrollmentDir) -> Result<Vec<Self>, EnrollmentError> {
        let authorities = directory.read(EnrollmentFile::Authority)?.unwrap_or_default();
        let signing_ca = Fingerprint::first_in_pem(&authorities);
        let mut all = Vec::new();
        for file in CERTIFICATE_FILES {
            if let Some(text) = directory.read(file)? {
                let certificate = Certificate::from_pem(&text)?;
                let signed_by = issuer_fingerprint(&text, &authorities);
                all.push(Self { file, certificate, signed_by, has_old_signer: signed_by != signing_ca });
            }
        }
        Ok(all)
    }

    /// Returns why the certificate needs renewal, if it does. `addresses` are the machine's current addresses.
    pub fn renewal_reason(&self, now: Timestamp, addresses: &[IpAddr]) -> Option<RenewalReason> {
        let Certificate { not_before, not_after, .. } = self.certificate;
        if now.as_second() >= not_before + (not_after - not_before) / 2 {
            return Some(RenewalReason::Half);
        }
        if now.as_second() < not_before {
            return Some(RenewalReason::Early);
        }
        if self.has_old_signer {
            return Some(RenewalReason::Authority);
        }
        let missing = |address: &IpAddr| !self.certificate.addresses.contains(address);
        (self.file == EnrollmentFile::Store && addresses.iter().any(missing)).then_some(RenewalReason::Moved)
    }
}

/// Renews a certificate through the store, authenticating with the current certificate. Each renewal uses a new key,
/// which limits how long a stolen key is useful. If the store is unavailable and this machine has the CA key, the
/// certificate is signed locally.
pub async fn renew(
    directory: &EnrollmentDir,
    local: &LocalCertificate,
    endpoints: &[Url],
    hostname: &str,
    addresses: &[IpAddr],
    now: Timestamp,
) -> Result<(), EnrollmentError> {
    let _lock = directory.lock_certificates().await?;
    // Another process may have renewed it while this one waited for the lock.
    if !LocalCertificate::load_all(directory)?.iter().any(|now| now.certificate == local.certificate) {
        return Ok(());
    }
    let new_key = prepare_renewal_key(directory, local)?;
    let path = directory.path(local.file);
    let advice = if local.certificate.is_expired(now.as_second()) { EXPIRED_CERTIFICATE_HINT } else { "" };
    let renewal_error =
        |cause| EnrollmentError::Renewal { path: path.clone(), advice, cause: Box::new(cause) };
    let client = Client::new(&directory.client_settings(endpoints.to_vec(), Some(local.file)))
        .map_err(renewal_error)?;
    let renew_request = RenewRequest {
        request: build_signing_request(&new_key, local, addresses)?,
        hostname: hostname.into(),
    };
    match client.renew_certificate(&renew_request).await {
        Ok(response) => {
            if directory.read(EnrollmentFile::Authority)?.as_deref() != Some(&response.authority) {
                directory.write(EnrollmentFile::Authority, &response.authority)?;
            }
            directory.write(local.file, &response.certificate)?;
            directory.write(local.file.key_file(), &new_key.to_pem())
        }
        // The store may be unavailable because the certificates of all members have expired, so sign locally. Keep the
        // current key, because the store has no record of the new key.
        Err(cause) if cause.is_unavailable() => match directory.load_signing_ca()? {
            Some(authority) => directory.write(
                local.file,
                &sign_renewed_certificate(directory, &authority, local, hostname, addresses, now)?,
            ),
            None => Err(renewal_error(cause)),
        },
        Err(cause) => Err(renewal_error(cause)),
    }
}

/// Returns a new private key for renewing a certificate.
///
/// The key file then holds both the current key and the new key, so that it works with the old and the renewed
/// certificate.
fn prepare_renewal_key(
    directory: &EnrollmentDir,
    local: &LocalCertificate,
) -> Result<PrivateKey, EnrollmentError> {
    let mut keys = load_private_keys(directory, local)?;
    // Reuse a key from an earlier attempt, because the store may already have signed it.
    let new_key = if keys.len() > 1 { keys.remove(1) } else { PrivateKey::generate()? };
    directory.write(local.file.key_file(), &format!("{}{}", keys[0].to_pem(), new_key.to_pem()))?;
    Ok(new_key)
}

/// Loads the private keys from a certificate's key file. The key that matches the certificate comes first. The result is
/// never empty.
fn load_private_keys(
    directory: &EnrollmentDir,
    local: &LocalCertificate,
) -> Result<Vec<PrivateKey>, EnrollmentError> {
    let file = local.file.key_file();
    let mut keys = PrivateKey::all_from_pem(&directory.read(file)?.unwrap_or_default())?;
    let matching = keys.iter().position(|key| key.id() == local.certificate.key_id);
    if let Some(position @ 1..) = matching {
        // Drop the keys before the matching one, which belong to certificates that have been replaced.
        keys.drain(..position);
    }
    if keys.is_empty() {
        keys.push(directory.load_or_create_key(file)?);
    }
    Ok(keys)
}

/// Renews a certificate with the local CA key, without contacting the store.
pub async fn renew_with_local_ca(
    directory: &EnrollmentDir,
    authority: &CertificateAuthority,
    local: &LocalCertificate,
    hostname: &str,
    addresses: &[IpAddr],
    now: Timestamp,
) -> Result<(), EnrollmentError> {
    let _lock = directory.lock_certificates().await?;
    directory
        .write(local.file, &sign_renewed_certificate(directory, authority, local, hostname, addresses, now)?)
}

/// Builds the signing request for a renewal. Only a store certificate includes `addresses`.
fn build_signing_request(
    key: &PrivateKey,
    local: &LocalCertificate,
    addresses: &[IpAddr],
) -> Result<String, EnrollmentError> {
    Ok(key.signing_request(if local.file == EnrollmentFile::Store { addresses } else { &[] })?)
}

fn sign_renewed_certificate(
    directory: &EnrollmentDir,
    authority: &CertificateAuthority,
    local: &LocalCertificate,
    hostname: &str,
    addresses: &[IpAddr],
    now: Timestamp,
) -> Result<String, EnrollmentError> {
    let request = SigningRequest::from_pem(&build_signing_request(
        &load_private_keys(directory, local)?[0],
        local,
        addresses,
    )?)?;
    let (name, unit) = (&local.certificate.common_name, &local.certificate.organizational_unit);
    let admission: Option<AdmissionId> = unit.as_ref().and_then(|unit| unit.parse().ok());
    // A certificate from an external CA has no admission id, so generate one.
    let admission = match admission {
        Some(admission) => admission,
        None => new_admission_id()?,
    };
    let name = name.as_deref().unwrap_or_default();
    let subject = CertificateSubject::from_common_name(name, hostname.into(), request.addresses().to_vec())?;
    Ok(authority.sign(&request, &subject, &admission, now)?)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use muster_trust::authority::CERTIFICATE_LIFETIME;

    use super::*;

    fn at(text: &str) -> Timestamp {
        text.parse().unwrap()
    }

    #[tokio::test]
    async fn store_member_renews_its_own_expired_certificate() {
        let position = tempfile::tempdir().unwrap();
        let (directory, begin) = (EnrollmentDir::at(position.path()), at("2026-12-17T12:00:00Z"));
        let authority = CertificateAuthority::create(begin).unwrap();
        directory.write(EnrollmentFile::Authority, authority.pem()).unwrap();
        directory.write(EnrollmentFile::AuthorityKey, &authority.key_pem()).unwrap();
        let id = "8cd4acaff41c4de68c0a81e5d0070daa".parse().unwrap();
        let one: IpAddr = "10.0.0.1".parse().unwrap();
        let request =
            directory.load_or_create_key(EnrollmentFile::StoreKey).unwrap().signing_request(&[one]).unwrap();
        let subject = CertificateSubject::Store { id, hostname: "m1".into(), addresses: vec![one] };
        let (request, admission) = (SigningRequest::from_pem(&request).unwrap(), AdmissionId::new(7));
        let signed = authority.sign(&request, &subject, &admission, begin).unwrap();
        directory.write(EnrollmentFile::Store, &signed).unwrap();

        let local = || LocalCertificate::load_all(&directory).unwrap().remove(0);
        let two: IpAddr = "10.0.0.2".parse().unwrap();
        assert_eq!(local().renewal_reason(begin, &[one]), None);
        assert_eq!(local().renewal_reason(begin, &[one, two]), Some(RenewalReason::Moved));
        assert_eq!(
            local().renewal_reason(begin + CERTIFICATE_LIFETIME / 2, &[one]),
            Some(RenewalReason::Half)
        );
        assert_eq!(local().renewal_reason(begin - CERTIFICATE_LIFETIME, &[one]), Some(RenewalReason::Early));

        let late = begin + CERTIFICATE_LIFETIME + Duration::from_secs(90 * 24 * 60 * 60);
        let unreachable = [Url::parse("https://127.0.0.1:1").unwrap()];
        renew(&directory, &local(), &unreachable, "m1", &[two], late).await.unwrap();
        let renewed = local();
        assert_eq!(renewed.renewal_reason(late, &[two]), None);
        assert_eq!(renewed.certificate.organizational_unit.as_deref(), Some("0000000000000007"));
        assert!(!renewed.certificate.addresses.contains(&one));
    }
}
