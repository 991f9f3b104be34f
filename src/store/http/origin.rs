//! Information about one client connection: its address, its TLS certificate and the time of its last TTL refresh.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use muster_trust::Certificate;

#[derive(Debug)]
pub(crate) struct ClientConnectionInfo {
    pub address: SocketAddr,
    pub uses_tls: bool,
    /// TLS certificate of the client. Set only if the listener is configured to use a certificate's common name as the
    /// user name.
    pub certificate: Option<Arc<Certificate>>,
    pub last_ttl_refresh: LastTtlRefreshTime,
}

/// Time at which the connection's latest TTL refresh was answered.
#[derive(Debug, Default)]
pub(crate) struct LastTtlRefreshTime(Mutex<Option<Instant>>);

impl LastTtlRefreshTime {
    pub(crate) fn record(&self) {
        *self.0.lock().expect("last refresh lock poisoned") = Some(Instant::now());
    }

    /// Returns the time since the last TTL refresh on this connection, or zero if there was none.
    ///
    /// The store may delay a refresh to batch it, but never by more than the returned time. The first refresh on a
    /// connection is therefore never delayed, which helps clients that reconnect for every request.
    pub(crate) fn elapsed(&self) -> Duration {
        self.0.lock().expect("last refresh lock poisoned").map_or(Duration::ZERO, |at| at.elapsed())
    }
}

impl ClientConnectionInfo {
    /// Whether the connection is safe from eavesdropping: it uses TLS or loopback.
    pub(crate) fn is_tls_or_loopback(&self) -> bool {
        self.uses_tls || self.address.ip().to_canonical().is_loopback()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_tls_and_loopback_connections_are_private() {
        let origin = |address: &str, secure| ClientConnectionInfo {
            address: address.parse().unwrap(),
            uses_tls: secure,
            certificate: None,
            last_ttl_refresh: Default::default(),
        };
        for (address, secure, private) in [
            ("127.0.0.1:1", false, true),
            ("[::1]:1", false, true),
            ("[::ffff:127.0.0.1]:1", false, true),
            ("10.0.0.1:1", false, false),
            ("[fd00::1]:1", false, false),
            ("10.0.0.1:1", true, true),
        ] {
            assert_eq!(origin(address, secure).is_tls_or_loopback(), private, "{address}, TLS {secure}");
        }
    }
}
