//! Self-signed certificates, as with etcd's `--auto-tls`. They provide encryption but no authentication.

use std::io;
use std::path::Path;
use std::time::Duration;

use rcgen::{
    CertificateParams, DnType, ExtendedKeyUsagePurpose, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256,
};

use muster_base::clock;
use muster_config::KeyPairFiles;

use super::files::{self, write_secret_file};
use crate::{Certificate, TrustError};

const YEAR: Duration = Duration::from_secs(365 * 86_400);

/// Returns the key pair in `directory`. Generates one for `hosts` if it is missing, unusable or expired.
pub(crate) fn load_or_generate(
    directory: &Path,
    hosts: &[String],
    years: u32,
) -> Result<KeyPairFiles, TrustError> {
    let pair = KeyPairFiles { cert: directory.join("cert.pem"), key: directory.join("key.pem") };
    let now = clock::wall_time().as_second();
    let is_usable = files::load_key_pair(&pair).is_ok_and(|identity| {
        let leaf = identity.cert.first().and_then(|leaf| Certificate::from_der(leaf).ok());
        leaf.is_some_and(|leaf| !leaf.is_expired(now))
    });
    if is_usable {
        return Ok(pair);
    }
    let (cert, key) =
        generate_certificate(hosts, years, now).map_err(|error| TrustError::Setup(error.to_string()))?;
    let write_file = |path: &Path, text: &str| write_secret_file(path, text.as_bytes());
    let write = || -> io::Result<()> {
        std::fs::create_dir_all(directory)?;
        write_file(&pair.key, &key)?;
        write_file(&pair.cert, &cert)
    };
    write().map_err(|cause| TrustError::WriteSelfSigned { directory: directory.to_path_buf(), cause })?;
    Ok(pair)
}

fn generate_certificate(hosts: &[String], years: u32, now: i64) -> Result<(String, String), rcgen::Error> {
    let mut params = CertificateParams::new(hosts)?;
    params.distinguished_name.push(DnType::OrganizationName, "muster");
    let since_1970 = Duration::from_secs(u64::try_from(now).unwrap_or_default());
    params.not_before = rcgen::date_time_ymd(1970, 1, 1) + since_1970;
    params.not_after = params.not_before + YEAR * years;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::KeyEncipherment];
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
    Ok((params.self_signed(&key)?.pem(), key.serialize_pem()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificate_is_reused_until_it_expires() {
        let directory = tempfile::tempdir().unwrap();
        let inside = directory.path().join("fixtures/client");
        let hosts = ["127.0.0.1".to_string(), "localhost".into()];
        let pair = load_or_generate(&inside, &hosts, 1).unwrap();
        let first = std::fs::read(&pair.cert).unwrap();
        assert_eq!(load_or_generate(&inside, &hosts, 1).unwrap(), pair);
        assert_eq!(std::fs::read(&pair.cert).unwrap(), first);
        let (ended, key) = generate_certificate(&hosts, 1, 0).unwrap();
        std::fs::write(&pair.cert, &ended).unwrap();
        std::fs::write(&pair.key, key).unwrap();
        load_or_generate(&inside, &hosts, 1).unwrap();
        assert_ne!(std::fs::read(&pair.cert).unwrap(), ended.as_bytes());
    }
}
