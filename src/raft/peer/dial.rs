//! How members are called: at the address in a peer URL, with TLS where that begins with `https`.

use std::fmt;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use tokio::net::TcpStream;
use url::Url;

use super::socket::tune;
use crate::trust::{self, Certificate, Stream};

/// Time limit for connecting to a member, including TLS and the greeting: up to four round trips, and lost packets.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Shorter than [`CONNECT_TIMEOUT`], so that a silent name server is reported as such.
const RESOLVE_TIMEOUT: Duration = Duration::from_millis(4500);

/// Calls members. Clones share what is known of certificates.
#[derive(Clone, Debug, Default)]
pub struct Dialer(Option<trust::Client>);

/// Where a member is reached.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Address {
    host: String,
    port: u16,
    /// It speaks TLS there.
    secure: bool,
}

impl Address {
    /// Of a peer URL, if it is one.
    pub fn of(url: &str) -> Option<Self> {
        let url = Url::parse(url).ok()?;
        let (host, port) = (url.host_str()?.to_string(), url.port_or_known_default()?);
        Some(Self { host, port, secure: url.scheme() == "https" })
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

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.host, self.port)
    }
}

impl Dialer {
    /// With this for those that speak TLS.
    pub fn new(tls: trust::Client) -> Self {
        Self(Some(tls))
    }

    /// The certificate that this member shows now, if it has any.
    pub async fn shown(&self) -> Option<Certificate> {
        let tls = self.0.as_ref()?;
        tls.reload().await;
        tls.shown()
    }

    /// Makes a connection, as long as it takes.
    ///
    /// # Errors
    /// Nobody is reached there, or somebody else.
    pub async fn connect(&self, address: &Address) -> io::Result<Stream> {
        let stream = TcpStream::connect(address.resolve().await?.as_slice()).await?;
        tune(&stream)?;
        let tls = match &self.0 {
            _ if !address.secure => return Ok(Stream::Plain(stream)),
            Some(tls) => tls,
            None => return Err(io::Error::other("nothing is known of certificates")),
        };
        let secured = tls.connect(stream, &address.host).await;
        secured.map_err(|error| {
            let why = trust::explain(&error).unwrap_or_else(|| error.to_string());
            io::Error::new(error.kind(), why)
        })
    }
}
