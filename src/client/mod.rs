//! HTTP client of any server that speaks the etcd v2 API.
//!
//! A [`Client`] knows several endpoints and asks the one that answered last. When that one is gone, the next is
//! asked: see `failover` for what may be asked twice. A [`Watch`] goes on over lost connections and lost
//! endpoints without missing or repeating a change.
//!
//! The only place that names the HTTP library, and that of DNS. No proxy settings of the environment apply.

mod answer;
mod api;
#[cfg(test)]
mod canned;
mod denial;
mod endpoints;
mod error;
mod http;
mod options;
mod request;
#[cfg(test)]
mod tests;
mod watch;

pub use answer::{Answer, Event, Member, MemberStatus, MemberStatuses, Node, Reachability, Role};
pub use api::agents::{Agents, Lines};
pub use api::auth::{AuthRole, Right, Rights, User};
pub use api::backup::{Download, TransferError, Upload};
pub use api::directory::Directory;
pub use api::plain::exchange;
pub use api::writes::Write;
pub use api::{probe, prometheus};
pub use endpoints::srv;
pub use error::{ApiError, Attempt, ClientError};
pub use options::{DeleteOptions, GetOptions, PutOptions};
pub use watch::{Changed, Feed, Mirror, Watch};

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use reqwest::header::{AUTHORIZATION, HeaderMap, HeaderValue};
use reqwest::{Method, redirect};
use url::Url;

use crate::config::{ClientSettings, Credentials};
use crate::model::rights::ON_BEHALF_OF;
use crate::model::tree::Tree;
use crate::repeats::Repeats;
use crate::trust::{self, Certificate};
use endpoints::Endpoints;
use request::{Reply, Request};

/// Target of the log messages that show each request as a curl command.
pub const CURL: &str = "muster::client::curl";
/// How long a connection may take to be made before the endpoint counts as gone.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// The same with a handshake of TLS, which takes processor time on both sides.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);
/// A connection on which nothing happens is probed this often.
const KEEPALIVE: Duration = Duration::from_secs(5);
/// Sent bytes, and probes, that nobody acknowledges for so long end the connection.
const UNACKNOWLEDGED: Duration = Duration::from_secs(15);
/// The same for watches, which would hear nothing from a node that is cut off while others know already what has expired. What they send is small.
const WATCH_KEEPALIVE: Duration = Duration::from_secs(2);
const WATCH_UNACKNOWLEDGED: Duration = Duration::from_secs(4);
/// How often a request may be sent on elsewhere (servers before 2.0 point to their leader).
const REDIRECTS: usize = 3;

/// A handle on the store; cheap to clone, and clones share connections and what is known of the endpoints.
#[derive(Clone, Debug)]
pub struct Client {
    http: reqwest::Client,
    /// The same for the polls of watches.
    polls: reqwest::Client,
    endpoints: Arc<Endpoints>,
    /// Time limit of a request over all endpoints it is tried on.
    timeout: Duration,
    /// Time limit of a request to one endpoint.
    attempt: Duration,
    /// Whom the store takes it for; `None` for somebody who does not say.
    asker: Option<Arc<str>>,
    /// What was not allowed.
    denials: Arc<Repeats<String>>,
    /// The store takes no several writes in one request.
    writes_apart: Arc<AtomicBool>,
    /// How long a watch's poll may be silent before it is replaced; at least half of it.
    renewal: Duration,
}

impl Client {
    /// Prepares a client; connects to nothing yet.
    ///
    /// # Errors
    /// [`ClientError::Setup`] when the HTTP library cannot be set up.
    pub fn new(settings: &ClientSettings) -> Result<Self, ClientError> {
        let tls = trust::Client::new(&settings.tls);
        let tls = tls.map_err(denial::tls_setup_error)?;
        // Without another one to ask there is no hurry.
        let alone = settings.endpoints.len() == 1;
        let secure = settings.endpoints.iter().any(|url| url.scheme() == "https");
        let connect = match (alone, secure) {
            (true, _) => settings.request_timeout,
            (false, true) => HANDSHAKE_TIMEOUT,
            (false, false) => CONNECT_TIMEOUT,
        };
        let headers = headers(settings)?;
        let connections = |keepalive, unacknowledged| {
            http::builder(&tls, secure)
                .user_agent(concat!("muster/", env!("CARGO_PKG_VERSION")))
                .default_headers(headers.clone())
                .tls_info(true)
                .redirect(redirect::Policy::custom(follow))
                .connect_timeout(connect.min(settings.request_timeout))
                .tcp_keepalive(keepalive)
                .tcp_keepalive_interval(keepalive)
                .tcp_keepalive_retries(3)
                .tcp_user_timeout(unacknowledged)
                .build()
                .map_err(|error| ClientError::Setup { problem: error.to_string() })
        };
        let http = connections(KEEPALIVE, UNACKNOWLEDGED)?;
        let polls = connections(WATCH_KEEPALIVE, WATCH_UNACKNOWLEDGED)?;
        if settings.endpoints.is_empty() {
            return Err(ClientError::Setup { problem: "no endpoint is known".into() });
        }
        let endpoints = Arc::new(Endpoints::new(settings.endpoints.clone()));
        Ok(Self {
            http,
            polls,
            endpoints,
            asker: denial::asker(settings, &tls),
            denials: Arc::default(),
            writes_apart: Arc::default(),
            timeout: settings.request_timeout,
            attempt: settings.request_timeout,
            renewal: watch::RENEWAL,
        })
    }

    /// The same client with a shorter limit for each endpoint that a request is tried on.
    pub fn with_attempt_limit(self, attempt: Duration) -> Self {
        Self { attempt, ..self }
    }

    /// The same client for one endpoint alone.
    pub fn at(&self, endpoint: Url) -> Self {
        Self { endpoints: Arc::new(Endpoints::new(vec![endpoint])), ..self.clone() }
    }

    /// A directory with all files below it; an empty tree when it is missing.
    ///
    /// # Errors
    /// As [`Client::get`].
    pub async fn tree(&self, directory: &str) -> Result<Tree, ClientError> {
        let options = GetOptions { recursive: true, ..GetOptions::linearizable() };
        match self.get(directory, &options).await {
            Ok(answer) => Ok(watch::tree(&answer)),
            Err(error) if error.is_not_found() => Ok(Tree::default()),
            Err(error) => Err(error),
        }
    }

    /// Reads a key. Keys may hold any character; a leading slash may be left out.
    ///
    /// # Errors
    /// [`ClientError::Refused`] (100 for a missing key), [`ClientError::Unavailable`], [`ClientError::Malformed`].
    pub async fn get(&self, key: &str, options: &GetOptions) -> Result<Answer, ClientError> {
        self.answer(Request::key(Method::GET, key, options.query(), None), true).await
    }

    /// Writes a key, if the conditions hold.
    ///
    /// # Errors
    /// [`ClientError::Refused`]: 101 a condition does not hold, 105 the key exists, 100 it does not, 102 it is a
    /// directory; [`ClientError::UnknownOutcome`] (not for a refresh, which is repeated);
    /// [`ClientError::Unavailable`]; [`ClientError::Malformed`].
    pub async fn put(&self, key: &str, options: &PutOptions) -> Result<Answer, ClientError> {
        let request = Request::key(Method::PUT, key, options.query(), Some(options.form()));
        self.answer(request, options.repeatable()).await
    }

    /// Creates a key below `dir` whose name is the index of its creation, 20 digits: they sort in order of creation.
    ///
    /// # Errors
    /// As [`Client::put`]; 104 when `dir` is a file.
    pub async fn post(&self, dir: &str, value: &str, ttl: Option<u64>) -> Result<Answer, ClientError> {
        let form = options::form(Some(value), ttl);
        self.answer(Request::key(Method::POST, dir, String::new(), Some(form)), false).await
    }

    /// Removes a key, if the conditions hold.
    ///
    /// # Errors
    /// As [`Client::put`]; 108 when a directory is not empty.
    pub async fn delete(&self, key: &str, options: &DeleteOptions) -> Result<Answer, ClientError> {
        self.answer(Request::key(Method::DELETE, key, options.query(), None), false).await
    }

    /// Watches a key, with `recursive` everything below it as well: the events after index `after`, or those after
    /// the first call of [`Watch::next`]. Use the `index` of an [`Answer`] to go on from what was read.
    pub fn watch(&self, key: &str, recursive: bool, after: Option<u64>) -> Watch {
        Watch::new(self.clone(), key, recursive, after)
    }

    /// Status and body of `GET path` from this one endpoint, whatever it answers: health, statistics, version.
    ///
    /// # Errors
    /// [`ClientError::Unavailable`] when the endpoint does not answer.
    pub async fn get_raw(&self, endpoint: &Url, path: &str) -> Result<(u16, String), ClientError> {
        let request = Request::get(path);
        let whole = async { Reply::read(request.send(&self.http, endpoint).await?).await };
        let reply = tokio::time::timeout(self.timeout, whole)
            .await
            .unwrap_or_else(|_| Err(request::Problem::silence(self.timeout)))
            .map_err(|problem| ClientError::Unavailable { attempts: vec![problem.at(endpoint)] })?;
        Ok((reply.status, String::from_utf8_lossy(&reply.body).into_owned()))
    }

    /// What time it is where this one endpoint is, to the second (RFC 9110, `Date`); `None` if it does not say or does not answer.
    pub async fn clock(&self, endpoint: &Url) -> Option<Timestamp> {
        let answer = self.answer_of(endpoint).await?;
        let date = answer.headers().get(reqwest::header::DATE)?.to_str().ok()?;
        jiff::fmt::rfc2822::parse(date).ok().map(|date| date.timestamp())
    }

    /// The certificate that this one endpoint shows; `None` without TLS, or when it does not answer.
    pub async fn certificate(&self, endpoint: &Url) -> Option<Certificate> {
        let answer = self.answer_of(endpoint).await?;
        let shown = answer.extensions().get::<reqwest::tls::TlsInfo>()?.peer_certificate()?;
        Certificate::read(shown).ok()
    }

    /// The head of this one endpoint's answer to a question that everybody may ask.
    async fn answer_of(&self, endpoint: &Url) -> Option<reqwest::Response> {
        let request = Request::get("/version");
        tokio::time::timeout(self.timeout, request.send(&self.http, endpoint)).await.ok()?.ok()
    }

    /// The endpoints that it knows: those that it was made with, in that order, then others.
    pub fn endpoints(&self) -> Vec<Url> {
        self.endpoints.urls()
    }

    async fn answer(&self, request: Request, repeatable: bool) -> Result<Answer, ClientError> {
        let (reply, from) = if repeatable { self.ask(&request).await? } else { self.tell(&request).await? };
        reply.answer(&from)
    }
}

/// The headers of every request: who makes it (RFC 7617), if anybody in particular.
fn headers(settings: &ClientSettings) -> Result<HeaderMap, ClientError> {
    let value = |text: &str| {
        HeaderValue::from_str(text).map_err(|error| ClientError::Setup { problem: error.to_string() })
    };
    let mut headers = HeaderMap::new();
    if let Some(name) = &settings.on_behalf_of {
        headers.insert(ON_BEHALF_OF, value(name)?);
    }
    if let Some(Credentials { username, password }) = &settings.credentials {
        let mut value = value(&format!("Basic {}", STANDARD.encode(format!("{username}:{password}"))))?;
        value.set_sensitive(true);
        headers.insert(AUTHORIZATION, value);
    }
    Ok(headers)
}

/// Follows only redirects that keep method and body.
fn follow(attempt: redirect::Attempt<'_>) -> redirect::Action {
    let keeps = matches!(attempt.status().as_u16(), 307 | 308);
    if keeps && attempt.previous().len() <= REDIRECTS { attempt.follow() } else { attempt.stop() }
}
