//! AES-256-GCM encryption of secrets, with the TLS library's implementation.
//!
//! The key derives from the CA's private key. Members therefore seal, share and rotate both as one.

use std::fmt;

#[cfg(feature = "aws-lc")]
use aws_lc_rs::{aead, hmac};
#[cfg(not(feature = "aws-lc"))]
use ring::{aead, hmac};

use muster_base::util::text::to_hex;

use super::authority::PrivateKey;

pub const SECRET_KEY_BYTES: usize = 32;

/// DER of an `ECPrivateKey` (RFC 5915) up to its scalar: version 1, then an octet string of 32 bytes.
const SCALAR_PREFIX: [u8; 5] = [2, 1, 1, 4, 32];

#[derive(Clone, PartialEq, Eq)]
pub struct SecretKey(pub [u8; SECRET_KEY_BYTES]);

impl SecretKey {
    /// Uses only the private scalar, so that the result does not depend on how a library encodes the CA key.
    pub fn from_ca_key(key: &PrivateKey) -> Option<Self> {
        let mut windows = key.der().windows(SCALAR_PREFIX.len() + SECRET_KEY_BYTES);
        windows.find_map(|window| window.strip_prefix(&SCALAR_PREFIX)).and_then(Self::derive)
    }

    /// Ignores white space around the file's `content`. Returns `None` if the content is shorter than a key.
    pub fn from_file_content(content: &[u8]) -> Option<Self> {
        // A file of exactly one binary key may begin or end with any byte.
        Self::derive(if content.len() == SECRET_KEY_BYTES { content } else { content.trim_ascii() })
    }

    fn derive(material: &[u8]) -> Option<Self> {
        let key = keyed_hash(material, "muster secret key").as_ref().try_into().ok()?;
        (material.len() >= SECRET_KEY_BYTES).then_some(Self(key))
    }

    /// Returns a public name of the key.
    pub fn id(&self) -> String {
        to_hex(&keyed_hash(&self.0, "muster secret key id").as_ref()[..8])
    }

    /// Returns a random nonce, the ciphertext and its tag. Decryption needs the same `context`.
    pub fn encrypt(&self, context: &str, value: &[u8]) -> std::io::Result<Vec<u8>> {
        let (mut nonce, mut data) = ([0; aead::NONCE_LEN], value.to_vec());
        muster_base::util::random::fill(&mut nonce)?;
        self.cipher()
            .seal_in_place_append_tag(
                aead::Nonce::assume_unique_for_key(nonce),
                aead::Aad::from(context),
                &mut data,
            )
            .map_err(|_| std::io::Error::other("the value is too long for AES-GCM"))?;
        Ok([&nonce[..], &data].concat())
    }

    /// Returns `None` if the key, the context or any byte differs.
    pub fn decrypt(&self, context: &str, encrypted: &[u8]) -> Option<Vec<u8>> {
        let (nonce, data) = encrypted.split_first_chunk()?;
        let (nonce, mut data) = (aead::Nonce::assume_unique_for_key(*nonce), data.to_vec());
        Some(self.cipher().open_in_place(nonce, aead::Aad::from(context), &mut data).ok()?.to_vec())
    }

    fn cipher(&self) -> aead::LessSafeKey {
        aead::LessSafeKey::new(
            aead::UnboundKey::new(&aead::AES_256_GCM, &self.0).expect("the key has 256 bits"),
        )
    }
}

fn keyed_hash(key: &[u8], label: &str) -> hmac::Tag {
    hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), label.as_bytes())
}

impl fmt::Debug for SecretKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SecretKey(…)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ciphertext_is_bound_to_its_key_and_context() {
        let authority = PrivateKey::generate().unwrap();
        let encrypted = SecretKey::from_ca_key(&authority).unwrap().encrypt("db/1", b"a\0b").unwrap();
        let key = SecretKey::from_ca_key(&PrivateKey::from_pem(&authority.to_pem()).unwrap()).unwrap();
        assert_eq!(key.decrypt("db/1", &encrypted).unwrap(), b"a\0b");
        assert_ne!(key.encrypt("db/1", b"a\0b").unwrap(), encrypted);
        assert_eq!(key.decrypt("db/2", &encrypted), None);
        let other = SecretKey::from_ca_key(&PrivateKey::generate().unwrap()).unwrap();
        assert_eq!(other.decrypt("db/1", &encrypted), None);
        for at in 0..encrypted.len() {
            let mut damaged = encrypted.clone();
            damaged[at] ^= 1;
            assert_eq!(key.decrypt("db/1", &damaged), None);
            assert_eq!(key.decrypt("db/1", &encrypted[..at]), None);
        }
    }

    /// The bytes come from Node.js's crypto module. Stored secrets depend on this derivation and layout.
    #[test]
    fn a_recorded_ciphertext_decrypts() {
        let key = SecretKey::from_file_content(b"0123456789abcdef0123456789abcdef\r\n").unwrap();
        let encrypted =
            b"twelve bytes\xb4\xd2\xcb\x33\x1e\x6e\x4c\x15\x3c\xd0\x47\x22\x66\xa4\x26\x4f\x07\xd7";
        assert_eq!(key.decrypt("db/1", encrypted).unwrap(), b"pw");
        assert_eq!(key.id(), "4282cf6b1cfa110f");
        assert_eq!(SecretKey::from_file_content(b"short"), None);
    }
}
