//! Handlers for `/v2/auth/users`.

use bytes::Bytes;
use warp::http::StatusCode;
use warp::reply::Response;

use super::input;
use super::input::UserInput;
use super::{AuthEntryRequest, AuthRequestError, count_gets, hash, propose, read_barrier, render};
use crate::keyspace::auth::{AuthChange, AuthCommand, AuthState, ROOT, StoredUser};
use crate::store::http::HandlerContext;
use crate::store::http::go_compat::form::RequestForm;
use crate::store::http::response::json;

/// All users with their roles; roles that do not exist are skipped.
pub fn list(api: &HandlerContext) -> Bytes {
    let auth = api.store.auth().borrow().clone();
    count_gets(api, [auth.is_initialized()]);
    let mut users = Vec::new();
    for (name, user) in auth.users() {
        let (roles, found) = roles(&auth, name, user);
        count_gets(api, std::iter::once(true).chain(found));
        users.push(render::user_with_roles(name, roles.into_iter().flatten()));
    }
    render::users(&users)
}

/// Handles a request for one user.
pub async fn handle(
    api: &HandlerContext,
    name: &[u8],
    asked: AuthEntryRequest,
    query: &str,
) -> Result<Response, AuthRequestError> {
    match asked {
        AuthEntryRequest::Get => get(api, name, query).await,
        AuthEntryRequest::Put(body) => put(api, name, &body.bytes).await,
        AuthEntryRequest::Delete => {
            count_gets(api, [api.store.auth().borrow().is_initialized()]);
            propose(api, AuthCommand::DeleteUser { name: name.into() }).await?;
            Ok(json(StatusCode::OK, Bytes::new()))
        }
    }
}

async fn get(api: &HandlerContext, name: &[u8], query: &str) -> Result<Response, AuthRequestError> {
    read_barrier(api, query).await?;
    let auth = api.store.auth().borrow().clone();
    let user = auth.user(name);
    count_gets(api, [user.is_some()]);
    let Some((name, user)) = user else {
        return Err(AuthRequestError::Missing([b"auth: User ", name, b" does not exist."].concat()));
    };
    // etcd validates the query only at this point.
    RequestForm::parse(None, query).map_err(|_| AuthRequestError::Server)?;
    let (roles, found) = roles(&auth, name, user);
    let until_missing = found.iter().position(|found| !found).map_or(found.len(), |place| place + 1);
    count_gets(api, found.into_iter().take(until_missing));
    let mut shown = Vec::new();
    for (role, given) in roles.into_iter().zip(user.roles(name)) {
        let missing =
            || AuthRequestError::Missing(format!("auth: Role {given} does not exist.").into_bytes());
        shown.push(role.ok_or_else(missing)?);
    }
    let mut body = render::user_with_roles(name, shown);
    body.push(b'\n');
    Ok(json(StatusCode::OK, body.into()))
}

/// Renders each of a user's roles, or `None` if it does not exist. Also returns the outcome of each lookup that etcd
/// would count.
fn roles(auth: &AuthState, name: &str, user: &StoredUser) -> (Vec<Option<Vec<u8>>>, Vec<bool>) {
    let given = |role: &str| auth.role(role.as_bytes()).map(|found| render::role(role, &found));
    let roles: Vec<_> = user.roles(name).map(given).collect();
    let stored = user.roles(name).zip(&roles).filter(|(role, _)| *role != ROOT);
    let found = stored.map(|(_, role)| role.is_some()).collect();
    (roles, found)
}

async fn put(api: &HandlerContext, name: &[u8], body: &[u8]) -> Result<Response, AuthRequestError> {
    let UserInput { user, password, roles, grant, revoke } = input::parse(body)?;
    if user.as_bytes() != name {
        return Err(AuthRequestError::Request("User JSON name does not match the name in the URL"));
    }
    let (grant, revoke) = (grant.unwrap_or_default(), revoke.unwrap_or_default());
    let given = roles.as_ref().is_some_and(|roles| !roles.is_empty());
    let changes = !grant.is_empty() || !revoke.is_empty();
    if given && changes {
        return Err(AuthRequestError::Request("User JSON contains both roles and grant/revoke"));
    }
    let hash = hash(api, password).await?;
    let command = match roles {
        _ if changes => AuthCommand::UpdateUser { name: user, hash, grant, revoke },
        Some(roles) if given => AuthCommand::CreateUser { name: user, hash, roles },
        roles => AuthCommand::PutUser { name: user, hash, roles },
    };
    match propose(api, command).await? {
        AuthChange::User { name, roles, created } => {
            let status = if created { StatusCode::CREATED } else { StatusCode::OK };
            Ok(json(status, render::user(&name, roles.as_deref())))
        }
        AuthChange::Role { .. } | AuthChange::Done => Err(AuthRequestError::Server),
    }
}
