//! Errors of the dashboard's API, with their HTTP status.

use std::fmt::Display;

use hyper::{Response, StatusCode};
use serde::Serialize;

use muster_client::ClientError;
use muster_daemon::http::{self, HttpBody};
use muster_ops::OpsError;
use muster_reboot::RebootError;
use muster_timeline::TimelineError;

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct ApiError {
    #[serde(skip)]
    pub status: StatusCode,
    #[serde(rename = "error")]
    pub message: String,
}

impl ApiError {
    pub(crate) fn new(status: StatusCode, message: impl Display) -> Self {
        Self { status, message: message.to_string() }
    }

    pub(crate) fn bad_request(message: impl Display) -> Self {
        Self::new(StatusCode::BAD_REQUEST, message)
    }

    pub(crate) fn unauthorized(message: impl Display) -> Self {
        Self::new(StatusCode::UNAUTHORIZED, message)
    }

    pub(crate) fn forbidden(message: impl Display) -> Self {
        Self::new(StatusCode::FORBIDDEN, message)
    }

    pub(crate) fn not_found(message: impl Display) -> Self {
        Self::new(StatusCode::NOT_FOUND, message)
    }

    pub(crate) fn conflict(message: impl Display) -> Self {
        Self::new(StatusCode::CONFLICT, message)
    }

    pub(crate) fn too_many_requests(message: impl Display) -> Self {
        Self::new(StatusCode::TOO_MANY_REQUESTS, message)
    }

    pub(crate) fn unavailable(message: impl Display) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, message)
    }

    pub(crate) fn response(&self) -> Response<HttpBody> {
        http::json_response(self.status, &serde_json::json!(self)).map(HttpBody::from)
    }
}

impl From<ClientError> for ApiError {
    fn from(error: ClientError) -> Self {
        match &error {
            ClientError::AccessDenied { text, .. } => Self::forbidden(text),
            ClientError::Api(refusal) if error.is_not_found() => {
                Self::not_found(format!("key {} not found", refusal.cause))
            }
            ClientError::Api(_) | ClientError::Http { .. } => Self::conflict(error),
            // The endpoint's address means nothing to the user of a page.
            ClientError::Unavailable { attempts } if attempts.len() == 1 => {
                Self::unavailable(format!("the store is unavailable: {}", attempts[0].message))
            }
            _ => Self::unavailable(error),
        }
    }
}

impl From<OpsError> for ApiError {
    fn from(error: OpsError) -> Self {
        match error {
            OpsError::Store(cause) => cause.into(),
            OpsError::Usage(_) | OpsError::InvalidFile { .. } => Self::bad_request(error),
            OpsError::Stale(_) => Self::conflict(format!("{error}; review it again")),
            OpsError::UnknownRevision(_) => Self::not_found(error),
            OpsError::UnknownUnit(unit) => Self::not_found(format!("unit {unit} not found")),
            error => Self::conflict(error),
        }
    }
}

impl From<RebootError> for ApiError {
    fn from(error: RebootError) -> Self {
        match error {
            RebootError::Store { cause, .. } => (*cause).into(),
            RebootError::NoGroup(_) => Self::not_found(error),
            error => Self::conflict(error),
        }
    }
}

impl From<TimelineError> for ApiError {
    fn from(error: TimelineError) -> Self {
        match error {
            TimelineError::Client(cause) => cause.into(),
            TimelineError::NoJournal(reason) => Self::unavailable(reason),
        }
    }
}
