//! Builders for etcd-compatible HTTP responses and headers.

use tokio_util::bytes::Bytes;
use warp::http::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN, ALLOW,
    CONTENT_TYPE, HeaderName, HeaderValue,
};
use warp::http::{HeaderMap, StatusCode};
use warp::reply::Response;

use muster_keyspace::{CommandError, CompareMismatch, Key, KeyError, LazyJson, json_string};

use crate::StoreError;

/// etcd's message for an overloaded server.
const BUSY_MESSAGE: &str = "etcdserver: too many requests";

/// Initial capacity of a response's header map. It fits all headers, so the map is allocated once.
const HEADER_MAP_CAPACITY: usize = 12;

// These header names and values are static, so that they are not validated again for each response.
static JSON_CONTENT_TYPE: HeaderValue = HeaderValue::from_static("application/json");
static CLUSTER_ID: HeaderName = HeaderName::from_static("x-etcd-cluster-id");
static ETCD_INDEX: HeaderName = HeaderName::from_static("x-etcd-index");
static RAFT_INDEX: HeaderName = HeaderName::from_static("x-raft-index");
static RAFT_TERM: HeaderName = HeaderName::from_static("x-raft-term");
static CORS_METHODS: HeaderValue = HeaderValue::from_static("POST, GET, OPTIONS, PUT, DELETE");
static CORS_ORIGIN: HeaderValue = HeaderValue::from_static("*");
static CORS_HEADERS: HeaderValue = HeaderValue::from_static("accept, content-type, authorization");

/// An error in the format of etcd's keys API: code, message, cause and store index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeysApiError {
    code: u16,
    cause: KeysErrorCause,
    index: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum KeysErrorCause {
    /// Plain text of the cause, usually a key.
    Text(Vec<u8>),
    /// The condition of a compare-and-swap or compare-and-delete failed. The error text can be large, because it quotes
    /// the expected and the actual value.
    Mismatch(Box<CompareMismatch>),
}

impl KeysApiError {
    /// Creates an error with store index 0, for a request that did not reach the keyspace.
    pub fn new(code: u16, cause: impl Into<Vec<u8>>) -> Self {
        Self { code, cause: KeysErrorCause::Text(cause.into()), index: 0 }
    }

    /// Creates the error for a request that was not executed because of overload.
    pub fn busy() -> Self {
        Self::new(300, BUSY_MESSAGE)
    }

    pub fn is_busy(&self) -> bool {
        matches!(&self.cause, KeysErrorCause::Text(text) if text == BUSY_MESSAGE.as_bytes())
    }

    /// Whether the error is an authorization failure.
    pub fn is_denied(&self) -> bool {
        self.code == 110
    }

    /// Returns etcd's HTTP status and message for the code (etcd `error/error.go`).
    fn status_and_message(&self) -> (StatusCode, &'static str) {
        match self.code {
            100 => (StatusCode::NOT_FOUND, "Key not found"),
            101 => (StatusCode::PRECONDITION_FAILED, "Compare failed"),
            102 => (StatusCode::FORBIDDEN, "Not a file"),
            104 => (StatusCode::BAD_REQUEST, "Not a directory"),
            105 => (StatusCode::PRECONDITION_FAILED, "Key already exists"),
            107 => (StatusCode::BAD_REQUEST, "Root is read only"),
            108 => (StatusCode::FORBIDDEN, "Directory not empty"),
            110 => (StatusCode::UNAUTHORIZED, "The request requires user authentication"),
            201 => (StatusCode::BAD_REQUEST, "PrevValue is Required in POST form"),
            202 => (StatusCode::BAD_REQUEST, "The given TTL in POST form is not a number"),
            203 => (StatusCode::BAD_REQUEST, "The given index in POST form is not a number"),
            209 => (StatusCode::BAD_REQUEST, "Invalid field"),
            210 => (StatusCode::BAD_REQUEST, "Invalid POST form"),
            211 => (StatusCode::BAD_REQUEST, "Value provided on refresh"),
            212 => (StatusCode::BAD_REQUEST, "A TTL must be provided on refresh"),
            401 => (StatusCode::BAD_REQUEST, "The event in requested index is outdated and cleared"),
            _ => (StatusCode::INTERNAL_SERVER_ERROR, "Raft Internal Error"),
        }
    }

    /// Returns this error's JSON body, which is rendered on demand. For a failed comparison, also returns the compared
    /// key. The body of that error quotes the key's value, so it may be large enough to need streaming.
    pub fn lazy_json(&self) -> (LazyJson, Option<&Key>) {
        let mut body = LazyJson::default();
        body.push(
            format!("{{\"errorCode\":{},\"message\":\"{}\"", self.code, self.status_and_message().1)
                .as_bytes(),
        );
        let key = match &self.cause {
            KeysErrorCause::Text(text) => {
                if !text.is_empty() {
                    let mut cause = b",\"cause\":".to_vec();
                    json_string(&mut cause, text);
                    body.push(&cause);
                }
                None
            }
            KeysErrorCause::Mismatch(mismatch) => {
                body.push(b",\"cause\":");
                body.push_mismatch_cause(mismatch);
                Some(mismatch.key())
            }
        };
        body.push(format!(",\"index\":{}}}\n", self.index).as_bytes());
        (body, key)
    }

    /// Returns the HTTP status and JSON body of this error. For a failed comparison the `cause` field is left empty,
    /// because it would quote values of any size.
    pub fn status_and_brief_json(&self) -> (StatusCode, serde_json::Value) {
        let (status, message) = self.status_and_message();
        let cause = match &self.cause {
            KeysErrorCause::Text(text) => String::from_utf8_lossy(text).into_owned(),
            KeysErrorCause::Mismatch(_) => String::new(),
        };
        let body = serde_json::json!({ "errorCode": self.code, "message": message, "cause": cause, "index": self.index });
        (status, body)
    }

    pub fn to_response(&self, cluster: u64, body: Bytes) -> Response {
        let mut response = json(self.status_and_message().0, body);
        set_cluster_header(response.headers_mut(), cluster);
        response.headers_mut().insert(ETCD_INDEX.clone(), self.index.into());
        response
    }
}

impl From<StoreError> for KeysApiError {
    fn from(error: StoreError) -> Self {
        match error {
            StoreError::Refused(CommandError { error, index }) => {
                let code = error.code();
                let cause = match error {
                    KeyError::CompareFailed(mismatch) => KeysErrorCause::Mismatch(mismatch),
                    error => KeysErrorCause::Text(error.cause()),
                };
                Self { code, cause, index }
            }
            StoreError::TimedOut => Self::new(300, "etcdserver: request timed out"),
            StoreError::FailedPrecondition(reason) => Self::new(300, reason),
            StoreError::NoLeader => Self::new(300, "etcdserver: no leader"),
            StoreError::Busy => Self::busy(),
            error @ StoreError::TooManyWatches(_) => Self::new(300, format!("etcdserver: {error}")),
            StoreError::Stopping => Self::new(300, "etcdserver: server stopped"),
        }
    }
}

/// Index headers of a successful `/v2/keys` response.
#[derive(Clone, Copy, Debug)]
pub(crate) struct IndexHeaders {
    /// `X-Etcd-Index`.
    pub etcd_index: u64,
    /// `X-Raft-Index`.
    pub raft_index: u64,
    /// `X-Raft-Term`.
    pub raft_term: u64,
}

pub(crate) fn json(status: StatusCode, body: Bytes) -> Response {
    with_content_type(status, "application/json", body)
}

fn base_response(status: StatusCode, body: Bytes) -> Response {
    let mut response = Response::new(body.into());
    *response.status_mut() = status;
    *response.headers_mut() = HeaderMap::with_capacity(HEADER_MAP_CAPACITY);
    response
}

pub(crate) fn with_content_type(status: StatusCode, content_type: &'static str, body: Bytes) -> Response {
    let mut response = base_response(status, body);
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

/// Builds the error response of endpoints other than `/v2/keys`: `{"message":…}` without a newline.
pub(crate) fn message_response(status: StatusCode, text: &[u8]) -> Response {
    let mut body = b"{\"message\":".to_vec();
    json_string(&mut body, text);
    body.push(b'}');
    json(status, body.into())
}

pub(crate) fn keys_response(
    status: StatusCode,
    body: Bytes,
    cluster: u64,
    indexes: IndexHeaders,
) -> Response {
    let mut response = base_response(status, body);
    set_keys_headers(response.headers_mut(), cluster, indexes);
    response
}

pub(crate) fn set_keys_headers(headers: &mut HeaderMap, cluster: u64, indexes: IndexHeaders) {
    headers.insert(CONTENT_TYPE, JSON_CONTENT_TYPE.clone());
    set_cluster_header(headers, cluster);
    headers.insert(ETCD_INDEX.clone(), indexes.etcd_index.into());
    headers.insert(RAFT_INDEX.clone(), indexes.raft_index.into());
    headers.insert(RAFT_TERM.clone(), indexes.raft_term.into());
}

/// Sets `X-Etcd-Cluster-Id`, in hex without leading zeros.
pub(crate) fn set_cluster_header(headers: &mut HeaderMap, cluster: u64) {
    if let Ok(value) = HeaderValue::from_str(&format!("{cluster:x}")) {
        headers.insert(CLUSTER_ID.clone(), value);
    }
}

/// Builds a plain text response like Go's `http.Error`.
pub(crate) fn plain_text_error_response(status: StatusCode, text: &'static str) -> Response {
    let mut response =
        with_content_type(status, "text/plain; charset=utf-8", Bytes::from_static(text.as_bytes()));
    response
        .headers_mut()
        .insert(HeaderName::from_static("x-content-type-options"), HeaderValue::from_static("nosniff"));
    response
}

pub(crate) fn not_found() -> Response {
    plain_text_error_response(StatusCode::NOT_FOUND, "404 page not found\n")
}

pub(crate) fn method_not_allowed(allowed: &'static str) -> Response {
    let mut response = plain_text_error_response(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n");
    response.headers_mut().insert(ALLOW, HeaderValue::from_static(allowed));
    response
}

/// Adds the CORS headers that etcd 3 sends with every response.
pub(crate) fn with_cors(mut response: Response) -> Response {
    let headers = response.headers_mut();
    headers.insert(ACCESS_CONTROL_ALLOW_METHODS, CORS_METHODS.clone());
    headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, CORS_ORIGIN.clone());
    headers.insert(ACCESS_CONTROL_ALLOW_HEADERS, CORS_HEADERS.clone());
    response
}
