//! The TLS client. Its certificate, key, CA and CRL files are checked for changes before each handshake, on a blocking
//! thread.

use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use tokio::net::TcpStream;
use tokio_rustls::rustls;
use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::client::{ResolvesClientCert, Resumption};
use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::sign::CertifiedKey;
use tokio_rustls::rustls::{ClientConfig, DigitallySignedStruct, Error, SignatureScheme};
use tokio_rustls::{TlsConnector, TlsStream};

use muster_base::clock;
use muster_config::ClientTls;

use super::files::{self, FileMetadataSnapshot};
use super::material::{TlsMaterial, TlsPaths};
use super::sessions::ClientSessions;
use super::verify::{self, ServerVerifier};
use super::{MaybeTlsStream, provider};
use crate::{Certificate, TrustError};

/// Performs client handshakes. Clones share the loaded certificates.
#[derive(Clone, Debug)]
pub struct TlsClient {
    config: Arc<ClientConfig>,
    files: Arc<ClientTlsFileCache>,
}

/// The client's TLS files, loaded on first use and reloaded when they change.
#[derive(Debug)]
struct ClientTlsFileCache {
    tls: ClientTls,
    provider: Arc<CryptoProvider>,
    current: Mutex<Option<LoadedClientFiles>>,
    /// Lock that allows only one reload of the TLS files at a time. Handshakes read the cached files under a different
    /// lock, so they do not wait for file I/O.
    reload_lock: Mutex<()>,
    sessions: Arc<ClientSessions>,
}

#[derive(Clone, Debug)]
struct LoadedClientFiles {
    verifier: Arc<ServerVerifier>,
    material: TlsMaterial,
    /// Earliest expiry of a trusted CA, in Unix seconds.
    earliest_expiry: Option<i64>,
    file_metadata: FileMetadataSnapshot,
}

impl TlsClient {
    /// Loads the configured files. System CAs are loaded only when a connection needs them.
    pub fn new(tls: &ClientTls) -> Result<Self, TrustError> {
        let provider = provider::provider_with_cipher_suites(&tls.cipher_suites)?;
        let files = Arc::new(ClientTlsFileCache {
            tls: tls.clone(),
            provider: provider.clone(),
            current: Mutex::new(None),
            reload_lock: Mutex::new(()),
            sessions: Arc::new(ClientSessions::new()),
        });
        if tls.trusted_ca_file.is_some() || tls.skip_verification {
            files.reload_if_changed()?;
        } else if let Some(identity) = &tls.identity {
            files::load_key_pair(identity)?;
        }
        let mut config = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(provider::protocol_versions(tls.min_version, tls.max_version))?
            .dangerous()
            .with_custom_certificate_verifier(files.clone())
            .with_client_cert_resolver(files.clone());
        config.resumption = Resumption::store(files.sessions.clone());
        Ok(Self { config: Arc::new(config), files })
    }

    /// Reads the files again if they have changed.
    pub async fn reload(&self) {
        let files = self.files.clone();
        if let Ok(Err(error)) = tokio::task::spawn_blocking(move || files.reload_if_changed()).await {
            tracing::warn!(%error, "cannot load the TLS client files; new TLS connections may fail");
        }
    }

    /// Returns the rustls configuration, for libraries that open their own connections. Call [`TlsClient::reload`]
    /// before each connection.
    pub fn config(&self) -> ClientConfig {
        (*self.config).clone()
    }

    /// Returns the client certificate as of the last reload. Servers identify the client by its common name.
    pub fn client_certificate(&self) -> Option<Certificate> {
        let presented = self.config.client_auth_cert_resolver.resolve(&[], &[])?;
        Certificate::from_der(presented.cert.first()?).ok()
    }

    /// Performs the handshake with `host`, a DNS name or IP address. Use [`super::describe_tls_error`] to turn an error
    /// into a message.
    pub async fn connect(&self, stream: TcpStream, host: &str) -> io::Result<MaybeTlsStream> {
        let host = host.trim_matches(['[', ']']).to_string();
        let name = ServerName::try_from(host).map_err(io::Error::other)?;
        self.reload().await;
        let io = TlsConnector::from(self.config.clone()).connect(name, stream).await?;
        let presented = io.get_ref().1.peer_certificates().and_then(|chain| chain.first());
        let certificate =
            presented.map(|leaf| Certificate::from_der(leaf)).transpose().map_err(io::Error::other)?;
        Ok(MaybeTlsStream::from_tls(TlsStream::Client(io), certificate))
    }
}

impl ClientTlsFileCache {
    fn cached_files(&self) -> Option<LoadedClientFiles> {
        self.current.lock().expect("certificates lock poisoned").clone()
    }

    /// Returns the cached TLS files, or tries to load them if none are cached. A load error is returned to the caller,
    /// so that a failed handshake can report the real cause.
    fn get_or_load(&self) -> Result<LoadedClientFiles, TrustError> {
        self.cached_files().map_or_else(|| self.reload_if_changed(), Ok)
    }

    fn reload_if_changed(&self) -> Result<LoadedClientFiles, TrustError> {
        let _reloading = self.reload_lock.lock().expect("certificate reload lock poisoned");
        let file_metadata = FileMetadataSnapshot::from_paths(self.watched_files());
        let now = clock::wall_time().as_second();
        let current = self.cached_files();
        if let Some(cached) = &current
            && cached.file_metadata == file_metadata
            && cached.earliest_expiry.is_none_or(|earliest_expiry| earliest_expiry >= now)
        {
            return Ok(cached.clone());
        }
        let previous = current.as_ref().map(|cached| &cached.material);
        let (loaded, errors) = self.load(file_metadata, now, previous)?;
        for error in &errors {
            tracing::warn!(%error, "cannot reload a TLS client file; keeping its previous contents");
        }
        *self.current.lock().expect("certificates lock poisoned") = Some(loaded.clone());
        if current.is_some() {
            self.sessions.clear();
        }
        Ok(loaded)
    }

    /// Loads the client's TLS files. If a file is unusable, its contents are taken from `previous` and its error is
    /// added to the returned list.
    fn load(
        &self,
        file_metadata: FileMetadataSnapshot,
        now: i64,
        previous: Option<&TlsMaterial>,
    ) -> Result<(LoadedClientFiles, Vec<TrustError>), TrustError> {
        let paths = TlsPaths {
            identity: self.tls.identity.as_ref(),
            verifies_peer: !self.tls.skip_verification,
            trusted_ca_file: self.tls.trusted_ca_file.as_deref(),
            crl_file: self.tls.crl_file.as_deref(),
        };
        let (material, errors) = TlsMaterial::read(paths, now, previous)?;
        let verifier = Arc::new(verify::server_verifier(&self.tls, &self.provider, &material)?);
        // Ignore an expiry time that has already passed; it would trigger a reload on every handshake.
        let earliest_expiry = material
            .trusted_roots
            .as_ref()
            .and_then(|trusted| trusted.earliest_expiry)
            .filter(|earliest_expiry| *earliest_expiry >= now);
        Ok((LoadedClientFiles { verifier, material, earliest_expiry, file_metadata }, errors))
    }

    fn watched_files(&self) -> impl Iterator<Item = &PathBuf> {
        let pair = self.tls.identity.iter().flat_map(|files| [&files.cert, &files.key]);
        pair.chain(&self.tls.trusted_ca_file).chain(&self.tls.crl_file)
    }
}

fn to_rustls_error(error: TrustError) -> Error {
    Error::General(error.to_string())
}

impl ServerCertVerifier for ClientTlsFileCache {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.get_or_load().map_err(to_rustls_error)?.verifier.verify(leaf, intermediates, host, ocsp, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        rustls::crypto::verify_tls12_signature(message, cert, dss, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        rustls::crypto::verify_tls13_signature(message, cert, dss, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

impl ResolvesClientCert for ClientTlsFileCache {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        match self.get_or_load() {
            Ok(current) => current.material.identity,
            Err(error) => {
                tracing::warn!(%error, "cannot load the client certificate; connecting without one");
                None
            }
        }
    }

    fn has_certs(&self) -> bool {
        self.tls.identity.is_some()
    }
}
