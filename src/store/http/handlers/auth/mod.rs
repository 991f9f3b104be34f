//! Handlers for `/v2/auth`: users, roles, and enabling or disabling auth.

mod error;
pub(in crate::http) mod input;
mod render;
mod roles;
mod users;

use tokio_util::bytes::Bytes;
use warp::http::{Method, StatusCode};
use warp::reply::Response;

use muster_keyspace::auth::{AuthChange, AuthCommand, AuthError, PasswordHash};
use muster_keyspace::{Command, OperationCount};

use crate::Consistency;
use crate::http::authorization::require_root;
use crate::http::body::BodyStream;
use crate::http::go_compat::form::{FormField, RequestForm};
use crate::http::head::RequestHead;
use crate::http::response::{json, message_response, method_not_allowed, not_found, set_cluster_header};
use crate::http::{HandlerContext, body};

/// A request for a single user or role.
enum UserOrRoleRequest {
    Get,
    Put(body::BufferedBody),
    Delete,
}

pub(in crate::http) enum AuthRequestError {
    Refused(AuthError),
    /// The request is malformed.
    Request(&'static str),
    /// The user or role does not exist.
    Missing(Vec<u8>),
    /// Internal server error: the store is unavailable. A malformed query gets this error too, as in etcd.
    Server,
}

impl From<AuthError> for AuthRequestError {
    fn from(error: AuthError) -> Self {
        Self::Refused(error)
    }
}

impl AuthRequestError {
    fn into_response(self) -> Response {
        match self {
            Self::Refused(error) => error::auth_error_response(&error),
            Self::Request(text) => message_response(StatusCode::BAD_REQUEST, text.as_bytes()),
            Self::Missing(text) => message_response(StatusCode::NOT_FOUND, &text),
            Self::Server => message_response(StatusCode::INTERNAL_SERVER_ERROR, b"Internal Server Error"),
        }
    }
}

pub(crate) async fn handle(api: &HandlerContext, head: RequestHead<'_>, body: impl BodyStream) -> Response {
    let RequestHead { method, path, query, headers, .. } = head;
    // A trailing slash is ignored, except after `/enable`.
    let segments: Vec<&[u8]> = path.strip_suffix(b"/").unwrap_or(path).split(|byte| *byte == b'/').collect();
    match segments[..] {
        [_, b"enable"] if path == b"/enable" => handle_auth_enable(api, head).await,
        [_, kind @ (b"users" | b"roles")] => {
            if *method != Method::GET {
                return method_not_allowed("GET");
            }
            if let Err(denied) = require_root(api, head).await {
                return denied;
            }
            let result = list_users_or_roles(api, kind == b"users", query).await;
            with_cluster_id(api, result.unwrap_or_else(AuthRequestError::into_response))
        }
        [_, kind @ (b"users" | b"roles"), name] => {
            if !matches!(*method, Method::GET | Method::PUT | Method::DELETE) {
                return method_not_allowed("GET,PUT,DELETE");
            }
            if let Err(denied) = require_root(api, head).await {
                return denied;
            }
            let request = match *method {
                Method::GET => UserOrRoleRequest::Get,
                Method::DELETE => UserOrRoleRequest::Delete,
                _ => match body::read(body, headers, api.store.limits()).await {
                    Ok(body) => UserOrRoleRequest::Put(body),
                    Err(error) => return with_cluster_id(api, input::body_error_response(&error)),
                },
            };
            let result = match kind {
                b"users" => users::handle(api, name, request, query).await,
                _ => roles::handle(api, name, request).await,
            };
            with_cluster_id(api, result.unwrap_or_else(AuthRequestError::into_response))
        }
        [_, b"users" | b"roles", ..] => message_response(StatusCode::BAD_REQUEST, b"Invalid path"),
        _ => not_found(),
    }
}

/// `GET /v2/auth/users` and `GET /v2/auth/roles`.
async fn list_users_or_roles(
    api: &HandlerContext,
    users: bool,
    query: &str,
) -> Result<Response, AuthRequestError> {
    read_barrier(api, query).await?;
    let body = if users { users::list_users(api) } else { roles::list_roles(api) };
    // Validate the query this late so that errors take the same precedence as in etcd.
    RequestForm::parse(None, query).map_err(|_| AuthRequestError::Server)?;
    Ok(json(StatusCode::OK, body))
}

/// Serves `/v2/auth/enable`. Any client may read the state; changing it requires root.
async fn handle_auth_enable(api: &HandlerContext, head: RequestHead<'_>) -> Response {
    let enable = match *head.method {
        Method::GET => None,
        Method::PUT => Some(true),
        Method::DELETE => Some(false),
        _ => return method_not_allowed("GET,PUT,DELETE"),
    };
    if enable.is_some()
        && let Err(denied) = require_root(api, head).await
    {
        return denied;
    }
    let result = async {
        let Some(enable) = enable else {
            read_barrier(api, "").await?;
            let enabled = {
                let auth = api.store.auth();
                let auth = auth.borrow();
                count_auth_lookups(api, [auth.is_initialized()]);
                auth.is_enabled()
            };
            return Ok(json(StatusCode::OK, format!("{{\"enabled\":{enabled}}}\n").into()));
        };
        // Count two more reads in the store statistics, because etcd reads the enabled flag twice before changing it.
        let initialized = api.store.auth().borrow().is_initialized();
        count_auth_lookups(api, [initialized, initialized]);
        propose_auth_command(api, if enable { AuthCommand::Enable } else { AuthCommand::Disable }).await?;
        Ok(json(StatusCode::OK, Bytes::new()))
    };
    with_cluster_id(api, result.await.unwrap_or_else(AuthRequestError::into_response))
}

/// Waits until this node has applied all acknowledged writes, unless the query has `quorum=false`.
async fn read_barrier(api: &HandlerContext, query: &str) -> Result<(), AuthRequestError> {
    let local =
        RequestForm::parse(None, query).is_ok_and(|form| form.get(FormField::QUORUM) == Some(b"false"));
    let consistency = if local { Consistency::Local } else { Consistency::Linearizable };
    api.store.wait_for_consistency(consistency).await.map_err(|error| {
        tracing::info!(%error, "request for users or roles failed: this node cannot catch up with the leader");
        AuthRequestError::Server
    })
}

async fn propose_auth_command(
    api: &HandlerContext,
    command: AuthCommand,
) -> Result<AuthChange, AuthRequestError> {
    let applied = api.store.propose(Command::Auth(Box::new(command))).await.map_err(|error| {
        tracing::info!(%error, "cannot commit a change to users, roles or auth settings; if the error is a timeout, the change may still take effect");
        AuthRequestError::Server
    })?;
    Ok(applied.output.into_auth().ok_or(AuthRequestError::Server)??)
}

/// Hashes a password; returns `None` if it is empty.
async fn hash_password(
    api: &HandlerContext,
    password: String,
) -> Result<Option<PasswordHash>, AuthRequestError> {
    if password.is_empty() {
        return Ok(None);
    }
    api.store.passwords().hash(password).await.map(Some).map_err(|error| {
        tracing::warn!(%error, "cannot hash the password; the user is unchanged");
        AuthRequestError::Server
    })
}

/// Adds user and role lookups to the read counters of `/v2/stats/store`, because etcd counts them as key reads. `found`
/// has one item per lookup, which is `true` if the lookup succeeded.
fn count_auth_lookups(api: &HandlerContext, found: impl IntoIterator<Item = bool>) {
    let mut gets = OperationCount::default();
    found.into_iter().for_each(|found| gets.count(found));
    api.store.count_gets(gets);
}

fn with_cluster_id(api: &HandlerContext, mut response: Response) -> Response {
    set_cluster_header(response.headers_mut(), api.store.node().identity().cluster);
    response
}
