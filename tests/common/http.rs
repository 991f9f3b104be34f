//! A raw HTTP/1.1 keep-alive client that neither rewrites requests nor normalizes responses.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::sync::{Arc, Mutex};
use std::time::Duration;

#[cfg(feature = "aws-lc")]
pub use tokio_rustls::rustls::crypto::aws_lc_rs::default_provider;
#[cfg(not(feature = "aws-lc"))]
pub use tokio_rustls::rustls::crypto::ring::default_provider;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio_rustls::rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

/// Process-wide TLS client configuration, set by [`configure_tls`].
static TLS: Mutex<Option<Arc<ClientConfig>>> = Mutex::new(None);

/// Sets the CA, client certificate and key (all PEM) for later connections to `https://` URLs.
pub fn configure_tls(authority: &str, certificate: &str, key: &str) {
    let certificates = |text: &str| {
        CertificateDer::pem_slice_iter(text.as_bytes()).collect::<Result<Vec<_>, _>>().expect("certificates")
    };
    let mut roots = RootCertStore::empty();
    certificates(authority).into_iter().for_each(|known| roots.add(known).expect("an authority"));
    let provider = Arc::new(default_provider());
    let config = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let config = config.expect("versions").with_root_certificates(roots);
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).expect("a key");
    let config = config
        .with_client_auth_cert(certificates(certificate), key)
        .expect("the key matches the certificate");
    *TLS.lock().expect("the mutex is not poisoned") = Some(Arc::new(config));
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RawResponse {
    pub status: u16,
    /// Headers in the order and letter case in which they were received.
    pub headers: Vec<(String, String)>,
    pub body: Vec<u8>,
}

impl RawResponse {
    /// Looks up a header, ignoring case.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(n, _)| n.eq_ignore_ascii_case(name)).map(|(_, value)| value.as_str())
    }

    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    pub fn json(&self) -> serde_json::Value {
        serde_json::from_slice(&self.body).unwrap_or_else(|e| panic!("no JSON ({e}): {}", self.text()))
    }

    /// `X-Etcd-Index`.
    pub fn index(&self) -> u64 {
        self.header("x-etcd-index").and_then(|text| text.parse().ok()).expect("an X-Etcd-Index")
    }
}

enum Transport {
    Plain(TcpStream),
    Tls(Box<StreamOwned<ClientConnection, TcpStream>>),
}

impl Transport {
    fn socket(&self) -> &TcpStream {
        match self {
            Self::Plain(socket) => socket,
            Self::Tls(stream) => &stream.sock,
        }
    }
}

impl Read for Transport {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Plain(socket) => socket.read(bytes),
            Self::Tls(stream) => stream.read(bytes),
        }
    }
}

impl Write for Transport {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Self::Plain(socket) => socket.write(bytes),
            Self::Tls(stream) => stream.write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match self {
            Self::Plain(socket) => socket.flush(),
            Self::Tls(stream) => stream.flush(),
        }
    }
}

pub struct Connection {
    stream: BufReader<Transport>,
    host: String,
}

/// Returns whether the URL uses TLS, and its `host:port`.
fn split_url(url: &str) -> (bool, String) {
    let bare = url.trim_start_matches("https://").trim_start_matches("http://");
    (url.starts_with("https://"), bare.trim_end_matches('/').to_string())
}

impl Connection {
    /// Connects to `http://host:port`, or to `https://address:port` after [`configure_tls`].
    pub fn open(url: &str) -> io::Result<Self> {
        let stream = TcpStream::connect(split_url(url).1)?;
        Self::from_socket(stream, url, Duration::from_secs(60))
    }

    /// Connects with a timeout that also applies to each read. The URL must contain an IP address.
    pub fn open_with_timeout(url: &str, timeout: Duration) -> io::Result<Self> {
        let address = split_url(url).1.parse().map_err(io::Error::other)?;
        let stream = TcpStream::connect_timeout(&address, timeout)?;
        Self::from_socket(stream, url, timeout)
    }

    fn from_socket(socket: TcpStream, url: &str, timeout: Duration) -> io::Result<Self> {
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(timeout))?;
        let (secure, host) = split_url(url);
        let channel = match secure {
            false => Transport::Plain(socket),
            true => {
                let config = TLS
                    .lock()
                    .expect("the mutex is not poisoned")
                    .clone()
                    .expect("configure_tls must be called first");
                let name = socket.peer_addr()?.ip();
                let session = ClientConnection::new(config, ServerName::IpAddress(name.into()));
                Transport::Tls(Box::new(StreamOwned::new(session.map_err(io::Error::other)?, socket)))
            }
        };
        Ok(Self { stream: BufReader::new(channel), host })
    }

    /// Sends a request with an optional URL-encoded form and reads the response.
    pub fn request(&mut self, method: &str, target: &str, form: Option<&str>) -> io::Result<RawResponse> {
        self.send(method, target, form)?;
        let head = self.read_head()?;
        self.read_body(method, head)
    }

    pub fn send(&mut self, method: &str, target: &str, form: Option<&str>) -> io::Result<()> {
        let mut text = format!("{method} {target} HTTP/1.1\r\nHost: {}\r\n", self.host);
        if let Some(form) = form {
            text += "Content-Type: application/x-www-form-urlencoded\r\n";
            text += &format!("Content-Length: {}\r\n", form.len());
        }
        text += "\r\n";
        text += form.unwrap_or_default();
        self.stream.get_mut().write_all(text.as_bytes())
    }

    pub fn send_raw(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stream.get_mut().write_all(bytes)
    }

    /// Reads the status line and headers, but not the body.
    pub fn read_head(&mut self) -> io::Result<RawResponse> {
        let broken = || io::Error::new(io::ErrorKind::UnexpectedEof, "incomplete response");
        let first = self.line()?;
        let status = first.split(' ').nth(1).and_then(|s| s.parse().ok()).ok_or_else(broken)?;
        let mut headers = Vec::new();
        loop {
            let line = self.line()?;
            if line.is_empty() {
                return Ok(RawResponse { status, headers, body: Vec::new() });
            }
            let (name, value) = line.split_once(':').ok_or_else(broken)?;
            headers.push((name.to_string(), value.trim().to_string()));
        }
    }

    pub fn read_body(&mut self, method: &str, mut response: RawResponse) -> io::Result<RawResponse> {
        if method == "HEAD" || response.status == 204 || response.status < 200 {
            return Ok(response);
        }
        if response.header("transfer-encoding") == Some("chunked") {
            while let Some(chunk) = self.chunk()? {
                response.body.extend(chunk);
            }
        } else if let Some(length) = response.header("content-length") {
            let mut body = vec![0; length.parse().map_err(io::Error::other)?];
            self.stream.read_exact(&mut body)?;
            response.body = body;
        } else {
            self.stream.read_to_end(&mut response.body)?;
        }
        Ok(response)
    }

    pub fn set_read_timeout(&mut self, timeout: Duration) -> io::Result<()> {
        self.stream.get_ref().socket().set_read_timeout(Some(timeout))
    }

    /// Returns the value of the `Host` header.
    pub fn host(&self) -> &str {
        &self.host
    }

    /// The next chunk of a chunked body; `None` at its end.
    pub fn chunk(&mut self) -> io::Result<Option<Vec<u8>>> {
        let size = usize::from_str_radix(&self.line()?, 16).map_err(io::Error::other)?;
        let mut chunk = vec![0; size + 2];
        self.stream.read_exact(&mut chunk)?;
        chunk.truncate(size);
        Ok((size > 0).then_some(chunk))
    }

    fn line(&mut self) -> io::Result<String> {
        let mut line = String::new();
        if self.stream.read_line(&mut line)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(line.trim_end().to_string())
    }
}

/// Sends one request on a new connection.
pub fn request(url: &str, method: &str, target: &str, form: Option<&str>) -> io::Result<RawResponse> {
    Connection::open(url)?.request(method, target, form)
}
