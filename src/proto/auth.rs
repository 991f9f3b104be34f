//! Messages of the Auth service.

use super::{Bytes, ResponseHeader};

service! {
    "etcdserverpb.Auth" {
        AuthEnable(AuthEnableRequest) -> AuthEnableResponse,
        AuthDisable(AuthDisableRequest) -> AuthDisableResponse,
        AuthStatus(AuthStatusRequest) -> AuthStatusResponse,
        Authenticate(AuthenticateRequest) -> AuthenticateResponse,
        UserAdd(AuthUserAddRequest) -> AuthUserAddResponse,
        UserGet(AuthUserGetRequest) -> AuthUserGetResponse,
        UserList(AuthUserListRequest) -> AuthUserListResponse,
        UserDelete(AuthUserDeleteRequest) -> AuthUserDeleteResponse,
        UserChangePassword(AuthUserChangePasswordRequest) -> AuthUserChangePasswordResponse,
        UserGrantRole(AuthUserGrantRoleRequest) -> AuthUserGrantRoleResponse,
        UserRevokeRole(AuthUserRevokeRoleRequest) -> AuthUserRevokeRoleResponse,
        RoleAdd(AuthRoleAddRequest) -> AuthRoleAddResponse,
        RoleGet(AuthRoleGetRequest) -> AuthRoleGetResponse,
        RoleList(AuthRoleListRequest) -> AuthRoleListResponse,
        RoleDelete(AuthRoleDeleteRequest) -> AuthRoleDeleteResponse,
        RoleGrantPermission(AuthRoleGrantPermissionRequest) -> AuthRoleGrantPermissionResponse,
        RoleRevokePermission(AuthRoleRevokePermissionRequest) -> AuthRoleRevokePermissionResponse,
    }
}

messages! {
    Permission {
        1 perm_type: i32 [enumeration = "PermissionType"] as "permType" in PermissionType,
        2 key: Bytes [bytes = "bytes"],
        3 range_end: Bytes [bytes = "bytes"],
    }
    UserAddOptions {
        1 no_password: bool [bool],
    }
    AuthEnableRequest {}
    AuthEnableResponse {
        1 header: Option<ResponseHeader> [message, optional],
    }
    AuthDisableRequest {}
    AuthDisableResponse {
        1 header: Option<ResponseHeader> [message, optional],
    }
    AuthStatusRequest {}
    AuthStatusResponse {
        1 header: Option<ResponseHeader> [message, optional],
        2 enabled: bool [bool],
        3 auth_revision: u64 [uint64] as "authRevision",
    }
    AuthenticateRequest {
        1 name: String [string],
        2 password: String [string],
    }
    AuthenticateResponse {
        1 header: Option<ResponseHeader> [message, optional],
        2 token: String [string],
    }
    AuthUserAddRequest {
        1 name: String [string],
        2 password: String [string],
        3 options: Option<UserAddOptions> [message, optional],
        4 hashed_password: String [string] as "hashedPassword",
    }
    AuthUserAddResponse {
        1 header: Option<ResponseHeader> [message, optional],
    }
    AuthUserGetRequest {
        1 name: String [string],
    }
    AuthUserGetResponse {
        1 header: Option<ResponseHeader> [message, optional],
        2 roles: Vec<String> [string, repeated],
    }
    AuthUserListRequest {}
    AuthUserListResponse {
        1 header: Option<ResponseHeader> [message, optional],
        2 users: Vec<String> [string, repeated],
    }
    AuthUserDeleteRequest {
        1 name: String [string],
    }
    AuthUserDeleteResponse {
        1 header: Option<ResponseHeader> [message, optional],
    }
    AuthUserChangePasswordRequest {
        1 name: String [string],
        2 password: String [string],
        3 hashed_password: String [string] as "hashedPassword",
    }
    AuthUserChangePasswordResponse {
        1 header: Option<ResponseHeader> [message, optional],
    }
    AuthUserGrantRoleRequest {
        1 user: String [string],
        2 role: String [string],
    }
    AuthUserGrantRoleResponse {
        1 header: Option<ResponseHeader> [message, optional],
    }
    AuthUserRevokeRoleRequest {
        1 name: String [string],
        2 role: String [string],
    }
    AuthUserRevokeRoleResponse {
        1 header: Option<ResponseHeader> [message, optional],
    }
    AuthRoleAddRequest {
        1 name: String [string],
    }
    AuthRoleAddResponse {
        1 header: Option<ResponseHeader> [message, optional],
    }
    AuthRoleGetRequest {
        1 role: String [string],
    }
    AuthRoleGetResponse {
        1 header: Option<ResponseHeader> [message, optional],
        2 perm: Vec<Permission> [message, repeated],
    }
    AuthRoleListRequest {}
    AuthRoleListResponse {
        1 header: Option<ResponseHeader> [message, optional],
        2 roles: Vec<String> [string, repeated],
    }
    AuthRoleDeleteRequest {
        1 role: String [string],
    }
    AuthRoleDeleteResponse {
        1 header: Option<ResponseHeader> [message, optional],
    }
    AuthRoleGrantPermissionRequest {
        1 name: String [string],
        2 perm: Option<Permission> [message, optional],
    }
    AuthRoleGrantPermissionResponse {
        1 header: Option<ResponseHeader> [message, optional],
    }
    AuthRoleRevokePermissionRequest {
        1 role: String [string],
        2 key: Bytes [bytes = "bytes"],
        3 range_end: Bytes [bytes = "bytes"],
    }
    AuthRoleRevokePermissionResponse {
        1 header: Option<ResponseHeader> [message, optional],
    }
}

enumeration! {
    PermissionType {
        Read = 0 as "READ",
        Write = 1 as "WRITE",
        ReadWrite = 2 as "READWRITE",
    }
}
