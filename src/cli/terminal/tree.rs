//! Recursive reads of store directories.

use crate::cli::Failure;
use crate::client::Client;
use crate::model::tree::DirectoryTree;

/// Reads `dir` recursively. Returns an empty tree if it does not exist.
pub(in crate::cli) async fn read_tree(client: &Client, dir: &str) -> Result<DirectoryTree, Failure> {
    Ok(client.read_tree(dir).await?)
}
