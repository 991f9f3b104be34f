//! Error responses in fleet's format: `{"error":{"code":404,"message":"unit does not exist"}}`.

use hyper::{Response, StatusCode};
use serde_json::json;

use muster_client::ClientError;
use muster_daemon::http;
use muster_model::unitfile::{OptionsError, UnitFileError};
use muster_ops::OpsError;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct AgentApiError {
    pub status: StatusCode,
    /// Human-readable description of the error. It may be empty.
    pub message: String,
}

impl AgentApiError {
    pub(crate) fn new(status: StatusCode, message: impl Into<String>) -> Self {
        Self { status, message: message.into() }
    }

    pub(crate) fn bad_request(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, message)
    }

    pub(crate) fn not_found(message: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_FOUND, message)
    }

    pub(crate) fn internal(message: impl Into<String>) -> Self {
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, message)
    }

    pub(crate) fn response(&self) -> Response<String> {
        let error = json!({ "code": self.status.as_u16(), "message": self.message });
        http::json_response(self.status, &json!({ "error": error }))
    }
}

impl From<ClientError> for AgentApiError {
    fn from(error: ClientError) -> Self {
        if error.is_denied() {
            let advice =
                "send a user name and password, or set the credentials of an authorized user in [client]";
            return Self::new(StatusCode::FORBIDDEN, format!("{error}: {advice}"));
        }
        tracing::warn!(%error, "store request failed; the agent API responds with 503");
        Self::new(StatusCode::SERVICE_UNAVAILABLE, "fleet server unable to communicate with etcd")
    }
}

impl From<OpsError> for AgentApiError {
    fn from(error: OpsError) -> Self {
        match error {
            OpsError::Store(error) => error.into(),
            OpsError::UnknownUnit(_) => Self::not_found("unit does not exist"),
            OpsError::HiddenName(_) => Self::bad_request(
                "unit name cannot start with \"_\": the store hides such keys from listings",
            ),
            OpsError::ReservedName { unit, reason } => {
                Self::bad_request(format!("{unit} is refused: {reason}"))
            }
            OpsError::TemplateWithoutReplicas(unit) => {
                Self::bad_request(format!("cannot activate template \"{unit}\""))
            }
            OpsError::InvalidFile { ref cause, .. } => Self::bad_request(match **cause {
                UnitFileError::Options(OptionsError::Exclusive { one, other }) => {
                    let [one, other] =
                        [one, other].map(|name| if name == "MachineOf" { "Peers" } else { name });
                    format!("{one} cannot be used with {other}")
                }
                _ => error.to_string(),
            }),
            OpsError::Conflict(_)
            | OpsError::Stale(_)
            | OpsError::OverBudget(_)
            | OpsError::Unconfirmed(_) => Self::new(StatusCode::CONFLICT, error.to_string()),
            OpsError::Refused(reason) | OpsError::Usage(reason) | OpsError::UnknownRevision(reason) => {
                Self::bad_request(reason)
            }
            OpsError::Corrupt(reason) => Self::internal(reason),
        }
    }
}
