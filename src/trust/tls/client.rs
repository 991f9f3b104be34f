//! The calling side of TLS. What is shown and who is believed lies in files, which are checked for changes before each
//! handshake, on a thread that may block.

use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{ResolvesClientCert, Resumption};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, DigitallySignedStruct, Error, SignatureScheme};
use tokio::net::TcpStream;
use tokio_rustls::{TlsConnector, TlsStream};

use super::files::{self, Stamps};
use super::material::{Material, Places};
use super::verify::{self, Called};
use super::{Stream, provider};
use crate::clock;
use crate::config::ClientTls;
use crate::trust::{Certificate, TrustError};

/// Handshakes with those who are called. Clones share it.
#[derive(Clone, Debug)]
pub struct Client {
    config: Arc<ClientConfig>,
    files: Arc<Files>,
}

/// What lies in the files, read when it is needed first and again when they change.
#[derive(Debug)]
struct Files {
    tls: ClientTls,
    provider: Arc<CryptoProvider>,
    current: Mutex<Option<Current>>,
    /// Held while the files are read; handshakes take only `current`.
    reloading: Mutex<()>,
}

#[derive(Clone, Debug)]
struct Current {
    called: Arc<Called>,
    material: Material,
    /// When the first authority ends, in seconds since 1970.
    until: Option<i64>,
    stamps: Stamps,
}

impl Client {
    /// Reads the files that are named. The system's authorities are looked for when somebody is called who needs them.
    ///
    /// # Errors
    /// They cannot be used.
    pub fn new(tls: &ClientTls) -> Result<Self, TrustError> {
        let provider = provider::with_suites(&tls.cipher_suites)?;
        let files = Arc::new(Files {
            tls: tls.clone(),
            provider: provider.clone(),
            current: Mutex::new(None),
            reloading: Mutex::new(()),
        });
        if tls.trusted_ca_file.is_some() || tls.skip_verification {
            files.fresh()?;
        } else if let Some(identity) = &tls.identity {
            files::identity(identity)?;
        }
        let mut config = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(provider::versions(tls.min_version))?
            .dangerous()
            .with_custom_certificate_verifier(files.clone())
            .with_client_cert_resolver(files.clone());
        if tls.identity.is_some() {
            // Whoever takes up a session is known by the certificate that was shown when it began. That may have been replaced, and
            // not be good any more. Connections are kept here, so that little is saved by it.
            config.resumption = Resumption::disabled();
        }
        Ok(Self { config: Arc::new(config), files })
    }

    /// Reads the files again if they have changed.
    pub async fn reload(&self) {
        let files = self.files.clone();
        if let Ok(Err(error)) = tokio::task::spawn_blocking(move || files.fresh()).await {
            tracing::warn!(%error, "cannot load the TLS client files");
        }
    }

    /// For a library that makes its own connections; it must call [`Client::reload`] before each.
    pub fn config(&self) -> ClientConfig {
        (*self.config).clone()
    }

    /// The certificate that is shown, as of the last reload. Its common name is whom the other end takes this one for.
    pub fn shown(&self) -> Option<Certificate> {
        let shown = self.config.client_auth_cert_resolver.resolve(&[], &[])?;
        Certificate::read(shown.cert.first()?).ok()
    }

    /// Makes the handshake on a connection to `host`, a name or an address.
    ///
    /// # Errors
    /// The other end speaks no TLS, is not believed or does not let this one in; [`super::explain`] has words for it.
    pub async fn connect(&self, stream: TcpStream, host: &str) -> io::Result<Stream> {
        let host = host.trim_matches(['[', ']']).to_string();
        let name = ServerName::try_from(host).map_err(io::Error::other)?;
        self.reload().await;
        let io = TlsConnector::from(self.config.clone()).connect(name, stream).await?;
        let shown = io.get_ref().1.peer_certificates().and_then(|chain| chain.first());
        let certificate = shown.map(|leaf| Certificate::read(leaf)).transpose().map_err(io::Error::other)?;
        Ok(Stream::secured(TlsStream::Client(io), certificate))
    }
}

impl Files {
    fn cached(&self) -> Option<Current> {
        self.current.lock().expect("certificates lock poisoned").clone()
    }

    /// The result of the last reload. Reads the files only if none has succeeded, so that the handshake names the cause.
    fn loaded(&self) -> Result<Current, TrustError> {
        self.cached().map_or_else(|| self.fresh(), Ok)
    }

    fn fresh(&self) -> Result<Current, TrustError> {
        let _reloading = self.reloading.lock().expect("certificate reload lock poisoned");
        let stamps = Stamps::of(self.watched());
        let now = clock::wall_time().as_second();
        let current = self.cached();
        if let Some(known) = &current
            && known.stamps == stamps
            && known.until.is_none_or(|until| until >= now)
        {
            return Ok(known.clone());
        }
        let before = current.as_ref().map(|known| &known.material);
        let (loaded, faults) = self.load(stamps, now, before)?;
        for error in &faults {
            tracing::warn!(%error, "new certificates are not used; the old ones are kept");
        }
        *self.current.lock().expect("certificates lock poisoned") = Some(loaded.clone());
        Ok(loaded)
    }

    /// Reads the files; of what cannot be used, what was `before`, and why.
    fn load(
        &self,
        stamps: Stamps,
        now: i64,
        before: Option<&Material>,
    ) -> Result<(Current, Vec<TrustError>), TrustError> {
        let places = Places {
            identity: self.tls.identity.as_ref(),
            verifies: !self.tls.skip_verification,
            trusted_ca_file: self.tls.trusted_ca_file.as_deref(),
            crl_file: self.tls.crl_file.as_deref(),
        };
        let (material, faults) = Material::read(places, now, before)?;
        let called = Arc::new(verify::called(&self.tls, &self.provider, &material)?);
        // Not again at each handshake.
        let until = material.trusted.as_ref().and_then(|trusted| trusted.until).filter(|until| *until >= now);
        Ok((Current { called, material, until, stamps }, faults))
    }

    fn watched(&self) -> impl Iterator<Item = &PathBuf> {
        let pair = self.tls.identity.iter().flat_map(|files| [&files.cert, &files.key]);
        pair.chain(&self.tls.trusted_ca_file).chain(&self.tls.crl_file)
    }
}

fn unusable(error: TrustError) -> Error {
    Error::General(error.to_string())
}

impl ServerCertVerifier for Files {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        between: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.loaded().map_err(unusable)?.called.verify(leaf, between, host, ocsp, now)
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

impl ResolvesClientCert for Files {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        match self.loaded() {
            Ok(current) => current.material.identity,
            Err(error) => {
                tracing::warn!(%error, "no certificate is shown");
                None
            }
        }
    }

    fn has_certs(&self) -> bool {
        self.tls.identity.is_some()
    }
}
