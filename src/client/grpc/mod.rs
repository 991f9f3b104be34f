//! gRPC client for any server with the etcd v3 API.
//!
//! [`V3Client::call`] sends any request of [`muster_proto`]. Reads fail over between endpoints freely. A write moves to
//! the next endpoint only if the previous one has certainly not applied it. The client authenticates on first use and
//! renews a token that the server rejects. A [`V3Watch`] survives lost connections without missing or repeating an
//! event.

mod error;
mod failover;
mod transport;
mod watch;

pub use error::V3ClientError;
pub use watch::V3Watch;

use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use reqwest::header::{CONTENT_TYPE, HeaderMap, HeaderValue, TE};
use url::Url;

use muster_config::{ClientSettings, Credentials};
use muster_model::builtin_roles::ON_BEHALF_OF_HEADER;
use muster_proto::{
    AuthenticateRequest, AuthenticateResponse, Bytes, LeaderRequest, Message, OBSERVE_PATH, Rpc, V3Error,
};
use muster_trust as trust;

use super::endpoints::Endpoints;
use super::{access_denied, connect_timeout, http};
use transport::{CallKind, GrpcCall, MAX_RESPONSE_BYTES, RawResponseStream};

/// Practically infinite timeout, for calls that block until another client acts, such as acquiring a lock.
pub const NO_TIMEOUT: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// Methods that change nothing, or that can be applied twice without harm.
const IDEMPOTENT_METHODS: [&str; 14] = [
    "Range",
    "LeaseKeepAlive",
    "LeaseTimeToLive",
    "LeaseLeases",
    "MemberList",
    "Status",
    "Hash",
    "HashKV",
    "AuthStatus",
    "UserGet",
    "UserList",
    "RoleGet",
    "RoleList",
    "Leader",
];

/// Timing of connections. HTTP/2 pings are sent only while a call is open.
#[derive(Clone, Copy, Debug)]
pub struct ConnectionOptions {
    /// Timeout for connecting. If `None`, it is derived from the endpoints and the request timeout.
    pub connect_timeout: Option<Duration>,
    /// Interval of HTTP/2 pings. etcd closes connections that ping more often than every 5 seconds.
    pub ping_interval: Duration,
    pub ping_timeout: Duration,
}

impl Default for ConnectionOptions {
    fn default() -> Self {
        Self {
            connect_timeout: None,
            ping_interval: Duration::from_secs(6),
            ping_timeout: Duration::from_secs(4),
        }
    }
}

#[derive(Clone, Debug)]
enum AuthTokenState {
    Missing,
    /// The server has authentication turned off.
    NotNeeded,
    Issued(HeaderValue),
}

/// Client for the etcd v3 API. Cheap to clone; clones share connections, endpoint state and the auth token.
#[derive(Clone, Debug)]
pub struct V3Client {
    http: reqwest::Client,
    endpoints: Arc<Endpoints>,
    /// Total timeout of a call across all endpoints. For a stream, it applies only until the first response.
    timeout: Duration,
    /// Whether unreachable endpoints are tried again until the timeout.
    waits_for_server: bool,
    credentials: Option<Arc<Credentials>>,
    token: Arc<tokio::sync::Mutex<AuthTokenState>>,
    max_request_bytes: usize,
    max_response_bytes: usize,
}

impl V3Client {
    /// Creates the client without connecting.
    pub fn new(settings: &ClientSettings) -> Result<Self, V3ClientError> {
        Self::with_options(settings, ConnectionOptions::default())
    }

    pub fn with_options(
        settings: &ClientSettings,
        options: ConnectionOptions,
    ) -> Result<Self, V3ClientError> {
        let setup = |error: &dyn std::fmt::Display| V3ClientError::Setup { problem: error.to_string() };
        if settings.endpoints.is_empty() {
            return Err(setup(&"no endpoints are configured"));
        }
        let tls = trust::TlsClient::new(&settings.tls)
            .map_err(|error| setup(&access_denied::tls_setup_error(error)))?;
        let uses_tls = settings.endpoints.iter().any(|url| url.scheme() == "https");
        let mut headers = HeaderMap::new();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        headers.insert(TE, HeaderValue::from_static("trailers"));
        if let Some(name) = &settings.on_behalf_of {
            let name = HeaderValue::from_bytes(name.as_bytes()).map_err(|error| setup(&error))?;
            headers.insert(ON_BEHALF_OF_HEADER, name);
        }
        let mut tls_config = tls.config();
        tls_config.alpn_protocols = vec![b"h2".to_vec()];
        let http = http::with_proxy(http::builder(&tls, uses_tls), settings.proxy.clone())
            .tls_backend_preconfigured(tls_config)
            .user_agent(concat!("muster/", env!("CARGO_PKG_VERSION")))
            .default_headers(headers)
            .redirect(reqwest::redirect::Policy::none())
            .connect_timeout(options.connect_timeout.unwrap_or_else(|| connect_timeout(settings, uses_tls)))
            .http2_prior_knowledge()
            .http2_keep_alive_interval(options.ping_interval)
            .http2_keep_alive_timeout(options.ping_timeout)
            .build()
            .map_err(|error| setup(&error))?;
        Ok(Self {
            http,
            endpoints: Arc::new(Endpoints::new(settings.endpoints.clone())),
            timeout: settings.request_timeout,
            waits_for_server: false,
            credentials: settings.credentials.clone().map(Arc::new),
            token: Arc::new(tokio::sync::Mutex::new(AuthTokenState::Missing)),
            max_request_bytes: usize::MAX,
            max_response_bytes: MAX_RESPONSE_BYTES,
        })
    }

    /// Returns a clone that uses only `endpoint`.
    pub fn with_endpoint(&self, endpoint: Url) -> Self {
        Self { endpoints: Arc::new(Endpoints::new(vec![endpoint])), ..self.clone() }
    }

    /// Returns a clone that shares the list `endpoints` with other clients. If one of these clients fails over to
    /// another endpoint, all of them use that endpoint.
    pub(super) fn with_shared_endpoints(&self, endpoints: Arc<Endpoints>) -> Self {
        Self { endpoints, ..self.clone() }
    }

    /// Returns a clone with another request timeout; see also [`NO_TIMEOUT`].
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { timeout: timeout.min(NO_TIMEOUT), ..self.clone() }
    }

    /// Makes calls try unreachable endpoints again until the timeout, as etcd's own client does.
    pub fn with_retry_until_timeout(self) -> Self {
        Self { waits_for_server: true, ..self }
    }

    /// Limits the size of a call's first request and of each response. 0 leaves a limit unchanged.
    pub fn with_message_limits(self, request_bytes: usize, response_bytes: usize) -> Self {
        let choose = |new, old| if new == 0 { old } else { new };
        Self {
            max_request_bytes: choose(request_bytes, self.max_request_bytes),
            max_response_bytes: choose(response_bytes, self.max_response_bytes),
            ..self
        }
    }

    /// Makes the client send `token` instead of logging in.
    pub fn with_token(self, token: &str) -> Result<Self, V3ClientError> {
        let mut value = HeaderValue::from_str(token)
            .map_err(|_| V3ClientError::Setup { problem: "the token has invalid characters".into() })?;
        value.set_sensitive(true);
        Ok(Self { credentials: None, token: Arc::new(AuthTokenState::Issued(value).into()), ..self })
    }

    pub fn endpoints(&self) -> Vec<Url> {
        self.endpoints.urls()
    }

    /// Sends a request and returns its response. Every transaction is treated as a write, which is unsafe to resend.
    /// Use [`V3Client::call_idempotent`] for a read-only transaction.
    pub async fn call<R: Rpc>(&self, request: R) -> Result<R::Response, V3ClientError> {
        let is_idempotent = R::PATH.rsplit('/').next().is_some_and(|name| IDEMPOTENT_METHODS.contains(&name));
        let kind = if is_idempotent { CallKind::Read } else { CallKind::Write };
        self.send_with_auth(GrpcCall::new(R::PATH, &request, kind)).await?.decode_first_message()
    }

    /// Sends a request that is safe to repeat, such as a transaction that only reads. Never returns `UnknownOutcome`.
    pub async fn call_idempotent<R: Rpc>(&self, request: R) -> Result<R::Response, V3ClientError> {
        self.send_with_auth(GrpcCall::new(R::PATH, &request, CallKind::Read)).await?.decode_first_message()
    }

    /// Opens a bidirectional stream (`WatchRequest`, `LeaseKeepAliveRequest`) and waits for its first response.
    pub async fn open_stream<R: Rpc>(&self, first: R) -> Result<V3Stream<R>, V3ClientError> {
        Ok(V3Stream::new(self.send_with_auth(GrpcCall::new(R::PATH, &first, CallKind::Bidirectional)).await?))
    }

    /// Sends a request with many responses (`SnapshotRequest`) and waits for the first.
    pub async fn open_server_stream<R: Rpc>(&self, request: R) -> Result<V3Stream<R>, V3ClientError> {
        Ok(V3Stream::new(
            self.send_with_auth(GrpcCall::new(R::PATH, &request, CallKind::ServerStream)).await?,
        ))
    }

    /// Streams the leader changes of a v3 election. Waits without a timeout until there is a leader.
    pub async fn observe(&self, request: LeaderRequest) -> Result<V3Stream<LeaderRequest>, V3ClientError> {
        let call = GrpcCall::new(OBSERVE_PATH, &request, CallKind::ServerStream);
        Ok(V3Stream::new(self.with_timeout(NO_TIMEOUT).send_with_auth(call).await?))
    }

    /// Sends `call` with the auth token, and retries with a new token if the server rejects the old one. This is safe
    /// for writes, because the server checks the token before it applies anything.
    async fn send_with_auth(&self, mut call: GrpcCall) -> Result<RawResponseStream, V3ClientError> {
        use V3Error::{AuthOldRevision, InvalidAuthToken, UserEmpty};
        call.check_request_size(self.max_request_bytes).map_err(V3ClientError::Server)?;
        call.max_response_bytes = self.max_response_bytes;
        call.token = self.token().await?;
        match Box::pin(self.send_with_failover(&call)).await {
            Err(V3ClientError::Server(InvalidAuthToken | AuthOldRevision | UserEmpty))
                if self.credentials.is_some() =>
            {
                self.discard_token().await;
                call.token = self.token().await?;
                Box::pin(self.send_with_failover(&call)).await
            }
            outcome => outcome,
        }
    }

    async fn discard_token(&self) {
        if self.credentials.is_some() {
            *self.token.lock().await = AuthTokenState::Missing;
        }
    }

    /// Returns the token to send, and authenticates if there is none yet.
    async fn token(&self) -> Result<Option<HeaderValue>, V3ClientError> {
        let mut token = self.token.lock().await;
        if let (AuthTokenState::Missing, Some(credentials)) = (&*token, &self.credentials) {
            *token = Box::pin(self.authenticate(credentials)).await?;
        }
        Ok(match &*token {
            AuthTokenState::Issued(value) => Some(value.clone()),
            AuthTokenState::Missing | AuthTokenState::NotNeeded => None,
        })
    }

    async fn authenticate(&self, credentials: &Credentials) -> Result<AuthTokenState, V3ClientError> {
        let request = AuthenticateRequest {
            name: credentials.username.clone(),
            password: credentials.password.clone(),
        };
        let call = GrpcCall::new(AuthenticateRequest::PATH, &request, CallKind::Read);
        let mut stream = match self.send_with_failover(&call).await {
            Err(V3ClientError::Server(V3Error::AuthNotEnabled)) => return Ok(AuthTokenState::NotNeeded),
            outcome => outcome?,
        };
        let response: AuthenticateResponse = stream.decode_first_message()?;
        let mut value =
            HeaderValue::from_str(&response.token).map_err(|error| stream.malformed_error(&error))?;
        value.set_sensitive(true);
        Ok(AuthTokenState::Issued(value))
    }
}

/// An open stream to one endpoint. Dropping it cancels the call.
#[derive(Debug)]
pub struct V3Stream<R> {
    raw: RawResponseStream,
    request: PhantomData<fn(R)>,
}

impl<R: Rpc> V3Stream<R> {
    fn new(raw: RawResponseStream) -> Self {
        Self { raw, request: PhantomData }
    }

    /// Queues another request on a bidirectional stream. If the stream has ended, [`V3Stream::next`] says why.
    pub async fn send(&self, request: R) {
        self.raw.send(Bytes::from(request.encode_to_vec())).await;
    }

    /// Waits for the next response, without a timeout. Returns `None` if the server ended the stream normally. Fails
    /// with `Unavailable` if the connection is lost. Cancel-safe.
    pub async fn next(&mut self) -> Result<Option<R::Response>, V3ClientError> {
        let message = self.raw.next().await.map_err(|failure| failure.into_error(self.raw.endpoint()))?;
        message
            .map(|bytes| R::Response::decode(bytes).map_err(|error| self.raw.malformed_error(&error)))
            .transpose()
    }
}
