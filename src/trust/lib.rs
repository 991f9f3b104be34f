//! Authentication and encryption of connections. Only this module uses `rustls` and the certificate crates.
//!
//! | module | contents |
//! |---|---|
//! | [`authority`] | the cluster's certificate authority, keys and subjects |
//! | [`jwt`] | JSON Web Tokens for v3 logins |
//! | [`secret_key`] | encryption of secrets |
//! | [`token`] | join tokens |
//! | `tls` | TLS for all listeners and clients |

pub mod authority;
mod certificate;
mod error;
pub mod fingerprint;
#[cfg(any(test, feature = "test-hooks"))]
pub mod fuzz;
pub mod jwt;
mod pem;
pub mod secret_key;
mod tls;
pub mod token;

pub use certificate::Certificate;
pub use error::TrustError;
pub use tls::{
    MaybeTlsStream, ReadHalf, TLS_HANDSHAKE_CONTENT_TYPE, TlsClient, TlsServer, WriteHalf,
    describe_tls_error, install_default_provider, is_client_certificate_rejected, send_and_close,
};
