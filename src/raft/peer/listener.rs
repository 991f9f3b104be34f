//! Listener of the peer port: accepts TCP connections, performs the optional TLS handshake and checks the preface.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpStream};

use muster_trust::{self as trust, MaybeTlsStream};

use super::handshake::{self, PREFACE};
use super::socket::set_socket_options;

/// Time limit for each step of the handshake on a new connection.
pub(crate) const HANDSHAKE_STEP_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub struct PeerListener {
    tcp: TcpListener,
    tls: Option<trust::TlsServer>,
}

impl PeerListener {
    /// Wraps a TCP listener. If `tls` is given, every connection must use TLS.
    pub fn new(tcp: TcpListener, tls: Option<trust::TlsServer>) -> Self {
        Self { tcp, tls }
    }

    pub async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        self.tcp.accept().await
    }

    /// Performs the TLS handshake, if configured, and checks the protocol preface.
    ///
    /// # Errors
    /// `InvalidData` if TLS fails or the preface is wrong; otherwise a timeout or an I/O error.
    pub async fn read_preface(&self, stream: TcpStream, from: IpAddr) -> io::Result<MaybeTlsStream> {
        set_socket_options(&stream)?;
        let greeting = async {
            let mut stream = match &self.tls {
                None => MaybeTlsStream::Plain(stream),
                Some(tls) => tls.accept(stream, from).await.map_err(|error| {
                    let reason = trust::describe_tls_error(&error).unwrap_or_else(|| error.to_string());
                    io::Error::new(io::ErrorKind::InvalidData, reason)
                })?,
            };
            let mut preface = [0; PREFACE.len()];
            stream.read_exact(&mut preface).await?;
            handshake::check_preface(&preface)?;
            Ok(stream)
        };
        tokio::time::timeout(HANDSHAKE_STEP_TIMEOUT, greeting).await?
    }
}
