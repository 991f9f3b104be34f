//! TLS clients and servers, certificate verification, and the resulting streams.
//!
//! Files are checked on each handshake and reloaded if changed, so new certificates need no restart. If a changed file
//! is unusable, the error is logged and the previous contents stay in use.

mod chain;
mod client;
mod close;
mod explain;
mod files;
#[cfg(any(test, feature = "test-hooks"))]
pub(crate) mod fuzz;
mod handshakes;
mod material;
mod origin;
mod provider;
mod revocation;
mod self_signed;
mod server;
mod sessions;
mod stream;
mod verify;

pub use client::TlsClient;
pub use close::send_and_close;
pub use explain::{describe_tls_error, is_client_certificate_rejected};
pub(super) use files::read_file_with_size_limit;
pub use provider::install_default_provider;
pub(super) use provider::provider;
pub use server::{TLS_HANDSHAKE_CONTENT_TYPE, TlsServer};
pub use stream::{MaybeTlsStream, ReadHalf, WriteHalf};

#[cfg(test)]
mod tests;
