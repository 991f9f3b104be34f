//! HTTP server for FleetLock, the reboot lock protocol of Zincati (zincati's `docs/development/fleetlock/protocol.md`).
//! [`FleetLockGrants`] handles the parsed requests.

pub mod grants;

use std::sync::Arc;

use hyper::{Method, Request, Response, StatusCode};
use serde::Deserialize;
use serde_json::json;
use tokio_util::bytes::Bytes;

use muster_base::ids::MachineId;
use muster_daemon::http::{self, HttpServer};
use muster_model::records::reboot::RebootGroup;

use self::grants::FleetLockGrants;
use super::host::RebootHost;

/// Header that every request must set to `true`.
const PROTOCOL_HEADER: &str = "fleet-lock-protocol";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FleetLockAction {
    /// The client asks for the reboot lock before it reboots.
    PreReboot,
    /// The client is running normally and releases the reboot lock if it holds it.
    SteadyState,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FleetLockClient {
    /// The id that the client sent: a machine id or a Zincati id.
    pub id: MachineId,
    pub group: RebootGroup,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FleetLockError {
    pub status: StatusCode,
    /// Machine-readable error type.
    pub kind: &'static str,
    /// Human-readable message.
    pub value: String,
}

impl FleetLockError {
    fn bad_request(kind: &'static str, value: impl Into<String>) -> Self {
        Self { status: StatusCode::BAD_REQUEST, kind, value: value.into() }
    }

    /// Creates the error for a reboot that is not possible now. The client should retry later.
    pub fn locked(value: impl Into<String>) -> Self {
        Self { status: StatusCode::LOCKED, kind: "lock_held", value: value.into() }
    }

    /// Creates the error for a server-side failure, usually in the store.
    pub fn server_error(value: impl std::fmt::Display) -> Self {
        Self { status: StatusCode::SERVICE_UNAVAILABLE, kind: "store_error", value: value.to_string() }
    }
}

#[derive(Deserialize)]
struct FleetLockBody {
    client_params: FleetLockParams,
}

#[derive(Deserialize)]
struct FleetLockParams {
    id: String,
    group: String,
}

/// Serves FleetLock until dropped. If `secret` is set, all paths must start with it.
pub async fn serve<H: RebootHost + 'static>(
    server: HttpServer,
    grants: Arc<FleetLockGrants<H>>,
    secret: Option<String>,
) {
    let secret: Arc<str> = secret.map(|secret| format!("/{secret}")).unwrap_or_default().into();
    let never = server.serve(move |request| {
        let (grants, secret) = (grants.clone(), secret.clone());
        async move {
            if request.uri().path().strip_prefix(&*secret) == Some("/metrics")
                && let Some(metrics) = grants.metrics().await
            {
                return match metrics {
                    Ok(text) => http::text_response(StatusCode::OK, text),
                    Err(error) => http::text_response(StatusCode::SERVICE_UNAVAILABLE, format!("{error}\n")),
                };
            }
            let outcome = match parse_request(&request, &secret) {
                Ok((FleetLockAction::PreReboot, caller)) => grants.grant_reboot(&caller).await,
                Ok((FleetLockAction::SteadyState, caller)) => grants.release_client_lock(&caller).await,
                Err(refusal) => Err(refusal),
            };
            match outcome {
                Ok(()) => http::json_response(StatusCode::OK, &json!({})),
                Err(refusal) => error_response(&refusal),
            }
        }
    });
    never.await
}

fn error_response(refusal: &FleetLockError) -> Response<String> {
    http::json_response(refusal.status, &json!({ "kind": refusal.kind, "value": refusal.value }))
}

/// Parses a request. Ignores `Content-Type`, which Zincati does not send.
fn parse_request(
    request: &Request<Bytes>,
    secret: &str,
) -> Result<(FleetLockAction, FleetLockClient), FleetLockError> {
    let action = match request.uri().path().strip_prefix(secret) {
        Some("/v1/pre-reboot") => FleetLockAction::PreReboot,
        Some("/v1/steady-state") => FleetLockAction::SteadyState,
        _ => {
            let value = "expected /v1/pre-reboot or /v1/steady-state below the base URL".into();
            return Err(FleetLockError { status: StatusCode::NOT_FOUND, kind: "not_found", value });
        }
    };
    if request.method() != Method::POST {
        let value = "expected POST".into();
        return Err(FleetLockError {
            status: StatusCode::METHOD_NOT_ALLOWED,
            kind: "method_not_allowed",
            value,
        });
    }
    if request.headers().get(PROTOCOL_HEADER).is_none_or(|value| value != "true") {
        return Err(FleetLockError::bad_request(
            "missing_header",
            format!("expected the header {PROTOCOL_HEADER}: true"),
        ));
    }
    let body: FleetLockBody = serde_json::from_slice(request.body()).map_err(|error| {
        FleetLockError::bad_request("invalid_client_identity", format!("invalid request body: {error}"))
    })?;
    let FleetLockParams { id, group } = body.client_params;
    let id = id
        .parse()
        .map_err(|error| FleetLockError::bad_request("invalid_client_identity", format!("id: {error}")))?;
    let is_name = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-');
    let parsed = group.parse::<RebootGroup>().ok().filter(|_| group.bytes().all(is_name));
    let group = parsed.ok_or_else(|| {
        FleetLockError::bad_request(
            "invalid_client_identity",
            format!("invalid group \"{group}\": expected letters, digits, . and -"),
        )
    })?;
    Ok((action, FleetLockClient { id, group }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(method: &str, path: &str, header: bool, body: &str) -> Request<Bytes> {
        let mut request = Request::builder().method(method).uri(path);
        if header {
            request = request.header(PROTOCOL_HEADER, "true");
        }
        request.body(Bytes::copy_from_slice(body.as_bytes())).unwrap()
    }

    const VALID_BODY: &str =
        r#"{"client_params":{"id":"e0f3745b108f471cbd4883c6fbed8cdd","group":"default"}}"#;

    #[test]
    fn zincati_request_is_parsed() {
        let (action, caller) =
            parse_request(&request("POST", "/v1/pre-reboot", true, VALID_BODY), "").unwrap();
        assert_eq!(
            (action, caller.id.as_str()),
            (FleetLockAction::PreReboot, "e0f3745b108f471cbd4883c6fbed8cdd")
        );
        let secret =
            parse_request(&request("POST", "/s3cret/v1/steady-state", true, VALID_BODY), "/s3cret").unwrap();
        assert_eq!(secret.0, FleetLockAction::SteadyState);
        assert_eq!(
            parse_request(&request("POST", "/v1/pre-reboot", true, VALID_BODY), "/s3cret").unwrap_err().kind,
            "not_found"
        );
    }

    #[test]
    fn invalid_request_gives_status_kind_and_message() {
        let group = |group: &str| VALID_BODY.replace("default", group);
        for (request, status, kind) in [
            (request("GET", "/", false, ""), 404, "not_found"),
            (request("GET", "/v1/pre-reboot", true, VALID_BODY), 405, "method_not_allowed"),
            (request("POST", "/v1/pre-reboot", false, VALID_BODY), 400, "missing_header"),
            (request("POST", "/v1/pre-reboot", true, "{}"), 400, "invalid_client_identity"),
            (request("POST", "/v1/pre-reboot", true, &group("a b")), 400, "invalid_client_identity"),
            (request("POST", "/v1/pre-reboot", true, &group("")), 400, "invalid_client_identity"),
        ] {
            let refusal = parse_request(&request, "").unwrap_err();
            assert_eq!((refusal.status.as_u16(), refusal.kind), (status, kind));
            assert!(!refusal.value.is_empty());
        }
    }
}
