//! PEM encoding of certificates (RFC 7468).

use base64::prelude::{BASE64_STANDARD, Engine};
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;

const PEM_LINE_CHARS: usize = 64;

/// Decodes all certificates in `text`, in order; `None` if the PEM is malformed.
pub(super) fn parse_certificates(text: &str) -> Option<Vec<CertificateDer<'static>>> {
    CertificateDer::pem_slice_iter(text.as_bytes()).collect::<Result<_, _>>().ok()
}

pub(super) fn encode(certificate: &CertificateDer<'_>) -> String {
    let digits = BASE64_STANDARD.encode(certificate);
    let mut text = "-----BEGIN CERTIFICATE-----\n".to_string();
    let mut rest = digits.as_str();
    while !rest.is_empty() {
        let (line, others) = rest.split_at(rest.len().min(PEM_LINE_CHARS));
        text.extend([line, "\n"]);
        rest = others;
    }
    text + "-----END CERTIFICATE-----\n"
}
