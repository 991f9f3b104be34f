//! The sessions that a client can resume, which saves both sides the signatures of a handshake.
//!
//! A resumed session keeps the certificates of its first handshake, and its tickets pass them on. So the sessions belong to one
//! state of the TLS files.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use tokio_rustls::rustls::NamedGroup;
use tokio_rustls::rustls::client::{
    ClientSessionMemoryCache, ClientSessionStore, Tls12ClientSessionValue, Tls13ClientSessionValue,
};
use tokio_rustls::rustls::pki_types::ServerName;

/// As in rustls's default.
const MAX_SESSIONS: usize = 256;
/// Time after a change of the files in which a handshake with the old ones may still deliver a ticket.
const LATE_TICKET_PERIOD: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(super) struct ClientSessions(Mutex<SessionCache>);

#[derive(Debug)]
struct SessionCache {
    sessions: ClientSessionMemoryCache,
    usable_from: Instant,
}

impl SessionCache {
    fn usable_after(delay: Duration) -> Self {
        Self { sessions: ClientSessionMemoryCache::new(MAX_SESSIONS), usable_from: Instant::now() + delay }
    }
}

impl ClientSessions {
    pub(super) fn new() -> Self {
        Self(Mutex::new(SessionCache::usable_after(Duration::ZERO)))
    }

    /// Forgets all sessions, including those of the handshakes in progress.
    pub(super) fn clear(&self) {
        *self.0.lock().expect("sessions lock poisoned") = SessionCache::usable_after(LATE_TICKET_PERIOD);
    }

    fn with_cache<T: Default>(&self, action: impl FnOnce(&ClientSessionMemoryCache) -> T) -> T {
        let cache = self.0.lock().expect("sessions lock poisoned");
        if cache.usable_from <= Instant::now() { action(&cache.sessions) } else { T::default() }
    }
}

impl ClientSessionStore for ClientSessions {
    fn set_kx_hint(&self, server: ServerName<'static>, group: NamedGroup) {
        self.with_cache(|cache| cache.set_kx_hint(server, group));
    }

    fn kx_hint(&self, server: &ServerName<'_>) -> Option<NamedGroup> {
        self.with_cache(|cache| cache.kx_hint(server))
    }

    fn set_tls12_session(&self, server: ServerName<'static>, session: Tls12ClientSessionValue) {
        self.with_cache(|cache| cache.set_tls12_session(server, session));
    }

    fn tls12_session(&self, server: &ServerName<'_>) -> Option<Tls12ClientSessionValue> {
        self.with_cache(|cache| cache.tls12_session(server))
    }

    fn remove_tls12_session(&self, server: &ServerName<'static>) {
        self.with_cache(|cache| cache.remove_tls12_session(server));
    }

    fn insert_tls13_ticket(&self, server: ServerName<'static>, ticket: Tls13ClientSessionValue) {
        self.with_cache(|cache| cache.insert_tls13_ticket(server, ticket));
    }

    fn take_tls13_ticket(&self, server: &ServerName<'static>) -> Option<Tls13ClientSessionValue> {
        self.with_cache(|cache| cache.take_tls13_ticket(server))
    }
}
