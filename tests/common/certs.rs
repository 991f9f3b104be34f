//! Test CAs and certificates, created without Muster's own CA code.

use std::path::{Path, PathBuf};
use std::time::Duration;

use rcgen::{
    BasicConstraints, Certificate, CertificateParams, CertificateRevocationListParams, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256,
    RevokedCertParams, SerialNumber,
};

/// A test CA that writes its certificates to a directory.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    directory: PathBuf,
    /// PEM file with the CA certificate.
    pub file: PathBuf,
}

/// PEM files of a certificate and its private key.
#[derive(Clone, Debug)]
pub struct CertFiles {
    pub cert: PathBuf,
    pub key: PathBuf,
}

/// Deviations from a default, valid certificate.
#[derive(Clone, Debug, Default)]
pub struct CertOverrides {
    /// Start of validity in seconds from now. Default: one hour ago.
    pub not_before: Option<i64>,
    /// End of validity in seconds from now. Default: in one day.
    pub not_after: Option<i64>,
    pub serial: Option<u64>,
    /// Restricts the certificate to server or client authentication.
    pub usage: Option<ExtendedKeyUsagePurpose>,
    /// A second common name, added after the first.
    pub second_name: Option<&'static str>,
}

#[allow(clippy::disallowed_methods)] // TLS checks certificates against the real clock
fn params_valid_from(seconds: i64) -> rcgen::CertificateParams {
    let mut params = CertificateParams::default();
    let now =
        std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).expect("after 1970").as_secs();
    let then = now.checked_add_signed(seconds).expect("a time");
    params.not_before = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(then);
    params
}

impl Authority {
    pub fn new(directory: &Path, name: &str) -> Self {
        let mut params = params_valid_from(-3600);
        params.not_after = params_valid_from(86_400).not_before;
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params.distinguished_name.push(DnType::CommonName, name);
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).expect("a key");
        let certificate = params.self_signed(&key).expect("a certificate");
        let file = directory.join(format!("{name}.pem"));
        std::fs::write(&file, certificate.pem()).expect("a file");
        Self { issuer: Issuer::new(params, key), directory: directory.to_path_buf(), file }
    }

    /// Issues a valid certificate for `hosts`.
    pub fn issue(&self, common_name: &str, hosts: &[&str]) -> CertFiles {
        self.issue_with(common_name, hosts, CertOverrides::default())
    }

    pub fn issue_with(&self, common_name: &str, hosts: &[&str], overrides: CertOverrides) -> CertFiles {
        let hosts: Vec<String> = hosts.iter().map(|host| host.to_string()).collect();
        let mut params = CertificateParams::new(hosts).expect("hosts");
        params.not_before = params_valid_from(overrides.not_before.unwrap_or(-3600)).not_before;
        params.not_after = params_valid_from(overrides.not_after.unwrap_or(86_400)).not_before;
        params.serial_number = overrides.serial.map(SerialNumber::from);
        params.distinguished_name.push(DnType::CommonName, common_name);
        if let Some(second) = overrides.second_name {
            // 2.5.4.3 is the OID of the common name. With `DnType::CommonName`, rcgen would replace the first name.
            params.distinguished_name.push(DnType::CustomDnType(vec![2, 5, 4, 3]), second);
        }
        params.extended_key_usages = match overrides.usage {
            Some(usage) => vec![usage],
            None => vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth],
        };
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).expect("a key");
        let certificate: Certificate = params.signed_by(&key, &self.issuer).expect("a certificate");
        let name = |kind: &str| self.directory.join(format!("{common_name}-{}.{kind}", next_file_number()));
        let (cert, key_file) = (name("crt"), name("key"));
        std::fs::write(&cert, certificate.pem()).expect("a file");
        std::fs::write(&key_file, key.serialize_pem()).expect("a file");
        CertFiles { cert, key: key_file }
    }

    /// Writes a PEM revocation list for these serial numbers and returns its path.
    pub fn revoke(&self, serials: &[u64]) -> PathBuf {
        let revoked = |serial: &u64| RevokedCertParams {
            serial_number: SerialNumber::from(*serial),
            revocation_time: params_valid_from(-60).not_before,
            reason_code: None,
            invalidity_date: None,
        };
        let params = CertificateRevocationListParams {
            this_update: params_valid_from(-60).not_before,
            next_update: params_valid_from(86_400).not_before,
            crl_number: SerialNumber::from(1_u64),
            issuing_distribution_point: None,
            revoked_certs: serials.iter().map(revoked).collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        let list = params.signed_by(&self.issuer).expect("a list");
        let file = self.directory.join(format!("revoked-{}.pem", next_file_number()));
        std::fs::write(&file, list.pem().expect("PEM")).expect("a file");
        file
    }
}

/// Returns a number that makes a file name unique in this process.
fn next_file_number() -> usize {
    static MADE: std::sync::atomic::AtomicUsize = std::sync::atomic::AtomicUsize::new(0);
    MADE.fetch_add(1, std::sync::atomic::Ordering::Relaxed)
}
