//! Address, TLS identity and refresh timing of a client connection.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use crate::trust::Certificate;

#[derive(Debug)]
pub struct ClientOrigin {
    pub address: SocketAddr,
    pub uses_tls: bool,
    /// Client certificate, if the listener maps certificates to users.
    pub certificate: Option<Arc<Certificate>>,
    pub last_refresh: LastRefresh,
}

/// Time at which the connection's latest TTL refresh was answered.
#[derive(Debug, Default)]
pub struct LastRefresh(Mutex<Option<Instant>>);

impl LastRefresh {
    pub fn record(&self) {
        *self.0.lock().expect("last refresh lock poisoned") = Some(Instant::now());
    }

    /// Returns zero before the first refresh, because the client may be opening one connection after another.
    pub fn elapsed(&self) -> Duration {
        self.0.lock().expect("last refresh lock poisoned").map_or(Duration::ZERO, |at| at.elapsed())
    }
}

impl ClientOrigin {
    /// Whether the connection is safe from eavesdropping: it uses TLS or loopback.
    pub fn is_private(&self) -> bool {
        self.uses_tls || self.address.ip().to_canonical().is_loopback()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_tls_only_this_machine_speaks_in_private() {
        let origin = |address: &str, secure| ClientOrigin {
            address: address.parse().unwrap(),
            uses_tls: secure,
            certificate: None,
            last_refresh: Default::default(),
        };
        for (address, secure, private) in [
            ("127.0.0.1:1", false, true),
            ("[::1]:1", false, true),
            ("[::ffff:127.0.0.1]:1", false, true),
            ("10.0.0.1:1", false, false),
            ("[fd00::1]:1", false, false),
            ("10.0.0.1:1", true, true),
        ] {
            assert_eq!(origin(address, secure).is_private(), private, "{address}, TLS {secure}");
        }
    }
}
