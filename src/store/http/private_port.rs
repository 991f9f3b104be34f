//! Connects the dashboard to the API of its own node.
//!
//! The node's client ports may require a certificate or a password, and the dashboard stores neither. So the node opens
//! a temporary loopback port that acts as one user. The port accepts a connection only if its first request contains
//! the *ticket*, a random secret known only to this process.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use futures_util::future::BoxFuture;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use muster_base::process;
use muster_config::{ClientFragment, ClientSettings, Credentials};
use muster_daemon::dashboard::{DelegatedUser, PrivatePort};
use muster_trust::{Certificate, MaybeTlsStream};

use crate::Store;
use crate::http::origin::ClientConnectionInfo;
use crate::http::router::Router;
use crate::http::scope::ListenerScope;
use crate::http::server::connection::serve_requests;

const MAX_CONNECTIONS: usize = 64;
/// Time within which a connection must send its first request.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of bytes at the start of a loopback connection that are searched for the secret that admits the dashboard.
/// Equals the size limit of the request line plus headers.
const MAX_PEEKED_HEAD_BYTES: usize = 32 << 10;

pub(super) fn open(
    store: Arc<Store>,
    user: Arc<dyn DelegatedUser>,
    address: SocketAddr,
) -> BoxFuture<'static, io::Result<PrivatePort>> {
    Box::pin(async move {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let mut secret = [0; 32];
        muster_base::util::random::fill(&mut secret)?;
        // The user name is only for the client's error messages. The server does not use it for authorization.
        let credentials = Credentials {
            username: user.name().unwrap_or("guest").into(),
            password: STANDARD.encode(secret),
        };
        let ticket = STANDARD.encode(format!("{}:{}", credentials.username, credentials.password));
        let endpoints = Some(vec![format!("http://{}", listener.local_addr()?)]);
        let settings = ClientSettings::try_from(ClientFragment { endpoints, ..ClientFragment::default() });
        let settings =
            ClientSettings { credentials: Some(credentials), ..settings.map_err(io::Error::other)? };
        let router =
            Router::new(store, CancellationToken::new(), ListenerScope::All).ignore_authorization_header();
        let serving = accept_connections(listener, Arc::new(router), ticket.into(), user, address);
        Ok(PrivatePort { settings, server: AbortOnDropHandle::new(process::spawn(serving)) })
    })
}

async fn accept_connections(
    listener: TcpListener,
    router: Arc<Router>,
    ticket: Arc<str>,
    user: Arc<dyn DelegatedUser>,
    address: SocketAddr,
) {
    let mut connections = JoinSet::new();
    // After an error, the port closes and the client reports that the store is unavailable.
    while let Ok((stream, _)) = listener.accept().await {
        while connections.try_join_next().is_some() {}
        if connections.len() >= MAX_CONNECTIONS || !user.is_valid() {
            continue;
        }
        let (router, ticket) = (router.clone(), ticket.clone());
        let origin = Arc::new(ClientConnectionInfo {
            address,
            uses_tls: false,
            certificate: user.name().map(|name| Arc::new(synthetic_user_certificate(name))),
            last_ttl_refresh: Default::default(),
        });
        connections.spawn(async move {
            if stream.set_nodelay(true).is_ok() && first_request_has_secret(&stream, &ticket).await {
                let stop = CancellationToken::new();
                Box::pin(serve_requests(MaybeTlsStream::Plain(stream), address, &origin, &router, &stop))
                    .await;
            }
        });
    }
}

/// Returns whether the first request on `stream` contains the secret `ticket`, without consuming input. One peek is
/// enough, because the client writes all headers at once and loopback does not split them.
async fn first_request_has_secret(stream: &TcpStream, ticket: &str) -> bool {
    let mut head = vec![0; MAX_PEEKED_HEAD_BYTES];
    let Ok(Ok(length)) = tokio::time::timeout(FIRST_REQUEST_TIMEOUT, stream.peek(&mut head)).await else {
        return false;
    };
    // Compares in constant time.
    let is_ticket = |word: &[u8]| {
        word.len() == ticket.len()
            && word.iter().zip(ticket.bytes()).fold(0, |sum, (a, b)| sum | (a ^ b)) == 0
    };
    head[..length].split(u8::is_ascii_whitespace).any(is_ticket)
}

/// Builds a synthetic client certificate with the common name `name`, so that handlers treat requests as that user's.
fn synthetic_user_certificate(name: &str) -> Certificate {
    Certificate {
        common_name: Some(name.into()),
        organizational_unit: None,
        issuer: None,
        serial: String::new(),
        key_id: String::new(),
        dns_names: Vec::new(),
        addresses: Vec::new(),
        not_before: 0,
        not_after: i64::MAX,
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;

    use super::*;

    async fn is_admitted(first_bytes: &str) -> bool {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        client.write_all(first_bytes.as_bytes()).await.unwrap();
        drop(client);
        first_request_has_secret(&listener.accept().await.unwrap().0, "dGlja2V0").await
    }

    #[tokio::test]
    async fn only_a_connection_with_the_ticket_is_admitted() {
        assert!(is_admitted("GET / HTTP/1.1\r\nauthorization: Basic dGlja2V0\r\n\r\n").await);
        for other in ["", "GET / HTTP/1.1\r\n\r\n", "GET / HTTP/1.1\r\nauthorization: Basic dGlja2V1\r\n\r\n"]
        {
            assert!(!is_admitted(other).await, "{other}");
        }
    }
}
