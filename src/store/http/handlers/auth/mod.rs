//! Handlers for `/v2/auth`: users, roles, and enabling or disabling auth.

mod error;
pub(in crate::store::http) mod input;
mod render;
mod roles;
mod users;

use bytes::Bytes;
use warp::http::{Method, StatusCode};
use warp::reply::Response;

use crate::keyspace::auth::{AuthChange, AuthCommand, AuthError, PasswordHash};
use crate::keyspace::{Command, OperationCount};
use crate::store::Consistency;
use crate::store::http::authorization::require_root;
use crate::store::http::body::BodyStream;
use crate::store::http::go_compat::form::{FormField, RequestForm};
use crate::store::http::head::RequestHead;
use crate::store::http::response::{cluster_header, json, message, method_not_allowed, not_found};
use crate::store::http::{HandlerContext, body};

/// A request for a single user or role.
enum AuthEntryRequest {
    Get,
    Put(body::BufferedBody),
    Delete,
}

pub(in crate::store::http) enum AuthRequestError {
    Refused(AuthError),
    /// The request is malformed.
    Request(&'static str),
    /// The user or role does not exist.
    Missing(Vec<u8>),
    /// The store is unavailable or, as in etcd, the query is malformed.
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
            Self::Refused(error) => error::response(&error),
            Self::Request(text) => message(StatusCode::BAD_REQUEST, text.as_bytes()),
            Self::Missing(text) => message(StatusCode::NOT_FOUND, &text),
            Self::Server => message(StatusCode::INTERNAL_SERVER_ERROR, b"Internal Server Error"),
        }
    }
}

pub async fn handle(api: &HandlerContext, head: RequestHead<'_>, body: impl BodyStream) -> Response {
    let RequestHead { method, path, query, headers, .. } = head;
    // A trailing slash is ignored, except after `/enable`.
    let pieces: Vec<&[u8]> = path.strip_suffix(b"/").unwrap_or(path).split(|byte| *byte == b'/').collect();
    match pieces[..] {
        [_, b"enable"] if path == b"/enable" => handle_enable(api, head).await,
        [_, kind @ (b"users" | b"roles")] => {
            if *method != Method::GET {
                return method_not_allowed("GET");
            }
            if let Err(denied) = require_root(api, head).await {
                return denied;
            }
            let page = collection(api, kind == b"users", query).await;
            with_cluster_id(api, page.unwrap_or_else(AuthRequestError::into_response))
        }
        [_, kind @ (b"users" | b"roles"), name] => {
            if !matches!(*method, Method::GET | Method::PUT | Method::DELETE) {
                return method_not_allowed("GET,PUT,DELETE");
            }
            if let Err(denied) = require_root(api, head).await {
                return denied;
            }
            let asked = match *method {
                Method::GET => AuthEntryRequest::Get,
                Method::DELETE => AuthEntryRequest::Delete,
                _ => match body::read(body, headers, api.store.limits()).await {
                    Ok(body) => AuthEntryRequest::Put(body),
                    Err(broken) => return with_cluster_id(api, input::body_error_response(&broken)),
                },
            };
            let page = match kind {
                b"users" => users::handle(api, name, asked, query).await,
                _ => roles::handle(api, name, asked).await,
            };
            with_cluster_id(api, page.unwrap_or_else(AuthRequestError::into_response))
        }
        [_, b"users" | b"roles", ..] => message(StatusCode::BAD_REQUEST, b"Invalid path"),
        _ => not_found(),
    }
}

/// `GET /v2/auth/users` and `GET /v2/auth/roles`.
async fn collection(api: &HandlerContext, users: bool, query: &str) -> Result<Response, AuthRequestError> {
    read_barrier(api, query).await?;
    let body = if users { users::list(api) } else { roles::list(api) };
    // etcd validates the query only at this point.
    RequestForm::parse(None, query).map_err(|_| AuthRequestError::Server)?;
    Ok(json(StatusCode::OK, body))
}

/// Serves `/v2/auth/enable`. Any client may read the state; changing it requires root.
async fn handle_enable(api: &HandlerContext, head: RequestHead<'_>) -> Response {
    let on = match *head.method {
        Method::GET => None,
        Method::PUT => Some(true),
        Method::DELETE => Some(false),
        _ => return method_not_allowed("GET,PUT,DELETE"),
    };
    if on.is_some()
        && let Err(denied) = require_root(api, head).await
    {
        return denied;
    }
    let page = async {
        let Some(on) = on else {
            read_barrier(api, "").await?;
            let enabled = {
                let auth = api.store.auth();
                let auth = auth.borrow();
                count_gets(api, [auth.is_initialized()]);
                auth.is_enabled()
            };
            return Ok(json(StatusCode::OK, format!("{{\"enabled\":{enabled}}}\n").into()));
        };
        // etcd reads the enabled flag twice more before changing it.
        let used = api.store.auth().borrow().is_initialized();
        count_gets(api, [used, used]);
        propose(api, if on { AuthCommand::Enable } else { AuthCommand::Disable }).await?;
        Ok(json(StatusCode::OK, Bytes::new()))
    };
    with_cluster_id(api, page.await.unwrap_or_else(AuthRequestError::into_response))
}

/// Waits until this node has applied all acknowledged writes, unless the query has `quorum=false`.
async fn read_barrier(api: &HandlerContext, query: &str) -> Result<(), AuthRequestError> {
    let local =
        RequestForm::parse(None, query).is_ok_and(|form| form.get(FormField::QUORUM) == Some(b"false"));
    let consistency = if local { Consistency::Local } else { Consistency::Linearizable };
    api.store.wait_for(consistency).await.map_err(|error| {
        tracing::info!(%error, "cannot read users and roles");
        AuthRequestError::Server
    })
}

async fn propose(api: &HandlerContext, command: AuthCommand) -> Result<AuthChange, AuthRequestError> {
    let done = api.store.propose(Command::Auth(Box::new(command))).await.map_err(|error| {
        tracing::info!(%error, "auth change failed or timed out");
        AuthRequestError::Server
    })?;
    Ok((*done.auth.ok_or(AuthRequestError::Server)?)?)
}

/// Hashes a password; returns `None` if it is empty.
async fn hash(api: &HandlerContext, password: String) -> Result<Option<PasswordHash>, AuthRequestError> {
    if password.is_empty() {
        return Ok(None);
    }
    api.store.passwords().hash(password).await.map(Some).map_err(|error| {
        tracing::warn!(%error, "cannot hash the password; the user is unchanged");
        AuthRequestError::Server
    })
}

/// Adds the lookups that etcd would make to the store statistics.
fn count_gets(api: &HandlerContext, found: impl IntoIterator<Item = bool>) {
    let mut gets = OperationCount::default();
    found.into_iter().for_each(|found| gets.count(found));
    api.store.count_gets(gets);
}

fn with_cluster_id(api: &HandlerContext, mut response: Response) -> Response {
    cluster_header(response.headers_mut(), api.store.node().identity().cluster);
    response
}
