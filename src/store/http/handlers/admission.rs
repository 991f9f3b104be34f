//! Certificate endpoints below `/muster/v1`: trusted CAs, join, renewal and leave.

use serde::Serialize;
use serde::de::DeserializeOwned;
use warp::http::header::{CACHE_CONTROL, HeaderValue};
use warp::http::{Method, StatusCode};
use warp::reply::Response;

use muster_model::builtin_roles::STORE_USER_PREFIX;
use muster_trust::Certificate;

use crate::access::admission::AdmissionError;
use crate::http::body::BodyStream;
use crate::http::head::RequestHead;
use crate::http::response::{json, message_response, method_not_allowed, not_found, with_content_type};
use crate::http::{HandlerContext, authorization, body};

/// Maximum size of a request body. The largest expected body, three certificate signing requests with dozens of
/// addresses, needs less than half of this.
const MAX_REQUEST_BYTES: usize = 32 << 10;

const PEM_CONTENT_TYPE: &str = "application/x-pem-file";

/// Returns whether `path`, relative to `/muster/v1`, is one of the certificate endpoints. These endpoints do their own
/// authorization.
pub(crate) fn is_certificate_endpoint(path: &[u8]) -> bool {
    matches!(path, b"/authority" | b"/authority/key" | b"/certificates" | b"/join" | b"/renew" | b"/leave")
}

/// Returns whether `path` is a certificate endpoint that needs no user credentials. Such an endpoint may still require a
/// join token or a client certificate.
pub(crate) fn is_public_endpoint(path: &[u8]) -> bool {
    is_certificate_endpoint(path) && path != b"/authority/key"
}

pub(crate) async fn handle(api: &HandlerContext, head: RequestHead<'_>, body: impl BodyStream) -> Response {
    let outcome = match (head.path, head.method) {
        (b"/authority", &Method::GET) => serve_ca_certificates(api).await,
        (b"/authority/key", &Method::GET) => serve_ca_key(api, head).await,
        (b"/certificates", &Method::POST) => handle_ca_status_report(api, head, body).await,
        (b"/join", &Method::POST) => handle_join(api, head, body).await,
        (b"/renew", &Method::POST) => handle_renew(api, head, body).await,
        (b"/leave", &Method::POST) => handle_leave(api, head).await,
        (b"/authority" | b"/authority/key", _) => return method_not_allowed("GET"),
        (b"/certificates" | b"/join" | b"/renew" | b"/leave", _) => return method_not_allowed("POST"),
        _ => return not_found(),
    };
    outcome.unwrap_or_else(|refusal| *refusal)
}

type AdmissionResult = Result<Response, Box<Response>>;

async fn serve_ca_certificates(api: &HandlerContext) -> AdmissionResult {
    let certificates = api.store.trusted_certificates().await.map_err(error_response)?;
    Ok(with_content_type(StatusCode::OK, PEM_CONTENT_TYPE, certificates.into()))
}

/// Serves the CA's private key. Only store nodes may read it, because the key can be used to impersonate any user or
/// machine.
async fn serve_ca_key(api: &HandlerContext, head: RequestHead<'_>) -> AdmissionResult {
    authorization::require_root(api, head).await.map_err(Box::new)?;
    let name =
        api.store.verified_common_name(require_client_certificate(head)?).await.map_err(error_response)?;
    if !name.starts_with(STORE_USER_PREFIX) {
        return Err(Box::new(message_response(
            StatusCode::FORBIDDEN,
            b"only store nodes may read the CA key",
        )));
    }
    let key = api.store.ca_private_keys_pem().await.map_err(error_response)?;
    tracing::info!(name, "CA private key sent to a store node");
    Ok(with_caching_disabled(with_content_type(StatusCode::OK, PEM_CONTENT_TYPE, key.into())))
}

async fn handle_join(api: &HandlerContext, head: RequestHead<'_>, body: impl BodyStream) -> AdmissionResult {
    if !head.connection.is_tls_or_loopback() {
        let detail = b"the join token was sent over the network unencrypted; revoke it (muster token revoke) and join through an \
         https address";
        return Err(Box::new(message_response(StatusCode::FORBIDDEN, detail)));
    }
    let request = read_json_body(body).await?;
    api.store.join(&request).await.map(|reply| json_response(&reply)).map_err(error_response)
}

async fn handle_renew(api: &HandlerContext, head: RequestHead<'_>, body: impl BodyStream) -> AdmissionResult {
    let certificate = require_client_certificate(head)?;
    let request = read_json_body(body).await?;
    api.store
        .renew_certificate(certificate, &request)
        .await
        .map(|reply| json_response(&reply))
        .map_err(error_response)
}

/// Records a machine's report of the CAs it uses.
async fn handle_ca_status_report(
    api: &HandlerContext,
    head: RequestHead<'_>,
    body: impl BodyStream,
) -> AdmissionResult {
    let certificate = require_client_certificate(head)?;
    let report = read_json_body(body).await?;
    api.store.record_ca_status(certificate, &report).await.map_err(error_response)?;
    Ok(json(StatusCode::OK, "{}\n".into()))
}

async fn handle_leave(api: &HandlerContext, head: RequestHead<'_>) -> AdmissionResult {
    api.store.revoke_own_certificates(require_client_certificate(head)?).await.map_err(error_response)?;
    Ok(json(StatusCode::OK, "{}\n".into()))
}

fn require_client_certificate(head: RequestHead<'_>) -> Result<&Certificate, Box<Response>> {
    let detail = b"this request requires a client certificate signed by the cluster CA";
    head.connection
        .certificate
        .as_deref()
        .ok_or_else(|| Box::new(message_response(StatusCode::UNAUTHORIZED, detail)))
}

async fn read_json_body<T: DeserializeOwned>(body: impl BodyStream) -> Result<T, Box<Response>> {
    let bytes = body::read_small_body(body, MAX_REQUEST_BYTES).await.map_err(|body_error| {
        let (status, detail) = body_error.status_and_message();
        Box::new(message_response(
            status,
            detail.unwrap_or("the request is too large or truncated").as_bytes(),
        ))
    })?;
    // Omit the parser's message, which may quote a secret.
    let bad_request = |error: serde_json::Error| {
        let detail = format!("invalid request body at line {}, column {}", error.line(), error.column());
        Box::new(message_response(StatusCode::BAD_REQUEST, detail.as_bytes()))
    };
    serde_json::from_slice(&bytes).map_err(bad_request)
}

fn json_response(reply: &impl Serialize) -> Response {
    // Serializing structs of strings and numbers cannot fail.
    with_caching_disabled(json(StatusCode::OK, serde_json::to_vec(reply).unwrap_or_default().into()))
}

pub(super) fn with_caching_disabled(mut response: Response) -> Response {
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

fn error_response(error: AdmissionError) -> Box<Response> {
    let status = match &error {
        AdmissionError::UnknownToken
        | AdmissionError::TokenUnusable(_)
        | AdmissionError::Revoked
        | AdmissionError::NoUser { .. }
        | AdmissionError::CertificateExpired
        | AdmissionError::ForeignCa
        | AdmissionError::NotIssuedHere => StatusCode::FORBIDDEN,
        AdmissionError::ClockSkew { .. } | AdmissionError::Request(_) => StatusCode::BAD_REQUEST,
        AdmissionError::MachineIdInUse { .. } | AdmissionError::StoreNodeExists { .. } => {
            StatusCode::CONFLICT
        }
        // The request may succeed on another node.
        AdmissionError::NoAuthority { .. }
        | AdmissionError::Authority(_)
        | AdmissionError::Record { .. }
        | AdmissionError::User(_)
        | AdmissionError::Contended
        | AdmissionError::Store(_) => StatusCode::SERVICE_UNAVAILABLE,
    };
    if status.is_server_error() {
        tracing::warn!(%error, "a join, renewal or other certificate request failed with a server error");
    }
    Box::new(message_response(status, error.to_string().as_bytes()))
}
