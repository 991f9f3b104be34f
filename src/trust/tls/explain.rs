//! Turns TLS handshake errors into messages for operators.

use std::error::Error;
use std::io;

use tokio_rustls::rustls;
use tokio_rustls::rustls::{AlertDescription, CertificateError, InvalidMessage};

/// Describes the TLS error in the source chain of `error`; `None` if there is none.
pub fn describe_tls_error(error: &(dyn Error + 'static)) -> Option<String> {
    find_rustls_error(error).map(error_text)
}

/// Whether the server refused a missing or invalid client certificate. With TLS 1.3 the alert can arrive after a request
/// was sent, but the server has not read that request.
pub fn is_client_certificate_rejected(error: &(dyn Error + 'static)) -> bool {
    use AlertDescription::*;
    matches!(
        find_rustls_error(error),
        Some(rustls::Error::AlertReceived(
            CertificateRequired
                | CertificateExpired
                | CertificateRevoked
                | CertificateUnknown
                | BadCertificate
                | UnsupportedCertificate
                | UnknownCA
                | AccessDenied
        ))
    )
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
        rustls::Error::NoCertificatesPresented => "no certificate was shown, and one is needed here".into(),
        rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType) => {
            "the other end does not speak TLS".into()
        }
        rustls::Error::PeerIncompatible(reason) => {
            format!("no version or cipher suite in common ({reason:?})")
        }
        error => error.to_string(),
    }
}

fn alert_text(alert: AlertDescription) -> &'static str {
    match alert {
        AlertDescription::CertificateRequired => "the other end asks for a certificate, and none was shown",
        AlertDescription::CertificateExpired => {
            "the other end says that the certificate shown to it is not valid now"
        }
        AlertDescription::CertificateRevoked => {
            "the other end says that the certificate shown to it was revoked"
        }
        AlertDescription::UnknownCA => {
            "the other end does not trust the authority of the certificate shown to it"
        }
        AlertDescription::AccessDenied => "the other end does not let in who has this certificate",
        AlertDescription::BadCertificate
        | AlertDescription::UnsupportedCertificate
        | AlertDescription::CertificateUnknown => "the other end does not take the certificate shown to it",
        AlertDescription::HandshakeFailure => {
            "the other end refuses: no cipher suite in common, or it asks for a certificate"
        }
        AlertDescription::ProtocolVersion => "the other end speaks no version of TLS that is spoken here",
        AlertDescription::InternalError => "the other end has failed inside",
        _ => "the other end has broken off the handshake",
    }
}

fn certificate_error_text(error: &CertificateError) -> String {
    let reason = match error {
        CertificateError::UnknownIssuer => "is not of an authority that is trusted here",
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => "has expired",
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
            "is not valid yet: compare the clocks"
        }
        CertificateError::Revoked => "was revoked",
        CertificateError::UnknownRevocationStatus => {
            "is of an authority that no revocation list here answers for"
        }
        CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
            "is for another host"
        }
        CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
            "is not for this purpose (extended key usage)"
        }
        CertificateError::ApplicationVerificationFailure => "has a name that is not let in here",
        error => return format!("the certificate of the other end cannot be taken: {error}"),
    };
    format!("the certificate of the other end {reason}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reason_is_found_below_other_errors() {
        #[derive(Debug, thiserror::Error)]
        #[error("a request failed")]
        struct Outer(#[source] io::Error);
        let inner = rustls::Error::InvalidCertificate(CertificateError::Revoked);
        let outer = Outer(io::Error::new(io::ErrorKind::InvalidData, inner));
        assert_eq!(describe_tls_error(&outer).unwrap(), "the certificate of the other end was revoked");
        assert_eq!(describe_tls_error(&Outer(io::ErrorKind::TimedOut.into())), None);
    }
}
