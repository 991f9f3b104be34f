//! Sets up a node's client and peer listeners, their TLS, and the dialer for peers.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use tokio::net::{TcpListener, TcpSocket};
use tokio::runtime::Handle;
use url::Url;

use muster_config::{ClientTls, ListenerKind, ListenerTls, StoreSettings, is_remote_plain_http};
use muster_raft::{Dialer, PeerListener};
use muster_trust as trust;

use super::run_error::StoreNodeError;
use crate::http::ClientSchemes;
use crate::http::scope::ListenerScope;

/// Accept queue length; the kernel caps it at its own maximum (listen(2)).
const LISTEN_BACKLOG: u32 = 65_535;

/// A node's sockets, bound but not yet served.
pub(crate) struct StoreListeners {
    pub clients: Vec<(TcpListener, ClientSchemes, ListenerScope)>,
    pub peers: Vec<Arc<PeerListener>>,
    pub dialer: Dialer,
    /// TLS servers whose certificates are monitored for expiry.
    pub tls_servers: Vec<(ListenerKind, trust::TlsServer)>,
}

impl StoreListeners {
    /// Binds all addresses and loads the certificates.
    pub(crate) async fn open(settings: &StoreSettings) -> Result<Self, StoreNodeError> {
        // Plain HTTP is usual for metrics, so it gets no warning.
        let tls_urls = client_urls(settings)
            .filter(|(url, scope)| *scope != ListenerScope::Metrics || url.scheme() == "https");
        let tls_urls: Vec<Url> = tls_urls.map(|(url, _)| url.clone()).collect();
        let clients_tls = tls_server(settings.tls.as_ref(), ListenerKind::Clients, &tls_urls)?;
        let peers_tls =
            tls_server(settings.peer_tls.as_ref(), ListenerKind::Peers, &settings.listen_peer_urls)?;
        let dialer_tls = settings.peer_tls.as_ref().map_or_else(ClientTls::default, ListenerTls::client_tls);
        let dialer = trust::TlsClient::new(&dialer_tls)
            .map_err(|cause| StoreNodeError::Trust { table: ListenerKind::Peers.table(), cause })?;
        let mut bound = BoundAddresses::default();
        let clients = bind_clients(settings, clients_tls.as_ref(), &mut bound).await?;
        let mut peers = Vec::new();
        for url in &settings.listen_peer_urls {
            let tls = peers_tls.clone().filter(|_| url.scheme() == "https");
            peers.push(Arc::new(PeerListener::new(bound.listen(url, resolve(url).await?)?, tls)));
        }
        let servers = [(ListenerKind::Clients, clients_tls), (ListenerKind::Peers, peers_tls)];
        warn_of_plaintext_urls(settings);
        Ok(Self {
            tls_servers: servers.into_iter().filter_map(|(listener, tls)| Some((listener, tls?))).collect(),
            clients,
            peers,
            dialer: Dialer::new(dialer),
        })
    }
}

/// Returns all URLs on which the node listens for clients, with what each serves.
fn client_urls(settings: &StoreSettings) -> impl Iterator<Item = (&Url, ListenerScope)> {
    let api = &settings.client_api;
    let main_scope = if api.listen_http_urls.is_empty() { ListenerScope::All } else { ListenerScope::Grpc };
    let lists = [
        (&settings.listen_client_urls, main_scope),
        (&api.listen_http_urls, ListenerScope::Http),
        (&api.listen_metrics_urls, ListenerScope::Metrics),
    ];
    lists.into_iter().flat_map(|(urls, scope)| urls.iter().map(move |url| (url, scope)))
}

/// Logs one warning for all URLs that are reachable from the network without TLS.
fn warn_of_plaintext_urls(settings: &StoreSettings) {
    let all = settings
        .listen_client_urls
        .iter()
        .chain(&settings.client_api.listen_http_urls)
        .chain(&settings.listen_peer_urls);
    let plaintext: Vec<&str> = all.filter(|url| is_remote_plain_http(url)).map(Url::as_str).collect();
    if !plaintext.is_empty() {
        tracing::warn!(
            urls = %plaintext.join(" "), "listening on the network without TLS; traffic can be read and modified"
        );
    }
}

/// Creates the TLS server for the client or peer listeners. If the server generates a self-signed certificate, that
/// certificate is issued for the hosts in `urls`.
fn tls_server(
    tls: Option<&ListenerTls>,
    listener: ListenerKind,
    urls: &[Url],
) -> Result<Option<trust::TlsServer>, StoreNodeError> {
    let Some(tls) = tls else { return Ok(None) };
    let table = listener.table();
    if !urls.iter().any(|url| url.scheme() == "https") {
        tracing::warn!(
            config_section = table,
            "store certificates are unused: no listen URL starts with https://"
        );
        return Ok(None);
    }
    for url in urls.iter().filter(|url| url.scheme() == "http") {
        tracing::warn!(
            %url, config_section = table,
            "this listen URL is unencrypted although certificates are configured; use https:// for TLS"
        );
    }
    let hosts =
        urls.iter().filter_map(Url::host_str).map(|host| host.trim_matches(['[', ']']).to_string()).collect();
    let server = trust::TlsServer::new(tls.clone(), listener, hosts);
    server.map(Some).map_err(|cause| StoreNodeError::Trust { table, cause })
}

/// Registers a listener with the reactor of another runtime.
pub(crate) fn move_to_runtime(listener: TcpListener, runtime: &Handle) -> io::Result<TcpListener> {
    let listener = listener.into_std()?;
    let _entered = runtime.enter();
    TcpListener::from_std(listener)
}

/// Binds the client URLs. As in etcd, URLs of one setting that have the same address share a socket.
async fn bind_clients(
    settings: &StoreSettings,
    tls: Option<&trust::TlsServer>,
    bound: &mut BoundAddresses,
) -> Result<Vec<(TcpListener, ClientSchemes, ListenerScope)>, StoreNodeError> {
    let mut listeners: Vec<(TcpListener, ClientSchemes, ListenerScope)> = Vec::new();
    for (url, scope) in client_urls(settings) {
        let address = resolve(url).await?;
        let shared = listeners.iter().position(|(socket, _, other_scope)| {
            *other_scope == scope && socket.local_addr().is_ok_and(|other| other == address)
        });
        let position = shared.unwrap_or(listeners.len());
        if shared.is_none() {
            listeners.push((bound.listen(url, address)?, ClientSchemes { http: false, https: None }, scope));
        }
        let (_, schemes, _) = &mut listeners[position];
        match url.scheme() {
            "https" => schemes.https = tls.cloned(),
            _ => schemes.http = true,
        }
    }
    Ok(listeners)
}

async fn resolve(url: &Url) -> Result<SocketAddr, StoreNodeError> {
    let failed = |cause| StoreNodeError::Listen { url: url.clone(), cause };
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    let port = url.port_or_known_default().unwrap_or_default();
    let addresses = tokio::net::lookup_host((host, port)).await.map_err(failed)?;
    // Prefer IPv4 for names such as localhost, as Go does.
    addresses.min_by_key(SocketAddr::is_ipv6).ok_or_else(|| failed(io::ErrorKind::NotFound.into()))
}

/// The URLs on which this node listens so far, with their addresses.
#[derive(Default)]
struct BoundAddresses(Vec<(Url, SocketAddr)>);

impl BoundAddresses {
    /// Listens on the `address` of `url`. If this node itself has taken it, the error names the other URL.
    fn listen(&mut self, url: &Url, address: SocketAddr) -> Result<TcpListener, StoreNodeError> {
        let overlaps = |other: &SocketAddr| {
            let is_any = other.ip().is_unspecified() || address.ip().is_unspecified();
            other.port() == address.port()
                && (is_any || other.ip().to_canonical() == address.ip().to_canonical())
        };
        let listener = listen(address).map_err(|cause| {
            let cause = match self.0.iter().find(|(_, other)| overlaps(other)) {
                Some((other, _)) if cause.kind() == io::ErrorKind::AddrInUse => io::Error::other(format!(
                    "this node also listens on {other}; change one of the two ports"
                )),
                _ => cause,
            };
            StoreNodeError::Listen { url: url.clone(), cause }
        })?;
        self.0.push((url.clone(), address));
        Ok(listener)
    }
}

fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    // Connections in TIME_WAIT must not block a restart.
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(LISTEN_BACKLOG)
}
