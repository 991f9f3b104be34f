//! Client for the keys below one URL, for nodes that know only a discovery URL.

use std::time::Duration;

use reqwest::{Method, Proxy};
use url::Url;

use crate::client::request::{EndpointRequest, HttpReply, RequestFailure};
use crate::client::{
    CONNECT_TIMEOUT, ClientError, KEEPALIVE_INTERVAL, KeyResponse, TCP_USER_TIMEOUT, WatchEvent,
};
use crate::config::ClientTls;
use crate::trust;

/// Same value as in etcd's client. Does not apply to `wait`.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The parameters that etcd's own client sends with every read.
const DEFAULT_QUERY: &str = "quorum=false&recursive=false&sorted=false";

/// A directory of an etcd v2 store, addressed by URL. The methods' `below` parameter is a relative path such as
/// `_config/size`, or empty for the directory itself. It must not need percent-encoding.
#[derive(Clone, Debug)]
pub struct RemoteDirectory {
    http: reqwest::Client,
    url: Url,
}

impl RemoteDirectory {
    /// Creates the client without connecting.
    pub fn new(url: Url, proxy: Option<&Url>, tls: &ClientTls) -> Result<Self, ClientError> {
        let tls =
            trust::TlsClient::new(tls).map_err(|error| ClientError::Setup { problem: error.to_string() })?;
        let setup = |error: reqwest::Error| ClientError::Setup { problem: error.to_string() };
        let builder = crate::client::http::builder(&tls, url.scheme() == "https")
            .user_agent(concat!("muster/", env!("CARGO_PKG_VERSION")))
            .connect_timeout(CONNECT_TIMEOUT.max(REQUEST_TIMEOUT / 2))
            .tcp_keepalive(KEEPALIVE_INTERVAL)
            .tcp_keepalive_interval(KEEPALIVE_INTERVAL)
            .tcp_keepalive_retries(3)
            .tcp_user_timeout(TCP_USER_TIMEOUT);
        let builder = match proxy {
            Some(proxy) => builder.proxy(Proxy::all(proxy.as_str()).map_err(setup)?),
            None => builder,
        };
        Ok(Self { http: builder.build().map_err(setup)?, url })
    }

    pub fn url(&self) -> &Url {
        &self.url
    }

    /// Reads a key, or lists the directory's non-hidden children.
    pub async fn get(&self, below: &str) -> Result<KeyResponse, ClientError> {
        let reply = self.exchange(self.request(Method::GET, below, DEFAULT_QUERY, None)).await?;
        self.parse_response(&reply)
    }

    /// Creates a key.
    ///
    /// # Errors
    /// [`ClientError::Api`] with code 105 if the key exists. After [`ClientError::Unavailable`] the key may still have
    /// been created.
    pub async fn create(&self, below: &str, value: &str) -> Result<KeyResponse, ClientError> {
        self.put(below, "prevExist=false", value).await
    }

    /// Writes a key unconditionally. After [`ClientError::Unavailable`] the write may still have been applied.
    pub async fn set(&self, below: &str, value: &str) -> Result<KeyResponse, ClientError> {
        self.put(below, "", value).await
    }

    async fn put(&self, below: &str, query: &str, value: &str) -> Result<KeyResponse, ClientError> {
        let form = crate::client::options::form(Some(value), None);
        let reply = self.exchange(self.request(Method::PUT, below, query, Some(form))).await?;
        self.parse_response(&reply)
    }

    /// Waits without a timeout for the first change at or after `index`. With `recursive`, changes below the key count
    /// too.
    ///
    /// # Errors
    /// [`ClientError::HistoryCleared`] if `index` is older than the event history; [`ClientError::Unavailable`] if the
    /// connection is lost.
    pub async fn wait(&self, below: &str, recursive: bool, index: u64) -> Result<WatchEvent, ClientError> {
        let query = format!("recursive={recursive}&wait=true&waitIndex={index}");
        let request = self.request(Method::GET, below, &query, None);
        loop {
            let whole = async { HttpReply::read(request.send(&self.http, &self.url).await?).await };
            let reply = whole.await.map_err(|problem| self.unavailable(problem))?;
            if reply.status >= 500 {
                return Err(self.unavailable(reply.to_failure()));
            }
            if !reply.body.iter().all(u8::is_ascii_whitespace) {
                return reply.parse(&self.url);
            }
            // A proxy may end an idle long poll without an event. Sleep to avoid a busy loop.
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    fn request(&self, method: Method, below: &str, query: &str, form: Option<String>) -> EndpointRequest {
        let path = if below.is_empty() { String::new() } else { format!("/{below}") };
        EndpointRequest { method, path, query: query.into(), form, json: None, raw_body: None }
    }

    async fn exchange(&self, request: EndpointRequest) -> Result<HttpReply, ClientError> {
        request
            .exchange(&self.http, &self.url, REQUEST_TIMEOUT)
            .await
            .map_err(|problem| self.unavailable(problem))
    }

    fn unavailable(&self, problem: RequestFailure) -> ClientError {
        ClientError::Unavailable { attempts: vec![problem.into_attempt(&self.url)] }
    }

    fn parse_response(&self, reply: &HttpReply) -> Result<KeyResponse, ClientError> {
        let WatchEvent { action, node, prev_node, .. } = reply.parse(&self.url)?;
        let (index, raft_index, raft_term) = (
            reply.header_number("x-etcd-index"),
            reply.header_number("x-raft-index"),
            reply.header_number("x-raft-term"),
        );
        Ok(KeyResponse { action, node, prev_node, index, raft_index, raft_term })
    }
}
