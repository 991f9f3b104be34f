//! Certificate renewal, at half of the lifetime or after an address or CA change.
//!
//! A store member can sign its own certificates, which lets a cluster recover after all of them have expired.

use std::net::IpAddr;

use jiff::Timestamp;
use url::Url;

use super::{EnrollmentDir, EnrollmentError, EnrollmentFile};
use crate::client::Client;
use crate::ids::AdmissionId;
use crate::model::certificate::RenewRequest;
use crate::trust::Certificate;
use crate::trust::authority::{
    CertificateAuthority, CertificateSubject, PrivateKey, SigningRequest, issuer_fingerprint,
    new_admission_id,
};
use crate::trust::fingerprint::Fingerprint;

const CERTIFICATES: [EnrollmentFile; 3] =
    [EnrollmentFile::Machine, EnrollmentFile::Store, EnrollmentFile::Root];

/// Appended to the error when an expired certificate cannot be renewed.
const EXPIRED_ADVICE: &str = ". It has expired: compare the clocks; on a member of the store run muster cert recover, on any other machine \
                     muster leave --force, and muster join with a new token";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalCertificate {
    pub file: EnrollmentFile,
    pub certificate: Certificate,
    /// The issuing CA; `None` if it is not among the locally trusted CAs.
    pub signed_by: Option<Fingerprint>,
    /// Whether the issuer differs from the current signing CA.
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
    /// Loads all certificates of this machine.
    pub fn all(folder: &EnrollmentDir) -> Result<Vec<Self>, EnrollmentError> {
        let authorities = folder.read(EnrollmentFile::Authority)?.unwrap_or_default();
        let signs = Fingerprint::first(&authorities);
        let mut all = Vec::new();
        for file in CERTIFICATES {
            if let Some(text) = folder.read(file)? {
                let certificate = Certificate::read_pem(&text)?;
                let signed_by = issuer_fingerprint(&text, &authorities);
                all.push(Self { file, certificate, signed_by, has_old_signer: signed_by != signs });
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

/// Renews a certificate through the store, authenticating with the old one. The new certificate has a new key, which
/// limits the use of a stolen key. If the store is unavailable and this machine has the CA key, it signs the certificate
/// locally.
pub async fn renew(
    folder: &EnrollmentDir,
    held: &LocalCertificate,
    endpoints: &[Url],
    hostname: &str,
    addresses: &[IpAddr],
    now: Timestamp,
) -> Result<(), EnrollmentError> {
    let _alone = folder.lock_certificates().await?;
    // Another process may have renewed it while this one waited for the lock.
    if !LocalCertificate::all(folder)?.iter().any(|now| now.certificate == held.certificate) {
        return Ok(());
    }
    let next = next_key(folder, held)?;
    let path = folder.path(held.file);
    let advice = if held.certificate.is_expired(now.as_second()) { EXPIRED_ADVICE } else { "" };
    let refused = |cause| EnrollmentError::Renewal { path: path.clone(), advice, cause: Box::new(cause) };
    let client =
        Client::new(&folder.client_settings(endpoints.to_vec(), Some(held.file))).map_err(refused)?;
    let asked = RenewRequest { request: request(&next, held, addresses)?, hostname: hostname.into() };
    match client.renew(&asked).await {
        Ok(answer) => {
            if folder.read(EnrollmentFile::Authority)?.as_deref() != Some(&answer.authority) {
                folder.write(EnrollmentFile::Authority, &answer.authority)?;
            }
            folder.write(held.file, &answer.certificate)?;
            folder.write(held.file.key(), &next.pem())
        }
        // The certificates of all members may have expired. Keep the old key, because it is the only one that the store
        // knows.
        Err(cause) if cause.is_unavailable() => match folder.authority()? {
            Some(authority) => {
                folder.write(held.file, &sign(folder, &authority, held, hostname, addresses, now)?)
            }
            None => Err(refused(cause)),
        },
        Err(cause) => Err(refused(cause)),
    }
}

/// Returns the key for the next certificate. It is saved after the current key in the same file, so that the key file
/// matches the certificate at every step.
fn next_key(folder: &EnrollmentDir, held: &LocalCertificate) -> Result<PrivateKey, EnrollmentError> {
    let mut keys = keys(folder, held)?;
    // Reuse a key from an earlier attempt, because the store may already have signed it.
    let next = if keys.len() > 1 { keys.remove(1) } else { PrivateKey::generate()? };
    folder.write(held.file.key(), &format!("{}{}", keys[0].pem(), next.pem()))?;
    Ok(next)
}

/// Loads the keys in a certificate's key file, the matching key first. Never empty.
fn keys(folder: &EnrollmentDir, held: &LocalCertificate) -> Result<Vec<PrivateKey>, EnrollmentError> {
    let file = held.file.key();
    let mut keys = PrivateKey::read_all(&folder.read(file)?.unwrap_or_default())?;
    let own = keys.iter().position(|key| key.id() == held.certificate.key_id);
    if let Some(place @ 1..) = own {
        // Earlier keys belong to replaced certificates.
        keys.drain(..place);
    }
    if keys.is_empty() {
        keys.push(folder.load_or_create_key(file)?);
    }
    Ok(keys)
}

/// Renews a certificate with the local CA key, without contacting the store.
pub async fn sign_locally(
    folder: &EnrollmentDir,
    authority: &CertificateAuthority,
    held: &LocalCertificate,
    hostname: &str,
    addresses: &[IpAddr],
    now: Timestamp,
) -> Result<(), EnrollmentError> {
    let _alone = folder.lock_certificates().await?;
    folder.write(held.file, &sign(folder, authority, held, hostname, addresses, now)?)
}

/// Builds the signing request for a renewal. Only a store certificate includes `addresses`.
fn request(
    key: &PrivateKey,
    held: &LocalCertificate,
    addresses: &[IpAddr],
) -> Result<String, EnrollmentError> {
    Ok(key.signing_request(if held.file == EnrollmentFile::Store { addresses } else { &[] })?)
}

fn sign(
    folder: &EnrollmentDir,
    authority: &CertificateAuthority,
    held: &LocalCertificate,
    hostname: &str,
    addresses: &[IpAddr],
    now: Timestamp,
) -> Result<String, EnrollmentError> {
    let request = SigningRequest::read(&request(&keys(folder, held)?[0], held, addresses)?)?;
    let (name, unit) = (&held.certificate.common_name, &held.certificate.organizational_unit);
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

    use super::*;
    use crate::trust::authority::CERTIFICATE_LIFETIME;

    fn at(text: &str) -> Timestamp {
        text.parse().unwrap()
    }

    #[tokio::test]
    async fn a_member_of_the_store_renews_its_own_certificate_also_when_it_has_ended() {
        let place = tempfile::tempdir().unwrap();
        let (folder, begin) = (EnrollmentDir::at(place.path()), at("2026-12-17T12:00:00Z"));
        let authority = CertificateAuthority::create(begin).unwrap();
        folder.write(EnrollmentFile::Authority, authority.pem()).unwrap();
        folder.write(EnrollmentFile::AuthorityKey, &authority.key_pem()).unwrap();
        let id = "8cd4acaff41c4de68c0a81e5d0070daa".parse().unwrap();
        let one: IpAddr = "10.0.0.1".parse().unwrap();
        let request =
            folder.load_or_create_key(EnrollmentFile::StoreKey).unwrap().signing_request(&[one]).unwrap();
        let subject = CertificateSubject::Store { id, hostname: "m1".into(), addresses: vec![one] };
        let (request, admission) = (SigningRequest::read(&request).unwrap(), AdmissionId::new(7));
        let signed = authority.sign(&request, &subject, &admission, begin).unwrap();
        folder.write(EnrollmentFile::Store, &signed).unwrap();

        let held = || LocalCertificate::all(&folder).unwrap().remove(0);
        let two: IpAddr = "10.0.0.2".parse().unwrap();
        assert_eq!(held().renewal_reason(begin, &[one]), None);
        assert_eq!(held().renewal_reason(begin, &[one, two]), Some(RenewalReason::Moved));
        assert_eq!(
            held().renewal_reason(begin + CERTIFICATE_LIFETIME / 2, &[one]),
            Some(RenewalReason::Half)
        );
        assert_eq!(held().renewal_reason(begin - CERTIFICATE_LIFETIME, &[one]), Some(RenewalReason::Early));

        let late = begin + CERTIFICATE_LIFETIME + Duration::from_secs(90 * 24 * 60 * 60);
        let nobody = [Url::parse("https://127.0.0.1:1").unwrap()];
        renew(&folder, &held(), &nobody, "m1", &[two], late).await.unwrap();
        let renewed = held();
        assert_eq!(renewed.renewal_reason(late, &[two]), None);
        assert_eq!(renewed.certificate.organizational_unit.as_deref(), Some("0000000000000007"));
        assert!(!renewed.certificate.addresses.contains(&one));
    }
}
