//! Errors in loading certificates and configuring TLS.

use std::io;
use std::path::PathBuf;

#[derive(Debug, thiserror::Error)]
pub enum TrustError {
    #[error("cannot read {}: {cause}{}", path.display(), permission_hint(cause))]
    Read { path: PathBuf, cause: io::Error },
    #[error("{} {message}", path.display())]
    InvalidFile { path: PathBuf, message: String },
    #[error("bad certificate: {0}")]
    Certificate(String),
    #[error("there is no cipher suite \"{name}\"; those that can be had are {}", known.join(", "))]
    UnknownCipherSuite {
        name: String,
        /// Names of the supported cipher suites.
        known: Vec<&'static str>,
    },
    #[error("TLS cannot be set up: {0}")]
    Setup(String),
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
        io::ErrorKind::PermissionDenied => {
            " (do this as its owner, or name files of your own: --cert, --key)"
        }
        _ => "",
    }
}
