//! The Auth service. Passwords are hashed here, so that the Raft log never holds one.

use base64::prelude::{BASE64_STANDARD, Engine};

use muster_keyspace::auth::PasswordHash;
use muster_keyspace::v3::auth::{
    CombinedAuthState, TokenKey, V3AuthCommand, V3Permission, V3Principal, V3Rights,
};
use muster_keyspace::v3::{V3Command, V3Request};
use muster_proto::{self as proto, Bytes, Code, Permission, PermissionType, ResponseHeader, V3Error};

use crate::Consistency;
use crate::v3::call::V3Call;

/// Highest bcrypt cost of a hash that a client supplies. One check at this cost takes about a second.
const MAX_BCRYPT_COST: u32 = 14;

/// Declares Auth handlers that propose one command and respond with only a response header.
macro_rules! command_handlers {
    ($($name:ident($request:pat_param in $input:ident) -> $output:ident = $command:expr;)*) => {$(
        pub(crate) async fn $name(call: &V3Call, $request: proto::$input) -> Result<proto::$output, V3Error> {
            Ok(proto::$output { header: propose(call, $command).await? })
        }
    )*};
}

command_handlers! {
    enable(_ in AuthEnableRequest) -> AuthEnableResponse = V3AuthCommand::Enable;
    disable(_ in AuthDisableRequest) -> AuthDisableResponse = V3AuthCommand::Disable;
    delete_user(request in AuthUserDeleteRequest) -> AuthUserDeleteResponse =
        V3AuthCommand::DeleteUser { name: request.name };
    grant_role(request in AuthUserGrantRoleRequest) -> AuthUserGrantRoleResponse =
        V3AuthCommand::GrantRole { user: request.user, role: request.role };
    revoke_role(request in AuthUserRevokeRoleRequest) -> AuthUserRevokeRoleResponse =
        V3AuthCommand::RevokeRole { user: request.name, role: request.role };
    add_role(request in AuthRoleAddRequest) -> AuthRoleAddResponse = V3AuthCommand::AddRole { name: request.name };
    delete_role(request in AuthRoleDeleteRequest) -> AuthRoleDeleteResponse =
        V3AuthCommand::DeleteRole { name: request.role };
    grant_permission(request in AuthRoleGrantPermissionRequest) -> AuthRoleGrantPermissionResponse =
        V3AuthCommand::GrantPermission { role: request.name, permission: permission_from_proto(request.perm)? };
    revoke_permission(request in AuthRoleRevokePermissionRequest) -> AuthRoleRevokePermissionResponse =
        V3AuthCommand::RevokePermission {
            role: request.role,
            key: request.key[..].into(),
            range_end: request.range_end[..].into(),
        };
}

pub(crate) async fn add_user(
    call: &V3Call,
    request: proto::AuthUserAddRequest,
) -> Result<proto::AuthUserAddResponse, V3Error> {
    let hash = match request.options.is_some_and(|options| options.no_password) {
        true => None,
        false => Some(password_hash(call, request.password, &request.hashed_password).await?),
    };
    Ok(proto::AuthUserAddResponse {
        header: propose(call, V3AuthCommand::AddUser { name: request.name, hash }).await?,
    })
}

pub(crate) async fn change_password(
    call: &V3Call,
    request: proto::AuthUserChangePasswordRequest,
) -> Result<proto::AuthUserChangePasswordResponse, V3Error> {
    let hash = password_hash(call, request.password, &request.hashed_password).await?;
    let header = propose(call, V3AuthCommand::ChangePassword { name: request.name, hash }).await?;
    Ok(proto::AuthUserChangePasswordResponse { header })
}

pub(crate) async fn authenticate(
    call: &V3Call,
    request: proto::AuthenticateRequest,
) -> Result<proto::AuthenticateResponse, V3Error> {
    let store = &call.store;
    let auth = read_auth_linearizably(call).await?;
    if !auth.is_enforced() {
        return Err(V3Error::AuthNotEnabled);
    }
    let account = store.verify_password(&auth, &request.name, request.password.as_bytes()).await?;
    if auth.v3.token_key().is_none() {
        let mut key = TokenKey([0; 32]);
        muster_base::util::random::fill(&mut key.0).map_err(internal_error)?;
        let request = V3Request::Auth(V3AuthCommand::InitTokenKey(key));
        store.propose_v3(V3Command { request, user: V3Principal::Unrestricted }).await?;
    }
    let token = store.tokens.issue(&store.auth_states(), &account, store.node.read_clock())?;
    Ok(proto::AuthenticateResponse { header: call.current_header(), token })
}

pub(crate) async fn status(
    call: &V3Call,
    _: proto::AuthStatusRequest,
) -> Result<proto::AuthStatusResponse, V3Error> {
    let auth = read_auth_requiring_root(call).await?;
    let (enabled, auth_revision) = (auth.v3.is_enabled(), auth.v3.revision());
    Ok(proto::AuthStatusResponse { header: call.current_header(), enabled, auth_revision })
}

pub(crate) async fn list_users(
    call: &V3Call,
    _: proto::AuthUserListRequest,
) -> Result<proto::AuthUserListResponse, V3Error> {
    let users = read_auth_requiring_root(call).await?.v3.user_names().cloned().collect();
    Ok(proto::AuthUserListResponse { header: call.current_header(), users })
}

pub(crate) async fn list_roles(
    call: &V3Call,
    _: proto::AuthRoleListRequest,
) -> Result<proto::AuthRoleListResponse, V3Error> {
    let roles = read_auth_requiring_root(call).await?.v3.role_names().cloned().collect();
    Ok(proto::AuthRoleListResponse { header: call.current_header(), roles })
}

/// Serves `UserGet`. Root may read any user; other users may read only their own account.
pub(crate) async fn get_user(
    call: &V3Call,
    request: proto::AuthUserGetRequest,
) -> Result<proto::AuthUserGetResponse, V3Error> {
    let auth = read_auth_linearizably(call).await?;
    let is_own = call.caller()?.user_name() == Some(&request.name);
    call.check_rights(|rights| if is_own { Ok(()) } else { rights.require_root() })?;
    let roles = auth.v3.user(&request.name).ok_or(V3Error::UserNotFound)?.roles.iter().cloned().collect();
    Ok(proto::AuthUserGetResponse { header: call.current_header(), roles })
}

/// Serves `RoleGet`. Root may read any role; other users may read only the roles that they have.
pub(crate) async fn get_role(
    call: &V3Call,
    request: proto::AuthRoleGetRequest,
) -> Result<proto::AuthRoleGetResponse, V3Error> {
    let auth = read_auth_linearizably(call).await?;
    call.check_rights(|rights| match rights {
        V3Rights::Roles(_, user) if user.roles.contains(&request.role) => Ok(()),
        _ => rights.require_root(),
    })?;
    let role = auth.v3.role(&request.role).ok_or(V3Error::RoleNotFound)?;
    let perm = role.permissions().iter().map(permission_to_proto).collect();
    Ok(proto::AuthRoleGetResponse { header: call.current_header(), perm })
}

async fn read_auth_linearizably(call: &V3Call) -> Result<CombinedAuthState, V3Error> {
    call.store.wait_for_consistency(Consistency::Linearizable).await?;
    Ok(call.store.auth_states())
}

async fn read_auth_requiring_root(call: &V3Call) -> Result<CombinedAuthState, V3Error> {
    let auth = read_auth_linearizably(call).await?;
    call.check_rights(|rights| rights.require_root())?;
    Ok(auth)
}

async fn propose(call: &V3Call, command: V3AuthCommand) -> Result<Option<ResponseHeader>, V3Error> {
    call.propose(V3Request::Auth(command)).await?;
    Ok(call.current_header())
}

/// Returns the bcrypt hash of `password`. If the client sent only `encoded_hash`, a bcrypt hash in Base64, validates
/// and returns that hash instead.
async fn password_hash(call: &V3Call, password: String, encoded_hash: &str) -> Result<PasswordHash, V3Error> {
    if !password.is_empty() || encoded_hash.is_empty() {
        return call.store.passwords().hash(password).await.map_err(internal_error);
    }
    let hash = BASE64_STANDARD.decode(encoded_hash).ok().and_then(|bytes| String::from_utf8(bytes).ok());
    let is_usable = |hash: &String| {
        hash.parse::<bcrypt::HashParts>().is_ok_and(|parts| parts.get_cost() <= MAX_BCRYPT_COST)
    };
    hash.filter(is_usable).map(|hash| PasswordHash::new(&hash)).ok_or_else(|| {
        let reason =
            format!("hashedPassword must be a bcrypt hash of cost {MAX_BCRYPT_COST} or less, in Base64");
        V3Error::Other(Code::InvalidArgument, reason)
    })
}

fn permission_from_proto(permission: Option<Permission>) -> Result<V3Permission, V3Error> {
    let Permission { perm_type, key, range_end } = permission.ok_or(V3Error::PermissionNotGiven)?;
    let kind = PermissionType::try_from(perm_type).map_err(|_| V3Error::InvalidAuthManagement)?;
    let (read, write) = (kind != PermissionType::Write, kind != PermissionType::Read);
    Ok(V3Permission { key: key[..].into(), range_end: range_end[..].into(), read, write })
}

fn permission_to_proto(permission: &V3Permission) -> Permission {
    let kind = match (permission.read, permission.write) {
        (true, true) => PermissionType::ReadWrite,
        (false, true) => PermissionType::Write,
        (_, false) => PermissionType::Read,
    };
    let [key, range_end] =
        [&permission.key, &permission.range_end].map(|bytes| Bytes::copy_from_slice(bytes));
    Permission { perm_type: kind.into(), key, range_end }
}

fn internal_error(error: impl ToString) -> V3Error {
    V3Error::Other(Code::Internal, error.to_string())
}
