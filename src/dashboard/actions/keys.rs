//! Actions on keys. Each write is conditional on the version that the dry run showed.

use muster_client::{DeleteOptions, GetOptions, KeyNode, PutOptions};
use muster_model::CLUSTER_NAME_KEY;
use muster_ops::OpsError;

use super::{ActionContext, PreparedChange, Replacement};
use crate::error::ApiError;

const MUSTER_KEY_WARNING: &str =
    "Muster's services read this key. A wrong value can stop units or block reboots.";

fn is_muster_key(key: &str) -> bool {
    key.starts_with("/muster/") && key != CLUSTER_NAME_KEY || key.starts_with("/coreos.com/updateengine/")
}

/// Checks that the user may write `key` and that it is as the page showed it, and returns its current state.
async fn authorize_write_and_read_key(
    context: ActionContext<'_>,
    key: &str,
    seen_index: Option<u64>,
) -> Result<Option<KeyNode>, ApiError> {
    // The store would normalize `..` and empty segments, and so change a key that the dry run did not show.
    if !key.strip_prefix('/').is_some_and(|path| path.split('/').all(|part| !matches!(part, "" | "." | "..")))
    {
        return Err(ApiError::bad_request(format!(
            "invalid key \"{key}\": expected a path such as /app/setting"
        )));
    }
    context.account.require_write_access(key).await?;
    let node = match context.client.get(key, &GetOptions::linearizable()).await {
        Err(error) if error.is_not_found() => None,
        response => Some(response?.node),
    };
    match seen_index.filter(|seen| *seen != node.as_ref().map_or(0, |node| node.modified_index)) {
        None => Ok(node),
        Some(0) => Err(ApiError::conflict(format!("nothing was changed: {key} exists already"))),
        Some(_) => Err(OpsError::Stale(key.into()).into()),
    }
}

pub(crate) async fn prepare_set(
    context: ActionContext<'_>,
    key: String,
    value: String,
    seen_index: Option<u64>,
) -> Result<PreparedChange<'_>, ApiError> {
    let node = authorize_write_and_read_key(context, &key, seen_index).await?;
    let line = match &node {
        None => format!("create {key} with {} bytes", value.len()),
        Some(node) if node.dir => return Err(ApiError::conflict(format!("{key} is a directory"))),
        Some(node) if node.value.as_ref() == Some(&value) => return Ok(PreparedChange::default()),
        Some(node) => format!(
            "replace the value of {key}, from index {}, with {} bytes",
            node.modified_index,
            value.len()
        ),
    };
    let prev_index = node.as_ref().map(|node| node.modified_index);
    let before = node.as_ref().and_then(|node| node.value.clone());
    let replacement = Some(Replacement { before, after: value.clone() });
    let put = PutOptions {
        value: Some(value),
        prev_index,
        prev_exist: node.is_none().then_some(false),
        ..PutOptions::default()
    };
    let is_muster_key = is_muster_key(&key);
    let change = PreparedChange::new(line, async move {
        context.client.put(&key, &put).await?;
        Ok(Vec::new())
    });
    Ok(PreparedChange { replacement, ..change }
        .with_warning(
            node.is_some_and(|node| node.ttl.is_some()),
            "The key loses its TTL and no longer expires.",
        )
        .with_warning(is_muster_key, MUSTER_KEY_WARNING))
}

pub(crate) async fn prepare_delete(
    context: ActionContext<'_>,
    key: String,
    seen_index: Option<u64>,
) -> Result<PreparedChange<'_>, ApiError> {
    let node = authorize_write_and_read_key(context, &key, seen_index)
        .await?
        .ok_or_else(|| ApiError::not_found(format!("key {key} not found")))?;
    if !node.nodes.is_empty() {
        return Err(ApiError::conflict(format!(
            "{key} is not empty; run `muster kv rm --recursive` to delete it with its keys"
        )));
    }
    let prev_index = (!node.dir).then_some(node.modified_index);
    let options = DeleteOptions { dir: node.dir, prev_index, ..DeleteOptions::default() };
    let is_muster_key = is_muster_key(&key);
    let change = PreparedChange::new(
        format!("delete {key}, last changed at index {}", node.modified_index),
        async move {
            context.client.delete(&key, &options).await?;
            Ok(Vec::new())
        },
    );
    Ok(change.with_warning(is_muster_key, MUSTER_KEY_WARNING))
}
