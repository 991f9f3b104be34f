//! Client for etcd's `/v2/auth` API: users, roles and enabling access control.

use reqwest::Method;
use serde::{Deserialize, Serialize};

use crate::Client;
use crate::error::ClientError;
use crate::request::{EndpointRequest, HttpReply, encode_path_segment};

pub use muster_model::builtin_roles::RolePermissions;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UserInfo {
    pub name: String,
    /// Role names in the server's order.
    pub roles: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AuthRole {
    pub name: String,
    /// Keys that the role may read and write. Each entry is an exact key, or a key prefix followed by `*`.
    pub permissions: RolePermissions,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PermissionKind {
    Read,
    Write,
    ReadWrite,
}

impl Client {
    /// Returns the names of all users.
    ///
    /// # Errors
    /// [`ClientError::AccessDenied`] if the caller lacks permission.
    pub async fn users(&self) -> Result<Vec<String>, ClientError> {
        let (reply, endpoint) = self.send_idempotent(&EndpointRequest::get("/v2/auth/users")).await?;
        let users: UserListJson = reply.parse(&endpoint)?;
        Ok(users.users.unwrap_or_default().into_iter().map(|user| user.user).collect())
    }

    /// Fetches a user. Fails with 404 if the user does not exist.
    pub async fn user(&self, name: &str) -> Result<UserInfo, ClientError> {
        let (reply, endpoint) = self.send_idempotent(&EndpointRequest::get(&user_path(name))).await?;
        let UserJson { user, roles } = reply.parse(&endpoint)?;
        let roles = roles.unwrap_or_default().into_iter().map(|role| role.role).collect();
        Ok(UserInfo { name: user, roles })
    }

    /// Creates a user or changes an existing user's password. Fails with 400 for a new user without a password.
    pub async fn put_user(&self, name: &str, password: &str) -> Result<(), ClientError> {
        let body = PutUserBody { password, ..PutUserBody::new(name) };
        self.send_auth_change(Method::PUT, &user_path(name), Some(to_json(&body))).await
    }

    /// Creates a user with `roles`. Fails with 409 if the user exists.
    pub(super) async fn create_user(
        &self,
        name: &str,
        password: &str,
        roles: &[String],
    ) -> Result<(), ClientError> {
        let body = PutUserBody { password, roles: Some(roles), ..PutUserBody::new(name) };
        self.send_auth_change(Method::PUT, &user_path(name), Some(to_json(&body))).await
    }

    /// Grants roles to a user. Fails with 404 for an unknown user or role, and with 409 if the user already has one of
    /// the roles.
    pub async fn grant_roles(&self, name: &str, roles: &[String]) -> Result<(), ClientError> {
        let body = PutUserBody { grant: roles, ..PutUserBody::new(name) };
        self.send_auth_change(Method::PUT, &user_path(name), Some(to_json(&body))).await
    }

    /// Revokes roles from a user. Fails with 404 for an unknown user, and with 409 if the user lacks one of the roles.
    pub async fn revoke_roles(&self, name: &str, roles: &[String]) -> Result<(), ClientError> {
        let body = PutUserBody { revoke: roles, ..PutUserBody::new(name) };
        self.send_auth_change(Method::PUT, &user_path(name), Some(to_json(&body))).await
    }

    /// Removes a user. Fails with 404 for an unknown user, and with 403 for root while access control is enabled.
    pub async fn remove_user(&self, name: &str) -> Result<(), ClientError> {
        self.send_auth_change(Method::DELETE, &user_path(name), None).await
    }

    pub async fn roles(&self) -> Result<Vec<String>, ClientError> {
        let (reply, endpoint) = self.send_idempotent(&EndpointRequest::get("/v2/auth/roles")).await?;
        let roles: RoleListJson = reply.parse(&endpoint)?;
        Ok(roles.roles.unwrap_or_default().into_iter().map(|role| role.role).collect())
    }

    /// Fetches a role. Fails with 404 if the role does not exist.
    pub async fn role(&self, name: &str) -> Result<AuthRole, ClientError> {
        let (reply, endpoint) = self.send_idempotent(&EndpointRequest::get(&role_path(name))).await?;
        Ok(reply.parse::<RoleJson>(&endpoint)?.into())
    }

    /// Creates a role without permissions. Fails with 409 if the role exists.
    pub async fn add_role(&self, name: &str) -> Result<(), ClientError> {
        self.send_auth_change(Method::PUT, &role_path(name), Some(to_json(&PutRoleBody::new(name)))).await
    }

    /// Creates a role with the given permissions. Fails with 409 if the role exists.
    pub(super) async fn create_role(
        &self,
        name: &str,
        permissions: &RolePermissions,
    ) -> Result<(), ClientError> {
        let body = PutRoleBody { permissions: permissions.into(), ..PutRoleBody::new(name) };
        self.send_auth_change(Method::PUT, &role_path(name), Some(to_json(&body))).await
    }

    /// Grants and revokes permissions in one request. Fails with 404 for an unknown role, and with 409 if a permission
    /// is already granted.
    pub(super) async fn change_permissions(
        &self,
        name: &str,
        grant: &RolePermissions,
        revoke: &RolePermissions,
    ) -> Result<(), ClientError> {
        let json_if_nonempty =
            |permissions: &RolePermissions| (!permissions.is_empty()).then(|| permissions.into());
        let body = PutRoleBody {
            grant: json_if_nonempty(grant),
            revoke: json_if_nonempty(revoke),
            ..PutRoleBody::new(name)
        };
        self.change_role(name, &body).await.map(drop)
    }

    /// Grants a permission and returns the updated role. Fails with 404 for an unknown role, and with 409 if the
    /// permission is already granted.
    pub async fn grant_permission(
        &self,
        name: &str,
        path: &str,
        kind: PermissionKind,
    ) -> Result<AuthRole, ClientError> {
        let body =
            PutRoleBody { grant: Some(PermissionsJson::for_path(path, kind)), ..PutRoleBody::new(name) };
        self.change_role(name, &body).await
    }

    /// Revokes a permission and returns the updated role. Fails with 404 for an unknown role, and with 400 if the role
    /// lacks the permission.
    pub async fn revoke_permission(
        &self,
        name: &str,
        path: &str,
        kind: PermissionKind,
    ) -> Result<AuthRole, ClientError> {
        let body =
            PutRoleBody { revoke: Some(PermissionsJson::for_path(path, kind)), ..PutRoleBody::new(name) };
        self.change_role(name, &body).await
    }

    /// Removes a role. Fails with 404 if the role does not exist.
    pub async fn remove_role(&self, name: &str) -> Result<(), ClientError> {
        self.send_auth_change(Method::DELETE, &role_path(name), None).await
    }

    /// Returns whether access control is enabled. Needs no credentials.
    pub async fn is_auth_enabled(&self) -> Result<bool, ClientError> {
        if let Some(backend) = &self.v3_backend {
            return backend.is_auth_enabled().await;
        }
        let (reply, endpoint) = self.send_idempotent(&EndpointRequest::get("/v2/auth/enable")).await?;
        Ok(reply.parse::<AuthEnabledJson>(&endpoint)?.enabled)
    }

    /// Enables or disables access control. Fails with 409 if it is already in that state, or when enabling it without a
    /// root user.
    pub async fn set_auth_enabled(&self, enabled: bool) -> Result<(), ClientError> {
        let method = if enabled { Method::PUT } else { Method::DELETE };
        self.send_auth_change(method, "/v2/auth/enable", None).await
    }

    async fn change_role(&self, name: &str, body: &PutRoleBody<'_>) -> Result<AuthRole, ClientError> {
        let request = EndpointRequest::with_json(Method::PUT, &role_path(name), to_json(body));
        let (reply, endpoint) = self.send_at_most_once(&request).await?;
        Ok(reply.parse::<RoleJson>(&endpoint)?.into())
    }

    async fn send_auth_change(
        &self,
        method: Method,
        path: &str,
        body: Option<String>,
    ) -> Result<(), ClientError> {
        let request = match body {
            Some(body) => EndpointRequest::with_json(method, path, body),
            None => EndpointRequest::without_body(method, path),
        };
        let (reply, endpoint) = self.send_at_most_once(&request).await?;
        let HttpReply { status: 200..300, .. } = reply else { return Err(reply.to_error(&endpoint)) };
        Ok(())
    }
}

fn user_path(name: &str) -> String {
    format!("/v2/auth/users/{}", encode_path_segment(name))
}

fn role_path(name: &str) -> String {
    format!("/v2/auth/roles/{}", encode_path_segment(name))
}

fn to_json(body: &impl Serialize) -> String {
    // Serializing a struct of strings cannot fail.
    serde_json::to_string(body).unwrap_or_default()
}

#[derive(Deserialize)]
struct AuthEnabledJson {
    enabled: bool,
}

#[derive(Deserialize)]
struct UserJson {
    user: String,
    #[serde(default)]
    roles: Option<Vec<RoleJson>>,
}

#[derive(Deserialize)]
struct UserListJson {
    users: Option<Vec<UserJson>>,
}

#[derive(Deserialize)]
struct RoleJson {
    role: String,
    #[serde(default)]
    permissions: PermissionsJson,
}

#[derive(Deserialize)]
struct RoleListJson {
    roles: Option<Vec<RoleJson>>,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct PermissionsJson {
    kv: KvPermissionsJson,
}

/// Key patterns that a role may read and write, in etcd's JSON format. A list that was never set is `null`.
#[derive(Clone, Default, Serialize, Deserialize)]
struct KvPermissionsJson {
    read: Option<Vec<String>>,
    write: Option<Vec<String>>,
}

impl PermissionsJson {
    fn for_path(path: &str, kind: PermissionKind) -> Self {
        let list = |wanted: bool| wanted.then(|| vec![path.to_string()]);
        Self {
            kv: KvPermissionsJson {
                read: list(kind != PermissionKind::Write),
                write: list(kind != PermissionKind::Read),
            },
        }
    }
}

impl From<&RolePermissions> for PermissionsJson {
    fn from(permissions: &RolePermissions) -> Self {
        Self {
            kv: KvPermissionsJson {
                read: Some(permissions.read.clone()),
                write: Some(permissions.write.clone()),
            },
        }
    }
}

impl From<RoleJson> for AuthRole {
    fn from(role: RoleJson) -> Self {
        let KvPermissionsJson { read, write } = role.permissions.kv;
        let permissions =
            RolePermissions { read: read.unwrap_or_default(), write: write.unwrap_or_default() };
        Self { name: role.role, permissions }
    }
}

/// JSON body of a request that creates or updates a user. Empty fields are omitted, but `roles` is always sent. This
/// matches etcd's client.
#[derive(Serialize)]
struct PutUserBody<'a> {
    user: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    password: &'a str,
    roles: Option<&'a [String]>,
    #[serde(skip_serializing_if = "<[String]>::is_empty")]
    grant: &'a [String],
    #[serde(skip_serializing_if = "<[String]>::is_empty")]
    revoke: &'a [String],
}

impl<'a> PutUserBody<'a> {
    fn new(user: &'a str) -> Self {
        Self { user, password: "", roles: None, grant: &[], revoke: &[] }
    }
}

#[derive(Serialize)]
struct PutRoleBody<'a> {
    role: &'a str,
    permissions: PermissionsJson,
    #[serde(skip_serializing_if = "Option::is_none")]
    grant: Option<PermissionsJson>,
    #[serde(skip_serializing_if = "Option::is_none")]
    revoke: Option<PermissionsJson>,
}

impl<'a> PutRoleBody<'a> {
    fn new(role: &'a str) -> Self {
        Self { role, permissions: PermissionsJson::default(), grant: None, revoke: None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_body_omits_unchanged_fields() {
        let roles = ["a,b".to_string()];
        assert_eq!(
            to_json(&PutUserBody { grant: &roles, ..PutUserBody::new("u") }),
            r#"{"user":"u","roles":null,"grant":["a,b"]}"#
        );
        assert_eq!(
            to_json(&PutUserBody { password: "p", ..PutUserBody::new("u") }),
            r#"{"user":"u","password":"p","roles":null}"#
        );
        assert_eq!(to_json(&PutUserBody::new("u")), r#"{"user":"u","roles":null}"#);
    }

    #[test]
    fn role_body_encodes_a_revoked_permission() {
        let body = PutRoleBody {
            revoke: Some(PermissionsJson::for_path("/a*", PermissionKind::Read)),
            ..PutRoleBody::new("r")
        };
        assert_eq!(
            to_json(&body),
            r#"{"role":"r","permissions":{"kv":{"read":null,"write":null}},"revoke":{"kv":{"read":["/a*"],"write":null}}}"#
        );
    }

    #[test]
    fn null_lists_parse_as_empty() {
        let list: UserListJson = serde_json::from_str(r#"{"users":null}"#).expect("a list");
        assert!(list.users.is_none());
        let form: RoleJson =
            serde_json::from_str(r#"{"role":"r","permissions":{"kv":{"read":["/x"],"write":null}}}"#)
                .expect("a role");
        let role = AuthRole::from(form);
        assert_eq!((role.permissions.read, role.permissions.write), (vec!["/x".to_string()], Vec::new()));
    }
}
