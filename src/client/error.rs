//! Errors of the store client.

use std::fmt;

use serde::Deserialize;
use url::Url;

const KEY_NOT_FOUND: u32 = 100;
const COMPARE_FAILED: u32 = 101;
const KEY_EXISTS: u32 = 105;
/// etcd error code for a watch whose start index is older than the event history.
pub(super) const EVENT_INDEX_CLEARED: u32 = 401;
/// etcd error code for a write that was rejected because a leader election is in progress.
const LEADER_ELECTION_ERROR_CODE: u32 = 301;

/// Error body of the etcd v2 API.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct EtcdError {
    /// The `errorCode`, such as 100 for a missing key.
    #[serde(rename = "errorCode")]
    pub code: u32,
    pub message: String,
    /// Subject of the error, usually a key; may be empty.
    #[serde(default)]
    pub cause: String,
    /// Store index at the time of the error; 0 if the request was rejected before it reached the keyspace.
    #[serde(default)]
    pub index: u64,
}

impl EtcdError {
    /// Returns whether this error guarantees that the write was not applied.
    pub(super) fn guarantees_not_applied(&self) -> bool {
        self.code == LEADER_ELECTION_ERROR_CODE || self.cause.ends_with("no leader")
    }
}

/// `CODE: MESSAGE (CAUSE) [INDEX]`, the form etcdctl prints.
impl fmt::Display for EtcdError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {} ({}) [{}]", self.code, self.message, self.cause, self.index)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FailedAttempt {
    pub endpoint: Url,
    pub message: Box<str>,
    pub kind: FailureKind,
}

/// A condition that makes every request fail, and that the client's settings may be to blame for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreFault {
    Unreachable,
    NoV2Api,
}

/// The reason why a request failed at one endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailureKind {
    /// Nothing listens on the port.
    Refused,
    /// The connection failed in another way.
    Disconnected,
    TimedOut,
    /// The server answered 404 without an error document. Go's default page suggests an etcd without the v2 API.
    NoRoute {
        is_go_server: bool,
    },
    Other,
}

impl fmt::Display for FailedAttempt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.endpoint.as_str().trim_end_matches('/'), self.message)
    }
}

#[derive(Clone, Debug, thiserror::Error)]
pub enum ClientError {
    /// The store rejected the request with an etcd error code.
    #[error("{0}")]
    Api(EtcdError),

    /// The events that a watch needs are no longer in the history, or the cluster was replaced. Read the keys again and
    /// watch from the new index.
    #[error("{refusal}")]
    HistoryCleared {
        /// The underlying etcd error, whose `errorCode` is 401 (event index cleared).
        refusal: EtcdError,
    },

    /// The store rejected the request with an HTTP status and a message but no etcd error code, as the members and auth
    /// APIs do.
    #[error("{message}")]
    Http {
        /// The HTTP status: 400, 401, 403, 404, 409, 410 or 415.
        status: u16,
        message: String,
    },

    /// Authentication failed, or the user lacks permission.
    #[error("{text}{advice}")]
    AccessDenied {
        /// Error message that names the user and the denied operation.
        text: Box<str>,
        /// Continuation of `text` that suggests a fix to the user of a command. May be empty.
        advice: Box<str>,
        /// The original error from the server. It is `ClientError::Api` for key requests and `ClientError::Http` for
        /// other requests.
        refusal: Box<ClientError>,
    },

    /// No endpoint served the request. A write was certainly not applied, so it is safe to retry.
    #[error("no store endpoint is available: {}", format_attempts(.attempts))]
    Unavailable { attempts: Vec<FailedAttempt> },

    /// A write got no response. It may have been applied, or may be applied later. Do a quorum read before retrying.
    #[error("the write may or may not have been applied: {attempt}")]
    UnknownOutcome { attempt: FailedAttempt },

    /// The response does not follow the etcd v2 API.
    #[error("not an etcd v2 API response: {attempt}")]
    Malformed { attempt: FailedAttempt },

    /// The current Unix user lacks permission to read the client's TLS key file or certificate files.
    #[error("run this command as root, or pass your own --cert and --key: no permission to read {path}")]
    CredentialsUnreadable { path: String },

    #[error("cannot set up the HTTP client: {problem}")]
    Setup { problem: String },
}

pub(super) fn format_attempts(attempts: &[FailedAttempt]) -> String {
    attempts.iter().map(FailedAttempt::to_string).collect::<Vec<_>>().join("; ")
}

impl ClientError {
    /// Returns the etcd error body, if the store sent one.
    pub fn etcd_error(&self) -> Option<&EtcdError> {
        match self {
            Self::Api(api) | Self::HistoryCleared { refusal: api } => Some(api),
            Self::AccessDenied { refusal, .. } => refusal.etcd_error(),
            Self::Http { .. }
            | Self::Unavailable { .. }
            | Self::UnknownOutcome { .. }
            | Self::Malformed { .. }
            | Self::CredentialsUnreadable { .. }
            | Self::Setup { .. } => None,
        }
    }

    /// Returns whether the key or one of its parent directories is missing.
    pub fn is_not_found(&self) -> bool {
        self.has_code(KEY_NOT_FOUND)
    }

    /// Returns whether a `prevValue` or `prevIndex` condition failed.
    pub fn is_compare_failed(&self) -> bool {
        self.has_code(COMPARE_FAILED)
    }

    /// Returns whether a create failed because the key exists.
    pub fn is_already_exists(&self) -> bool {
        self.has_code(KEY_EXISTS)
    }

    /// Returns whether a conditional write failed because another client has written, created or deleted the key.
    pub fn is_conflict(&self) -> bool {
        self.is_compare_failed() || self.is_already_exists() || self.is_not_found()
    }

    /// Returns the store index in the etcd error body, if there is one.
    pub fn index(&self) -> Option<u64> {
        match self {
            Self::Api(refusal) | Self::HistoryCleared { refusal } => Some(refusal.index),
            _ => None,
        }
    }

    pub fn is_denied(&self) -> bool {
        matches!(self, Self::AccessDenied { .. })
    }

    pub fn is_unavailable(&self) -> bool {
        matches!(self, Self::Unavailable { .. })
    }

    pub fn fault(&self) -> Option<StoreFault> {
        match self {
            Self::Unavailable { .. } => Some(StoreFault::Unreachable),
            Self::Malformed { attempt } if attempt.kind == (FailureKind::NoRoute { is_go_server: true }) => {
                Some(StoreFault::NoV2Api)
            }
            _ => None,
        }
    }

    fn has_code(&self, code: u32) -> bool {
        self.etcd_error().is_some_and(|api| api.code == code)
    }
}
