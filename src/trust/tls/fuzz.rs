//! Fuzz targets for client certificates and CRLs; see `tests/fuzz`.

use std::sync::Arc;
use std::time::Duration;

use tokio_rustls::rustls::CertificateError;
use tokio_rustls::rustls::pki_types::{CertificateDer, UnixTime};
use tokio_rustls::rustls::server::danger::ClientCertVerifier;
use x509_parser::prelude::{CertificateRevocationList, FromDer, X509Certificate};

use muster_config::{CertificateSource, ClientCertAuth, KeyPairFiles, ListenerTls, TlsVersion};

use super::material::{TlsMaterial, TlsPaths};
use super::provider::provider;
use super::revocation::RevocationLists;
use super::verify::client_verifier;
use crate::authority::CertificateSubject;
use crate::fuzz::{AUTHORITY, NOW, Signer, with_signature};
use crate::{Certificate, pem};

/// A well-formed but invalid signature.
const INVALID_SIGNATURE: &[u8] = &[0x30, 6, 2, 1, 1, 2, 1, 1];

/// Signs `input`, a DER certificate body, with the trusted CA and verifies it as a client certificate.
pub fn certificate(input: &[u8]) {
    thread_local! {
        static LISTENER: (Signer, Arc<dyn ClientCertVerifier>) = (Signer::from_test_ca(), test_verifier());
    }
    let Ok(read) = Certificate::from_der(&with_signature(input, INVALID_SIGNATURE)) else { return };
    let _ = (read.is_for_host("m1.example.org"), read.is_expired(NOW));
    if let Some(name) = &read.common_name
        && let Ok(subject) = CertificateSubject::from_common_name(name, "m1".into(), read.addresses.clone())
        && let Ok(renewed) = subject.common_name()
    {
        assert_eq!(&renewed, name, "renewal would change the subject");
    }
    LISTENER.with(|(signer, listener)| {
        let now = UnixTime::since_unix_epoch(Duration::from_secs(NOW.unsigned_abs()));
        let verified = listener.verify_client_cert(&signer.sign(input).into(), &[], now);
        assert!(verified.is_err() || read.not_before <= NOW && NOW <= read.not_after, "it is not valid now");
        let forged = listener.verify_client_cert(&with_signature(input, INVALID_SIGNATURE).into(), &[], now);
        assert!(forged.is_err(), "an invalid signature was accepted");
    });
}

fn test_verifier() -> Arc<dyn ClientCertVerifier> {
    let file = std::env::temp_dir().join(format!("muster-fuzz-{}.pem", std::process::id()));
    std::fs::write(&file, AUTHORITY).expect("a file");
    let tls = ListenerTls {
        identity: CertificateSource::Files(KeyPairFiles { cert: file.clone(), key: file.clone() }),
        trusted_ca_file: Some(file.clone()),
        auth: ClientCertAuth::Required,
        common_name_is_user: true,
        crl_file: None,
        allowed_name: None,
        skip_address_check: true,
        cipher_suites: Vec::new(),
        min_version: TlsVersion::Tls12,
        max_version: None,
        client_identity: None,
        server_name: None,
        renewal_grace: Duration::ZERO,
    };
    let places =
        TlsPaths { identity: None, verifies_peer: true, trusted_ca_file: Some(&file), crl_file: None };
    let (material, _) = TlsMaterial::read(places, NOW, None).expect("a certificate");
    let listener = client_verifier(&tls, &provider(), &material).expect("build the verifier");
    std::fs::remove_file(&file).expect("it was there");
    listener
}

/// Signs `input`, a DER CRL body, with the CA and checks the CA's own certificate against it.
pub fn revocation_list(input: &[u8]) {
    thread_local! {
        static SIGNER: (Signer, Vec<CertificateDer<'static>>) =
            (Signer::from_test_ca(), pem::parse_certificates(AUTHORITY).expect("a certificate"));
    }
    let unsigned = with_signature(input, INVALID_SIGNATURE);
    let Ok((_, list)) = CertificateRevocationList::from_der(&unsigned) else { return };
    SIGNER.with(|(signer, authorities)| {
        let Ok(revocations) = RevocationLists::from_der(&[signer.sign(input).into()], authorities) else {
            return;
        };
        let (_, authority) = X509Certificate::from_der(&authorities[0]).expect("a certificate");
        if list.issuer().as_raw() != authority.subject().as_raw() {
            return;
        }
        let listed =
            list.iter_revoked_certificates().any(|revoked| revoked.raw_serial() == authority.raw_serial());
        let expected = if listed { Err(CertificateError::Revoked) } else { Ok(()) };
        assert_eq!(revocations.check_not_revoked(&authorities[0], &[]), expected);
        let forged = RevocationLists::from_der(&[unsigned.clone().into()], authorities);
        assert!(forged.is_err(), "an invalid signature was accepted");
    });
}
