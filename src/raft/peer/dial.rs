//! How members are called: at the address in a peer URL, with TLS where that begins with `https`.

use std::fmt;
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use tokio::net::TcpStream;
use url::Url;

use super::socket::tune;
use crate::trust::{self, Certificate, Stream};

/// Time limit for connecting to a member, including TLS and the greeting: up to four round trips, and lost packets.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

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
        let stream = TcpStream::connect(address.to_string()).await?;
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
