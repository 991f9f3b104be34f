//! Supported cipher suites and TLS versions.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, OnceLock};

use tokio_rustls::rustls;
use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::{SupportedCipherSuite, SupportedProtocolVersion, version};

use muster_config::TlsVersion;

use crate::TrustError;

/// The cryptography backend.
#[cfg(feature = "aws-lc")]
pub(crate) use tokio_rustls::rustls::crypto::aws_lc_rs as library;
#[cfg(not(feature = "aws-lc"))]
pub(crate) use tokio_rustls::rustls::crypto::ring as library;

/// Returns the rustls crypto provider with all supported cipher suites. The fastest suites are preferred, as in Go's
/// TLS library.
pub(crate) fn provider() -> Arc<CryptoProvider> {
    static PROVIDER: OnceLock<Arc<CryptoProvider>> = OnceLock::new();
    let quickest_first = || {
        #[cfg_attr(
            not(feature = "aws-lc"),
            expect(deprecated, reason = "ring has no post-quantum key exchange")
        )]
        let mut provider = library::default_provider();
        let rank =
            |suite: &SupportedCipherSuite| CIPHER_SUITES.iter().position(|(_, id)| *id == suite.suite());
        provider.cipher_suites.sort_by_key(|suite| rank(suite).unwrap_or(CIPHER_SUITES.len()));
        Arc::new(provider)
    };
    PROVIDER.get_or_init(quickest_first).clone()
}

/// Makes Muster's provider the default of this process, for a library that builds its own TLS configuration.
pub fn install_default_provider() {
    // An error means that an earlier call has done so.
    let _ = CryptoProvider::clone(&provider()).install_default();
}

/// Returns a crypto provider that offers only the cipher suites in `names`. An empty list enables all suites. If the
/// list contains no TLS 1.3 suite, all TLS 1.3 suites stay enabled, as in etcd.
///
/// # Errors
/// A name is unknown, or all names are [`WEAK_CIPHER_SUITES`].
pub(crate) fn provider_with_cipher_suites(names: &[String]) -> Result<Arc<CryptoProvider>, TrustError> {
    let all = provider();
    if names.is_empty() {
        return Ok(all);
    }
    let has_strong_suite = !names.iter().all(|name| is_weak(name));
    let named = names
        .iter()
        .filter(|name| !(has_strong_suite && is_weak(name)))
        .map(|name| find_cipher_suite(name))
        .collect::<Result<Vec<_>, _>>()?;
    let is_tls13 = |suite: &SupportedCipherSuite| suite.tls13().is_some();
    let has_tls13_suite = named.iter().any(is_tls13);
    let mut suites: Vec<SupportedCipherSuite> = named;
    if !has_tls13_suite {
        suites.extend(all.cipher_suites.iter().filter(|suite| is_tls13(suite)));
    }
    suites.dedup();
    Ok(Arc::new(CryptoProvider { cipher_suites: suites, ..(*all).clone() }))
}

fn is_weak(name: &str) -> bool {
    WEAK_CIPHER_SUITES.contains(&name)
}

/// Logs the suites in `names` that are not offered, once for each list.
pub(crate) fn warn_of_skipped_cipher_suites(names: &[String]) {
    static LOGGED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    let suites = names.iter().map(String::as_str).filter(|name| is_weak(name)).collect::<Vec<_>>().join(",");
    if !suites.is_empty() && LOGGED.lock().expect("logged suites lock poisoned").insert(suites.clone()) {
        tracing::warn!(suites, "skipping cipher suites with CBC, RC4 or no forward secrecy");
    }
}

fn find_cipher_suite(name: &str) -> Result<SupportedCipherSuite, TrustError> {
    let all = &provider().cipher_suites;
    let known = CIPHER_SUITES.iter().find(|(known, ..)| *known == name);
    // Go also accepts the ChaCha20 names without the hash suffix.
    let known = known.or_else(|| {
        let chacha = name.strip_suffix("_CHACHA20_POLY1305")?;
        CIPHER_SUITES
            .iter()
            .find(|(known, ..)| known.strip_suffix("_CHACHA20_POLY1305_SHA256") == Some(chacha))
    });
    let suite = known.and_then(|(_, id)| all.iter().find(|suite| suite.suite() == *id));
    let known = || CIPHER_SUITES.iter().map(|(name, _)| *name).collect();
    suite.copied().ok_or_else(|| TrustError::UnknownCipherSuite { name: name.into(), known: known() })
}

/// Suites that etcd accepts and rustls lacks.
const WEAK_CIPHER_SUITES: [&str; 16] = [
    "TLS_RSA_WITH_RC4_128_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA",
    "TLS_RSA_WITH_AES_256_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_RSA_WITH_AES_256_GCM_SHA384",
    "TLS_ECDHE_RSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA256",
];

/// Suites by their IANA names, in the order in which they are offered.
const CIPHER_SUITES: [(&str, rustls::CipherSuite); 9] = {
    use tokio_rustls::rustls::CipherSuite as C;
    [
        ("TLS_AES_128_GCM_SHA256", C::TLS13_AES_128_GCM_SHA256),
        ("TLS_AES_256_GCM_SHA384", C::TLS13_AES_256_GCM_SHA384),
        ("TLS_CHACHA20_POLY1305_SHA256", C::TLS13_CHACHA20_POLY1305_SHA256),
        ("TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256", C::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256),
        ("TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384", C::TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384),
        ("TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256", C::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256),
        ("TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256", C::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256),
        ("TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384", C::TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384),
        ("TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256", C::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256),
    ]
};

/// Returns the supported TLS versions from `min` to `max`.
pub(crate) fn protocol_versions(
    min: TlsVersion,
    max: Option<TlsVersion>,
) -> &'static [&'static SupportedProtocolVersion] {
    static ALL_VERSIONS: [&SupportedProtocolVersion; 2] = [&version::TLS13, &version::TLS12];
    match (min, max) {
        (TlsVersion::Tls12, Some(TlsVersion::Tls12)) => &ALL_VERSIONS[1..],
        (TlsVersion::Tls12, _) => &ALL_VERSIONS,
        (TlsVersion::Tls13, _) => &ALL_VERSIONS[..1],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suite_selection_by_name_keeps_tls_1_3() {
        let named = |names: &[&str]| {
            let names: Vec<String> = names.iter().map(|name| name.to_string()).collect();
            provider_with_cipher_suites(&names).map(|provider| provider.cipher_suites.len())
        };
        assert_eq!(named(&[]).unwrap(), 9);
        assert_eq!(named(&["TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256"]).unwrap(), 4);
        assert_eq!(named(&["TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305"]).unwrap(), 4);
        assert_eq!(named(&["TLS_AES_256_GCM_SHA384"]).unwrap(), 1);
        assert_eq!(named(&["TLS_RSA_WITH_AES_128_CBC_SHA", "TLS_AES_256_GCM_SHA384"]).unwrap(), 1);
        assert!(named(&["TLS_MISSPELLED", "TLS_AES_256_GCM_SHA384"]).is_err());
        let error = named(&["TLS_RSA_WITH_AES_128_CBC_SHA"]).unwrap_err().to_string();
        assert!(
            error.contains("CBC") && error.contains("TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256"),
            "{error}"
        );
        for (name, _) in CIPHER_SUITES {
            assert!(find_cipher_suite(name).is_ok(), "{name}");
        }
    }

    #[cfg(feature = "aws-lc")]
    #[test]
    fn the_first_key_exchange_resists_quantum_computers() {
        assert_eq!(provider().kx_groups[0].name(), rustls::NamedGroup::X25519MLKEM768);
    }
}
