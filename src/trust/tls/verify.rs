//! Certificate verification: webpki's chain validation plus the checks that etcd's settings require.

use std::sync::Arc;
use std::time::Duration;

use tokio_rustls::rustls;
use tokio_rustls::rustls::client::WebPkiServerVerifier;
use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms};
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use tokio_rustls::rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme,
};
use x509_parser::prelude::{FromDer, X509Certificate, X509Version};

use muster_config::{AllowedCertificateName, ClientCertAuth, ClientTls, ListenerTls};

use super::chain::{self, KeyPurpose};
use super::material::TlsMaterial;
use super::revocation::RevocationLists;
use crate::{Certificate, TrustError};

pub(crate) fn client_verifier(
    tls: &ListenerTls,
    provider: &Arc<CryptoProvider>,
    material: &TlsMaterial,
) -> Result<Arc<dyn ClientCertVerifier>, TrustError> {
    let Some(trusted) = &material.trusted_roots else { return Ok(WebPkiClientVerifier::no_client_auth()) };
    let mut builder = WebPkiClientVerifier::builder_with_provider(trusted.roots.clone(), provider.clone());
    if tls.auth == ClientCertAuth::Optional {
        builder = builder.allow_unauthenticated();
    }
    let chain_verifier = builder.build().map_err(|error| TrustError::Setup(error.to_string()))?;
    let extra_checks =
        ExtraCertificateChecks::new(material, KeyPurpose::ClientAuth, tls.allowed_name.clone());
    let algorithms = provider.signature_verification_algorithms;
    Ok(Arc::new(ClientVerifier {
        chain_verifier,
        extra_checks,
        renewal_grace: tls.renewal_grace,
        algorithms,
    }))
}

pub(crate) fn server_verifier(
    tls: &ClientTls,
    provider: &Arc<CryptoProvider>,
    material: &TlsMaterial,
) -> Result<ServerVerifier, TrustError> {
    let name = |name: &String| {
        let unusable = |_| TrustError::Setup(format!("invalid server_name \"{name}\": expected a host name"));
        ServerName::try_from(name.clone()).map_err(unusable)
    };
    let name = tls.server_name.as_ref().map(name).transpose()?;
    let chain_verifier = material.trusted_roots.as_ref().map(|trusted| {
        WebPkiServerVerifier::builder_with_provider(trusted.roots.clone(), provider.clone()).build()
    });
    let chain_verifier = chain_verifier.transpose().map_err(|error| TrustError::Setup(error.to_string()))?;
    Ok(ServerVerifier {
        chain_verifier,
        extra_checks: ExtraCertificateChecks::new(material, KeyPurpose::ServerAuth, tls.allowed_name.clone()),
        server_name: name,
    })
}

/// Checks beyond webpki's: CA constraints, CRLs and allowed names.
#[derive(Debug)]
struct ExtraCertificateChecks {
    /// Certificates from the trusted CA file. A peer may also present one of them directly as its own certificate, which
    /// is common with self-signed certificates.
    certificates: Vec<CertificateDer<'static>>,
    revocations: RevocationLists,
    purpose: KeyPurpose,
    allowed_name: Option<AllowedCertificateName>,
}

impl ExtraCertificateChecks {
    fn new(material: &TlsMaterial, purpose: KeyPurpose, allowed: Option<AllowedCertificateName>) -> Self {
        let certificates = material.trusted_roots.as_ref().map(|trusted| trusted.certificates.clone());
        let revocations = material.revocations.clone();
        Self { certificates: certificates.unwrap_or_default(), revocations, purpose, allowed_name: allowed }
    }

    fn check_certificate(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
    ) -> Result<(), Error> {
        if !self.certificates.iter().any(|known| **known == **leaf)
            && !chain::has_valid_chain(leaf, intermediates, &self.certificates, self.purpose)
        {
            return Err(certificate_error(CertificateError::UnknownIssuer));
        }
        self.revocations.check_not_revoked(leaf, intermediates).map_err(certificate_error)?;
        match self.has_allowed_name(leaf) {
            true => Ok(()),
            false => Err(certificate_error(CertificateError::ApplicationVerificationFailure)),
        }
    }

    fn has_allowed_name(&self, leaf: &CertificateDer<'_>) -> bool {
        let Some(allowed) = &self.allowed_name else { return true };
        Certificate::from_der(leaf).is_ok_and(|leaf| match allowed {
            // A common name may itself contain a comma.
            AllowedCertificateName::CommonName(names) => leaf.common_name.as_ref().is_some_and(|name| {
                name == names || !name.is_empty() && names.split(',').any(|allowed| allowed == name)
            }),
            AllowedCertificateName::Hostname(names) => names.split(',').any(|name| match name.parse() {
                Ok(address) => leaf.addresses.contains(&address),
                Err(_) => leaf.is_for_host(name),
            }),
        })
    }

    /// Returns whether `leaf` can be trusted without webpki's chain validation. It must be valid at `now`. It must also
    /// either be listed in the CA file, or be an X.509 v1 certificate signed by a trusted CA.
    fn is_trusted_without_webpki(&self, leaf: &CertificateDer<'_>, now: UnixTime) -> bool {
        let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
        let is_valid = |leaf: Certificate| leaf.not_before <= now && !leaf.is_expired(now);
        let has_purpose =
            |der| X509Certificate::from_der(der).is_ok_and(|(_, leaf)| self.purpose.is_allowed_by(&leaf));
        let is_known = self.certificates.iter().any(|known| **known == **leaf) && has_purpose(leaf);
        (is_known || self.is_trusted_x509_v1(leaf)) && Certificate::from_der(leaf).is_ok_and(is_valid)
    }

    /// Whether `leaf` is an X.509 v1 certificate signed by a trusted CA. OpenSSL creates these by default, and webpki
    /// rejects them.
    fn is_trusted_x509_v1(&self, leaf: &CertificateDer<'_>) -> bool {
        let Some(leaf) = parse_x509_v1(leaf) else { return false };
        let authorities = self.certificates.iter().filter_map(|der| X509Certificate::from_der(der).ok());
        authorities.map(|(_, authority)| authority).any(|authority| {
            authority.subject().as_raw() == leaf.issuer().as_raw()
                && leaf.verify_signature(Some(authority.public_key())).is_ok()
        })
    }
}

/// Parses `der`, and returns `None` unless it is an X.509 v1 certificate. Muster accepts version 1 only from
/// clients, because a server needs the subjectAltName extension, which version 1 lacks.
fn parse_x509_v1<'a>(der: &'a CertificateDer<'_>) -> Option<X509Certificate<'a>> {
    let (_, certificate) = X509Certificate::from_der(der).ok()?;
    (certificate.version() == X509Version::V1).then_some(certificate)
}

fn certificate_error(error: CertificateError) -> Error {
    Error::InvalidCertificate(error)
}

#[derive(Debug)]
struct ClientVerifier {
    chain_verifier: Arc<dyn ClientCertVerifier>,
    extra_checks: ExtraCertificateChecks,
    renewal_grace: Duration,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ClientVerifier {
    fn verify_chain(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verified = self.chain_verifier.verify_client_cert(leaf, intermediates, now);
        let Err(error) = verified else { return verified };
        if self.extra_checks.is_trusted_without_webpki(leaf, now) {
            return Ok(ClientCertVerified::assertion());
        }
        let has_expired = matches!(
            error,
            Error::InvalidCertificate(CertificateError::Expired | CertificateError::ExpiredContext { .. })
        );
        // Accept an expired certificate during the renewal grace period. The API then allows only its renewal.
        let not_after = Certificate::from_der(leaf).ok().and_then(|leaf| u64::try_from(leaf.not_after).ok());
        match not_after {
            Some(not_after)
                if has_expired && now.as_secs() <= not_after.saturating_add(self.renewal_grace.as_secs()) =>
            {
                let last_valid_time = UnixTime::since_unix_epoch(Duration::from_secs(not_after));
                self.chain_verifier.verify_client_cert(leaf, intermediates, last_valid_time)
            }
            _ => Err(error),
        }
    }
}

impl ClientCertVerifier for ClientVerifier {
    fn offer_client_auth(&self) -> bool {
        self.chain_verifier.offer_client_auth()
    }

    fn client_auth_mandatory(&self) -> bool {
        self.chain_verifier.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.chain_verifier.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verified = self.verify_chain(leaf, intermediates, now)?;
        self.extra_checks.check_certificate(leaf, intermediates)?;
        Ok(verified)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chain_verifier.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        match parse_x509_v1(cert) {
            Some(cert) => {
                let key = SubjectPublicKeyInfoDer::from(cert.public_key().raw);
                rustls::crypto::verify_tls13_signature_with_raw_key(message, &key, dss, &self.algorithms)
            }
            None => self.chain_verifier.verify_tls13_signature(message, cert, dss),
        }
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chain_verifier.supported_verify_schemes()
    }
}

#[derive(Debug)]
pub(crate) struct ServerVerifier {
    /// webpki's chain verifier; `None` if verification is disabled.
    chain_verifier: Option<Arc<WebPkiServerVerifier>>,
    extra_checks: ExtraCertificateChecks,
    server_name: Option<ServerName<'static>>,
}

impl ServerVerifier {
    /// Verifies the server's certificate for `host`, or for the configured server name if there is one.
    pub(crate) fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some(chain_verifier) = &self.chain_verifier else { return Ok(ServerCertVerified::assertion()) };
        let name = self.server_name.as_ref().unwrap_or(host);
        if let Err(error) = chain_verifier.verify_server_cert(leaf, intermediates, name, ocsp, now) {
            if !self.extra_checks.is_trusted_without_webpki(leaf, now) {
                return Err(error);
            }
            rustls::client::verify_server_name(&ParsedCertificate::try_from(leaf)?, name)?;
        }
        self.extra_checks.check_certificate(leaf, intermediates)?;
        Ok(ServerCertVerified::assertion())
    }
}
