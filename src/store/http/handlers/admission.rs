//! Certificate endpoints below `/muster/v1`: trusted CAs, join, renewal and leave.

use serde::Serialize;
use serde::de::DeserializeOwned;
use warp::http::header::{CACHE_CONTROL, HeaderValue};
use warp::http::{Method, StatusCode};
use warp::reply::Response;

use crate::model::builtin_roles::STORE_USER_PREFIX;
use crate::store::admission::AdmissionError;
use crate::store::http::body::BodyStream;
use crate::store::http::head::RequestHead;
use crate::store::http::response::{json, message, method_not_allowed, not_found, with_content_type};
use crate::store::http::{HandlerContext, authorization, body};
use crate::trust::Certificate;

/// More than twice the size of three signing requests with dozens of addresses.
const MAX_REQUEST_BYTES: usize = 32 << 10;

const PEM_CONTENT_TYPE: &str = "application/x-pem-file";

/// Whether a path below `/muster/v1` belongs to this module, whose handlers do their own authorization.
pub fn handles(path: &[u8]) -> bool {
    matches!(path, b"/authority" | b"/authority/key" | b"/certificates" | b"/join" | b"/renew" | b"/leave")
}

/// Whether the endpoint needs no user credentials, at most a token or a certificate.
pub fn is_public(path: &[u8]) -> bool {
    handles(path) && path != b"/authority/key"
}

pub async fn handle(api: &HandlerContext, head: RequestHead<'_>, body: impl BodyStream) -> Response {
    let outcome = match (head.path, head.method) {
        (b"/authority", &Method::GET) => trusted(api).await,
        (b"/authority/key", &Method::GET) => key(api, head).await,
        (b"/certificates", &Method::POST) => report_ca_status(api, head, body).await,
        (b"/join", &Method::POST) => join(api, head, body).await,
        (b"/renew", &Method::POST) => renew(api, head, body).await,
        (b"/leave", &Method::POST) => leave(api, head).await,
        (b"/authority" | b"/authority/key", _) => return method_not_allowed("GET"),
        (b"/certificates" | b"/join" | b"/renew" | b"/leave", _) => return method_not_allowed("POST"),
        _ => return not_found(),
    };
    outcome.unwrap_or_else(|refusal| *refusal)
}

type AdmissionResult = Result<Response, Box<Response>>;

async fn trusted(api: &HandlerContext) -> AdmissionResult {
    let certificates = api.store.trusted_certificates().await.map_err(error_response)?;
    Ok(with_content_type(StatusCode::OK, PEM_CONTENT_TYPE, certificates.into()))
}

/// Serves the CA's private key. Only store nodes may read it, because it allows any impersonation.
async fn key(api: &HandlerContext, head: RequestHead<'_>) -> AdmissionResult {
    authorization::require_root(api, head).await.map_err(Box::new)?;
    let name = api.store.issued_name(client_certificate(head)?).await.map_err(error_response)?;
    if !name.starts_with(STORE_USER_PREFIX) {
        return Err(Box::new(message(StatusCode::FORBIDDEN, b"only nodes of the store are given this key")));
    }
    let key = api.store.authority_keys().await.map_err(error_response)?;
    tracing::info!(name, "CA private key sent to a store node");
    Ok(with_no_store(with_content_type(StatusCode::OK, PEM_CONTENT_TYPE, key.into())))
}

async fn join(api: &HandlerContext, head: RequestHead<'_>, body: impl BodyStream) -> AdmissionResult {
    if !head.origin.is_private() {
        let words = b"a token must not pass a network in the clear, as it has now: revoke it (muster token revoke), and join \
                      at an address with https";
        return Err(Box::new(message(StatusCode::FORBIDDEN, words)));
    }
    let asked = read(body).await?;
    api.store.join(&asked).await.map(|answer| json_response(&answer)).map_err(error_response)
}

async fn renew(api: &HandlerContext, head: RequestHead<'_>, body: impl BodyStream) -> AdmissionResult {
    let shown = client_certificate(head)?;
    let asked = read(body).await?;
    api.store.renew(shown, &asked).await.map(|answer| json_response(&answer)).map_err(error_response)
}

/// Records a machine's report of the CAs it uses.
async fn report_ca_status(
    api: &HandlerContext,
    head: RequestHead<'_>,
    body: impl BodyStream,
) -> AdmissionResult {
    let shown = client_certificate(head)?;
    let said = read(body).await?;
    api.store.record_ca_status(shown, &said).await.map_err(error_response)?;
    Ok(json(StatusCode::OK, "{}\n".into()))
}

async fn leave(api: &HandlerContext, head: RequestHead<'_>) -> AdmissionResult {
    api.store.revoke_own_certificates(client_certificate(head)?).await.map_err(error_response)?;
    Ok(json(StatusCode::OK, "{}\n".into()))
}

fn client_certificate(head: RequestHead<'_>) -> Result<&Certificate, Box<Response>> {
    let words = b"this needs a certificate of the cluster's own authority";
    head.origin.certificate.as_deref().ok_or_else(|| Box::new(message(StatusCode::UNAUTHORIZED, words)))
}

async fn read<T: DeserializeOwned>(body: impl BodyStream) -> Result<T, Box<Response>> {
    let bytes = body::read_small(body, MAX_REQUEST_BYTES).await.map_err(|broken| {
        let (status, words) = broken.status();
        Box::new(message(status, words.unwrap_or("the request is too large or broke off").as_bytes()))
    })?;
    // Omit the parser's message, which may quote a secret.
    let bad = |error: serde_json::Error| {
        let words = format!("the request cannot be read at line {}, column {}", error.line(), error.column());
        Box::new(message(StatusCode::BAD_REQUEST, words.as_bytes()))
    };
    serde_json::from_slice(&bytes).map_err(bad)
}

fn json_response(answer: &impl Serialize) -> Response {
    // Serializing structs of strings and numbers cannot fail.
    with_no_store(json(StatusCode::OK, serde_json::to_vec(answer).unwrap_or_default().into()))
}

fn with_no_store(mut response: Response) -> Response {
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
        tracing::warn!(%error, "cannot serve a certificate request on this node");
    }
    Box::new(message(status, error.to_string().as_bytes()))
}
