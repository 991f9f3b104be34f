//! Serves `/v2/keys/_etcd/machines`, the member list of etcd 0.4, for old clients such as node-etcd. These read-only
//! keys are generated on each request.

use url::form_urlencoded::byte_serialize;
use warp::http::{Method, StatusCode};
use warp::reply::Response;

use muster_keyspace::{CommandError, Key, KeyError, json_string};

use super::params::KeyRequestParams;
use crate::http::HandlerContext;
use crate::http::response;
use crate::http::response::{IndexHeaders, KeysApiError};
use crate::{Consistency, MemberInfo, StoreError};

const LEGACY_MACHINES_DIR: &[u8] = b"/_etcd/machines";

/// Whether `key` is served by this module instead of the keyspace.
pub(crate) fn is_legacy_machines_key(key: &Key) -> bool {
    key.as_bytes() == LEGACY_MACHINES_DIR || key.is_below(LEGACY_MACHINES_DIR)
}

/// Serves a read of `/_etcd/machines` or a key below it, using the current member list.
///
/// # Errors
/// etcd error 107 for a write, 209 for a watch, 100 for an unknown member, and 104 if the path continues after a
/// member's name.
pub(crate) async fn handle(
    api: &HandlerContext,
    method: &Method,
    key: &Key,
    params: &KeyRequestParams,
) -> Result<Response, KeysApiError> {
    let store = &api.store;
    if !matches!(*method, Method::GET | Method::HEAD) {
        return Err(KeysApiError::new(107, key.as_bytes()));
    }
    if params.wait && params.quorum != Some(true) {
        let cause = "the member list cannot be watched; poll this key or /v2/members";
        return Err(KeysApiError::new(209, cause));
    }
    let consistency =
        if params.quorum == Some(false) { Consistency::Local } else { Consistency::Linearizable };
    store.wait_for_consistency(consistency).await?;
    let (raft_term, raft_index, index) = {
        let (term, _) = store.node().term_and_last_index();
        let replica = store.node().state().read();
        (term, replica.applied.map_or(0, |id| id.index), replica.keyspace.index())
    };
    let refused = |error| KeysApiError::from(StoreError::Refused(CommandError { error, index }));
    let body = render_machines(&store.members(), key).map_err(refused)?;
    let indexes = IndexHeaders { etcd_index: index, raft_index, raft_term };
    Ok(response::keys_response(StatusCode::OK, body.into(), store.node().identity().cluster, indexes))
}

/// Renders the JSON response for `key`, which is either the `/_etcd/machines` directory or one member's key in it.
fn render_machines(members: &[MemberInfo], key: &Key) -> Result<Vec<u8>, KeyError> {
    let mut machines: Vec<(String, String)> =
        members.iter().filter(|member| !member.name.is_empty()).map(machine_entry).collect();
    machines.sort();
    let mut out = b"{\"action\":\"get\",\"node\":{".to_vec();
    if key.as_bytes() == LEGACY_MACHINES_DIR {
        out.extend_from_slice(b"\"key\":\"/_etcd/machines\",\"dir\":true");
        for (position, (name, value)) in machines.iter().enumerate() {
            out.extend_from_slice(if position == 0 { b",\"nodes\":[{" } else { b",{" });
            write_file_node(&mut out, name, value);
            out.push(b'}');
        }
        if !machines.is_empty() {
            out.push(b']');
        }
        out.extend_from_slice(INDEX_FIELDS_JSON);
    } else {
        let relative_path = &key.as_bytes()[LEGACY_MACHINES_DIR.len() + 1..];
        let (name, has_subpath) = match relative_path.iter().position(|byte| *byte == b'/') {
            Some(end) => (&relative_path[..end], true),
            None => (relative_path, false),
        };
        let full = [LEGACY_MACHINES_DIR, b"/", name].concat();
        let missing = || Key::parse(&full).expect("a prefix of a valid key is valid");
        let Some((name, value)) = machines.iter().find(|(known, _)| known.as_bytes() == name) else {
            return Err(KeyError::NotFound { missing: missing() });
        };
        if has_subpath {
            return Err(KeyError::NotDirectory { file: missing() });
        }
        write_file_node(&mut out, name, value);
    }
    out.extend_from_slice(b"}}\n");
    Ok(out)
}

/// The `modifiedIndex` and `createdIndex` JSON fields of every key in `/_etcd/machines`. They are constant, because
/// these keys are generated on request and never stored.
const INDEX_FIELDS_JSON: &[u8] = b",\"modifiedIndex\":1,\"createdIndex\":1";

fn write_file_node(out: &mut Vec<u8>, name: &str, value: &str) {
    out.extend_from_slice(b"\"key\":");
    json_string(out, format!("/_etcd/machines/{name}").as_bytes());
    out.extend_from_slice(b",\"value\":");
    json_string(out, value.as_bytes());
    out.extend_from_slice(INDEX_FIELDS_JSON);
}

/// Returns the key name and value under which etcd 0.4 would list `member`. The value holds the member's first client
/// URL and first peer URL. The key name is the member's name, or its id if the name is not a valid key component.
fn machine_entry(member: &MemberInfo) -> (String, String) {
    let is_invalid_name = member.name.contains('/') || matches!(member.name.as_str(), "." | "..");
    let name = if is_invalid_name { member.id.clone() } else { member.name.clone() };
    let first = |urls: &[String]| -> String {
        byte_serialize(urls.first().map_or("", String::as_str).as_bytes()).collect()
    };
    (name, format!("etcd={}&raft={}", first(&member.client_urls), first(&member.peer_urls)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(name: &str) -> MemberInfo {
        MemberInfo {
            id: "1f".into(),
            name: name.into(),
            peer_urls: vec!["http://10.0.0.1:2380".into()],
            client_urls: vec!["http://10.0.0.1:2379".into()],
            is_learner: false,
        }
    }

    fn read(members: &[MemberInfo], key: &str) -> Result<String, KeyError> {
        render_machines(members, &Key::parse(key.as_bytes()).unwrap())
            .map(|body| String::from_utf8(body).unwrap())
    }

    #[test]
    fn the_directory_lists_members_by_name_as_etcd_0_4_did() {
        let listing = read(&[member("b"), member(""), member("a")], "/_etcd/machines").unwrap();
        let value = "etcd=http%3A%2F%2F10.0.0.1%3A2379\\u0026raft=http%3A%2F%2F10.0.0.1%3A2380";
        let node = |name: &str| {
            format!(
                r#"{{"key":"/_etcd/machines/{name}","value":"{value}","modifiedIndex":1,"createdIndex":1}}"#
            )
        };
        let wanted = format!(
            r#"{{"action":"get","node":{{"key":"/_etcd/machines","dir":true,"nodes":[{},{}],"modifiedIndex":1,"createdIndex":1}}}}"#,
            node("a"),
            node("b")
        );
        assert_eq!(listing, wanted + "\n");
        assert_eq!(
            read(&[member("a")], "/_etcd/machines/a").unwrap(),
            format!(r#"{{"action":"get","node":{}}}"#, node("a")) + "\n"
        );
    }

    #[test]
    fn unknown_member_is_not_found() {
        let refused = |key: &str| read(&[member("a")], key).unwrap_err();
        assert!(
            matches!(refused("/_etcd/machines/b"), KeyError::NotFound { missing } if missing.as_bytes() == b"/_etcd/machines/b")
        );
        assert!(
            matches!(refused("/_etcd/machines/a/x"), KeyError::NotDirectory { file } if file.as_bytes() == b"/_etcd/machines/a")
        );
    }

    #[test]
    fn name_with_a_slash_falls_back_to_the_id() {
        assert!(read(&[member("a/b")], "/_etcd/machines/1f").is_ok());
    }

    #[test]
    fn only_the_machines_subtree_is_handled() {
        let has = |key: &str| is_legacy_machines_key(&Key::parse(key.as_bytes()).unwrap());
        assert!(has("/_etcd/machines") && has("/_etcd/machines/a/b"));
        assert!(!has("/_etcd") && !has("/_etcd/machinesX") && !has("/_etcd/registry/x"));
    }
}
