//! Parses user and role JSON as Go does. Field names are case-insensitive, the last duplicate wins, and `null` means
//! unset. Unknown fields and trailing data are ignored.

use std::fmt;
use std::marker::PhantomData;

use serde::Deserialize;
use serde::de::{Deserializer, IgnoredAny, MapAccess, Visitor};
use warp::reply::Response;

use muster_keyspace::auth::Permissions;

use super::AuthRequestError;
use crate::http::body::BodyError;
use crate::http::response::message_response;

/// Body of a user request. Has no `Debug`, because it holds a password.
#[derive(Default)]
pub(crate) struct UserRequestBody {
    /// User name, which must match the name in the URL path.
    pub user: String,
    /// New password; empty if none was given.
    pub password: String,
    /// Roles for a new user.
    pub roles: Option<Vec<String>>,
    pub grant: Option<Vec<String>>,
    pub revoke: Option<Vec<String>>,
}

/// Body of a role request.
#[derive(Default)]
pub(crate) struct RoleRequestBody {
    /// Role name, which must match the name in the URL path.
    pub role: String,
    /// Permissions of a new role.
    pub permissions: Permissions,
    pub grant: Option<Permissions>,
    pub revoke: Option<Permissions>,
}

/// Permissions wrapped in `{"kv":…}`.
#[derive(Default)]
struct KvPermissions(Permissions);

pub(crate) fn body_error_response(error: &BodyError) -> Response {
    let (status, detail) = error.status_and_message();
    let detail = detail.unwrap_or("Request body truncated or longer than 10485760 bytes");
    message_response(status, detail.as_bytes())
}

pub(crate) fn parse<T: GoJsonDecode>(body: &[u8]) -> Result<T, AuthRequestError> {
    // Go replaces each invalid UTF-8 byte with U+FFFD.
    let text = replace_invalid_utf8(body);
    let mut deserializer = serde_json::Deserializer::from_slice(&text);
    let read = Option::<GoJsonAdapter<T>>::deserialize(&mut deserializer);
    let failed = |_| AuthRequestError::Request("Invalid JSON in request body.");
    Ok(read.map_err(failed)?.map(|read| read.0).unwrap_or_default())
}

fn replace_invalid_utf8(body: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(body.len());
    for chunk in body.utf8_chunks() {
        out.extend_from_slice(chunk.valid().as_bytes());
        chunk.invalid().iter().for_each(|_| out.extend_from_slice("\u{fffd}".as_bytes()));
    }
    out
}

/// A struct that is decoded field by field, by Go's rules.
pub(crate) trait GoJsonDecode: Default {
    /// Decodes the value of the field `name`, which is in lower case.
    fn decode_field<'de, A: MapAccess<'de>>(&mut self, name: &str, map: &mut A) -> Result<(), A::Error>;
}

/// Implements `Deserialize` for a [`GoJsonDecode`].
struct GoJsonAdapter<T>(T);

impl<'de, T: GoJsonDecode> Deserialize<'de> for GoJsonAdapter<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct ObjectVisitor<T>(PhantomData<T>);

        impl<'de, T: GoJsonDecode> Visitor<'de> for ObjectVisitor<T> {
            type Value = GoJsonAdapter<T>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an object")
            }

            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<GoJsonAdapter<T>, A::Error> {
                let mut object = T::default();
                while let Some(name) = map.next_key::<String>()? {
                    object.decode_field(&name.to_ascii_lowercase(), &mut map)?;
                }
                Ok(GoJsonAdapter(object))
            }
        }

        deserializer.deserialize_map(ObjectVisitor(PhantomData))
    }
}

/// Decodes a string into `target`; `null` leaves it unchanged.
fn decode_string<'de, A: MapAccess<'de>>(map: &mut A, target: &mut String) -> Result<(), A::Error> {
    if let Some(text) = map.next_value::<Option<String>>()? {
        *target = text;
    }
    Ok(())
}

/// Decodes an array of strings; a `null` element becomes an empty string.
fn decode_strings<'de, A: MapAccess<'de>>(map: &mut A) -> Result<Option<Vec<String>>, A::Error> {
    let list = map.next_value::<Option<Vec<Option<String>>>>()?;
    Ok(list.map(|list| list.into_iter().map(Option::unwrap_or_default).collect()))
}

fn decode_permissions<'de, A: MapAccess<'de>>(map: &mut A) -> Result<Option<Permissions>, A::Error> {
    Ok(map
        .next_value::<Option<GoJsonAdapter<KvPermissions>>>()?
        .map(|GoJsonAdapter(KvPermissions(permissions))| permissions))
}

impl GoJsonDecode for UserRequestBody {
    fn decode_field<'de, A: MapAccess<'de>>(&mut self, name: &str, map: &mut A) -> Result<(), A::Error> {
        match name {
            "user" => decode_string(map, &mut self.user)?,
            "password" => decode_string(map, &mut self.password)?,
            "roles" => self.roles = decode_strings(map)?,
            "grant" => self.grant = decode_strings(map)?,
            "revoke" => self.revoke = decode_strings(map)?,
            _ => drop(map.next_value::<IgnoredAny>()?),
        }
        Ok(())
    }
}

impl GoJsonDecode for RoleRequestBody {
    fn decode_field<'de, A: MapAccess<'de>>(&mut self, name: &str, map: &mut A) -> Result<(), A::Error> {
        match name {
            "role" => decode_string(map, &mut self.role)?,
            "permissions" => {
                if let Some(permissions) = decode_permissions(map)? {
                    self.permissions = permissions;
                }
            }
            "grant" => self.grant = decode_permissions(map)?,
            "revoke" => self.revoke = decode_permissions(map)?,
            _ => drop(map.next_value::<IgnoredAny>()?),
        }
        Ok(())
    }
}

impl GoJsonDecode for KvPermissions {
    fn decode_field<'de, A: MapAccess<'de>>(&mut self, name: &str, map: &mut A) -> Result<(), A::Error> {
        match name {
            "kv" => {
                if let Some(GoJsonAdapter(permissions)) =
                    map.next_value::<Option<GoJsonAdapter<Permissions>>>()?
                {
                    self.0 = permissions;
                }
            }
            _ => drop(map.next_value::<IgnoredAny>()?),
        }
        Ok(())
    }
}

impl GoJsonDecode for Permissions {
    fn decode_field<'de, A: MapAccess<'de>>(&mut self, name: &str, map: &mut A) -> Result<(), A::Error> {
        match name {
            "read" => self.read = decode_strings(map)?,
            "write" => self.write = decode_strings(map)?,
            _ => drop(map.next_value::<IgnoredAny>()?),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn user(body: &str) -> Option<UserRequestBody> {
        parse(body.as_bytes()).ok()
    }

    #[test]
    fn fields_are_parsed_as_in_go() {
        let read =
            user(r#"{"USER":"a","Password":"p","x":[{}],"roles":null,"grant":["r",null]} junk"#).unwrap();
        assert_eq!((read.user.as_str(), read.password.as_str(), read.roles), ("a", "p", None));
        assert_eq!(read.grant, Some(vec!["r".to_string(), String::new()]));
        assert_eq!(user(r#"{"user":"a","user":"b","user":null}"#).unwrap().user, "b");
        assert_eq!(user("null").unwrap().user, "");
        assert_eq!(parse::<UserRequestBody>(b"{\"user\":\"\xff\"}").ok().unwrap().user, "\u{fffd}");
        for bad in
            ["", "{", "[]", "5", "\"a\"", r#"{"user":1}"#, r#"{"roles":"a"}"#, r#"{"roles":[1]}"#, "{,}"]
        {
            assert!(user(bad).is_none(), "{bad}");
        }
    }

    #[test]
    fn empty_permissions_differ_from_absent_ones() {
        let read = |body: &str| parse::<RoleRequestBody>(body.as_bytes()).ok().unwrap();
        let role =
            read(r#"{"role":"r","grant":{},"revoke":null,"permissions":{"KV":{"read":[],"other":1}}}"#);
        assert_eq!(role.grant, Some(Permissions::default()));
        assert_eq!(role.revoke, None);
        assert_eq!(role.permissions, Permissions { read: Some(vec![]), write: None });
        assert!(parse::<RoleRequestBody>(br#"{"role":"r","grant":{"kv":["a"]}}"#).is_err());
    }
}
