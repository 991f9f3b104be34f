//! Client for one etcd v2 directory that is addressed by its full URL. New nodes use it to access their discovery URL.

use std::time::Duration;

use reqwest::{Method, Proxy};
use url::Url;

use muster_config::ClientTls;
use muster_trust as trust;

use crate::request::{EndpointRequest, HttpReply, RequestFailure};
use crate::{CONNECT_TIMEOUT, ClientError, KEEPALIVE_INTERVAL, KeyResponse, TCP_USER_TIMEOUT, WatchEvent};

/// Timeout of all requests except watches. etcd's client uses the same value.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The parameters that etcd's own client sends with every read.
const DEFAULT_READ_QUERY: &str = "quorum=false&recursive=false&sorted=false";

/// Client for one directory of an etcd v2 store, addressed by URL.
///
/// Each method takes a `subpath` relative to the directory, such as `_config/size`. An empty `subpath` means the
/// directory itself. `subpath` may contain only URL-safe characters.
#[derive(Clone, Debug)]
pub struct EtcdDirectoryClient {
    http: reqwest::Client,
    url: Url,
}

impl EtcdDirectoryClient {
    /// Creates the client without connecting.
    pub fn new(url: Url, proxy: Option<&Url>, tls: &ClientTls) -> Result<Self, ClientError> {
        let tls =
            trust::TlsClient::new(tls).map_err(|error| ClientError::Setup { problem: error.to_string() })?;
        let setup_error = |error: reqwest::Error| ClientError::Setup { problem: error.to_string() };
        let builder = crate::http::builder(&tls, url.scheme() == "https")
            .user_agent(concat!("muster/", env!("CARGO_PKG_VERSION")))
            .connect_timeout(CONNECT_TIMEOUT.max(REQUEST_TIMEOUT / 2))
            .tcp_keepalive(KEEPALIVE_INTERVAL)
            .tcp_keepalive_interval(KEEPALIVE_INTERVAL)
            .tcp_keepalive_retries(3)
            .tcp_user_timeout(TCP_USER_TIMEOUT);
        let builder = match proxy {
            Some(proxy) => builder.proxy(Proxy::all(proxy.as_str()).map_err(setup_error)?),
            None => builder,
        };
        Ok(Self { http: builder.build().map_err(setup_error)?, url })
    }

    pub fn url(&self) -> &Url {
        &self.url
    }

    /// Reads a key, or lists the directory's non-hidden children.
    pub async fn get(&self, subpath: &str) -> Result<KeyResponse, ClientError> {
        let reply =
            self.send_request(self.build_request(Method::GET, subpath, DEFAULT_READ_QUERY, None)).await?;
        self.parse_response(&reply)
    }

    /// Creates a key.
    ///
    /// # Errors
    /// [`ClientError::Api`] with code 105 if the key exists. After [`ClientError::Unavailable`] the key may still have
    /// been created.
    pub async fn create(&self, subpath: &str, value: &str) -> Result<KeyResponse, ClientError> {
        self.put(subpath, "prevExist=false", value).await
    }

    /// Writes a key unconditionally. The write may have been applied even if the call fails with
    /// [`ClientError::Unavailable`].
    pub async fn set(&self, subpath: &str, value: &str) -> Result<KeyResponse, ClientError> {
        self.put(subpath, "", value).await
    }

    async fn put(&self, subpath: &str, query: &str, value: &str) -> Result<KeyResponse, ClientError> {
        let form = crate::options::encode_form(Some(value), None);
        let reply = self.send_request(self.build_request(Method::PUT, subpath, query, Some(form))).await?;
        self.parse_response(&reply)
    }

    /// Waits without a timeout for the first change at or after `index`. With `recursive`, changes below the key count
    /// too.
    ///
    /// # Errors
    /// [`ClientError::HistoryCleared`] if `index` is older than the event history; [`ClientError::Unavailable`] if the
    /// connection is lost.
    pub async fn wait_for_change(
        &self,
        subpath: &str,
        recursive: bool,
        index: u64,
    ) -> Result<WatchEvent, ClientError> {
        let query = format!("recursive={recursive}&wait=true&waitIndex={index}");
        let request = self.build_request(Method::GET, subpath, &query, None);
        loop {
            let read_reply = async { HttpReply::read(request.send(&self.http, &self.url).await?).await };
            let reply = read_reply.await.map_err(|failure| self.unavailable_error(failure))?;
            if reply.status >= 500 {
                return Err(self.unavailable_error(reply.to_failure()));
            }
            if !reply.body.iter().all(u8::is_ascii_whitespace) {
                return reply.parse(&self.url);
            }
            // A proxy may end an idle long poll without an event. Sleep to avoid a busy loop.
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    fn build_request(
        &self,
        method: Method,
        subpath: &str,
        query: &str,
        form: Option<String>,
    ) -> EndpointRequest {
        let path = if subpath.is_empty() { String::new() } else { format!("/{subpath}") };
        EndpointRequest {
            method,
            path,
            query: query.into(),
            form_body: form,
            json_body: None,
            raw_body: None,
        }
    }

    async fn send_request(&self, request: EndpointRequest) -> Result<HttpReply, ClientError> {
        request
            .send_and_read(&self.http, &self.url, REQUEST_TIMEOUT)
            .await
            .map_err(|failure| self.unavailable_error(failure))
    }

    fn unavailable_error(&self, failure: RequestFailure) -> ClientError {
        ClientError::Unavailable { attempts: vec![failure.into_attempt(&self.url)] }
    }

    fn parse_response(&self, reply: &HttpReply) -> Result<KeyResponse, ClientError> {
        let WatchEvent { action, node, prev_node, .. } = reply.parse(&self.url)?;
        let (index, raft_index, raft_term) = (
            reply.numeric_header("x-etcd-index"),
            reply.numeric_header("x-raft-index"),
            reply.numeric_header("x-raft-term"),
        );
        Ok(KeyResponse { action, node, prev_node, index, raft_index, raft_term })
    }
}
