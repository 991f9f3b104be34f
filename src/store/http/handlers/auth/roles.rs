//! Handlers for `/v2/auth/roles`.

use tokio_util::bytes::Bytes;
use warp::http::StatusCode;
use warp::reply::Response;

use muster_keyspace::auth::{AuthChange, AuthCommand, Permissions, ROOT, StoredRole};

use super::input;
use super::input::RoleRequestBody;
use super::{
    AuthRequestError, UserOrRoleRequest, count_auth_lookups, propose_auth_command, read_barrier, render,
};
use crate::http::HandlerContext;
use crate::http::response::json;

/// Renders all roles, including root.
pub(crate) fn list_roles(api: &HandlerContext) -> Bytes {
    let auth = api.store.auth().borrow().clone();
    count_auth_lookups(api, [auth.is_initialized()]);
    let mut roles = Vec::new();
    for name in auth.role_names() {
        if let Some(role) = auth.role(name.as_bytes()) {
            count_auth_lookups(api, (name != ROOT).then_some(true));
            roles.push(render::role_json(name, &role));
        }
    }
    render::role_list_json(&roles)
}

pub(crate) async fn handle(
    api: &HandlerContext,
    name: &[u8],
    request: UserOrRoleRequest,
) -> Result<Response, AuthRequestError> {
    match request {
        UserOrRoleRequest::Get => get_role(api, name).await,
        UserOrRoleRequest::Put(body) => put_role(api, name, &body.bytes).await,
        UserOrRoleRequest::Delete => {
            propose_auth_command(api, AuthCommand::DeleteRole { name: name.into() }).await?;
            Ok(json(StatusCode::OK, Bytes::new()))
        }
    }
}

async fn get_role(api: &HandlerContext, name: &[u8]) -> Result<Response, AuthRequestError> {
    read_barrier(api, "").await?;
    let auth = api.store.auth().borrow().clone();
    let role = auth.role(name);
    count_auth_lookups(api, (name != ROOT.as_bytes()).then_some(role.is_some()));
    match (role, std::str::from_utf8(name)) {
        (Some(role), Ok(name)) => Ok(json(StatusCode::OK, render::role_json_line(name, &role))),
        _ => Err(AuthRequestError::Missing([b"auth: Role ", name, b" does not exist."].concat())),
    }
}

async fn put_role(api: &HandlerContext, name: &[u8], body: &[u8]) -> Result<Response, AuthRequestError> {
    let RoleRequestBody { role, permissions, grant, revoke } = input::parse(body)?;
    if role.as_bytes() != name {
        return Err(AuthRequestError::Request("Role JSON name does not match the name in the URL"));
    }
    let empty = |list: &Option<Permissions>| list.as_ref().is_none_or(Permissions::is_empty);
    let command = if empty(&grant) && empty(&revoke) {
        AuthCommand::CreateRole { name: role, role: StoredRole { permissions, grant, revoke } }
    } else if permissions.is_empty() {
        AuthCommand::UpdateRole { name: role, grant, revoke }
    } else {
        return Err(AuthRequestError::Request("Role JSON contains both permissions and grant/revoke"));
    };
    match propose_auth_command(api, command).await? {
        AuthChange::Role { name, role, created } => {
            let status = if created { StatusCode::CREATED } else { StatusCode::OK };
            Ok(json(status, render::role_json_line(&name, &role)))
        }
        AuthChange::User { .. } | AuthChange::Done => Err(AuthRequestError::Server),
    }
}
