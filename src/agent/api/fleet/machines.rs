//! `PATCH /machines`: changes machine metadata with a list of operations in the style of RFC 6902.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::Value;

use muster_base::ids::MachineId;
use muster_client::Client;
use muster_cluster::read_machine_infos;
use muster_model::{self as model, MACHINE_SETTINGS_DIR};
use muster_ops::MachineChange;
use muster_ops::machine::is_metadata_key;

use super::error::AgentApiError;

#[derive(Debug, Deserialize)]
struct PatchOperation {
    #[serde(default)]
    op: String,
    #[serde(default)]
    path: String,
    /// The new metadata value. Both a string (as fleet documents it) and `{"value":"…"}` (as fleet's server expects it)
    /// are accepted.
    #[serde(default)]
    value: Value,
}

/// Metadata changes by machine, as key-value pairs. An empty value removes the key, even if the machine's configuration
/// file sets it.
type MetadataChanges = BTreeMap<MachineId, BTreeMap<String, Option<String>>>;

/// Validates all operations, then applies them atomically per machine.
///
/// # Errors
/// An operation is invalid or names an unknown machine.
pub(crate) async fn patch_metadata(client: &Client, body: &[u8]) -> Result<(), AgentApiError> {
    let changes = parse_patch(body)?;
    let (machines, settings) =
        tokio::try_join!(read_machine_infos(client), client.read_tree(MACHINE_SETTINGS_DIR))?;
    for id in changes.keys() {
        let is_registered = machines.files.contains_key(&model::machine_info_key(id));
        if !is_registered && !settings.files.contains_key(&model::machine_settings_key(id)) {
            return Err(AgentApiError::not_found(format!("machine {id} does not exist")));
        }
    }
    for (id, changes) in changes {
        MachineChange::Metadata(changes).apply(client, &id).await?;
    }
    Ok(())
}

fn parse_patch(body: &[u8]) -> Result<MetadataChanges, AgentApiError> {
    let operations: Vec<PatchOperation> = serde_json::from_slice(body)
        .map_err(|error| AgentApiError::bad_request(format!("unable to decode body: {error}")))?;
    let mut changes = MetadataChanges::new();
    for PatchOperation { op, path, value } in operations {
        if !["add", "remove", "replace"].contains(&op.as_str()) {
            return Err(AgentApiError::bad_request("invalid op: expect add, remove, or replace"));
        }
        let (id, key) = parse_metadata_path(&path)
            .ok_or_else(|| AgentApiError::bad_request("machine metadata path invalid"))?;
        let value = match &value {
            _ if op == "remove" => "",
            Value::String(text) => text,
            Value::Object(object) => object.get("value").and_then(Value::as_str).unwrap_or_default(),
            _ => "",
        };
        if op != "remove" && value.is_empty() {
            return Err(AgentApiError::bad_request("invalid value: add and replace require a value"));
        }
        changes.entry(id).or_default().insert(key.into(), Some(value.into()));
    }
    Ok(changes)
}

/// Parses `/ID/metadata/KEY`.
fn parse_metadata_path(path: &str) -> Option<(MachineId, &str)> {
    let (id, key) = path.strip_prefix('/')?.split_once("/metadata/")?;
    is_metadata_key(key).then_some(())?;
    Some((id.parse().ok()?, key))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patch_accepts_plain_and_wrapped_values() {
        let changes = parse_patch(
            br#"[{"op":"add","path":"/m1/metadata/a","value":"1"},{"op":"replace","path":"/m1/metadata/b","value":{"value":"2"}},
                {"op":"remove","path":"/m2/metadata/c"}]"#,
        );
        let changes = changes.unwrap();
        let of = |id: &str| changes[&id.parse().unwrap()].clone().into_iter().collect::<Vec<_>>();
        assert_eq!(of("m1"), [("a".into(), Some("1".into())), ("b".into(), Some("2".into()))]);
        assert_eq!(of("m2"), [("c".into(), Some(String::new()))]);
    }

    #[test]
    fn invalid_patch_gives_fleet_errors() {
        for (body, reason) in [
            ("{", "unable to decode body"),
            (
                r#"[{"op":"move","path":"/m/metadata/a","value":"1"}]"#,
                "invalid op: expect add, remove, or replace",
            ),
            (r#"[{"op":"add","path":"/m/a","value":"1"}]"#, "machine metadata path invalid"),
            (r#"[{"op":"add","path":"/m/metadata/a/b","value":"1"}]"#, "machine metadata path invalid"),
            (r#"[{"op":"add","path":"/m/metadata/a"}]"#, "invalid value: add and replace require a value"),
        ] {
            let problem = parse_patch(body.as_bytes()).unwrap_err();
            assert!(problem.status == 400 && problem.message.starts_with(reason), "{body}: {problem:?}");
        }
    }
}
