//! Client for any server with the etcd v2 API. With `[client] api = 3`, `backend` serves the same calls through v3.
//!
//! A [`Client`] knows several endpoints, prefers the one that responded last, and fails over to the others;
//! `endpoints::failover` explains which requests are retried. A [`KeyWatch`] survives lost connections and endpoints
//! without missing or repeating an event. A [`Mirror`] keeps a local copy of a directory.
//!
//! [`v3`] is the client for the etcd v3 API.
//!
//! Only this module uses the HTTP client library and the DNS resolver. Proxy environment variables are ignored.

mod access_denied;
mod api;
mod backend;
pub mod copy;
mod endpoints;
mod error;
pub mod grpc;
mod http;
mod options;
mod request;
mod response;
mod watch;

pub use access_denied::ACCESS_DENIED_MESSAGE;
pub use api::agents::{AgentClient, MAX_UNITS_PER_STATUS_REQUEST, ResponseLineReader};
pub use api::auth::{AuthRole, PermissionKind, RolePermissions};
pub use api::backup::{BackupDownload, BackupTransferError, RestoreUpload};
pub use api::batch::WriteOp;
pub use api::channel::ChannelError;
pub use api::directory::EtcdDirectoryClient;
pub use api::journal::JournalError;
pub use api::members::EarlyExpiryRisk;
pub use api::one_off::send_json_request;
pub use api::record::{RecordError, Swap};
pub use api::{mail, probe, prometheus, webhook};
pub use endpoints::srv;
pub use error::{ClientError, EtcdError, FailedAttempt, FailureKind, StoreFault};
pub use grpc::{V3Client, V3ClientError, V3Watch};
pub use options::{DeleteOptions, GetOptions, PutOptions};
pub use response::{
    KeyNode, KeyResponse, MemberInfo, MemberStatus, MemberStatuses, Reachability, ReportedMemberRole,
    WatchEvent,
};
pub use watch::{ChangeFeed, ChangedMirrorKeys, KeyWatch, Mirror};

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use reqwest::header::{AUTHORIZATION, HeaderMap, HeaderValue};
use reqwest::redirect;
use tokio::sync::Semaphore;
use url::Url;

use muster_base::util::log_throttle::LogThrottle;
use muster_config::{ClientApi, ClientSettings, Credentials};
use muster_model::builtin_roles::ON_BEHALF_OF_HEADER;
use muster_model::tree::DirectoryTree;
use muster_trust::{self as trust, Certificate};

use backend::{Backend, TtlRequirement, V3Backend};
use endpoints::Endpoints;
use request::{EndpointRequest, HttpReply};

/// Target of the log messages that show each request as a curl command.
pub const CURL_LOG_TARGET: &str = "muster::client::curl";
/// Error message for an operation that is not available with `[client] api = 3`.
pub const NEEDS_MUSTER_STORE_MESSAGE: &str = "this needs a Muster store, but client.api is 3; use etcd's own tools for an \
                                      etcd, or set MUSTER_CLIENT_API=2 for a Muster store";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Connect timeout with TLS; longer because the handshake needs CPU time on both sides.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval of TCP keep-alive probes on an idle connection.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// A connection is closed when data or probes stay unacknowledged for this long.
const TCP_USER_TIMEOUT: Duration = Duration::from_secs(15);
/// Interval of TCP keep-alive probes on watch connections.
///
/// It is shorter than on other connections, so that a watch quickly detects an unreachable server and switches to
/// another one. A slow switch would delay events such as key expirations.
const WATCH_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
const WATCH_TCP_USER_TIMEOUT: Duration = Duration::from_secs(4);
/// Maximum number of redirects to follow. Servers older than etcd 2.0 redirect requests to their leader.
const MAX_REDIRECTS: usize = 3;
/// Number of concurrent reads of [`Client::with_few_connections`].
const SHARED_CONNECTIONS: usize = 2;

/// Store client. Cheap to clone; clones share connections and endpoint state.
#[derive(Clone, Debug)]
pub struct Client {
    http: reqwest::Client,
    /// Connection pool for the long polls of watches.
    watch_http: reqwest::Client,
    pool_factory: ConnectionPoolFactory,
    /// The SOCKS proxy, and the TLS client for handshakes of its own through it.
    proxy: Option<Arc<(Url, trust::TlsClient)>>,
    endpoints: Arc<Endpoints>,
    /// Total timeout of a request across all endpoints.
    timeout: Duration,
    /// Timeout of a request to one endpoint.
    attempt_timeout: Duration,
    /// Name of the user that this client's requests act as; `None` if the client is anonymous.
    user_name: Option<Arc<str>>,
    /// Throttles log lines about denied requests.
    denial_log_throttle: Arc<LogThrottle<String>>,
    /// Set once the store is known to lack the batch API.
    batch_unsupported: Arc<AtomicBool>,
    /// Idle time after which a watch replaces its long-poll request with a new one. Normally the server ends the idle
    /// request after this time. The client waits slightly longer before it ends the request itself.
    poll_renewal_interval: Duration,
    /// Whether [`Self::read_tree`] accepts a member's own copy.
    allows_stale_trees: bool,
    /// Turns for concurrent reads, if [`Self::with_few_connections`] has limited them.
    read_turns: Option<Arc<Semaphore>>,
    /// Back end for the v3 API; `None` if the client uses the v2 API.
    v3_backend: Option<Arc<V3Backend>>,
}

/// Function that creates an HTTP connection pool from a TCP keep-alive interval and a `TCP_USER_TIMEOUT`.
#[derive(Clone)]
struct ConnectionPoolFactory(
    Arc<dyn Fn(Duration, Duration) -> Result<reqwest::Client, ClientError> + Send + Sync>,
);

impl std::fmt::Debug for ConnectionPoolFactory {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("PoolFactory")
    }
}

impl Client {
    /// Creates the client without connecting.
    ///
    /// # Errors
    /// There is no endpoint, or TLS or the HTTP library cannot be set up.
    pub fn new(settings: &ClientSettings) -> Result<Self, ClientError> {
        Self::with_source_address(settings, None)
    }

    /// Like [`Self::new`], but v2 requests come from `address`. That lets one computer stand for many machines.
    pub fn with_source_address(
        settings: &ClientSettings,
        address: Option<IpAddr>,
    ) -> Result<Self, ClientError> {
        let tls = trust::TlsClient::new(&settings.tls);
        let tls = tls.map_err(access_denied::tls_setup_error)?;
        let uses_tls = settings.endpoints.iter().any(|url| url.scheme() == "https");
        let connect_timeout = connect_timeout(settings, uses_tls);
        let headers = default_headers(settings)?;
        let user_name = access_denied::requesting_user(settings, &tls);
        let (pool_tls, proxy) = (tls.clone(), settings.proxy.clone());
        let build_http = move |keepalive, user_timeout| {
            http::with_proxy(http::builder(&pool_tls, uses_tls), proxy.clone())
                .user_agent(concat!("muster/", env!("CARGO_PKG_VERSION")))
                .default_headers(headers.clone())
                .tls_info(true)
                .local_address(address)
                .redirect(redirect::Policy::custom(redirect_policy))
                .connect_timeout(connect_timeout)
                .tcp_keepalive(keepalive)
                .tcp_keepalive_interval(keepalive)
                .tcp_keepalive_retries(3)
                .tcp_user_timeout(user_timeout)
                .build()
                .map_err(|error| ClientError::Setup { problem: error.to_string() })
        };
        let http = build_http(KEEPALIVE_INTERVAL, TCP_USER_TIMEOUT)?;
        let watch_http = build_http(WATCH_KEEPALIVE_INTERVAL, WATCH_TCP_USER_TIMEOUT)?;
        if settings.endpoints.is_empty() {
            return Err(ClientError::Setup { problem: "no endpoints are configured".into() });
        }
        let endpoints = Arc::new(Endpoints::new(settings.endpoints.clone()));
        let v3_backend = match settings.api {
            ClientApi::V2 => None,
            ClientApi::V3 => Some(Arc::new(V3Backend::new(settings, endpoints.clone(), user_name.clone())?)),
        };
        Ok(Self {
            v3_backend,
            http,
            watch_http,
            endpoints,
            pool_factory: ConnectionPoolFactory(Arc::new(build_http)),
            proxy: settings.proxy.clone().map(|proxy| Arc::new((proxy, tls))),
            user_name,
            denial_log_throttle: Arc::default(),
            batch_unsupported: Arc::default(),
            allows_stale_trees: false,
            read_turns: None,
            timeout: settings.request_timeout,
            attempt_timeout: settings.request_timeout,
            poll_renewal_interval: watch::POLL_RENEWAL_INTERVAL,
        })
    }

    pub fn api(&self) -> ClientApi {
        if self.v3_backend.is_some() { ClientApi::V3 } else { ClientApi::V2 }
    }

    fn backend(&self) -> &dyn Backend {
        match &self.v3_backend {
            Some(backend) => &**backend,
            None => self,
        }
    }

    /// Fails if this client uses the v3 API. Call it before a request that needs the v2 API.
    fn require_v2(&self) -> Result<(), ClientError> {
        match self.api() {
            ClientApi::V2 => Ok(()),
            ClientApi::V3 => {
                Err(ClientError::Http { status: 400, message: NEEDS_MUSTER_STORE_MESSAGE.into() })
            }
        }
    }

    /// Sets the timeout for each endpoint that a v2 request tries.
    pub fn with_attempt_timeout(self, attempt_timeout: Duration) -> Self {
        Self { attempt_timeout, ..self }
    }

    /// Replaces the timeout of a request across all endpoints.
    pub fn with_timeout(self, timeout: Duration) -> Self {
        Self { timeout, attempt_timeout: timeout, ..self }
    }

    /// Returns a clone that shares no connections with this client, for use in another runtime.
    pub fn with_separate_connections(&self) -> Result<Self, ClientError> {
        let http = self.pool_factory.0(KEEPALIVE_INTERVAL, TCP_USER_TIMEOUT)?;
        let watch_http = self.pool_factory.0(WATCH_KEEPALIVE_INTERVAL, WATCH_TCP_USER_TIMEOUT)?;
        let v3_backend =
            self.v3_backend.as_ref().map(|backend| backend.with_separate_connections().map(Arc::new));
        Ok(Self { http, watch_http, v3_backend: v3_backend.transpose()?, ..self.clone() })
    }

    /// Returns a clone whose [`Self::read_tree`] works without a quorum. Its results are for display only.
    pub fn with_stale_reads(&self) -> Self {
        Self { allows_stale_trees: true, ..self.clone() }
    }

    /// Returns a clone whose concurrent v2 reads take turns on a few connections. A TLS handshake costs more than a read.
    pub fn with_few_connections(&self) -> Self {
        Self { read_turns: Some(Arc::new(Semaphore::new(SHARED_CONNECTIONS))), ..self.clone() }
    }

    /// Returns a clone that uses only `endpoint`.
    pub fn with_endpoint(&self, endpoint: Url) -> Self {
        let endpoints = Arc::new(Endpoints::new(vec![endpoint]));
        let v3_backend =
            self.v3_backend.as_ref().map(|backend| Arc::new(backend.with_endpoints(endpoints.clone())));
        Self { endpoints, v3_backend, ..self.clone() }
    }

    /// Reads all keys below `directory` and their values, with a recursive quorum read. A missing directory gives an
    /// empty result.
    pub async fn read_tree(&self, directory: &str) -> Result<DirectoryTree, ClientError> {
        self.read_tree_containing(directory, Vec::new()).await
    }

    /// Like [`Self::read_tree`], but the result may lack the keys that [`GetOptions::contains`] does not select.
    pub async fn read_tree_containing(
        &self,
        directory: &str,
        contains: Vec<String>,
    ) -> Result<DirectoryTree, ClientError> {
        let options =
            GetOptions { recursive: true, sorted: false, quorum: Some(!self.allows_stale_trees), contains };
        match self.backend().read(directory, &options, TtlRequirement::Unused).await {
            Ok(response) => Ok(watch::tree_from_response(response)),
            Err(error) if error.is_not_found() => Ok(DirectoryTree::default()),
            Err(error) => Err(error),
        }
    }

    /// Reads a key. Keys may contain any character, and the leading slash is optional.
    ///
    /// # Errors
    /// [`ClientError::Api`] with code 100 if the key is missing.
    pub async fn get(&self, key: &str, options: &GetOptions) -> Result<KeyResponse, ClientError> {
        self.backend().read(key, options, TtlRequirement::Needed).await
    }

    /// Writes a key if the conditions in `options` hold.
    ///
    /// # Errors
    /// [`ClientError::Api`] with code 100 (key missing), 101 (condition failed), 102 (is a directory) or 105 (key
    /// exists). [`ClientError::UnknownOutcome`] if the response is lost, except for an idempotent refresh, which is
    /// retried.
    pub async fn put(&self, key: &str, options: &PutOptions) -> Result<KeyResponse, ClientError> {
        self.backend().write(key, options).await
    }

    /// Creates a key with a generated name in the directory `dir`. The name is the 20-digit store index of the write, so
    /// names sort in creation order. With the v3 API the name is random, and only `created_index` gives the order.
    ///
    /// # Errors
    /// As [`Client::put`], or etcd error code 104 if `dir` is a file.
    pub async fn post(&self, dir: &str, value: &str, ttl: Option<u64>) -> Result<KeyResponse, ClientError> {
        self.backend().append(dir, value, ttl).await
    }

    /// Deletes a key if the conditions in `options` hold.
    ///
    /// # Errors
    /// As [`Client::put`], or etcd error code 108 if the key is a directory that is not empty.
    pub async fn delete(&self, key: &str, options: &DeleteOptions) -> Result<KeyResponse, ClientError> {
        self.backend().remove(key, options).await
    }

    /// Creates a watch on `key`, including its descendants if `recursive` is set.
    ///
    /// The watch reports the events after store index `after`. To continue from a read, pass the `index` of its
    /// [`KeyResponse`]. If `after` is `None`, the watch starts at the first call of [`KeyWatch::next`].
    pub fn watch(&self, key: &str, recursive: bool, after: Option<u64>) -> KeyWatch {
        KeyWatch(self.backend().open_watch(key, recursive, after))
    }

    /// Sends `GET path` to one endpoint and returns the status and body, even for an error status.
    pub async fn get_raw(&self, endpoint: &Url, path: &str) -> Result<(u16, String), ClientError> {
        let request = EndpointRequest::get(path);
        let read_reply = async { HttpReply::read(request.send(&self.http, endpoint).await?).await };
        let reply = tokio::time::timeout(self.timeout, read_reply)
            .await
            .unwrap_or_else(|_| Err(request::RequestFailure::timed_out(self.timeout)))
            .map_err(|failure| ClientError::Unavailable { attempts: vec![failure.into_attempt(endpoint)] })?;
        Ok((reply.status, String::from_utf8_lossy(&reply.body).into_owned()))
    }

    /// Returns the current time of the server at `endpoint`, read from the HTTP `Date` header with a precision of one
    /// second. Returns `None` if the server does not respond or omits the header.
    pub async fn server_time(&self, endpoint: &Url) -> Option<Timestamp> {
        let response = self.request_version(endpoint).await?;
        let date = response.headers().get(reqwest::header::DATE)?.to_str().ok()?;
        jiff::fmt::rfc2822::parse(date).ok().map(|date| date.timestamp())
    }

    /// Returns an endpoint's server certificate; `None` without TLS or without a response.
    pub async fn server_certificate(&self, endpoint: &Url) -> Option<Certificate> {
        // The HTTP library does not keep the certificate of a connection through a proxy.
        if let Some((_, tls)) = self.proxy.as_deref() {
            let handshake =
                async { tls.connect(self.connect(endpoint).await.ok()?, endpoint.host_str()?).await.ok() };
            let stream = tokio::time::timeout(self.timeout, handshake).await.ok()??;
            return stream.certificate().map(|certificate| Certificate::clone(certificate));
        }
        let response = self.request_version(endpoint).await?;
        let der = response.extensions().get::<reqwest::tls::TlsInfo>()?.peer_certificate()?;
        Certificate::from_der(der).ok()
    }

    /// Opens a TCP connection to the host and port of `url` along the route that this client's requests take.
    pub async fn connect(&self, url: &Url) -> std::io::Result<tokio::net::TcpStream> {
        http::connect(url, self.proxy.as_deref().map(|(proxy, _)| proxy)).await
    }

    /// Requests `/version`, which needs no credentials, and returns once the headers arrive.
    async fn request_version(&self, endpoint: &Url) -> Option<reqwest::Response> {
        let request = EndpointRequest::get("/version");
        tokio::time::timeout(self.timeout, request.send(&self.http, endpoint)).await.ok()?.ok()
    }

    /// Returns the configured endpoints in order, followed by those learned from the member list.
    pub fn endpoints(&self) -> Vec<Url> {
        self.endpoints.urls()
    }

    /// Returns the endpoints in the order in which the next request would try them.
    pub fn endpoints_in_failover_order(&self) -> Vec<Url> {
        self.endpoints
            .failover_order()
            .into_iter()
            .map(|position| self.endpoints.url(position).clone())
            .collect()
    }
}

/// Returns the time in which an endpoint must accept a connection. It leaves time for the next endpoint, if there is one.
fn connect_timeout(settings: &ClientSettings, uses_tls: bool) -> Duration {
    if settings.endpoints.len() == 1 {
        return settings.request_timeout;
    }
    (if uses_tls { HANDSHAKE_TIMEOUT } else { CONNECT_TIMEOUT }).min(settings.request_timeout / 2)
}

/// Builds the headers for every request: basic authentication (RFC 7617) and impersonation, if configured.
fn default_headers(settings: &ClientSettings) -> Result<HeaderMap, ClientError> {
    let value = |text: &str| {
        HeaderValue::from_bytes(text.as_bytes())
            .map_err(|error| ClientError::Setup { problem: error.to_string() })
    };
    let mut headers = HeaderMap::new();
    if let Some(name) = &settings.on_behalf_of {
        headers.insert(ON_BEHALF_OF_HEADER, value(name)?);
    }
    if let Some(Credentials { username, password }) = &settings.credentials {
        let mut value = value(&format!("Basic {}", STANDARD.encode(format!("{username}:{password}"))))?;
        value.set_sensitive(true);
        headers.insert(AUTHORIZATION, value);
    }
    Ok(headers)
}

/// Follows only redirects that keep method and body.
fn redirect_policy(attempt: redirect::Attempt<'_>) -> redirect::Action {
    let keeps_method = matches!(attempt.status().as_u16(), 307 | 308);
    if keeps_method && attempt.previous().len() <= MAX_REDIRECTS { attempt.follow() } else { attempt.stop() }
}

#[cfg(test)]
mod tests;
