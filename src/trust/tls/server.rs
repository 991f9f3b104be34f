//! The TLS server of one listener. Reloads its certificate files when they change.

use std::io;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::net::TcpStream;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::sign::SingleCertAndKey;
use tokio_rustls::{TlsAcceptor, TlsStream};

use muster_base::clock;
use muster_config::{CertificateSource, ClientCertAuth, ListenerKind, ListenerTls};

use super::close::send_and_close;
use super::files::FileMetadataSnapshot;
use super::handshakes::HandshakeLimiter;
use super::material::{TlsMaterial, TlsPaths};
use super::provider::library::Ticketer;
use super::{MaybeTlsStream, origin, provider, self_signed, verify};
use crate::{Certificate, TrustError};

/// First byte of a TLS connection: the handshake content type (RFC 8446, section 5.1).
pub const TLS_HANDSHAKE_CONTENT_TYPE: u8 = 0x16;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// ALPN protocols (RFC 7301) that the server offers to API clients, in order of preference. `h2` comes last because the
/// v2 keys API needs HTTP/1. gRPC clients still get `h2`, because they offer nothing else.
const ALPN_PROTOCOLS: [&[u8]; 3] = [b"http/1.1", b"http/1.0", b"h2"];

/// Performs the server handshakes of one listener. Clones share the state.
#[derive(Clone, Debug)]
pub struct TlsServer(Arc<TlsServerState>);

#[derive(Debug)]
struct TlsServerState {
    tls: ListenerTls,
    listener: ListenerKind,
    /// Host names for a self-signed certificate.
    hosts: Vec<String>,
    current: Mutex<LoadedServerFiles>,
    /// When the latest check of the files began. The lock is held during a check.
    last_check: Arc<tokio::sync::Mutex<Instant>>,
    handshakes: HandshakeLimiter,
}

#[derive(Debug)]
struct LoadedServerFiles {
    loaded: ServerTlsConfig,
    /// Metadata of the TLS files at the last load attempt, successful or not. Used to detect changes.
    file_metadata: FileMetadataSnapshot,
}

#[derive(Clone, Debug)]
struct ServerTlsConfig {
    config: Arc<ServerConfig>,
    material: TlsMaterial,
    validity: ValidityPeriod,
    /// Time at which the TLS files must be reloaded because a certificate expires, in Unix seconds. It is the earliest
    /// expiry among the trusted CAs and, if one is used, the server's self-signed certificate.
    earliest_expiry: Option<i64>,
}

/// Validity period of a certificate, in Unix seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ValidityPeriod {
    pub not_before: i64,
    pub not_after: i64,
}

impl ValidityPeriod {
    /// Returns the seconds from `now` until expiry, or 0 if the certificate has expired.
    pub fn remaining_seconds(self, now: i64) -> i64 {
        (self.not_after - now).max(0)
    }

    /// Returns whether less than a fifth of the certificate's validity period remains at `now`, in Unix seconds.
    pub fn expires_soon(self, now: i64) -> bool {
        self.remaining_seconds(now) < (self.not_after - self.not_before) / 5
    }
}

impl TlsServer {
    /// Loads the TLS files. `hosts` is used only for a self-signed certificate.
    pub fn new(tls: ListenerTls, listener: ListenerKind, hosts: Vec<String>) -> Result<Self, TrustError> {
        let file_metadata = FileMetadataSnapshot::from_paths(watched_files(&tls));
        let (loaded, _) = load_server_config(&tls, listener, &hosts, None)?;
        provider::warn_of_skipped_cipher_suites(&tls.cipher_suites);
        let current = Mutex::new(LoadedServerFiles { loaded, file_metadata });
        Ok(Self(Arc::new(TlsServerState {
            tls,
            listener,
            hosts,
            current,
            last_check: Arc::new(Instant::now().into()),
            handshakes: HandshakeLimiter::default(),
        })))
    }

    pub fn validity_period(&self) -> ValidityPeriod {
        self.0.current.lock().expect("certificates lock poisoned").loaded.validity
    }

    /// Whether a client certificate's common name authenticates a user.
    pub fn common_name_is_user(&self) -> bool {
        self.0.tls.common_name_is_user
    }

    /// Reloads the files if they have changed. Every handshake also does this.
    pub async fn refresh(&self) {
        self.config().await;
    }

    /// Returns the configuration after a check of the files that began during this call. Waiting handshakes share one
    /// check, so a listener needs one blocking thread, however many clients connect at once.
    async fn config(&self) -> Arc<ServerConfig> {
        let asked_at = Instant::now();
        let mut last_check = self.0.last_check.clone().lock_owned().await;
        if *last_check <= asked_at {
            let inner = self.0.clone();
            let checking = tokio::task::spawn_blocking(move || {
                *last_check = Instant::now();
                inner.reload_if_changed();
            });
            // This fails only if the runtime is shutting down.
            let _ = checking.await;
        }
        self.0.current.lock().expect("certificates lock poisoned").loaded.config.clone()
    }

    /// Performs the TLS handshake with the client at address `from`. If the client is rejected, the connection stays
    /// open briefly so that the client can read the TLS alert.
    ///
    /// # Errors
    /// The handshake fails or times out, or too many handshakes are running. See [`super::describe_tls_error`].
    pub async fn accept(&self, stream: TcpStream, from: IpAddr) -> io::Result<MaybeTlsStream> {
        let Some(handshake) = self.0.handshakes.try_acquire(from) else {
            return Err(io::Error::other("too many TLS handshakes are in progress"));
        };
        let timeout_error = || io::Error::new(io::ErrorKind::TimedOut, "the TLS handshake timed out");
        let result = tokio::time::timeout(HANDSHAKE_TIMEOUT, self.handshake(stream, from)).await;
        drop(handshake);
        match result.map_err(|_| timeout_error())? {
            Ok(stream) => Ok(stream),
            Err((error, refused)) => {
                if let Some(stream) = refused {
                    send_and_close(stream, &[]).await;
                }
                Err(error)
            }
        }
    }

    /// Performs the TLS handshake and checks the client's certificate. If the handshake itself fails, the socket is
    /// returned with the error, so that the caller can let the client read the TLS alert before closing.
    async fn handshake(
        &self,
        stream: TcpStream,
        from: IpAddr,
    ) -> Result<MaybeTlsStream, (io::Error, Option<TcpStream>)> {
        let acceptor = TlsAcceptor::from(self.config().await);
        let accepted = acceptor.accept(stream).into_fallible().await;
        let io = accepted.map_err(|(error, stream)| (error, Some(stream)))?;
        let certificate = self.client_certificate(&io, from).await.map_err(|error| (error, None))?;
        Ok(MaybeTlsStream::from_tls(TlsStream::Server(io), certificate))
    }

    /// Checks and returns the client's certificate, if it presented one.
    async fn client_certificate(
        &self,
        io: &tokio_rustls::server::TlsStream<TcpStream>,
        from: IpAddr,
    ) -> io::Result<Option<Certificate>> {
        let presented = io.get_ref().1.peer_certificates().and_then(|chain| chain.first());
        let certificate =
            presented.map(|leaf| Certificate::from_der(leaf)).transpose().map_err(io::Error::other)?;
        if let Some(certificate) = &certificate {
            self.check_client_certificate(certificate, from).await?;
        }
        Ok(certificate)
    }

    /// Checks the client's certificate after the handshake. Expiry is checked here because rustls skips that check for
    /// resumed TLS sessions. For connections from Raft peers, the certificate must also match the source address `from`.
    async fn check_client_certificate(&self, certificate: &Certificate, from: IpAddr) -> io::Result<()> {
        let tls = &self.0.tls;
        let refused = |reason: &str| Err(io::Error::new(io::ErrorKind::PermissionDenied, reason));
        let grace = i64::try_from(tls.renewal_grace.as_secs()).unwrap_or(i64::MAX);
        if certificate.is_expired(clock::wall_time().as_second().saturating_sub(grace)) {
            return refused("the peer's certificate has expired");
        }
        if self.0.listener == ListenerKind::Peers && !tls.skip_address_check {
            let certificate = certificate.clone();
            let matched =
                tokio::task::spawn_blocking(move || origin::is_valid_for_address(&certificate, from)).await;
            if !matched.unwrap_or_default() {
                return refused("the peer's certificate does not match its source address");
            }
        }
        Ok(())
    }
}

impl TlsServerState {
    /// Keeps the last usable configuration if reloading fails.
    fn reload_if_changed(&self) {
        let file_metadata = FileMetadataSnapshot::from_paths(watched_files(&self.tls));
        let now = clock::wall_time().as_second();
        let mut current = self.current.lock().expect("certificates lock poisoned");
        let has_expired = current.loaded.earliest_expiry.is_some_and(|until| until < now);
        if current.file_metadata != file_metadata || has_expired {
            let table = self.listener.table();
            let loaded =
                load_server_config(&self.tls, self.listener, &self.hosts, Some(&current.loaded.material));
            let errors = match loaded {
                Ok((loaded, errors)) => {
                    current.loaded = loaded;
                    errors
                }
                Err(error) => vec![error],
            };
            for error in &errors {
                tracing::warn!(
                    config_section = table, %error,
                    "cannot reload a listener's TLS file; keeping its previous contents"
                );
            }
            match errors.is_empty() {
                true => tracing::info!(config_section = table, "listener certificates reloaded"),
                // Ignore an expiry time that has already passed; it would trigger a reload on every handshake.
                false => {
                    current.loaded.earliest_expiry =
                        current.loaded.earliest_expiry.filter(|until| *until >= now)
                }
            }
            current.file_metadata = file_metadata;
        }
    }
}

fn watched_files(tls: &ListenerTls) -> impl Iterator<Item = &PathBuf> {
    let pair = match &tls.identity {
        CertificateSource::Files(files) => vec![&files.cert, &files.key],
        CertificateSource::SelfSigned { .. } => Vec::new(),
    };
    pair.into_iter().chain(&tls.trusted_ca_file).chain(&tls.crl_file)
}

/// Loads a listener's TLS files. If a file is unusable, its contents are taken from `previous` and its error is added to
/// the returned list.
fn load_server_config(
    tls: &ListenerTls,
    listener: ListenerKind,
    hosts: &[String],
    previous: Option<&TlsMaterial>,
) -> Result<(ServerTlsConfig, Vec<TrustError>), TrustError> {
    let now = clock::wall_time().as_second();
    let pair = match &tls.identity {
        CertificateSource::Files(files) => files.clone(),
        CertificateSource::SelfSigned { dir: directory, years } => {
            self_signed::load_or_generate(directory, hosts, *years)?
        }
    };
    let paths = TlsPaths {
        identity: Some(&pair),
        verifies_peer: tls.auth != ClientCertAuth::Off,
        trusted_ca_file: tls.trusted_ca_file.as_deref(),
        crl_file: tls.crl_file.as_deref(),
    };
    let (material, errors) = TlsMaterial::read(paths, now, previous)?;
    let identity = material.identity.clone();
    let identity = identity.ok_or_else(|| TrustError::Setup("no server certificate is configured".into()))?;
    let leaf = identity.cert.first().map(|leaf| Certificate::from_der(leaf)).transpose()?;
    let lifetime = leaf.map_or(ValidityPeriod { not_before: now, not_after: now }, |leaf| ValidityPeriod {
        not_before: leaf.not_before,
        not_after: leaf.not_after,
    });
    let provider = provider::provider_with_cipher_suites(&tls.cipher_suites)?;
    let verifier = verify::client_verifier(tls, &provider, &material)?;
    let mut earliest_expiry = material.trusted_roots.as_ref().and_then(|trusted| trusted.earliest_expiry);
    if matches!(tls.identity, CertificateSource::SelfSigned { .. }) {
        earliest_expiry = Some(
            earliest_expiry
                .map_or(lifetime.not_after, |earliest_expiry| earliest_expiry.min(lifetime.not_after)),
        );
    }
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(provider::protocol_versions(tls.min_version, tls.max_version))?
        .with_client_cert_verifier(verifier)
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(identity)));
    // Generate new session ticket keys, so that sessions verified with the old TLS files cannot be resumed.
    config.ticketer = Ticketer::new()?;
    if listener == ListenerKind::Clients {
        config.alpn_protocols = ALPN_PROTOCOLS.map(<[u8]>::to_vec).to_vec();
    }
    Ok((ServerTlsConfig { config: Arc::new(config), material, validity: lifetime, earliest_expiry }, errors))
}
