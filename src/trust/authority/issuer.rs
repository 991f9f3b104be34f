//! The certificate authority (CA): creates its own certificate and signs requests.

use std::fmt;
use std::time::Duration;

use jiff::Timestamp;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose, SerialNumber, date_time_ymd,
};
use tokio_rustls::rustls::pki_types::CertificateDer;
use x509_parser::prelude::{FromDer, X509Certificate};

use muster_base::ids::AdmissionId;

use super::trusted_authorities::{CA_COMMON_NAME_PREFIX, find_private_key};
use super::{AuthorityError, CertificateSubject, PrivateKey, SigningRequest};
use crate::fingerprint::Fingerprint;
use crate::pem;

pub const CERTIFICATE_LIFETIME: Duration = Duration::from_secs(30 * SECONDS_PER_DAY);

const CA_LIFETIME: Duration = Duration::from_secs(3650 * SECONDS_PER_DAY);

/// Certificates are backdated by this much, so machines with a slow clock accept them.
const CLOCK_SKEW_ALLOWANCE: Duration = Duration::from_secs(5 * 60);

const SECONDS_PER_DAY: u64 = 24 * 60 * 60;

/// A CA certificate with its private key.
pub struct CertificateAuthority {
    issuer: Issuer<'static, KeyPair>,
    certificate: CertificateDer<'static>,
    pem: String,
    /// `notBefore` and `notAfter` of the CA certificate.
    validity: (Timestamp, Timestamp),
}

impl CertificateAuthority {
    /// Creates a CA that is valid for ten years from `now`.
    pub fn create(now: Timestamp) -> Result<Self, AuthorityError> {
        let key = PrivateKey::generate()?;
        let mut params = base_certificate_params(now, CA_LIFETIME)?;
        // A random suffix distinguishes the old and the new CA during a rotation.
        let number: [u8; 4] = random_bytes()?;
        let name = format!("{CA_COMMON_NAME_PREFIX}{:08x}", u32::from_be_bytes(number));
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let certificate = params.self_signed(&key.0).map_err(AuthorityError::Sign)?;
        Self::from_pem(&certificate.pem(), &[key])
    }

    /// Loads a CA from the first certificate in the PEM text `certificates`. `keys` must contain the matching private
    /// key.
    pub fn from_pem(certificates: &str, keys: &[PrivateKey]) -> Result<Self, AuthorityError> {
        let first = pem::parse_certificates(certificates).and_then(|all| all.into_iter().next());
        let certificate = first.ok_or(AuthorityError::Certificate)?;
        let key = find_private_key(&certificate, keys)?
            .ok_or(AuthorityError::NoKey(Fingerprint::from_der(&certificate)))?;
        let (_, parsed) = X509Certificate::from_der(&certificate).map_err(|_| AuthorityError::Certificate)?;
        let to_timestamp = |time: x509_parser::time::ASN1Time| {
            Timestamp::from_second(time.timestamp()).map_err(|_| AuthorityError::Certificate)
        };
        let validity =
            (to_timestamp(parsed.validity().not_before)?, to_timestamp(parsed.validity().not_after)?);
        let key_pair = PrivateKey::from_pem(&key.to_pem())?.0;
        let issuer = Issuer::from_ca_cert_der(&certificate, key_pair).map_err(AuthorityError::Sign)?;
        let pem = pem::encode(&certificate);
        Ok(Self { issuer, pem, certificate, validity })
    }

    pub fn pem(&self) -> &str {
        &self.pem
    }

    /// Returns the fingerprint by which joining machines verify the CA.
    pub fn fingerprint(&self) -> Fingerprint {
        Fingerprint::from_der(&self.certificate)
    }

    /// Returns the CA's private key as PEM. It grants full access to the cluster and must stay secret.
    pub fn key_pem(&self) -> String {
        self.issuer.key().serialize_pem()
    }

    /// Returns the CA's expiry time. No issued certificate is valid beyond it.
    pub fn not_after(&self) -> Timestamp {
        self.validity.1
    }

    /// Issues a PEM certificate for `subject` and the key in `request`, valid for up to [`CERTIFICATE_LIFETIME`].
    ///
    /// # Errors
    /// The CA is not valid at `now`, or the subject's name is invalid.
    pub fn sign(
        &self,
        request: &SigningRequest,
        subject: &CertificateSubject,
        admission_id: &AdmissionId,
        now: Timestamp,
    ) -> Result<String, AuthorityError> {
        let (from, until) = self.validity;
        if now < from || now >= until {
            return Err(AuthorityError::Invalid { from, until, now });
        }
        // A certificate must not outlive its CA.
        let remaining = Duration::try_from(now.duration_until(until)).unwrap_or_default();
        let mut params = base_certificate_params(now, CERTIFICATE_LIFETIME.min(remaining))?;
        params.distinguished_name.push(DnType::CommonName, subject.common_name()?);
        params.distinguished_name.push(DnType::OrganizationalUnitName, admission_id.to_string());
        params.subject_alt_names = subject.alternative_names()?;
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.use_authority_key_identifier_extension = true;
        let certificate = params.signed_by(&request.key, &self.issuer).map_err(AuthorityError::Sign)?;
        Ok(certificate.pem())
    }
}

impl fmt::Debug for CertificateAuthority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Authority").field("fingerprint", &self.fingerprint()).finish_non_exhaustive()
    }
}

/// Generates a random admission id. This id is shared by a machine's or user's first certificate and all its renewals,
/// so that they can be revoked together.
pub fn new_admission_id() -> Result<AdmissionId, AuthorityError> {
    random_bytes().map(|bytes| AdmissionId::new(u64::from_be_bytes(bytes)))
}

/// Returns certificate parameters with a validity period and a random serial number.
fn base_certificate_params(now: Timestamp, lifetime: Duration) -> Result<CertificateParams, AuthorityError> {
    let mut params = CertificateParams::default();
    let since_1970 = Duration::from_secs(now.as_second().try_into().unwrap_or_default());
    params.not_before = date_time_ymd(1970, 1, 1) + since_1970.saturating_sub(CLOCK_SKEW_ALLOWANCE);
    params.not_after = date_time_ymd(1970, 1, 1) + since_1970 + lifetime;
    let mut number: [u8; 16] = random_bytes()?;
    // Keep the serial number positive (RFC 5280, 4.1.2.2) and of fixed length.
    number[0] = number[0] & 0x7f | 0x40;
    params.serial_number = Some(SerialNumber::from_slice(&number));
    params.distinguished_name = DistinguishedName::new();
    Ok(params)
}

fn random_bytes<const N: usize>() -> Result<[u8; N], AuthorityError> {
    let mut bytes = [0; N];
    muster_base::util::random::fill(&mut bytes).map_err(AuthorityError::Random)?;
    Ok(bytes)
}
