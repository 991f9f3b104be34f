//! Writes a tree of v2 keys.

use std::collections::BTreeSet;

use futures_util::{StreamExt, TryStreamExt, stream};

use muster_config::ClientSettings;

use super::{
    CopyError, CopyFindings, Exposure, Pruner, RaiseError, is_muster_record, raise, without_credentials,
};
use crate::{Client, ClientError, DeleteOptions, GetOptions, KeyNode, KeyResponse, PutOptions, WriteOp};

const MAX_CONCURRENT_WRITES: usize = 16;
/// Largest amount by which a copy advances the index of a destination that refuses to raise it. Each step costs one write.
const MAX_INDEX_ADVANCE: u64 = 100_000;
const MAX_REFRESHES_IN_FLIGHT: u64 = 512;
const SCRATCH_KEY_TTL_SECONDS: u64 = 60;
const IN_ORDER_NAME_DIGITS: usize = 20;

pub struct CopiedTree {
    pub keys: usize,
    pub directories: usize,
    pub findings: CopyFindings,
}

pub async fn exposure_of_tree(settings: &ClientSettings, key: &str) -> Exposure {
    let Ok(client) = Client::new(&without_credentials(settings)) else { return Exposure::Closed };
    match client.get(key, &GetOptions::default()).await {
        Err(error) if !error.is_not_found() => Exposure::Closed,
        _ if client.is_auth_enabled().await.unwrap_or(false) => Exposure::Guests,
        _ => Exposure::Open,
    }
}

/// Writes the directories, values and remaining TTLs of `source`, another store's response to a recursive read. With
/// a `pruner`, first removes what the response lacks. On success, new in-order keys sort after the copied ones.
///
/// `client` is for the store that `settings` name. `present` is its [`list_tree`] from before the read of the source, so that
/// what clients write during the copy stays.
pub async fn write_tree(
    client: &Client,
    settings: &ClientSettings,
    (mut present, source): (Vec<KeyNode>, KeyResponse),
    pruner: Option<&Pruner>,
) -> Result<CopiedTree, CopyError> {
    let mut nodes = Vec::new();
    flatten_tree(source.node, &mut nodes);
    if pruner.is_some()
        && nodes.iter().all(|node| node.dir || is_muster_record(node.key.as_bytes()))
        && !present.is_empty()
    {
        return Err(CopyError::EmptySource);
    }
    let copied = BTreeSet::from_iter(nodes.iter().map(|node| (&node.key, node.dir)));
    present.retain(|node| !copied.contains(&(&node.key, node.dir)));
    let raised = raise(settings, "index", source.index).await;
    let mut findings = CopyFindings::default();
    // A directory follows its contents, so that it is empty by then.
    for node in present.iter().rev() {
        findings.add_extra(node.key.as_bytes(), pruner, remove_node(client, node)).await?;
    }
    let (directories, keys): (Vec<&KeyNode>, Vec<&KeyNode>) = nodes.iter().partition(|node| node.dir);
    let mut index = 0;
    // Create directories first, with their TTLs, because their keys expire with them.
    for directory in &directories {
        index = write_node(client, directory).await?;
    }
    let mut writes =
        stream::iter(&keys).map(|key| write_node(client, key)).buffer_unordered(MAX_CONCURRENT_WRITES);
    while let Some(written_at) = writes.try_next().await? {
        index = index.max(written_at);
    }
    if let Err(reason) = raised
        && (1..source.index).contains(&index)
    {
        findings.not_raised = Some(pass_in_order_keys(client, &nodes, (index, source.index), reason).await?);
    }
    Ok(CopiedTree { keys: keys.len(), directories: directories.len(), findings })
}

/// Returns the nodes at and below `root`, apart from Muster's records, with each directory before its contents.
pub async fn list_tree(client: &Client, root: &str, prunes: bool) -> Result<Vec<KeyNode>, CopyError> {
    let mut nodes = Vec::new();
    match client.get(root, &GetOptions { recursive: true, sorted: true, ..GetOptions::linearizable() }).await
    {
        // A user who may only write sees none.
        Err(error) if error.is_not_found() || error.is_denied() && !prunes => {}
        outcome => {
            flatten_tree(outcome.map_err(|error| CopyError::List(error.to_string()))?.node, &mut nodes)
        }
    }
    nodes.retain(|node| !is_muster_record(node.key.as_bytes()));
    Ok(nodes)
}

/// Returns whether `node` is gone. A key that has been written since its listing stays, and so does a directory that still
/// has keys, such as hidden ones.
async fn remove_node(client: &Client, node: &KeyNode) -> Result<bool, CopyError> {
    let prev_index = (!node.dir).then_some(node.modified_index);
    match client.delete(&node.key, &DeleteOptions { dir: node.dir, prev_index, ..Default::default() }).await {
        Ok(_) => Ok(true),
        Err(error) if error.is_not_found() => Ok(true),
        Err(error) if error.is_compare_failed() => Ok(false),
        Err(error) if error.etcd_error().is_some_and(|api| api.code == DIRECTORY_NOT_EMPTY_ERROR_CODE) => {
            Ok(false)
        }
        Err(error) => Err(CopyError::Write { key: node.key.clone(), reason: error.to_string() }),
    }
}

/// Advances the index of a destination that has refused to raise it, such as etcd, past the names of the in-order keys.
/// Hands the `reason` for that refusal back.
async fn pass_in_order_keys(
    client: &Client,
    nodes: &[KeyNode],
    (index, source_index): (u64, u64),
    reason: RaiseError,
) -> Result<RaiseError, CopyError> {
    // A number above the source's index is a name that a client chose.
    let in_order = nodes.iter().filter_map(parse_in_order_key).filter(|(number, _)| *number <= source_index);
    if let Some((newest, directory)) = in_order.max().filter(|(newest, _)| *newest > index) {
        if newest - index > MAX_INDEX_ADVANCE {
            return Err(CopyError::IndexTooLow { directory: directory.into(), reason: reason.into() });
        }
        let key = format!("{directory}/_muster-copy");
        let outcome = advance_index(client, &key, newest).await;
        outcome.map_err(|error| CopyError::Write { key, reason: error.to_string() })?;
    }
    Ok(reason)
}

/// Returns the index in the name of an in-order key, and the key's directory.
fn parse_in_order_key(node: &KeyNode) -> Option<(u64, &str)> {
    let (directory, name) =
        node.key.rsplit_once('/').filter(|(_, name)| name.len() == IN_ORDER_NAME_DIGITS)?;
    Some((name.parse().ok()?, directory))
}

/// Raises the store's index above `target` by refreshing `scratch_key`, which wakes no watcher.
async fn advance_index(client: &Client, scratch_key: &str, target: u64) -> Result<(), ClientError> {
    let options = PutOptions { ttl: Some(SCRATCH_KEY_TTL_SECONDS), ..PutOptions::default() };
    let mut remaining = target.saturating_sub(client.put(scratch_key, &options).await?.index);
    let refresh = WriteOp::Put(scratch_key.into(), PutOptions { refresh: true, ..options });
    while remaining > 0 {
        let count = remaining.min(MAX_REFRESHES_IN_FLIGHT);
        for outcome in client.write_all(&vec![refresh.clone(); count as usize]).await {
            outcome?;
        }
        remaining -= count;
    }
    client.delete(scratch_key, &DeleteOptions::default()).await.map(drop)
}

/// Flattens the key tree `node` into the list `nodes`, with each directory before its contents. Omits the root directory
/// `/`, which need not be copied.
fn flatten_tree(mut node: KeyNode, nodes: &mut Vec<KeyNode>) {
    let children = std::mem::take(&mut node.nodes);
    if !node.key.trim_matches('/').is_empty() {
        nodes.push(node);
    }
    children.into_iter().for_each(|node| flatten_tree(node, nodes));
}

/// Returns the store's index after the write.
async fn write_node(client: &Client, node: &KeyNode) -> Result<u64, CopyError> {
    // A key with no TTL left gets the minimum of one second.
    let ttl = node.ttl.map(|ttl| ttl.max(1).unsigned_abs());
    let options = PutOptions { value: node.value.clone(), dir: node.dir, ttl, ..PutOptions::default() };
    let outcome = match client.put(&node.key, &options).await {
        // The directory already exists, possibly with the TTL of an earlier copy.
        Err(error) if node.dir && error.etcd_error().is_some_and(|api| api.code == NOT_A_FILE_ERROR_CODE) => {
            match client.get(&node.key, &GetOptions::linearizable()).await {
                Ok(existing) if existing.node.ttl.is_some() => {
                    client.put(&node.key, &PutOptions { prev_exist: Some(true), ..options }).await
                }
                // A permanent directory gets no TTL, because the destination's own keys would expire with it. A user who
                // may only write cannot tell, and so changes none.
                Err(denied) if denied.is_denied() => {
                    return Ok(error.etcd_error().map_or(0, |api| api.index));
                }
                outcome => outcome,
            }
        }
        outcome => outcome,
    };
    outcome
        .map(|response| response.index)
        .map_err(|error| CopyError::Write { key: node.key.clone(), reason: error.to_string() })
}

/// etcd's error code for a write to a key that is a directory (error/error.go).
const NOT_A_FILE_ERROR_CODE: u32 = 102;
const DIRECTORY_NOT_EMPTY_ERROR_CODE: u32 = 108;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directories_precede_their_children() {
        let node = |key: &str, nodes| KeyNode { key: key.into(), dir: true, nodes, ..KeyNode::default() };
        let tree = node("/", vec![node("/a", vec![node("/a/b", vec![])]), node("/c", vec![])]);
        let mut steps = Vec::new();
        flatten_tree(tree, &mut steps);
        let keys: Vec<String> = steps.into_iter().map(|node| node.key).collect();
        assert_eq!(keys, ["/a", "/a/b", "/c"]);
    }
}
