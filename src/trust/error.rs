//! Errors in loading certificates and configuring TLS.

use std::io;
use std::path::PathBuf;

#[derive(Debug, thiserror::Error)]
pub enum TrustError {
    #[error("cannot read {}: {cause}{}", path.display(), permission_hint(cause))]
    Read { path: PathBuf, cause: io::Error },
    #[error("cannot write the auto_tls certificate and key to {}: {cause}", directory.display())]
    WriteSelfSigned { directory: PathBuf, cause: io::Error },
    #[error("{} {message}", path.display())]
    InvalidFile { path: PathBuf, message: String },
    #[error("bad certificate: {0}")]
    Certificate(String),
    #[error("unknown cipher suite \"{name}\": expected one of {}", known.join(", "))]
    UnknownCipherSuite {
        name: String,
        /// Names of the supported cipher suites.
        known: Vec<&'static str>,
    },
    #[error("cannot set up TLS: {0}")]
    Setup(String),
    #[error("cannot set up JWT: {0}")]
    Jwt(String),
}

impl TrustError {
    /// Returns a `map_err` adapter for I/O errors on `path`.
    pub fn read_error(path: &std::path::Path) -> impl Fn(io::Error) -> Self + '_ {
        |cause| Self::Read { path: path.to_path_buf(), cause }
    }

    pub fn invalid_file(path: &std::path::Path, message: impl std::fmt::Display) -> Self {
        Self::InvalidFile { path: path.to_path_buf(), message: message.to_string() }
    }
}

impl From<tokio_rustls::rustls::Error> for TrustError {
    fn from(error: tokio_rustls::rustls::Error) -> Self {
        Self::Setup(error.to_string())
    }
}

fn permission_hint(cause: &io::Error) -> &'static str {
    match cause.kind() {
        io::ErrorKind::PermissionDenied => " (run as the file's owner, or pass your own --cert and --key)",
        _ => "",
    }
}
