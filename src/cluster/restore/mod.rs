//! Chooses the keys that a restore takes from a backup, and those that it keeps of the running cluster.

mod classes;
mod data;
mod merge;
mod records;

use futures_util::future::try_join_all;

use muster_client::{Client, ClientError, FailureKind, GetOptions};
use muster_model::tree::{StoredNode, StoredNodes};

pub use classes::MERGED_DIRS;
pub use merge::{RestoreEffects, RestoreMerge};

/// Reads the nodes in the [`MERGED_DIRS`], and returns them with the store's index.
pub async fn read_live_nodes(client: &Client) -> Result<(StoredNodes, u64), ClientError> {
    let options = GetOptions { recursive: true, ..GetOptions::linearizable() };
    let read = async |directory: &str| match client.get(directory, &options).await {
        Err(error) if error.is_not_found() || matches!(error, ClientError::Http { status: 404, .. }) => {
            Ok(None)
        }
        // The store runs without the v2 API.
        Err(ClientError::Malformed { attempt }) if matches!(attempt.kind, FailureKind::NoRoute { .. }) => {
            Ok(None)
        }
        response => response.map(Some),
    };
    let responses = try_join_all(MERGED_DIRS.map(&read)).await?;
    let index = responses.iter().flatten().map(|response| response.index).max().unwrap_or_default();
    let mut pending = Vec::from_iter(responses.into_iter().flatten().map(|response| response.node));
    let mut nodes = StoredNodes::new();
    while let Some(node) = pending.pop() {
        let value = (!node.dir).then(|| node.value.unwrap_or_default());
        let stored = StoredNode {
            value,
            created_index: node.created_index,
            modified_index: node.modified_index,
            ttl: node.ttl,
        };
        nodes.insert(node.key, stored);
        pending.extend(node.nodes);
    }
    Ok((nodes, index))
}
