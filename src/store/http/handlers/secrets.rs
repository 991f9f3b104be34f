//! The routes of secrets and their access rules.

use serde::Serialize;
use serde::de::DeserializeOwned;
use warp::http::{Method, StatusCode};
use warp::reply::Response;

use muster_base::ids::{MachineId, SecretName};
use muster_model::builtin_roles::{MACHINE, OPERATOR, ROOT, parse_machine_user};
use muster_model::records::secret::{
    MAX_SECRET_BYTES, REENCRYPT_PATH, ReencryptRequest, SECRETS_PATH, is_reserved,
};
use muster_trust::secret_key::SecretKey;

use super::admission::with_caching_disabled;
use crate::Consistency;
use crate::access::secrets::SecretError;
use crate::http::body::BodyStream;
use crate::http::head::RequestHead;
use crate::http::response::{json, message_response, method_not_allowed, with_content_type};
use crate::http::{HandlerContext, authorization, body};

/// Leaves room for base64 and the selection.
const MAX_REQUEST_BYTES: usize = 2 * MAX_SECRET_BYTES;

#[derive(PartialEq, Eq)]
enum SecretCaller {
    Root,
    Operator,
    Machine(MachineId),
    /// A user with the role of machines, whose name does not say which machine it is.
    UnnamedMachine,
    OtherUser,
}

pub(crate) fn is_secret_endpoint(head: RequestHead<'_>) -> bool {
    head.path == REENCRYPT_PATH.as_bytes() || head.strip_prefix(SECRETS_PATH.as_bytes()).is_some()
}

pub(crate) async fn handle(api: &HandlerContext, head: RequestHead<'_>, body: impl BodyStream) -> Response {
    with_caching_disabled(route(api, head, body).await.unwrap_or_else(|error| error_response(&error)))
}

async fn route(
    api: &HandlerContext,
    head: RequestHead<'_>,
    body: impl BodyStream,
) -> Result<Response, SecretError> {
    require_private_connection(head)?;
    let is_local = *head.method == Method::GET && head.query == "quorum=false";
    api.store
        .wait_for_consistency(if is_local { Consistency::Local } else { Consistency::Linearizable })
        .await?;
    let caller = identify_caller(api, head).await?;
    let Some(rest) = head.strip_prefix(SECRETS_PATH.as_bytes()) else {
        require_root(&caller, "encrypt the secrets again")?;
        return reencrypt(api, head, body).await;
    };
    let Some((name, version)) = parse_path(rest.path)? else {
        if *head.method != Method::GET {
            return Ok(method_not_allowed("GET"));
        }
        return api.store.load_secret_keys().await.map(|_| json(StatusCode::OK, "{}\n".into()));
    };
    if is_reserved(&name) {
        require_root(&caller, "use the secrets of notification channels")?;
    }
    let machine = match &caller {
        SecretCaller::Root | SecretCaller::Operator => None,
        SecretCaller::Machine(id) if *head.method == Method::GET => Some(id),
        SecretCaller::UnnamedMachine if *head.method == Method::GET => {
            return Err(SecretError::Forbidden(
                "a machine gets secrets only with a certificate for the user machine:ID, not with a password or \
                 another name; set machine_cert_file in [client.tls]".into(),
            ));
        }
        _ => {
            return Err(SecretError::Forbidden(
                "only the roles root and operator may get, set or remove a secret".into(),
            ));
        }
    };
    match (head.method, version) {
        (&Method::GET, _) => {
            let value = api.store.secret_value(&name, version, machine).await?;
            if is_local {
                // Check after the read: a member that replays its log may have enabled access control since.
                require_root(&identify_caller(api, head).await?, "read a secret without a quorum")?;
            }
            Ok(with_content_type(StatusCode::OK, "application/octet-stream", value.0.into()))
        }
        (&Method::PUT, None) => {
            Ok(json_response(&api.store.set_secret(&name, &read_json(api, head, body).await?).await?))
        }
        (&Method::DELETE, None) => {
            api.store.remove_secret(&name).await.map(|()| json(StatusCode::OK, "{}\n".into()))
        }
        (_, None) => Ok(method_not_allowed("GET,PUT,DELETE")),
        (_, Some(_)) => Ok(method_not_allowed("GET")),
    }
}

pub(super) fn require_private_connection(head: RequestHead<'_>) -> Result<(), SecretError> {
    let refusal =
        || SecretError::Forbidden("secrets and their key need an https or loopback endpoint".into());
    head.connection.is_tls_or_loopback().then_some(()).ok_or_else(refusal)
}

async fn identify_caller(api: &HandlerContext, head: RequestHead<'_>) -> Result<SecretCaller, SecretError> {
    let authorization =
        authorization::authenticate(api, head).await.map_err(|_| SecretError::Unauthenticated)?;
    if !authorization.is_auth_enabled() {
        let root = authorization::require_root_skipping_stats(api, head).await;
        return root.map(|()| SecretCaller::Root).map_err(|_| SecretError::Unauthenticated);
    }
    let (name, auth) = (authorization::unverified_user_name(head), api.store.auth().borrow().clone());
    let (name, user) =
        name.and_then(|name| auth.user(name.as_bytes())).ok_or(SecretError::Unauthenticated)?;
    let has_role = |wanted: &str| user.roles(name).any(|role| role == wanted);
    Ok(match parse_machine_user(name) {
        _ if has_role(ROOT) => SecretCaller::Root,
        _ if has_role(OPERATOR) => SecretCaller::Operator,
        Some(id) if has_role(MACHINE) => SecretCaller::Machine(id),
        None if has_role(MACHINE) => SecretCaller::UnnamedMachine,
        _ => SecretCaller::OtherUser,
    })
}

fn require_root(caller: &SecretCaller, action: &str) -> Result<(), SecretError> {
    let refusal = || SecretError::Forbidden(format!("only the role root may {action}"));
    (*caller == SecretCaller::Root).then_some(()).ok_or_else(refusal)
}

/// Parses `/NAME` or `/NAME/VERSION`. Returns `None` for an empty path.
fn parse_path(path: &[u8]) -> Result<Option<(SecretName, Option<u64>)>, SecretError> {
    let path = String::from_utf8_lossy(path);
    let mut parts = path.splitn(3, '/').skip(1);
    let Some(name) = parts.next() else { return Ok(None) };
    let name = name.parse::<SecretName>().map_err(|error| SecretError::BadRequest(error.to_string()))?;
    let version = parts.next().map(str::parse::<u64>).transpose();
    Ok(Some((name, version.map_err(|_| SecretError::BadRequest("the version must be a number".into()))?)))
}

async fn reencrypt(
    api: &HandlerContext,
    head: RequestHead<'_>,
    body: impl BodyStream,
) -> Result<Response, SecretError> {
    const MAX_KEYS: usize = 16;
    if *head.method != Method::POST {
        return Ok(method_not_allowed("POST"));
    }
    let ReencryptRequest { keys } = read_json(api, head, body).await?;
    let keys: Option<Vec<_>> = keys.into_iter().map(|key| key.0.try_into().ok().map(SecretKey)).collect();
    let invalid = || SecretError::BadRequest(format!("expected at most {MAX_KEYS} keys of 32 bytes"));
    let keys = keys.filter(|keys| keys.len() <= MAX_KEYS).ok_or_else(invalid)?;
    Ok(json_response(&api.store.reencrypt_secrets(keys).await?))
}

async fn read_json<T: DeserializeOwned>(
    api: &HandlerContext,
    head: RequestHead<'_>,
    body: impl BodyStream,
) -> Result<T, SecretError> {
    let body = body::read_limited(body, MAX_REQUEST_BYTES, head.headers, api.store.limits()).await.map_err(
        |error| {
            SecretError::BadRequest(
                error.status_and_message().1.unwrap_or("the request is too large or truncated").into(),
            )
        },
    )?;
    // The parser's message may quote the value.
    serde_json::from_slice(&body.bytes).map_err(|error| {
        SecretError::BadRequest(format!(
            "invalid request body at line {}, column {}",
            error.line(),
            error.column()
        ))
    })
}

fn json_response(reply: &impl Serialize) -> Response {
    json(StatusCode::OK, serde_json::to_vec(reply).expect("replies have string keys").into())
}

fn error_response(error: &SecretError) -> Response {
    let status = match error {
        SecretError::BadRequest(_) => StatusCode::BAD_REQUEST,
        SecretError::Unauthenticated => StatusCode::UNAUTHORIZED,
        SecretError::Forbidden(_) => StatusCode::FORBIDDEN,
        SecretError::NotFound(_) | SecretError::NoVersion(..) => StatusCode::NOT_FOUND,
        SecretError::KeyLost(_)
        | SecretError::InUse(..)
        | SecretError::Damaged(_)
        | SecretError::InvalidRecord(_) => StatusCode::CONFLICT,
        SecretError::NotConfigured => StatusCode::PRECONDITION_FAILED,
        SecretError::KeyUnavailable(_)
        | SecretError::Contended
        | SecretError::Encrypt(_)
        | SecretError::Store(_) => StatusCode::SERVICE_UNAVAILABLE,
    };
    message_response(status, error.to_string().as_bytes())
}
