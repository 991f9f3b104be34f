//! Join tokens, which an operator copies to a new machine.
//!
//! A token is `muster1_` followed by case-insensitive Crockford base32 of the CA fingerprint, the secret, the cluster's
//! addresses and a CRC-32 that detects copying mistakes. The digit in the prefix is the format version.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;
use std::sync::LazyLock;

use data_encoding::{Encoding, Specification};
use sha2::{Digest, Sha256};

use muster_base::util::text::to_hex;

use super::fingerprint::Fingerprint;

const TOKEN_PREFIX: &str = "muster1_";

/// Prefix shared by all token format versions.
const UNVERSIONED_TOKEN_PREFIX: &str = "muster";

pub const MAX_TOKEN_ADDRESSES: usize = 5;

/// Maximum length of a host name (RFC 1035).
const MAX_HOSTNAME_BYTES: usize = 253;

/// Maximum length of a token's text. It fits five host names of maximum length and some white space.
const MAX_TOKEN_BYTES: usize = 3 << 10;

/// Crockford's base32 alphabet, which avoids look-alike characters.
const BASE32_ALPHABET: &str = "0123456789abcdefghjkmnpqrstvwxyz";

pub(super) static BASE32: LazyLock<Encoding> = LazyLock::new(|| {
    let specification = Specification { symbols: BASE32_ALPHABET.into(), ..Specification::new() };
    specification.encoding().expect("the alphabet has 32 symbols")
});

const SECRET_BYTES: usize = 16;

/// Secret that authorizes joining the cluster. Displayed only as part of the token.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinSecret([u8; SECRET_BYTES]);

/// Client address of a store node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TokenAddress {
    pub host: TokenHost,
    pub port: u16,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TokenHost {
    Ip(IpAddr),
    /// A lower-case DNS name.
    Name(String),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ParsedJoinToken {
    /// Between one and [`MAX_TOKEN_ADDRESSES`] store addresses.
    addresses: Vec<TokenAddress>,
    /// Fingerprint of the CA that the store's certificates must chain to.
    pub ca_fingerprint: Fingerprint,
    pub secret: JoinSecret,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    #[error(
        "invalid join token: expected the prefix \"{TOKEN_PREFIX}\"; run `muster token create` to get a token"
    )]
    NotAToken,
    #[error(
        "this token was created by another version of Muster and has an unsupported format; install that version on \
         this machine"
    )]
    UnsupportedVersion,
    /// The token is truncated or mistyped.
    #[error("the token is incomplete or mistyped; copy the whole token again")]
    Damaged,
    #[error("a token must contain 1 to {MAX_TOKEN_ADDRESSES} addresses, not {0}")]
    Addresses(usize),
    #[error("invalid host \"{0}\": expected an IP address or a host name")]
    Host(String),
}

impl JoinSecret {
    /// Generates a random 128-bit secret.
    pub fn generate() -> Result<Self, std::io::Error> {
        let mut bytes = [0; SECRET_BYTES];
        muster_base::util::random::fill(&mut bytes)?;
        Ok(Self(bytes))
    }

    /// Returns the secret's SHA-256 in hex. The cluster stores only this hash. A slow password hash is unnecessary,
    /// because the secret has 128 random bits.
    pub fn hash(&self) -> String {
        to_hex(&Sha256::digest(self.0))
    }

    /// Returns the secret in base32, as sent in a join request.
    pub fn reveal(&self) -> String {
        BASE32.encode(&self.0)
    }

    /// Parses the output of [`JoinSecret::reveal`].
    pub fn from_base32(text: &str) -> Option<Self> {
        let bytes = BASE32.decode(text.as_bytes()).ok()?;
        bytes.try_into().ok().map(Self)
    }
}

impl fmt::Debug for JoinSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(…)")
    }
}

impl TokenAddress {
    /// Creates an address. `host` must be a DNS name or an IP address, with or without brackets.
    pub fn new(host: &str, port: u16) -> Result<Self, TokenError> {
        let bare = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
        if let Ok(ip) = bare.parse() {
            return Ok(Self { host: TokenHost::Ip(ip), port });
        }
        let is_host_char = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
        if host.is_empty() || host.len() > MAX_HOSTNAME_BYTES || !host.bytes().all(is_host_char) {
            return Err(TokenError::Host(host.into()));
        }
        Ok(Self { host: TokenHost::Name(host.to_ascii_lowercase()), port })
    }
}

/// Formats the address as `host:port` for use in a URL.
impl fmt::Display for TokenAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.host {
            TokenHost::Ip(IpAddr::V6(ip)) => write!(f, "[{ip}]:{}", self.port),
            TokenHost::Ip(IpAddr::V4(ip)) => write!(f, "{ip}:{}", self.port),
            TokenHost::Name(name) => write!(f, "{name}:{}", self.port),
        }
    }
}

impl ParsedJoinToken {
    /// Creates a token. Fails unless there are between one and [`MAX_TOKEN_ADDRESSES`] addresses.
    pub fn new(
        addresses: Vec<TokenAddress>,
        authority: Fingerprint,
        secret: JoinSecret,
    ) -> Result<Self, TokenError> {
        if addresses.is_empty() || addresses.len() > MAX_TOKEN_ADDRESSES {
            return Err(TokenError::Addresses(addresses.len()));
        }
        Ok(Self { addresses, ca_fingerprint: authority, secret })
    }

    /// Returns the store addresses in the token. There is always at least one.
    pub fn addresses(&self) -> &[TokenAddress] {
        &self.addresses
    }

    /// Returns the token text, which contains the secret.
    pub fn reveal(&self) -> String {
        let mut bytes = [&self.ca_fingerprint.0[..], &self.secret.0].concat();
        for TokenAddress { host, port } in &self.addresses {
            match host {
                TokenHost::Ip(IpAddr::V4(ip)) => {
                    bytes.push(0);
                    bytes.extend(ip.octets());
                }
                TokenHost::Ip(IpAddr::V6(ip)) => {
                    bytes.push(1);
                    bytes.extend(ip.octets());
                }
                TokenHost::Name(name) => {
                    bytes.push(2);
                    bytes.extend(u8::try_from(name.len()));
                    bytes.extend(name.as_bytes());
                }
            }
            bytes.extend(port.to_be_bytes());
        }
        bytes.extend(crc32fast::hash(&bytes).to_be_bytes());
        format!("{TOKEN_PREFIX}{}", BASE32.encode(&bytes))
    }
}

impl FromStr for ParsedJoinToken {
    type Err = TokenError;

    /// Parses a token. White space is ignored, because long tokens often get wrapped when copied.
    fn from_str(text: &str) -> Result<Self, TokenError> {
        if text.len() > MAX_TOKEN_BYTES {
            return Err(TokenError::NotAToken);
        }
        let normalized: String =
            text.chars().filter(|c| !c.is_whitespace()).map(|c| c.to_ascii_lowercase()).collect();
        let Some(digits) = normalized.strip_prefix(TOKEN_PREFIX) else {
            let number =
                normalized.strip_prefix(UNVERSIONED_TOKEN_PREFIX).and_then(|rest| rest.split_once('_'));
            let newer = number.is_some_and(|(number, _)| number.parse::<u16>().is_ok());
            return Err(if newer { TokenError::UnsupportedVersion } else { TokenError::NotAToken });
        };
        let bytes = BASE32.decode(digits.as_bytes()).map_err(|_| TokenError::Damaged)?;
        let (content, checksum) = bytes.split_last_chunk::<4>().ok_or(TokenError::Damaged)?;
        if crc32fast::hash(content) != u32::from_be_bytes(*checksum) {
            return Err(TokenError::Damaged);
        }
        parse_token_payload(content).ok_or(TokenError::Damaged)
    }
}

/// Parses the decoded token bytes, without the checksum.
fn parse_token_payload(bytes: &[u8]) -> Option<ParsedJoinToken> {
    let (authority, rest) = bytes.split_first_chunk()?;
    let (secret, mut rest) = rest.split_first_chunk()?;
    let mut addresses = Vec::new();
    while !rest.is_empty() {
        let (host, after) = parse_host(rest)?;
        let (port, after) = after.split_first_chunk()?;
        addresses.push(TokenAddress { host, port: u16::from_be_bytes(*port) });
        rest = after;
    }
    ParsedJoinToken::new(addresses, Fingerprint(*authority), JoinSecret(*secret)).ok()
}

fn parse_host(bytes: &[u8]) -> Option<(TokenHost, &[u8])> {
    let (kind, rest) = bytes.split_first()?;
    match kind {
        0 => {
            rest.split_first_chunk::<4>().map(|(ip, rest)| (TokenHost::Ip(Ipv4Addr::from(*ip).into()), rest))
        }
        1 => {
            rest.split_first_chunk::<16>().map(|(ip, rest)| (TokenHost::Ip(Ipv6Addr::from(*ip).into()), rest))
        }
        2 => {
            let (length, rest) = rest.split_first()?;
            let (name, rest) = rest.split_at_checked(usize::from(*length))?;
            // Apply the same validation as when a token is created.
            let TokenAddress { host, .. } = TokenAddress::new(std::str::from_utf8(name).ok()?, 0).ok()?;
            matches!(host, TokenHost::Name(_)).then_some((host, rest))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn token(hosts: &[&str]) -> ParsedJoinToken {
        let addresses = hosts.iter().map(|host| TokenAddress::new(host, 2379).unwrap()).collect();
        ParsedJoinToken::new(addresses, Fingerprint([7; 32]), JoinSecret([9; 16])).unwrap()
    }

    fn address() -> impl Strategy<Value = TokenAddress> {
        let host = prop_oneof![
            any::<u32>().prop_map(|ip| TokenHost::Ip(Ipv4Addr::from(ip).into())),
            any::<u128>().prop_map(|ip| TokenHost::Ip(Ipv6Addr::from(ip).into())),
            "[a-z][a-z0-9.-]{0,200}".prop_map(TokenHost::Name),
        ];
        (host, any::<u16>()).prop_map(|(host, port)| TokenAddress { host, port })
    }

    proptest! {
        #[test]
        fn token_round_trips(
            addresses in prop::collection::vec(address(), 1..=MAX_TOKEN_ADDRESSES),
            authority: [u8; 32],
            secret: [u8; 16],
        ) {
            let token = ParsedJoinToken::new(addresses, Fingerprint(authority), JoinSecret(secret)).unwrap();
            let normalized = token.reveal();
            prop_assert!(normalized.len() <= MAX_TOKEN_BYTES);
            prop_assert_eq!(normalized.parse(), Ok(token.clone()));
            prop_assert_eq!(normalized.to_uppercase().parse(), Ok(token.clone()));
            prop_assert_eq!(JoinSecret::from_base32(&token.secret.reveal()), Some(token.secret));
        }

        #[test]
        fn single_character_typo_is_detected(at in 0..90_usize, digit in 0..32_usize) {
            let token = token(&["10.0.0.1"]);
            let mut normalized = token.reveal().into_bytes();
            let place = TOKEN_PREFIX.len() + at % (normalized.len() - TOKEN_PREFIX.len());
            let before = std::mem::replace(&mut normalized[place], BASE32_ALPHABET.as_bytes()[digit]);
            let read = String::from_utf8(normalized).unwrap().parse::<ParsedJoinToken>();
            prop_assert_eq!(read, if before == BASE32_ALPHABET.as_bytes()[digit] { Ok(token) } else { Err(TokenError::Damaged) });
        }

        #[test]
        fn arbitrary_text_does_not_panic(text in "(muster1_)?\\PC{0,300}", digits in "muster1_[0-9a-hjkmnp-tv-z]{0,300}") {
            let _ = text.parse::<ParsedJoinToken>();
            let _ = digits.parse::<ParsedJoinToken>();
            let _ = JoinSecret::from_base32(&text);
        }

        #[test]
        fn arbitrary_payload_is_rejected_or_round_trips(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let content = [&bytes[..], &crc32fast::hash(&bytes).to_be_bytes()].concat();
            if let Ok(token) = format!("{TOKEN_PREFIX}{}", BASE32.encode(&content)).parse::<ParsedJoinToken>() {
                prop_assert_eq!(token.reveal().parse(), Ok(token));
            }
        }
    }

    #[test]
    fn invalid_tokens_give_specific_errors() {
        let normalized = token(&["10.0.0.1", "fd00::1", "[::1]", "Store.example.com"]).reveal();
        assert_eq!(normalized[..normalized.len() - 1].parse::<ParsedJoinToken>(), Err(TokenError::Damaged));
        assert_eq!("muster2_abc".parse::<ParsedJoinToken>(), Err(TokenError::UnsupportedVersion));
        for other in ["", "muster", "muster_", "10.0.0.1", &"x".repeat(9000)] {
            assert_eq!(other.parse::<ParsedJoinToken>(), Err(TokenError::NotAToken), "{other}");
        }
        let (first, second) = normalized.split_at(40);
        assert!(
            format!(" {first}\r\n  {second}\n").parse::<ParsedJoinToken>().is_ok(),
            "a broken line is no mistake"
        );
        assert_eq!(
            ParsedJoinToken::new(Vec::new(), Fingerprint([0; 32]), JoinSecret([0; 16])),
            Err(TokenError::Addresses(0))
        );
        std::assert_matches!(TokenAddress::new("a b", 1), Err(TokenError::Host(_)));
    }

    #[test]
    fn addresses_are_written_as_in_urls() {
        let token = token(&["10.0.0.1", "fd00::1", "Store.example.com"]);
        let shown: Vec<String> = token.addresses().iter().map(TokenAddress::to_string).collect();
        assert_eq!(shown, ["10.0.0.1:2379", "[fd00::1]:2379", "store.example.com:2379"]);
    }

    #[test]
    fn debug_output_hides_the_secret() {
        let token = token(&["10.0.0.1"]);
        let shown = format!("{token:?} {:?}", token.secret);
        assert!(!shown.contains(&token.secret.reveal()) && !shown.contains("9, 9"), "{shown}");
        assert_ne!(token.secret.hash(), token.secret.reveal());
    }

    #[test]
    fn the_format_is_that_of_earlier_releases() {
        let text = "muster1_0w3ge1r70w3ge1r70w3ge1r70w3ge1r70w3ge1r70w3ge1r70w3gj289144gj289144gj289144gj00a000022ab4fypq78";
        assert_eq!(token(&["10.0.0.1"]).reveal(), text);
    }
}
