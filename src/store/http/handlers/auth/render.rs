//! Renders users and roles as etcd does: same field order, Go's escapes, and `null` for unset lists.

use tokio_util::bytes::Bytes;

use muster_keyspace::auth::{Permissions, StoredRole};
use muster_keyspace::json_string;

/// Renders a user's name and role names as one line of JSON. This is the response to creating or updating a user.
pub(crate) fn user_json(name: &str, roles: Option<&[String]>) -> Bytes {
    let mut out = b"{\"user\":".to_vec();
    json_string(&mut out, name.as_bytes());
    out.extend_from_slice(b",\"roles\":");
    write_string_array(&mut out, roles);
    out.extend_from_slice(b"}\n");
    out.into()
}

/// Renders a user with full role objects. Omits `roles` if there are none.
pub(crate) fn user_with_roles_json(name: &str, roles: impl IntoIterator<Item = Vec<u8>>) -> Vec<u8> {
    let mut out = b"{\"user\":".to_vec();
    json_string(&mut out, name.as_bytes());
    let roles: Vec<_> = roles.into_iter().collect();
    if !roles.is_empty() {
        out.extend_from_slice(b",\"roles\":[");
        out.extend(roles.join(&b','));
        out.push(b']');
    }
    out.push(b'}');
    out
}

/// Joins the JSON objects in `users` into a `{"users":[…]}` response. An empty list is rendered as `null`, as in etcd.
pub(crate) fn user_list_json(users: &[Vec<u8>]) -> Bytes {
    if users.is_empty() {
        return Bytes::from_static(b"{\"users\":null}\n");
    }
    [b"{\"users\":[", users.join(&b',').as_slice(), b"]}\n"].concat().into()
}

/// Joins the JSON objects in `roles` into a `{"roles":[…]}` response.
pub(crate) fn role_list_json(roles: &[Vec<u8>]) -> Bytes {
    [b"{\"roles\":[", roles.join(&b',').as_slice(), b"]}\n"].concat().into()
}

pub(crate) fn role_json(name: &str, role: &StoredRole) -> Vec<u8> {
    let mut out = b"{\"role\":".to_vec();
    json_string(&mut out, name.as_bytes());
    write_permissions(&mut out, "permissions", Some(&role.permissions));
    write_permissions(&mut out, "grant", role.grant.as_ref());
    write_permissions(&mut out, "revoke", role.revoke.as_ref());
    out.push(b'}');
    out
}

/// Renders a role as JSON, followed by a newline.
pub(crate) fn role_json_line(name: &str, stored_role: &StoredRole) -> Bytes {
    let mut out = role_json(name, stored_role);
    out.push(b'\n');
    out.into()
}

fn write_permissions(out: &mut Vec<u8>, field: &str, permissions: Option<&Permissions>) {
    let Some(Permissions { read, write }) = permissions else { return };
    out.extend_from_slice(format!(",\"{field}\":{{\"kv\":{{\"read\":").as_bytes());
    write_string_array(out, read.as_deref());
    out.extend_from_slice(b",\"write\":");
    write_string_array(out, write.as_deref());
    out.extend_from_slice(b"}}");
}

fn write_string_array(out: &mut Vec<u8>, list: Option<&[String]>) {
    let Some(list) = list else {
        out.extend_from_slice(b"null");
        return;
    };
    out.push(b'[');
    for (position, text) in list.iter().enumerate() {
        if position > 0 {
            out.push(b',');
        }
        json_string(out, text.as_bytes());
    }
    out.push(b']');
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(bytes: impl AsRef<[u8]>) -> String {
        String::from_utf8(bytes.as_ref().to_vec()).unwrap()
    }

    #[test]
    fn unset_lists_render_as_null() {
        let stored_role = StoredRole {
            permissions: Permissions { read: None, write: Some(vec![]) },
            grant: Some(Permissions { read: Some(vec!["/<".into(), "/b".into()]), write: None }),
            revoke: None,
        };
        assert_eq!(
            text(role_json("r", &stored_role)),
            r#"{"role":"r","permissions":{"kv":{"read":null,"write":[]}},"grant":{"kv":{"read":["/\u003c","/b"],"write":null}}}"#
        );
        assert_eq!(text(user_json("u", None)), "{\"user\":\"u\",\"roles\":null}\n");
        assert_eq!(text(user_list_json(&[])), "{\"users\":null}\n");
    }

    #[test]
    fn empty_role_list_is_omitted() {
        assert_eq!(text(user_with_roles_json("u", [])), r#"{"user":"u"}"#);
        let both = [b"{}".to_vec(), b"{}".to_vec()];
        assert_eq!(text(user_with_roles_json("u", both)), r#"{"user":"u","roles":[{},{}]}"#);
    }
}
