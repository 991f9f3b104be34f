//! Connects to peer URLs, with TLS for `https`.

use std::fmt;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use tokio::net::TcpStream;
use url::Url;

use muster_trust::{self as trust, Certificate, MaybeTlsStream};

use super::socket::set_socket_options;

/// Time limit for connecting to a member, including the TLS and peer handshakes. Allows for four round trips and lost
/// packets.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for resolving a host name. It is shorter than [`CONNECT_TIMEOUT`], so that the error names DNS as the cause.
const RESOLVE_TIMEOUT: Duration = Duration::from_millis(4500);

/// Opens connections to members. Clones share the TLS client.
#[derive(Clone, Debug, Default)]
pub struct Dialer(Option<trust::TlsClient>);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerAddress {
    host: String,
    port: u16,
    uses_tls: bool,
}

impl PeerAddress {
    pub fn from_url(url: &str) -> Option<Self> {
        let url = Url::parse(url).ok()?;
        let (host, port) = (url.host_str()?.to_string(), url.port_or_known_default()?);
        Some(Self { host, port, uses_tls: url.scheme() == "https" })
    }

    async fn resolve(&self) -> io::Result<Vec<SocketAddr>> {
        let cause =
            match tokio::time::timeout(RESOLVE_TIMEOUT, tokio::net::lookup_host(self.to_string())).await {
                Ok(Ok(addresses)) => return Ok(addresses.collect()),
                Ok(Err(error)) => error.to_string().replace("failed to lookup address information: ", ""),
                Err(_) => "the lookup timed out".into(),
            };
        Err(io::Error::other(format!("cannot resolve the host name {} ({cause})", self.host)))
    }

    pub fn is_loopback(&self) -> bool {
        self.host == "localhost"
            || self.host.trim_matches(['[', ']']).parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
    }
}

impl fmt::Display for PeerAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.host, self.port)
    }
}

impl Dialer {
    pub fn new(tls: trust::TlsClient) -> Self {
        Self(Some(tls))
    }

    /// Reloads the TLS files and returns this member's client certificate, if any.
    pub async fn client_certificate(&self) -> Option<Certificate> {
        let tls = self.0.as_ref()?;
        tls.reload().await;
        tls.client_certificate()
    }

    /// Connects to `address`, with a TLS handshake if required. The caller sets the timeout.
    pub async fn connect(&self, address: &PeerAddress) -> io::Result<MaybeTlsStream> {
        let stream = TcpStream::connect(address.resolve().await?.as_slice()).await?;
        set_socket_options(&stream)?;
        let tls = match &self.0 {
            _ if !address.uses_tls => return Ok(MaybeTlsStream::Plain(stream)),
            Some(tls) => tls,
            None => return Err(io::Error::other("the peer URL uses https, but peer TLS is not configured")),
        };
        let secured = tls.connect(stream, &address.host).await;
        secured.map_err(|error| {
            let reason = trust::describe_tls_error(&error).unwrap_or_else(|| error.to_string());
            io::Error::new(error.kind(), reason)
        })
    }
}
