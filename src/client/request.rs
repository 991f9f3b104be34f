//! Sends one HTTP request, parses the reply, and determines whether a failed request may have been applied.

use std::io;
use std::pin::Pin;
use std::sync::Mutex;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::stream::{self, BoxStream, StreamExt};
use hyper::body::{Body, Frame};
use reqwest::header::{CONTENT_TYPE, HeaderMap};
use reqwest::{Method, Response};
use tokio_util::bytes::Bytes;
use url::Url;

use muster_base::process::SimulatedResponse;
use muster_trust as trust;

use super::error::{ClientError, EVENT_INDEX_CLEARED, EtcdError, FailedAttempt, FailureKind};
use super::response::{KeyResponse, WatchEvent};

/// An HTTP request without a host, so that it can be sent to any of the store's endpoints.
#[derive(Clone, Debug)]
pub(super) struct EndpointRequest {
    pub method: Method,
    /// The absolute path, percent-encoded.
    pub path: String,
    /// The query without `?`; empty for none.
    pub query: String,
    pub form_body: Option<String>,
    pub json_body: Option<String>,
    /// Binary body; never logged.
    pub raw_body: Option<Bytes>,
}

impl EndpointRequest {
    pub(crate) fn for_key(method: Method, key: &str, query: String, form: Option<String>) -> Self {
        Self {
            query,
            form_body: form,
            ..Self::without_body(method, &format!("/v2/keys{}", encode_key_path(key)))
        }
    }

    pub(crate) fn get(path: &str) -> Self {
        Self::without_body(Method::GET, path)
    }

    pub(crate) fn without_body(method: Method, path: &str) -> Self {
        Self {
            method,
            path: path.into(),
            query: String::new(),
            form_body: None,
            json_body: None,
            raw_body: None,
        }
    }

    pub(crate) fn with_json(method: Method, path: &str, json: String) -> Self {
        Self { json_body: Some(json), ..Self::without_body(method, path) }
    }

    /// Sends the request and waits for the response headers.
    pub(crate) async fn send(
        &self,
        http: &reqwest::Client,
        endpoint: &Url,
    ) -> Result<Response, RequestFailure> {
        let mut url = endpoint.clone();
        url.set_path(&format!("{}{}", endpoint.path().trim_end_matches('/'), self.path));
        url.set_query(Some(self.query.as_str()).filter(|query| !query.is_empty()));
        self.log_as_curl(&url);
        if let Some(process) = muster_base::process::simulated() {
            let body = self.form_body.clone().or_else(|| self.json_body.clone()).unwrap_or_default();
            let response = process.send(self.method.clone(), url, body.into_bytes()).await;
            return response.map(to_http_response).map_err(|error| RequestFailure {
                text: error.to_string(),
                may_be_applied: error.kind() != io::ErrorKind::NotConnected,
                kind: FailureKind::Disconnected,
            });
        }
        let mut builder = http.request(self.method.clone(), url);
        if let Some(form) = &self.form_body {
            builder = builder.header(CONTENT_TYPE, "application/x-www-form-urlencoded").body(form.clone());
        }
        if let Some(json) = &self.json_body {
            builder = builder.header(CONTENT_TYPE, "application/json").body(json.clone());
        }
        if let Some(bytes) = &self.raw_body {
            builder = builder.header(CONTENT_TYPE, "application/octet-stream").body(bytes.clone());
        }
        builder.send().await.map_err(RequestFailure::from_http)
    }

    fn log_as_curl(&self, url: &Url) {
        let body = self.form_body.as_ref().or(self.json_body.as_ref()).filter(|body| !body.is_empty());
        // The body of a user request may contain a password.
        let data = match body {
            Some(_) if self.path.starts_with("/v2/auth/users") => " -d …".into(),
            Some(body) => format!(" -d {body:?}"),
            None => String::new(),
        };
        tracing::debug!(target: super::CURL_LOG_TARGET, "cURL Command: curl -X {} {url}{data}", self.method);
    }

    /// Sends the request and reads the whole response within `timeout`. A 5xx status counts as a failure.
    pub(crate) async fn send_and_read(
        &self,
        http: &reqwest::Client,
        endpoint: &Url,
        timeout: Duration,
    ) -> Result<HttpReply, RequestFailure> {
        let read_reply = async {
            let reply = HttpReply::read(self.send(http, endpoint).await?).await?;
            if reply.status >= 500 { Err(reply.to_failure()) } else { Ok(reply) }
        };
        match tokio::time::timeout(timeout, read_reply).await {
            Ok(outcome) => outcome,
            Err(_) => Err(RequestFailure::timed_out(timeout)),
        }
    }
}

/// Failure of a request at one endpoint.
#[derive(Clone, Debug)]
pub(super) struct RequestFailure {
    pub text: String,
    /// Whether the server may have received and applied the request.
    pub may_be_applied: bool,
    pub kind: FailureKind,
}

impl RequestFailure {
    pub(crate) fn timed_out(timeout: Duration) -> Self {
        // Round the remaining timeout up to 10 ms for display.
        let timeout = Duration::from_millis(
            u64::try_from(timeout.as_millis().next_multiple_of(10)).unwrap_or(u64::MAX),
        );
        Self {
            text: format!("timed out after {}", humantime::format_duration(timeout)),
            may_be_applied: true,
            kind: FailureKind::TimedOut,
        }
    }

    /// Returns the failure that is reported when a watch's long-poll request ends without delivering an event.
    pub(crate) fn long_poll_ended() -> Self {
        Self {
            text: "the poll ended without an event".into(),
            may_be_applied: true,
            kind: FailureKind::Other,
        }
    }

    /// Classifies a transport error. The request counts as sent unless it failed before the connection was established.
    pub(crate) fn from_http(error: reqwest::Error) -> Self {
        let sent =
            !error.is_connect() && !error.is_builder() && !trust::is_client_certificate_rejected(&error);
        let disconnected = !error.is_builder() && !error.is_timeout();
        let error = error.without_url();
        if let Some(text) = trust::describe_tls_error(&error) {
            // A TLS error shows that the server is running, so it does not count as a failed connection.
            return Self { text, may_be_applied: sent, kind: FailureKind::Other };
        }
        let mut kind = if disconnected { FailureKind::Disconnected } else { FailureKind::Other };
        let mut text = String::new();
        let mut cause: Option<&dyn std::error::Error> = Some(&error);
        while let Some(next) = cause {
            text = next.to_string();
            let mut io_error_kind = next.downcast_ref::<io::Error>().map(io::Error::kind);
            if let Some(error) = crate::http::proxy_error(&text) {
                (text, io_error_kind) = (error.to_string(), Some(error.kind()));
            }
            if io_error_kind == Some(io::ErrorKind::UnexpectedEof) {
                text = "connection closed unexpectedly".into();
                break;
            }
            if io_error_kind == Some(io::ErrorKind::ConnectionRefused) {
                kind = FailureKind::Refused;
            }
            cause = next.source();
        }
        Self { text, may_be_applied: sent, kind }
    }

    pub(crate) fn into_attempt(self, endpoint: &Url) -> FailedAttempt {
        let mut endpoint = endpoint.clone();
        // Strip credentials because the URL is displayed. This fails only for URLs that cannot have any.
        let _ = endpoint.set_username("").and_then(|()| endpoint.set_password(None));
        FailedAttempt { endpoint, message: self.text.into(), kind: self.kind }
    }
}

/// Error body of the members and auth APIs, which has no error code.
#[derive(serde::Deserialize)]
struct PlainErrorBody {
    message: String,
}

/// An HTTP response with its complete body.
#[derive(Clone, Debug)]
pub(super) struct HttpReply {
    pub status: u16,
    pub headers: HeaderMap,
    pub body: Vec<u8>,
}

impl HttpReply {
    pub(crate) async fn read(response: Response) -> Result<Self, RequestFailure> {
        let (status, headers) = (response.status().as_u16(), response.headers().clone());
        let body = response.bytes().await.map_err(RequestFailure::from_http)?.to_vec();
        Ok(Self { status, headers, body })
    }

    /// Parses the JSON body of a 2xx response. Any other status becomes an error.
    pub(crate) fn parse<T: serde::de::DeserializeOwned>(&self, endpoint: &Url) -> Result<T, ClientError> {
        if !(200..300).contains(&self.status) {
            return Err(self.to_error(endpoint));
        }
        serde_json::from_slice(&self.body).map_err(|error| self.malformed_error(endpoint, &error.to_string()))
    }

    /// Parses a 2xx response whose body is a sequence of JSON documents. Any other status becomes an error.
    pub(crate) fn parse_json_stream<T: serde::de::DeserializeOwned>(
        &self,
        endpoint: &Url,
    ) -> Result<Vec<T>, ClientError> {
        if !(200..300).contains(&self.status) {
            return Err(self.to_error(endpoint));
        }
        let documents = serde_json::Deserializer::from_slice(&self.body).into_iter();
        documents
            .collect::<Result<_, _>>()
            .map_err(|error| self.malformed_error(endpoint, &error.to_string()))
    }

    pub(crate) fn parse_key_response(&self, endpoint: &Url) -> Result<KeyResponse, ClientError> {
        if !(200..300).contains(&self.status) {
            return Err(self.to_error(endpoint));
        }
        // A listing is nested twice as deep as its keys, and the store accepts keys with 2,048 components.
        let mut json = serde_json::Deserializer::from_slice(&self.body);
        json.disable_recursion_limit();
        let event = serde::Deserialize::deserialize(serde_stacker::Deserializer::new(&mut json));
        let WatchEvent { action, node, prev_node, .. } =
            event
                .and_then(|event| json.end().map(|()| event))
                .map_err(|error| self.malformed_error(endpoint, &error.to_string()))?;
        let (index, raft_index, raft_term) = (
            self.numeric_header("x-etcd-index"),
            self.numeric_header("x-raft-index"),
            self.numeric_header("x-raft-term"),
        );
        Ok(KeyResponse { action, node, prev_node, index, raft_index, raft_term })
    }

    /// Parses a numeric header; 0 if it is missing or invalid.
    pub(crate) fn numeric_header(&self, header: &str) -> u64 {
        parse_numeric_header(&self.headers, header)
    }

    pub(crate) fn to_error(&self, endpoint: &Url) -> ClientError {
        match serde_json::from_slice::<EtcdError>(&self.body) {
            Ok(refusal) if refusal.code == EVENT_INDEX_CLEARED => ClientError::HistoryCleared { refusal },
            Ok(refusal) => ClientError::Api(refusal),
            Err(_) => match serde_json::from_slice::<PlainErrorBody>(&self.body) {
                Ok(PlainErrorBody { message }) => ClientError::Http { status: self.status, message },
                Err(_) => self.malformed_error(endpoint, &format!("status {}", self.status)),
            },
        }
    }

    /// Builds a `Malformed` error from `description` and an excerpt of the response body.
    pub(crate) fn malformed_error(&self, endpoint: &Url, description: &str) -> ClientError {
        let problem = format!("{description}: {}", self.body_excerpt());
        let kind = match self.status {
            404 => FailureKind::NoRoute { is_go_server: self.body.starts_with(b"404 page not found") },
            _ => FailureKind::Other,
        };
        ClientError::Malformed {
            attempt: FailedAttempt { endpoint: endpoint.clone(), message: problem.into(), kind },
        }
    }

    /// Converts a 5xx response to a request failure. Such a response usually reports a missing quorum or leader.
    pub(crate) fn to_failure(&self) -> RequestFailure {
        match serde_json::from_slice::<EtcdError>(&self.body) {
            Ok(etcd_error) => RequestFailure {
                text: etcd_error.to_string(),
                may_be_applied: !etcd_error.guarantees_not_applied(),
                kind: FailureKind::Other,
            },
            Err(_) => RequestFailure {
                text: format!("status {}: {}", self.status, self.body_excerpt()),
                may_be_applied: true,
                kind: FailureKind::Other,
            },
        }
    }

    /// Returns the start of the body as one line.
    fn body_excerpt(&self) -> String {
        const MAX_EXCERPT_CHARS: usize = 200;
        let text = String::from_utf8_lossy(&self.body);
        text.split_whitespace().collect::<Vec<_>>().join(" ").chars().take(MAX_EXCERPT_CHARS).collect()
    }
}

/// Parses a numeric header; 0 if it is missing or invalid.
pub(super) fn parse_numeric_header(headers: &HeaderMap, name: &str) -> u64 {
    headers.get(name).and_then(|value| value.to_str().ok()).and_then(|text| text.parse().ok()).unwrap_or(0)
}

/// Converts a key to a percent-encoded absolute URL path. Drops empty components and resolves `.` and `..`, as etcd's
/// client does. Keeps a trailing slash, because the server's permission check distinguishes `/a` from `/a/`.
fn encode_key_path(key: &str) -> String {
    let mut components: Vec<&str> = Vec::new();
    for component in key.split('/') {
        match component {
            "" | "." => {}
            ".." => {
                components.pop();
            }
            name => components.push(name),
        }
    }
    let mut path = String::new();
    for component in components {
        path.push('/');
        percent_encode_into(component, &mut path);
    }
    if key.ends_with('/') {
        path.push('/');
    }
    path
}

/// Percent-encodes `name` as one path segment.
pub(super) fn encode_path_segment(name: &str) -> String {
    let mut path = String::new();
    percent_encode_into(name, &mut path);
    path
}

/// Appends `text` to `output`, percent-encoding every byte that is not an unreserved character (RFC 3986).
fn percent_encode_into(text: &str, output: &mut String) {
    for byte in text.bytes() {
        match byte {
            b'A'..=b'Z' | b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.' | b'_' | b'~' => {
                output.push(char::from(byte))
            }
            _ => output.push_str(&format!("%{byte:02X}")),
        }
    }
}

fn to_http_response(response: SimulatedResponse) -> reqwest::Response {
    response.map(|body| reqwest::Body::wrap(DelayedBody(Mutex::new(stream::once(body).boxed())))).into()
}

/// A response body of one chunk. The mutex only makes it `Sync`.
struct DelayedBody(Mutex<BoxStream<'static, io::Result<Vec<u8>>>>);

impl Body for DelayedBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let mut chunks = self.0.lock().expect("body lock poisoned");
        chunks.poll_next_unpin(context).map_ok(|bytes| Frame::data(bytes.into()))
    }
}

#[cfg(test)]
mod tests {
    use muster_base::util::text::percent_decode;

    use super::*;

    #[test]
    fn key_path_is_percent_encoded() {
        assert_eq!(encode_key_path("/a/b"), "/a/b");
        assert_eq!(encode_key_path("a/b/"), "/a/b/");
        assert_eq!(encode_key_path("/"), "/");
        assert_eq!(encode_key_path(""), "");
        assert_eq!(encode_key_path("//a///b"), "/a/b");
        assert_eq!(encode_key_path("/sp ace/?q#f%41+&;@:="), "/sp%20ace/%3Fq%23f%2541%2B%26%3B%40%3A%3D");
        assert_eq!(encode_key_path("/gr\u{fc}n/\u{1F980}\n\0"), "/gr%C3%BCn/%F0%9F%A6%80%0A%00");
        assert_eq!(encode_key_path("/.../a.b"), "/.../a.b");
        for key in ["/gr\u{fc}n/a b%41", "/%", "/a%4"] {
            assert_eq!(percent_decode(&encode_key_path(key)), key);
            assert_eq!(percent_decode(key), key.replace("%41", "A"));
        }
    }

    #[test]
    fn dot_segments_are_resolved() {
        assert_eq!(encode_key_path("/a/./b/../c"), "/a/c");
        assert_eq!(encode_key_path("/../../x"), "/x");
    }

    fn reply(status: u16, body: &str) -> HttpReply {
        HttpReply { status, headers: HeaderMap::new(), body: body.into() }
    }

    fn endpoint() -> Url {
        Url::parse("http://127.0.0.1:1").expect("a URL")
    }

    #[test]
    fn etcd_error_keeps_the_server_message() {
        let body = r#"{"errorCode":100,"message":"Key not found","cause":"/x","index":7}"#;
        let error = reply(404, body).parse::<serde_json::Value>(&endpoint()).expect_err("an error response");
        assert!(error.is_not_found());
        assert_eq!(error.to_string(), "100: Key not found (/x) [7]");
    }

    #[test]
    fn error_401_parses_as_history_cleared() {
        let body =
            r#"{"errorCode":401,"message":"The event in requested index is outdated and cleared","index":7}"#;
        let error = reply(400, body).parse::<serde_json::Value>(&endpoint()).expect_err("an error response");
        assert!(
            matches!(&error, ClientError::HistoryCleared { refusal } if refusal.cause.is_empty() && refusal.index == 7)
        );
    }

    #[test]
    fn non_etcd_response_is_reported() {
        let error =
            reply(404, "<html>\n no  such page").parse::<serde_json::Value>(&endpoint()).expect_err("a page");
        assert_eq!(
            error.to_string(),
            "not an etcd v2 API response: http://127.0.0.1:1: status 404: <html> no such page"
        );
    }

    #[test]
    fn timeout_counts_as_sent_but_no_leader_does_not() {
        let timed_out = r#"{"errorCode":300,"message":"Raft Internal Error","cause":"etcdserver: request timed out","index":0}"#;
        assert!(reply(500, timed_out).to_failure().may_be_applied);
        let no_leader =
            r#"{"errorCode":300,"message":"Raft Internal Error","cause":"etcdserver: no leader","index":0}"#;
        assert!(!reply(500, no_leader).to_failure().may_be_applied);
        let election = r#"{"errorCode":301,"message":"During Leader Election","index":0}"#;
        assert!(!reply(500, election).to_failure().may_be_applied);
        assert!(reply(502, "bad gateway").to_failure().may_be_applied);
    }
}
