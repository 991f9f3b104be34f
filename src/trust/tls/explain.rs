//! Turns TLS handshake errors into messages for operators.

use std::error::Error;
use std::io;

use tokio_rustls::rustls;
use tokio_rustls::rustls::{AlertDescription, CertificateError, InvalidMessage};

/// Describes the TLS error in the source chain of `error`; `None` if there is none.
pub fn describe_tls_error(error: &(dyn Error + 'static)) -> Option<String> {
    find_rustls_error(error)
        .map(error_text)
        .or_else(|| Some(alert_text(find_certificate_alert(error)?).into()))
}

/// Returns whether `error` means that the server rejected the client certificate as missing or invalid. If so, the
/// server has not processed the request. This holds even with TLS 1.3, where the rejection can arrive after the request
/// was sent.
pub fn is_client_certificate_rejected(error: &(dyn Error + 'static)) -> bool {
    find_certificate_alert(error).is_some()
}

/// Returns the TLS alert with which the peer rejected our certificate, if `error` was caused by one. Also matches on
/// error messages, because the HTTP/2 library reduces I/O errors to text.
fn find_certificate_alert(error: &(dyn Error + 'static)) -> Option<AlertDescription> {
    use AlertDescription::*;
    let alerts = [
        CertificateRequired,
        CertificateExpired,
        CertificateRevoked,
        CertificateUnknown,
        BadCertificate,
        UnsupportedCertificate,
        UnknownCA,
        AccessDenied,
    ];
    let mut root = error;
    while let Some(source) = root.source() {
        root = source;
    }
    let text = find_rustls_error(error).map_or_else(|| root.to_string(), ToString::to_string);
    alerts.into_iter().find(|alert| rustls::Error::AlertReceived(*alert).to_string() == text)
}

fn find_rustls_error<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a rustls::Error> {
    let mut next = Some(error);
    while let Some(error) = next {
        if let Some(error) = error.downcast_ref::<rustls::Error>() {
            return Some(error);
        }
        // `io::Error::source` skips the wrapped error.
        let inner = error.downcast_ref::<io::Error>().and_then(io::Error::get_ref);
        next = inner.map(|inner| inner as &(dyn Error + 'static)).or_else(|| error.source());
    }
    None
}

fn error_text(error: &rustls::Error) -> String {
    match error {
        rustls::Error::AlertReceived(alert) => alert_text(*alert).into(),
        rustls::Error::InvalidCertificate(error) => certificate_error_text(error),
        rustls::Error::NoCertificatesPresented => {
            "a certificate is required, but the peer presented none".into()
        }
        rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType) => {
            "the peer does not use TLS".into()
        }
        rustls::Error::PeerIncompatible(reason) => {
            format!("no version or cipher suite in common ({reason:?})")
        }
        error => error.to_string(),
    }
}

fn alert_text(alert: AlertDescription) -> &'static str {
    match alert {
        AlertDescription::CertificateRequired => {
            "the peer requires a client certificate, but none was presented"
        }
        AlertDescription::CertificateExpired => {
            "the peer rejected our certificate as expired or not yet valid"
        }
        AlertDescription::CertificateRevoked => "the peer rejected our certificate as revoked",
        AlertDescription::UnknownCA => "the peer does not trust the CA that signed our certificate",
        // The text in parentheses is what etcd logs, and what its operators search for.
        AlertDescription::AccessDenied => {
            "the peer does not allow access with our certificate (remote error: tls: bad certificate)"
        }
        AlertDescription::BadCertificate
        | AlertDescription::UnsupportedCertificate
        | AlertDescription::CertificateUnknown => "the peer rejected our certificate",
        AlertDescription::HandshakeFailure => {
            "the peer refused the TLS handshake: no cipher suite in common, or a client certificate is required"
        }
        AlertDescription::ProtocolVersion => "no TLS version in common with the peer",
        AlertDescription::InternalError => "the peer reported an internal TLS error",
        _ => "the peer aborted the TLS handshake",
    }
}

fn certificate_error_text(error: &CertificateError) -> String {
    let reason = match error {
        CertificateError::UnknownIssuer => "is not signed by a trusted CA",
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => "has expired",
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
            "is not valid yet; check the clocks of both machines"
        }
        CertificateError::Revoked => "was revoked",
        CertificateError::UnknownRevocationStatus => {
            "has an unknown revocation status: no revocation list covers its CA"
        }
        CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
            "is for another host"
        }
        CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
            "is not valid for this purpose (extended key usage)"
        }
        CertificateError::ApplicationVerificationFailure => {
            "has a name that is not allowed (client certificate authentication failed)"
        }
        error => return format!("the peer's certificate is invalid: {error}"),
    };
    format!("the peer's certificate {reason}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tls_error_is_found_in_the_source_chain() {
        #[derive(Debug, thiserror::Error)]
        #[error("a request failed")]
        struct Outer(#[source] io::Error);
        let inner = rustls::Error::InvalidCertificate(CertificateError::Revoked);
        let outer = Outer(io::Error::new(io::ErrorKind::InvalidData, inner));
        assert_eq!(describe_tls_error(&outer).unwrap(), "the peer's certificate was revoked");
        assert_eq!(describe_tls_error(&Outer(io::ErrorKind::TimedOut.into())), None);
    }
}
