//! Handlers for `/v2/auth/users`.

use tokio_util::bytes::Bytes;
use warp::http::StatusCode;
use warp::reply::Response;

use muster_keyspace::auth::{AuthChange, AuthCommand, AuthState, ROOT, StoredUser};

use super::input;
use super::input::UserRequestBody;
use super::{
    AuthRequestError, UserOrRoleRequest, count_auth_lookups, hash_password, propose_auth_command,
    read_barrier, render,
};
use crate::http::HandlerContext;
use crate::http::go_compat::form::RequestForm;
use crate::http::response::json;

/// All users with their roles; roles that do not exist are skipped.
pub(crate) fn list_users(api: &HandlerContext) -> Bytes {
    let auth = api.store.auth().borrow().clone();
    count_auth_lookups(api, [auth.is_initialized()]);
    let mut users = Vec::new();
    for (name, user) in auth.users() {
        let (roles, found) = render_user_roles(&auth, name, user);
        count_auth_lookups(api, std::iter::once(true).chain(found));
        users.push(render::user_with_roles_json(name, roles.into_iter().flatten()));
    }
    render::user_list_json(&users)
}

pub(crate) async fn handle(
    api: &HandlerContext,
    name: &[u8],
    request: UserOrRoleRequest,
    query: &str,
) -> Result<Response, AuthRequestError> {
    match request {
        UserOrRoleRequest::Get => get_user(api, name, query).await,
        UserOrRoleRequest::Put(body) => put_user(api, name, &body.bytes).await,
        UserOrRoleRequest::Delete => {
            count_auth_lookups(api, [api.store.auth().borrow().is_initialized()]);
            propose_auth_command(api, AuthCommand::DeleteUser { name: name.into() }).await?;
            Ok(json(StatusCode::OK, Bytes::new()))
        }
    }
}

async fn get_user(api: &HandlerContext, name: &[u8], query: &str) -> Result<Response, AuthRequestError> {
    read_barrier(api, query).await?;
    let auth = api.store.auth().borrow().clone();
    let user = auth.user(name);
    count_auth_lookups(api, [user.is_some()]);
    let Some((name, user)) = user else {
        return Err(AuthRequestError::Missing([b"auth: User ", name, b" does not exist."].concat()));
    };
    // Validate the query this late so that errors take the same precedence as in etcd.
    RequestForm::parse(None, query).map_err(|_| AuthRequestError::Server)?;
    let (roles, found) = render_user_roles(&auth, name, user);
    let until_missing = found.iter().position(|found| !found).map_or(found.len(), |position| position + 1);
    count_auth_lookups(api, found.into_iter().take(until_missing));
    let mut rendered = Vec::new();
    for (role, role_name) in roles.into_iter().zip(user.roles(name)) {
        let missing =
            || AuthRequestError::Missing(format!("auth: Role {role_name} does not exist.").into_bytes());
        rendered.push(role.ok_or_else(missing)?);
    }
    let mut body = render::user_with_roles_json(name, rendered);
    body.push(b'\n');
    Ok(json(StatusCode::OK, body.into()))
}

/// Returns two lists. The first has the JSON of each of the user's roles, or `None` if the role does not exist. The
/// second says whether each role lookup succeeded; `/v2/stats/store` counts these lookups as reads.
fn render_user_roles(auth: &AuthState, name: &str, user: &StoredUser) -> (Vec<Option<Vec<u8>>>, Vec<bool>) {
    let render_role = |role: &str| auth.role(role.as_bytes()).map(|found| render::role_json(role, &found));
    let roles: Vec<_> = user.roles(name).map(render_role).collect();
    let stored = user.roles(name).zip(&roles).filter(|(role, _)| *role != ROOT);
    let found = stored.map(|(_, role)| role.is_some()).collect();
    (roles, found)
}

async fn put_user(api: &HandlerContext, name: &[u8], body: &[u8]) -> Result<Response, AuthRequestError> {
    let UserRequestBody { user, password, roles, grant, revoke } = input::parse(body)?;
    if user.as_bytes() != name {
        return Err(AuthRequestError::Request("User JSON name does not match the name in the URL"));
    }
    let (grant, revoke) = (grant.unwrap_or_default(), revoke.unwrap_or_default());
    let has_roles = roles.as_ref().is_some_and(|roles| !roles.is_empty());
    let changes_roles = !grant.is_empty() || !revoke.is_empty();
    if has_roles && changes_roles {
        return Err(AuthRequestError::Request("User JSON contains both roles and grant/revoke"));
    }
    let hash = hash_password(api, password).await?;
    let command = match roles {
        _ if changes_roles => AuthCommand::UpdateUser { name: user, hash, grant, revoke },
        Some(roles) if has_roles => AuthCommand::CreateUser { name: user, hash, roles },
        roles => AuthCommand::PutUser { name: user, hash, roles },
    };
    match propose_auth_command(api, command).await? {
        AuthChange::User { name, roles, created } => {
            let status = if created { StatusCode::CREATED } else { StatusCode::OK };
            Ok(json(status, render::user_json(&name, roles.as_deref())))
        }
        AuthChange::Role { .. } | AuthChange::Done => Err(AuthRequestError::Server),
    }
}
