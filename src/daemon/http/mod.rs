//! Small HTTP/1 server for the daemons, with optional TLS. The store has its own server in `store::http`.

mod body;

pub use body::HttpBody;

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use hyper::body::{Body, Incoming};
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use nix::sys::socket::{setsockopt, sockopt::TcpUserTimeout};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpSocket, TcpStream, ToSocketAddrs, UnixListener, UnixStream, lookup_host};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio_util::bytes::Bytes;
use url::Url;

use muster_config::{ListenerKind, ListenerTls};
use muster_trust::{self as trust, Certificate, TrustError};

/// Limit on concurrent connections. Further ones wait in the backlog.
const MAX_CONNECTIONS: usize = 4096;
/// Listen backlog; the kernel caps it at `net.core.somaxconn`.
const LISTEN_BACKLOG: u32 = 4096;
/// Timeout for request headers, and for idle time between requests.
const HEADER_TIMEOUT: Duration = Duration::from_secs(30);
const BODY_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_BODY_BYTES: usize = 64 << 10;
/// Maximum request body size for a server that receives whole unit files.
const MAX_LARGE_BODY_BYTES: usize = 2 << 20;
const MAX_LARGE_BODY_CONNECTIONS: usize = 128;
/// A connection is closed when sent data stays unread or unacknowledged for this long (tcp(7)).
const TCP_USER_TIMEOUT: Duration = Duration::from_secs(60);
/// Delay after a failed accept, for example when file descriptors are exhausted.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

pub struct HttpServer {
    listener: ServerListener,
    max_connections: usize,
    max_body_bytes: usize,
}

enum ServerListener {
    Network(TcpListener, Option<trust::TlsServer>),
    Socket(UnixListener),
}

/// The client of a connection. Attached to each request as an extension.
#[derive(Clone, Debug)]
pub enum HttpPeer {
    /// A local process with permission to open the Unix socket.
    Socket,
    /// A TCP client. Its certificate is included only if the listener authenticates users by the certificate's common
    /// name.
    Network(Option<Arc<Certificate>>),
}

#[derive(Debug, thiserror::Error)]
pub enum HttpServerError {
    #[error("cannot listen on {url}: {cause}")]
    Listen { url: String, cause: io::Error },
    #[error("cannot use the certificate for {url}: {cause}")]
    Trust { url: String, cause: TrustError },
}

impl HttpServer {
    /// Listens at `url`, with TLS if the scheme is `https`.
    pub async fn bind(
        url: &Url,
        tls: Option<&ListenerTls>,
        listener: ListenerKind,
    ) -> Result<Self, HttpServerError> {
        let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
        let tls = tls.filter(|_| url.scheme() == "https");
        let server =
            tls.map(|tls| trust::TlsServer::new(tls.clone(), listener, vec![host.into()])).transpose();
        let server = server.map_err(|cause| HttpServerError::Trust { url: url.to_string(), cause })?;
        let address = (host, url.port_or_known_default().unwrap_or_default());
        let listener = bind_tcp(address).await;
        let listener = listener.map_err(|cause| HttpServerError::Listen { url: url.to_string(), cause })?;
        Ok(Self::new(ServerListener::Network(listener, server)))
    }

    /// Serves an existing Unix socket, such as one passed by systemd.
    pub fn from_unix_listener(listener: std::os::unix::net::UnixListener) -> io::Result<Self> {
        listener.set_nonblocking(true)?;
        Ok(Self::new(ServerListener::Socket(UnixListener::from_std(listener)?)))
    }

    fn new(listener: ServerListener) -> Self {
        Self { listener, max_connections: MAX_CONNECTIONS, max_body_bytes: MAX_BODY_BYTES }
    }

    /// Accepts request bodies up to `MAX_LARGE_BODY_BYTES`. Also allows fewer concurrent connections, to bound memory
    /// use.
    pub fn allow_large_bodies(self) -> Self {
        Self { max_connections: MAX_LARGE_BODY_CONNECTIONS, max_body_bytes: MAX_LARGE_BODY_BYTES, ..self }
    }

    /// Listens without TLS, for local clients or a trusted network.
    pub async fn bind_plaintext(address: SocketAddr) -> io::Result<Self> {
        Ok(Self::new(ServerListener::Network(bind_tcp(address).await?, None)))
    }

    /// Returns the bound address, including a port chosen by the kernel. Fails for a Unix socket.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        match &self.listener {
            ServerListener::Network(listener, _) => listener.local_addr(),
            ServerListener::Socket(_) => Err(io::ErrorKind::Unsupported.into()),
        }
    }

    /// Serves requests until the future is dropped. Oversized or slow bodies are rejected without calling `handler`.
    pub async fn serve<F, A, C>(self, handler: F) -> !
    where
        F: Fn(Request<Bytes>) -> A + Clone + Send + Sync + 'static,
        A: Future<Output = Response<C>> + Send + 'static,
        C: Into<HttpBody> + 'static,
    {
        let permits = Arc::new(Semaphore::new(self.max_connections));
        let mut connections = JoinSet::new();
        loop {
            // The semaphore is never closed.
            let permit = permits.clone().acquire_owned().await;
            while connections.try_join_next().is_some() {}
            match self.listener.accept().await {
                Ok(connection) => {
                    let (handler, max_body_bytes) = (handler.clone(), self.max_body_bytes);
                    connections.spawn(async move {
                        connection.serve(max_body_bytes, handler).await;
                        drop(permit);
                    });
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot accept HTTP connections; retrying");
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        }
    }
}

enum AcceptedConnection {
    Network(TcpStream, SocketAddr, Option<trust::TlsServer>),
    Socket(UnixStream),
}

impl ServerListener {
    async fn accept(&self) -> io::Result<AcceptedConnection> {
        match self {
            Self::Network(listener, tls) => {
                let (stream, from) = listener.accept().await?;
                // This can fail if the client has already disconnected.
                let _ = setsockopt(&stream, TcpUserTimeout, &(TCP_USER_TIMEOUT.as_millis() as u32));
                Ok(AcceptedConnection::Network(stream, from, tls.clone()))
            }
            Self::Socket(listener) => Ok(AcceptedConnection::Socket(listener.accept().await?.0)),
        }
    }
}

impl AcceptedConnection {
    /// Performs the TLS handshake if needed, then serves the connection until it closes.
    async fn serve<F, A, C>(self, max_body_bytes: usize, handler: F)
    where
        F: Fn(Request<Bytes>) -> A + Clone + Send + Sync + 'static,
        A: Future<Output = Response<C>> + Send + 'static,
        C: Into<HttpBody> + 'static,
    {
        match self {
            Self::Socket(stream) => serve_connection(stream, HttpPeer::Socket, max_body_bytes, handler).await,
            Self::Network(stream, _, None) => {
                serve_connection(stream, HttpPeer::Network(None), max_body_bytes, handler).await
            }
            Self::Network(stream, from, Some(tls)) => match tls.accept(stream, from.ip()).await {
                Ok(stream) => {
                    let certificate = stream.certificate().filter(|_| tls.common_name_is_user()).cloned();
                    let (reading, writing) = stream.into_split();
                    serve_connection(
                        tokio::io::join(reading, writing),
                        HttpPeer::Network(certificate),
                        max_body_bytes,
                        handler,
                    )
                    .await;
                }
                Err(error) => {
                    let why = trust::describe_tls_error(&error).unwrap_or_else(|| error.to_string());
                    tracing::warn!(
                        %from, reason = why,
                        "TLS handshake with an HTTP client failed; closing the connection"
                    );
                }
            },
        }
    }
}

/// Like [`TcpListener::bind`], but with a large backlog. If the backlog overflows, clients wait seconds or minutes for
/// a SYN retransmission. Falls back from `[::]` to `0.0.0.0` on hosts without IPv6.
async fn bind_tcp(target: impl ToSocketAddrs) -> io::Result<TcpListener> {
    let mut last_error = None;
    let ipv4_fallback = |address: &SocketAddr| {
        let is_wildcard = address.is_ipv6() && address.ip().is_unspecified();
        is_wildcard.then(|| SocketAddr::from((Ipv4Addr::UNSPECIFIED, address.port())))
    };
    let addresses: Vec<SocketAddr> = lookup_host(target).await?.collect();
    for address in addresses.iter().copied().chain(addresses.iter().filter_map(ipv4_fallback)) {
        let listener = || {
            let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
            socket.set_reuseaddr(true)?;
            socket.bind(address)?;
            socket.listen(LISTEN_BACKLOG)
        };
        match listener() {
            Ok(listener) => return Ok(listener),
            Err(error) => last_error = Some(error),
        }
    }
    Err(last_error
        .unwrap_or_else(|| io::Error::new(io::ErrorKind::NotFound, "the host name resolves to no address")))
}

/// Serves HTTP requests on `stream`, with bodies of up to `max_body_bytes` bytes.
async fn serve_connection<S, F, A, C>(stream: S, peer: HttpPeer, max_body_bytes: usize, handler: F)
where
    S: AsyncRead + AsyncWrite + Unpin,
    F: Fn(Request<Bytes>) -> A + Clone + Send + Sync + 'static,
    A: Future<Output = Response<C>> + Send + 'static,
    C: Into<HttpBody> + 'static,
{
    let service = service_fn(move |request: Request<Incoming>| {
        let (handler, peer) = (handler.clone(), peer.clone());
        async move {
            let (mut parts, body) = request.into_parts();
            parts.extensions.insert(peer);
            let refuse = |status, reason: &str| text_response(status, reason).map(HttpBody::from);
            Ok::<_, !>(match tokio::time::timeout(BODY_TIMEOUT, read_body(body, max_body_bytes)).await {
                Ok(Some(bytes)) => handler(Request::from_parts(parts, bytes)).await.map(Into::into),
                Ok(None) => {
                    refuse(StatusCode::PAYLOAD_TOO_LARGE, "the request body is too large or incomplete\n")
                }
                Err(_) => refuse(StatusCode::REQUEST_TIMEOUT, "timed out reading the request body\n"),
            })
        }
    });
    let mut server = http1::Builder::new();
    server.timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT);
    if let Err(error) = server.serve_connection(TokioIo::new(stream), service).await {
        tracing::debug!(%error, "HTTP connection ended with an error");
    }
}

/// Reads the whole body. Returns `None` if it exceeds `max_body_bytes` bytes or the connection fails.
async fn read_body(mut body: Incoming, max_body_bytes: usize) -> Option<Bytes> {
    let mut bytes = Vec::new();
    loop {
        let frame = std::future::poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await;
        match frame {
            None => return Some(bytes.into()),
            Some(Err(_)) => return None,
            Some(Ok(frame)) => {
                if let Ok(data) = frame.into_data() {
                    if bytes.len() + data.len() > max_body_bytes {
                        return None;
                    }
                    bytes.extend_from_slice(&data);
                }
            }
        }
    }
}

pub fn text_response(status: StatusCode, text: impl Into<String>) -> Response<String> {
    build_response(status, "text/plain; charset=utf-8", text.into())
}

pub fn json_response(status: StatusCode, document: &serde_json::Value) -> Response<String> {
    build_response(status, "application/json", document.to_string())
}

fn build_response(status: StatusCode, content_type: &'static str, body: String) -> Response<String> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}
