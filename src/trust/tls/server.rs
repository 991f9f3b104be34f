//! The called side of TLS: handshakes of one listener, with the certificates that lie in its files at that moment.

use std::io;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rustls::ServerConfig;
use rustls::sign::SingleCertAndKey;
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsStream};

use super::files::Stamps;
use super::handshakes::Handshakes;
use super::material::{Material, Places};
use super::parting::part;
use super::provider::library::Ticketer;
use super::{Stream, origin, provider, self_signed, verify};
use crate::clock;
use crate::config::{CertAuth, Identity, Listener, ListenerTls};
use crate::trust::{Certificate, TrustError};

/// The first byte of what speaks TLS (RFC 8446, section 5.1: a record with a handshake).
pub const TLS_BEGINS: u8 = 0x16;

/// How long a handshake may take, from the connection on.
const HANDSHAKE_LIMIT: Duration = Duration::from_secs(10);

/// What a listener for clients speaks, in the names of RFC 7301.
/// `h2` is last, so only clients that offer nothing else get it: gRPC clients, which are then told that v3 is not served.
const HTTP: [&[u8]; 3] = [b"http/1.1", b"http/1.0", b"h2"];

/// Handshakes of one listener. Clones share it.
#[derive(Clone, Debug)]
pub struct Server(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    tls: ListenerTls,
    listener: Listener,
    /// Whom a certificate of its own making is for.
    hosts: Vec<String>,
    current: Mutex<Current>,
    handshakes: Handshakes,
}

#[derive(Debug)]
struct Current {
    loaded: Loaded,
    /// The files as they were when they were looked at last, whether they could be used or not.
    stamps: Stamps,
}

#[derive(Clone, Debug)]
struct Loaded {
    config: Arc<ServerConfig>,
    material: Material,
    lifetime: Lifetime,
    /// When something in it ends that others rest on, in seconds since 1970.
    until: Option<i64>,
}

/// From when until when a certificate is valid, in seconds since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lifetime {
    /// Its begin.
    pub begins: i64,
    /// Its end.
    pub ends: i64,
}

impl Lifetime {
    /// Seconds that are left at `now`; none when it has ended.
    pub fn left(self, now: i64) -> i64 {
        (self.ends - now).max(0)
    }

    /// Whether less than a fifth is left.
    pub fn is_short(self, now: i64) -> bool {
        self.left(now) < (self.ends - self.begins) / 5
    }
}

impl Server {
    /// Reads the files. A certificate of its own making is for `hosts`.
    ///
    /// # Errors
    /// They cannot be used.
    pub fn new(tls: ListenerTls, listener: Listener, hosts: Vec<String>) -> Result<Self, TrustError> {
        let stamps = Stamps::of(watched(&tls));
        let (loaded, _) = load(&tls, listener, &hosts, None)?;
        let current = Mutex::new(Current { loaded, stamps });
        Ok(Self(Arc::new(Inner { tls, listener, hosts, current, handshakes: Handshakes::default() })))
    }

    /// How long the certificate is valid that is shown now.
    pub fn lifetime(&self) -> Lifetime {
        self.0.current.lock().expect("certificates lock poisoned").loaded.lifetime
    }

    /// Whether a caller's certificate says as which user it comes.
    pub fn names_users(&self) -> bool {
        self.0.tls.names_users
    }

    /// Looks whether the files have changed, and reads them then. It is looked at with each handshake as well.
    pub async fn refresh(&self) {
        self.config().await;
    }

    async fn config(&self) -> Arc<ServerConfig> {
        let inner = self.0.clone();
        match tokio::task::spawn_blocking(move || inner.fresh()).await {
            Ok(config) => config,
            // The runtime ends.
            Err(_) => self.0.current.lock().expect("certificates lock poisoned").loaded.config.clone(),
        }
    }

    /// Makes the handshake with who calls from an address. Who is not let in is given the time to read why.
    ///
    /// # Errors
    /// It takes too long, there are too many, the caller speaks no TLS or is not let in; [`super::explain`] has words for it.
    pub async fn accept(&self, stream: TcpStream, from: IpAddr) -> io::Result<Stream> {
        let Some(handshake) = self.0.handshakes.begin(from) else {
            return Err(io::Error::other("too many handshakes are under way"));
        };
        let late = || io::Error::new(io::ErrorKind::TimedOut, "the handshake took too long");
        let met = tokio::time::timeout(HANDSHAKE_LIMIT, self.meet(stream, from)).await;
        drop(handshake);
        match met.map_err(|_| late())? {
            Ok(stream) => Ok(stream),
            Err((error, refused)) => {
                if let Some(stream) = refused {
                    part(stream, &[]).await;
                }
                Err(error)
            }
        }
    }

    /// The connection that comes of a handshake, or the error, with the socket if a reason was sent on it.
    async fn meet(&self, stream: TcpStream, from: IpAddr) -> Result<Stream, (io::Error, Option<TcpStream>)> {
        let acceptor = TlsAcceptor::from(self.config().await);
        let accepted = acceptor.accept(stream).into_fallible().await;
        let io = accepted.map_err(|(error, stream)| (error, Some(stream)))?;
        let certificate = self.caller(&io, from).await.map_err(|error| (error, None))?;
        Ok(Stream::secured(TlsStream::Server(io), certificate))
    }

    /// Who has called, if they have shown it.
    async fn caller(
        &self,
        io: &tokio_rustls::server::TlsStream<TcpStream>,
        from: IpAddr,
    ) -> io::Result<Option<Certificate>> {
        let shown = io.get_ref().1.peer_certificates().and_then(|chain| chain.first());
        let certificate = shown.map(|leaf| Certificate::read(leaf)).transpose().map_err(io::Error::other)?;
        if let Some(certificate) = &certificate {
            self.check(certificate, from).await?;
        }
        Ok(certificate)
    }

    /// What may have changed since a session began that is taken up again, and what needs the caller's address.
    async fn check(&self, certificate: &Certificate, from: IpAddr) -> io::Result<()> {
        let tls = &self.0.tls;
        let refused = |why: &str| Err(io::Error::new(io::ErrorKind::PermissionDenied, why));
        let grace = i64::try_from(tls.renewal_grace.as_secs()).unwrap_or(i64::MAX);
        if certificate.has_ended(clock::wall_time().as_second().saturating_sub(grace)) {
            return refused("the certificate of the other end has expired");
        }
        if self.0.listener == Listener::Peers && !tls.skip_address_check {
            let certificate = certificate.clone();
            let looked = tokio::task::spawn_blocking(move || origin::matches(&certificate, from)).await;
            if !looked.unwrap_or_default() {
                return refused(
                    "the certificate of the other end is for other addresses than the one it comes from",
                );
            }
        }
        Ok(())
    }
}

impl Inner {
    /// What the files hold now, or held when they could be used last.
    fn fresh(&self) -> Arc<ServerConfig> {
        let stamps = Stamps::of(watched(&self.tls));
        let now = clock::wall_time().as_second();
        let mut current = self.current.lock().expect("certificates lock poisoned");
        let has_ended = current.loaded.until.is_some_and(|until| until < now);
        if current.stamps != stamps || has_ended {
            let table = self.listener.table();
            let loaded = load(&self.tls, self.listener, &self.hosts, Some(&current.loaded.material));
            let faults = match loaded {
                Ok((loaded, faults)) => {
                    current.loaded = loaded;
                    faults
                }
                Err(error) => vec![error],
            };
            for error in &faults {
                tracing::warn!(table, %error, "new certificates are not used; the old ones are kept");
            }
            match faults.is_empty() {
                true => tracing::info!(table, "certificates read again"),
                // Not again at each handshake.
                false => current.loaded.until = current.loaded.until.filter(|until| *until >= now),
            }
            current.stamps = stamps;
        }
        current.loaded.config.clone()
    }
}

/// The files whose changes count.
fn watched(tls: &ListenerTls) -> impl Iterator<Item = &PathBuf> {
    let pair = match &tls.identity {
        Identity::Files(files) => vec![&files.cert, &files.key],
        Identity::SelfSigned { .. } => Vec::new(),
    };
    pair.into_iter().chain(&tls.trusted_ca_file).chain(&tls.crl_file)
}

/// Reads the files; of what cannot be used, what was `before`, and why.
fn load(
    tls: &ListenerTls,
    listener: Listener,
    hosts: &[String],
    before: Option<&Material>,
) -> Result<(Loaded, Vec<TrustError>), TrustError> {
    let now = clock::wall_time().as_second();
    let pair = match &tls.identity {
        Identity::Files(files) => files.clone(),
        Identity::SelfSigned { folder, years } => self_signed::ensure(folder, hosts, *years)?,
    };
    let places = Places {
        identity: Some(&pair),
        verifies: tls.auth != CertAuth::Off,
        trusted_ca_file: tls.trusted_ca_file.as_deref(),
        crl_file: tls.crl_file.as_deref(),
    };
    let (material, faults) = Material::read(places, now, before)?;
    let identity = material.identity.clone();
    let identity = identity.ok_or_else(|| TrustError::Setup("there is no certificate to show".into()))?;
    let leaf = identity.cert.first().map(|leaf| Certificate::read(leaf)).transpose()?;
    let lifetime = leaf.map_or(Lifetime { begins: now, ends: now }, |leaf| Lifetime {
        begins: leaf.not_before,
        ends: leaf.not_after,
    });
    let provider = provider::with_suites(&tls.cipher_suites)?;
    let callers = verify::callers(tls, &provider, &material)?;
    let mut until = material.trusted.as_ref().and_then(|trusted| trusted.until);
    if matches!(tls.identity, Identity::SelfSigned { .. }) {
        until = Some(until.map_or(lifetime.ends, |until| until.min(lifetime.ends)));
    }
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(provider::versions(tls.min_version))?
        .with_client_cert_verifier(callers)
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(identity)));
    // New with the files, so that nobody takes up a session under what has been replaced.
    config.ticketer = Ticketer::new()?;
    if listener == Listener::Clients {
        config.alpn_protocols = HTTP.map(<[u8]>::to_vec).to_vec();
    }
    Ok((Loaded { config: Arc::new(config), material, lifetime, until }, faults))
}
