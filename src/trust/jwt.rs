//! Signs and verifies JSON Web Tokens (RFC 7519) with one configured algorithm and key.
//!
//! The signatures are those of rustls's provider. The crate jsonwebtoken lacks ES512, which etcd accepts, and cannot use ring.

use std::path::Path;

#[cfg(feature = "aws-lc")]
use aws_lc_rs::hmac;
use base64::prelude::{BASE64_URL_SAFE_NO_PAD as BASE64, Engine};
#[cfg(not(feature = "aws-lc"))]
use ring::hmac;
use subtle::ConstantTimeEq;
use tokio_rustls::rustls::SignatureScheme;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{
    CertificateDer, PrivateKeyDer, SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer,
};
use tokio_rustls::rustls::sign::Signer;
use x509_parser::prelude::{FromDer, SubjectPublicKeyInfo, X509Certificate};

use muster_config::JwtSettings;

use super::TrustError;
use super::tls::{provider, read_file_with_size_limit};

static HMAC_METHODS: [(&str, &hmac::Algorithm); 3] =
    [("HS256", &hmac::HMAC_SHA256), ("HS384", &hmac::HMAC_SHA384), ("HS512", &hmac::HMAC_SHA512)];

/// JWT signing methods that use a key pair: name, signature scheme and, for ECDSA, the byte size of `r` and of `s`.
const KEY_PAIR_SIGNING_METHODS: [(&str, SignatureScheme, Option<usize>); 10] = [
    ("RS256", SignatureScheme::RSA_PKCS1_SHA256, None),
    ("RS384", SignatureScheme::RSA_PKCS1_SHA384, None),
    ("RS512", SignatureScheme::RSA_PKCS1_SHA512, None),
    ("PS256", SignatureScheme::RSA_PSS_SHA256, None),
    ("PS384", SignatureScheme::RSA_PSS_SHA384, None),
    ("PS512", SignatureScheme::RSA_PSS_SHA512, None),
    ("ES256", SignatureScheme::ECDSA_NISTP256_SHA256, Some(32)),
    ("ES384", SignatureScheme::ECDSA_NISTP384_SHA384, Some(48)),
    ("ES512", SignatureScheme::ECDSA_NISTP521_SHA512, Some(66)),
    ("EdDSA", SignatureScheme::ED25519, None),
];

pub struct JwtKeys {
    method: String,
    keys: JwtKeyMaterial,
}

enum JwtKeyMaterial {
    Secret(Box<hmac::Key>),
    Pair {
        signer: Option<Box<dyn Signer>>,
        algorithm: &'static dyn SignatureVerificationAlgorithm,
        public_key: Vec<u8>,
        ecdsa_number_bytes: Option<usize>,
    },
}

impl JwtKeys {
    /// Reads the key files. Fails if a key does not suit the method, or if the two keys are not a pair.
    pub fn load(settings: &JwtSettings) -> Result<Self, TrustError> {
        let method = settings.sign_method.clone();
        let keys = match HMAC_METHODS.iter().find(|(name, _)| *name == method) {
            Some((_, algorithm)) => {
                let path = settings.private_key.as_deref();
                let path = path.ok_or_else(|| TrustError::Jwt(format!("{method} needs priv-key")))?;
                let secret = read_file_with_size_limit(path)?;
                if secret.is_empty() {
                    return Err(TrustError::invalid_file(path, "is empty"));
                }
                JwtKeyMaterial::Secret(Box::new(hmac::Key::new(**algorithm, &secret)))
            }
            None => load_key_pair(settings)?,
        };
        let keys = Self { method, keys };
        if keys.sign(b"{}").is_some_and(|token| keys.verify(&token).is_none()) {
            return Err(TrustError::Jwt("pub-key does not belong to priv-key".into()));
        }
        Ok(keys)
    }

    /// Returns a signed JWT with the JSON object `claims` as its payload, or `None` if there is no signing key.
    pub fn sign(&self, claims: &[u8]) -> Option<String> {
        let header = format!(r#"{{"alg":"{}","typ":"JWT"}}"#, self.method);
        let text = format!("{}.{}", BASE64.encode(header), BASE64.encode(claims));
        let signature = match &self.keys {
            JwtKeyMaterial::Secret(key) => hmac::sign(key, text.as_bytes()).as_ref().to_vec(),
            JwtKeyMaterial::Pair { signer, ecdsa_number_bytes, .. } => {
                let signature = signer.as_ref()?.sign(text.as_bytes()).ok()?;
                match ecdsa_number_bytes {
                    Some(size) => ecdsa_signature_from_der(&signature, *size)?,
                    None => signature,
                }
            }
        };
        Some(format!("{text}.{}", BASE64.encode(signature)))
    }

    /// Verifies the signature of `token` and returns its claims. Always uses the configured algorithm, whatever the
    /// token's header says.
    pub fn verify(&self, token: &str) -> Option<Vec<u8>> {
        let (text, signature) = token.rsplit_once('.')?;
        let signature = BASE64.decode(signature).ok()?;
        let is_valid = match &self.keys {
            JwtKeyMaterial::Secret(key) => hmac::verify(key, text.as_bytes(), &signature).is_ok(),
            JwtKeyMaterial::Pair { algorithm, public_key, ecdsa_number_bytes, .. } => {
                let signature = match ecdsa_number_bytes {
                    Some(size) => ecdsa_signature_to_der(&signature, *size)?,
                    None => signature,
                };
                algorithm.verify_signature(public_key, text.as_bytes(), &signature).is_ok()
            }
        };
        BASE64.decode(text.split_once('.').filter(|_| is_valid)?.1).ok()
    }
}

fn load_key_pair(settings: &JwtSettings) -> Result<JwtKeyMaterial, TrustError> {
    let (method, provider) = (&settings.sign_method, provider());
    let supported = KEY_PAIR_SIGNING_METHODS.iter().filter_map(|(name, scheme, size)| {
        let mut mapping = provider.signature_verification_algorithms.mapping.iter();
        Some((*name, *scheme, *size, *mapping.find(|(known, _)| known == scheme)?.1.first()?))
    });
    let Some((_, scheme, ecdsa_number_bytes, algorithm)) = supported.clone().find(|known| known.0 == method)
    else {
        let names: Vec<_> = supported.map(|known| known.0).chain(HMAC_METHODS.map(|known| known.0)).collect();
        return Err(TrustError::Jwt(format!("unknown sign-method {method}: expected {}", names.join(", "))));
    };
    let (mut signer, mut public_key) = (None, None);
    if let Some(path) = &settings.private_key {
        // Discard the parser's message, which could quote the key.
        let unusable = || TrustError::invalid_file(path, format!("contains no PEM private key for {method}"));
        let key = PrivateKeyDer::from_pem_slice(&read_file_with_size_limit(path)?).map_err(|_| unusable())?;
        let key = provider.key_provider.load_private_key(key).map_err(|_| unusable())?;
        signer = Some(key.choose_scheme(&[scheme]).ok_or_else(unusable)?);
        public_key = key.public_key().and_then(|info| public_key_from_spki(&info));
    }
    if let Some(path) = &settings.public_key {
        public_key = Some(load_public_key(path)?);
    }
    let public_key = public_key.ok_or_else(|| TrustError::Jwt(format!("{method} needs pub-key")))?;
    Ok(JwtKeyMaterial::Pair { signer, algorithm, public_key, ecdsa_number_bytes })
}

fn load_public_key(path: &Path) -> Result<Vec<u8>, TrustError> {
    let pem = read_file_with_size_limit(path)?;
    let from_certificate = || {
        let der = CertificateDer::from_pem_slice(&pem).ok()?;
        public_key_from_spki(X509Certificate::from_der(&der).ok()?.1.public_key().raw)
    };
    let bits =
        SubjectPublicKeyInfoDer::from_pem_slice(&pem).ok().and_then(|info| public_key_from_spki(&info));
    bits.or_else(from_certificate)
        .ok_or_else(|| TrustError::invalid_file(path, "contains no PEM public key or certificate"))
}

/// Returns the key inside a DER `SubjectPublicKeyInfo`.
fn public_key_from_spki(info: &[u8]) -> Option<Vec<u8>> {
    Some(SubjectPublicKeyInfo::from_der(info).ok()?.1.subject_public_key.data.to_vec())
}

/// Converts an ECDSA signature from DER to JWT's format: `r` and `s`, each `size` bytes long (RFC 7518, 3.4).
fn ecdsa_signature_from_der(der: &[u8], size: usize) -> Option<Vec<u8>> {
    let read = |reader: yasna::BERReader| reader.collect_sequence_of(|it| Ok(it.read_bigint_bytes()?.0));
    let padded = |number: &Vec<u8>| [&vec![0; size], &number[..]].concat().split_off(number.len());
    Some(yasna::parse_der(der, read).ok()?.iter().flat_map(padded).collect())
}

fn ecdsa_signature_to_der(numbers: &[u8], size: usize) -> Option<Vec<u8>> {
    let write = |writer: &mut yasna::DERWriterSeq| {
        numbers.chunks(size).for_each(|number| writer.next().write_bigint_bytes(number, true));
    };
    (numbers.len() == 2 * size).then(|| yasna::construct_der(|writer| writer.write_sequence(write)))
}

pub fn hmac_sha256(key: &[u8], message: &[u8]) -> Vec<u8> {
    hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), message).as_ref().to_vec()
}

/// Compares two secrets in a time that does not depend on where they differ.
pub fn equal_in_constant_time(a: &[u8], b: &[u8]) -> bool {
    a.ct_eq(b).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(method: &str, private: Option<&str>, public: Option<&str>) -> Result<JwtKeys, TrustError> {
        let directory = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| {
            std::fs::write(directory.path().join(name), text).unwrap();
            directory.path().join(name)
        };
        JwtKeys::load(&JwtSettings {
            sign_method: method.into(),
            private_key: private.map(|text| write("private", text)),
            public_key: public.map(|text| write("public", text)),
        })
    }

    #[test]
    fn hmac_matches_rfc_4231() {
        let start = |mac: Vec<u8>| u32::from_be_bytes(mac[..4].try_into().unwrap());
        let sign =
            |algorithm| hmac::sign(&hmac::Key::new(algorithm, b"Jefe"), b"what do ya want for nothing?");
        let macs = HMAC_METHODS.map(|(_, algorithm)| start(sign(*algorithm).as_ref().to_vec()));
        assert_eq!(macs, [0x5bdc_c146, 0xaf45_d2e3, 0x164b_7a7b]);
        let message = b"Test Using Larger Than Block-Size Key - Hash Key First";
        assert_eq!(start(hmac_sha256(&[0xaa; 131], message)), 0x60e4_3159);
    }

    #[test]
    fn only_unchanged_tokens_verify() {
        let rsa = include_str!("../../tests/data/tls/version-1.key");
        let [p256, p384, ed25519] =
            [&rcgen::PKCS_ECDSA_P256_SHA256, &rcgen::PKCS_ECDSA_P384_SHA384, &rcgen::PKCS_ED25519]
                .map(|algorithm| rcgen::KeyPair::generate_for(algorithm).unwrap().serialize_pem());
        let methods = ["HS256", "RS256", "PS512", "ES256", "ES384", "EdDSA"];
        for (method, key) in methods.into_iter().zip(["secret", rsa, rsa, &p256, &p384, &ed25519]) {
            let keys = load(method, Some(key), None).unwrap();
            let token = keys.sign(b"{\"a\":1}").unwrap();
            assert_eq!(keys.verify(&token).unwrap(), b"{\"a\":1}", "{method}");
            let changed = token.replace(&BASE64.encode(b"{\"a\":1}"), &BASE64.encode(b"{\"a\":2}"));
            let unsigned = &token[..=token.rfind('.').unwrap()];
            assert_eq!((keys.verify(&changed), keys.verify(unsigned)), (None, None), "{method}");
        }
    }

    #[test]
    fn ecdsa_numbers_keep_their_size() {
        for size in [32, 66] {
            let numbers = [vec![0; 2], vec![1; size - 2], vec![0xff; size]].concat();
            assert_eq!(
                ecdsa_signature_from_der(&ecdsa_signature_to_der(&numbers, size).unwrap(), size).unwrap(),
                numbers
            );
        }
    }

    #[test]
    fn unsuitable_keys_are_rejected() {
        let [key, other] =
            [(); 2].map(|()| rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap());
        let (private, public) = (key.serialize_pem(), key.public_key_pem());
        let token = load("ES256", Some(&private), Some(&public)).unwrap().sign(b"{}").unwrap();
        let verifier = load("ES256", None, Some(&public)).unwrap();
        assert!(verifier.verify(&token).is_some() && verifier.sign(b"{}").is_none());
        let error = |method, public| load(method, Some(&private), public).err().unwrap().to_string();
        let other = other.public_key_pem();
        assert!(error("ES256", Some(&other)).contains("does not belong"));
        assert!(error("RS256", None).contains("no PEM private key for RS256"));
        assert!(error("none", None).contains("unknown sign-method"));
    }
}
