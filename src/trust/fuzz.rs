//! Fuzz targets for join tokens and signing requests; see `tests/fuzz`.

use std::net::IpAddr;

use base64::prelude::{BASE64_STANDARD, Engine};
use jiff::Timestamp;
use rcgen::{KeyPair, SigningKey};

use muster_base::ids::AdmissionId;

use super::Certificate;
use super::authority::{CertificateAuthority, CertificateSubject, PrivateKey, SigningRequest};
use super::token::{BASE32, ParsedJoinToken};

pub use super::tls::fuzz::{certificate, revocation_list};

/// CA of the fuzz corpus, valid for a hundred years.
pub const AUTHORITY: &str = include_str!("../../tests/data/tls/authority.pem");

const KEY: &str = include_str!("../../tests/data/tls/authority.key");

/// Fixed verification time in Unix seconds: 1 January 2027.
pub const NOW: i64 = 1_798_761_600;

/// Signs arbitrary content with the test CA's key.
pub struct Signer(KeyPair);

impl Signer {
    pub fn from_test_ca() -> Self {
        Self(KeyPair::from_pem(KEY).expect("a key"))
    }

    /// Signs the DER body of a certificate, signing request or CRL.
    pub fn sign(&self, content: &[u8]) -> Vec<u8> {
        with_signature(content, &self.0.sign(content).expect("a key can sign"))
    }
}

/// Wraps `content` and an unchecked ECDSA-SHA256 `signature` in DER.
pub fn with_signature(content: &[u8], signature: &[u8]) -> Vec<u8> {
    const ALGORITHM: &[u8] = &[0x30, 10, 6, 8, 0x2a, 0x86, 0x48, 0xce, 0x3d, 4, 3, 2];
    let bits = der_element(3, &[&[0], signature].concat());
    der_element(0x30, &[content, ALGORITHM, &bits].concat())
}

fn der_element(tag: u8, content: &[u8]) -> Vec<u8> {
    let length = u32::try_from(content.len()).expect("the length fits").to_be_bytes();
    let head: &[u8] =
        if content.len() < 128 { &[tag, length[3]] } else { &[&[tag, 0x84][..], &length].concat() };
    [head, content].concat()
}

/// Parses ASCII input as a token. Other input is first encoded as a token with a valid checksum.
pub fn token(input: &[u8]) {
    let text = match std::str::from_utf8(input) {
        Ok(text) if text.is_ascii() => text.to_string(),
        _ => format!("muster1_{}", BASE32.encode(&[input, &crc32fast::hash(input).to_be_bytes()].concat())),
    };
    let Ok(token) = text.parse::<ParsedJoinToken>() else { return };
    assert!((1..=super::token::MAX_TOKEN_ADDRESSES).contains(&token.addresses().len()));
    assert_eq!(token.reveal().parse().as_ref(), Ok(&token));
    for address in token.addresses() {
        let url = url::Url::parse(&format!("https://{address}/")).map(|url| url.port_or_known_default());
        assert!(url.is_err() || url == Ok(Some(address.port)), "{address} leads somewhere else");
    }
}

/// Fuzzes the handling of certificate signing requests. `input` is either a PEM request, or a DER request body that this
/// function signs first. Checks that the issued certificate copies no names from the request except IP addresses.
pub fn signing_request(input: &[u8]) {
    thread_local! {
        static SIGNER: (Signer, CertificateAuthority) =
            (Signer::from_test_ca(), CertificateAuthority::from_pem(AUTHORITY, &[PrivateKey::from_pem(KEY).expect("a key")]).expect("an authority"));
    }
    SIGNER.with(|(signer, authority)| {
        let text = match input.starts_with(b"-----") {
            true => String::from_utf8_lossy(input).into_owned(),
            false => {
                let digits = BASE64_STANDARD.encode(signer.sign(input));
                format!("-----BEGIN CERTIFICATE REQUEST-----\n{digits}\n-----END CERTIFICATE REQUEST-----\n")
            }
        };
        let Ok(request) = SigningRequest::from_pem(&text) else { return };
        let id = "8cd4acaff41c4de68c0a81e5d0070daa".parse().expect("a machine's id");
        let subject =
            CertificateSubject::Store { id, hostname: "m1".into(), addresses: request.addresses().to_vec() };
        let now = Timestamp::from_second(NOW).expect("a time");
        let signed = authority.sign(&request, &subject, &AdmissionId::new(7), now).expect("sign the request");
        let signed = Certificate::from_pem(&signed).expect("a certificate");
        assert_eq!(signed.common_name, subject.common_name().ok());
        assert_eq!(signed.organizational_unit.as_deref(), Some("0000000000000007"));
        assert_eq!(signed.dns_names, ["store.muster.internal", "localhost", "m1"]);
        let is_requested = |address: &IpAddr| address.is_loopback() || request.addresses().contains(address);
        assert!(signed.addresses.iter().all(is_requested), "{:?}", signed.addresses);
    });
}
