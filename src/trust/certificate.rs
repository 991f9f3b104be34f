//! Parses the X.509 certificate fields that Muster uses.

use sha2::{Digest, Sha256};
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer, X509Certificate};

use muster_base::ids::AdmissionId;
use muster_base::util::text::to_hex;

use super::{TrustError, pem};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certificate {
    /// Subject common name, which access control uses as the user name.
    pub common_name: Option<String>,
    /// Organizational unit (OU) of the subject. The cluster's CA stores an id here that stays the same across renewals.
    /// Certificates are revoked by this id.
    pub organizational_unit: Option<String>,
    /// Common name of the issuer.
    pub issuer: Option<String>,
    /// Serial number in hex.
    pub serial: String,
    /// Hash of the public key; see [`key_id`].
    pub key_id: String,
    pub dns_names: Vec<String>,
    /// IP addresses among the subject alternative names.
    pub addresses: Vec<std::net::IpAddr>,
    /// Start of validity, in Unix seconds.
    pub not_before: i64,
    /// End of validity, in Unix seconds.
    pub not_after: i64,
}

/// Returns the first 16 bytes of the public key's SHA-256, in hex.
pub(crate) fn key_id(bits: &[u8]) -> String {
    to_hex(&Sha256::digest(bits)[..16])
}

impl Certificate {
    /// Parses a DER certificate without verifying it.
    pub fn from_der(der: &[u8]) -> Result<Self, TrustError> {
        let (_, parsed) =
            X509Certificate::from_der(der).map_err(|error| TrustError::Certificate(error.to_string()))?;
        let subject = parsed.subject();
        let text = |attribute: Option<&x509_parser::x509::AttributeTypeAndValue<'_>>| {
            attribute.and_then(|attribute| attribute.as_str().ok()).map(str::to_string)
        };
        let mut certificate = Self {
            // Like Go, use the last of several common names.
            common_name: text(subject.iter_common_name().last()),
            organizational_unit: text(subject.iter_organizational_unit().next()),
            issuer: text(parsed.issuer().iter_common_name().last()),
            serial: to_hex(parsed.raw_serial()),
            key_id: key_id(&parsed.public_key().subject_public_key.data),
            dns_names: Vec::new(),
            addresses: Vec::new(),
            not_before: parsed.validity().not_before.timestamp(),
            not_after: parsed.validity().not_after.timestamp(),
        };
        let names = parsed.subject_alternative_name().map_err(|e| TrustError::Certificate(e.to_string()))?;
        for name in names.iter().flat_map(|names| &names.value.general_names) {
            match name {
                GeneralName::DNSName(name) => certificate.dns_names.push((*name).into()),
                GeneralName::IPAddress(bytes) => certificate.addresses.extend(parse_ip_address(bytes)),
                _ => {}
            }
        }
        Ok(certificate)
    }

    /// Parses the first certificate in a PEM text.
    pub fn from_pem(text: &str) -> Result<Self, TrustError> {
        let all = pem::parse_certificates(text).unwrap_or_default();
        let first = all.first().ok_or_else(|| TrustError::Certificate("no PEM certificate found".into()))?;
        Self::from_der(first)
    }

    /// Parses all certificates in a PEM text. Returns an empty list if any of them is malformed.
    pub fn all_from_pem(text: &str) -> Vec<Self> {
        let all = pem::parse_certificates(text).unwrap_or_default();
        all.iter().map(|der| Self::from_der(der)).collect::<Result<_, _>>().unwrap_or_default()
    }

    /// Whether the certificate has expired at `now`, in Unix seconds.
    pub fn is_expired(&self, now: i64) -> bool {
        now > self.not_after
    }

    /// Whether a DNS name in the certificate matches `host`. As in Go, `*` matches only the first label.
    pub fn is_for_host(&self, host: &str) -> bool {
        let host = host.trim_end_matches('.');
        self.dns_names.iter().any(|name| match (name.strip_prefix("*."), host.split_once('.')) {
            (Some(domain), Some((first, rest))) => !first.is_empty() && rest.eq_ignore_ascii_case(domain),
            (Some(_), None) => false,
            (None, _) => name.eq_ignore_ascii_case(host),
        })
    }

    /// Reads the admission id from the certificate's organizational unit (OU) field. All certificates of one machine or
    /// user share this id, and are revoked by it.
    pub fn admission_id(&self) -> Option<AdmissionId> {
        self.organizational_unit.as_ref()?.parse().ok()
    }
}

fn parse_ip_address(bytes: &[u8]) -> Option<std::net::IpAddr> {
    match bytes.len() {
        4 => <[u8; 4]>::try_from(bytes).ok().map(Into::into),
        16 => <[u8; 16]>::try_from(bytes).ok().map(Into::into),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_addresses_and_times_are_read() {
        let mut params = rcgen::CertificateParams::new(vec![
            "a.example".into(),
            "*.b.example".into(),
            "10.0.0.1".into(),
            "::1".into(),
        ])
        .unwrap();
        params.distinguished_name.push(rcgen::DnType::CommonName, "machine:07");
        params.distinguished_name.push(rcgen::DnType::OrganizationalUnitName, "00ff");
        params.serial_number = Some(vec![1, 171].into());
        params.not_before = rcgen::date_time_ymd(2026, 1, 1);
        params.not_after = rcgen::date_time_ymd(2026, 1, 2);
        let made = params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap();
        let read = Certificate::from_der(made.der()).unwrap();
        assert_eq!(read.common_name.as_deref(), Some("machine:07"));
        assert_eq!((read.organizational_unit.as_deref(), &*read.serial), (Some("00ff"), "01ab"));
        assert_eq!(read.addresses, ["10.0.0.1".parse::<std::net::IpAddr>().unwrap(), "::1".parse().unwrap()]);
        assert_eq!(read.not_after - read.not_before, 86_400);
        assert!(!read.is_expired(read.not_after) && read.is_expired(read.not_after + 1));
        for (host, is) in [
            ("a.example", true),
            ("A.Example.", true),
            ("x.b.example", true),
            ("b.example", false),
            (".b.example", false),
            ("x.y.b.example", false),
            ("example", false),
        ] {
            assert_eq!(read.is_for_host(host), is, "{host}");
        }
        assert!(Certificate::from_der(b"nonsense").is_err());
    }
}
