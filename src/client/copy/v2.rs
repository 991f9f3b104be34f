//! Writes a tree of v2 keys.

use futures_util::{StreamExt, TryStreamExt, stream};

use super::CopyError;
use crate::{Client, KeyNode, PutOptions};

const MAX_CONCURRENT_WRITES: usize = 16;

pub struct CopiedTree {
    pub keys: usize,
    pub directories: usize,
}

/// Writes the directories, values and remaining TTLs of `root`, which another store has returned.
pub async fn write_tree(client: &Client, root: KeyNode) -> Result<CopiedTree, CopyError> {
    let mut nodes = Vec::new();
    flatten_tree(root, &mut nodes);
    let (directories, keys): (Vec<KeyNode>, Vec<KeyNode>) = nodes.into_iter().partition(|node| node.dir);
    // Create directories first, with their TTLs, because their keys expire with them.
    for directory in &directories {
        write_node(client, directory).await?;
    }
    stream::iter(&keys)
        .map(Ok)
        .try_for_each_concurrent(MAX_CONCURRENT_WRITES, |key| write_node(client, key))
        .await?;
    Ok(CopiedTree { keys: keys.len(), directories: directories.len() })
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

async fn write_node(client: &Client, node: &KeyNode) -> Result<(), CopyError> {
    // A key with no TTL left gets the minimum of one second.
    let ttl = node.ttl.map(|ttl| ttl.max(1).unsigned_abs());
    let options = PutOptions { value: node.value.clone(), dir: node.dir, ttl, ..PutOptions::default() };
    let outcome = match client.put(&node.key, &options).await {
        // The directory already exists, possibly with the TTL of an earlier copy.
        Err(error) if node.dir && error.etcd_error().is_some_and(|api| api.code == NOT_A_FILE_ERROR_CODE) => {
            client.put(&node.key, &PutOptions { prev_exist: Some(true), ..options }).await
        }
        outcome => outcome,
    };
    outcome.map(drop).map_err(|error| CopyError::Write { key: node.key.clone(), reason: error.to_string() })
}

/// etcd's error code for a write to a key that is a directory (error/error.go).
const NOT_A_FILE_ERROR_CODE: u32 = 102;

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
