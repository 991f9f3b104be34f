//! `muster kv copy`: copies keys from another store, such as etcd 2.

use std::path::PathBuf;

use futures_util::{StreamExt, TryStreamExt, stream};

use muster_client::{Client, ClientError, FailureKind, GetOptions, KeyNode, PutOptions, V3Client};
use muster_config::{ClientFragment, ClientSettings, ClientTlsFragment};

use super::output::{KvOutput, KvOutputFormat};
use crate::compat::kv_v3::copy::copy_keys;
use crate::{Failure, Format};

const MAX_CONCURRENT_WRITES: usize = 16;

/// Copy keys from another store with the etcd v2 or v3 API
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Copies directories, values and remaining TTLs without modifying the source store. Existing keys are overwritten \
     and none are removed, so you can repeat the copy before switching clients over. Hidden keys, whose names start \
     with _, are copied only if you name them, such as /_coreos.com.\n\n\
     If the source has no v2 API, or with --api 3, the command copies the v3 keys and their leases instead."
)]
pub(super) struct CopyKeysArgs {
    /// Client URLs of the source store
    #[arg(long, required = true, value_name = "URLS", value_delimiter = ',')]
    from: Vec<String>,

    /// CA certificate for verifying the source store (PEM) [default: the system's CAs]
    #[arg(long, value_name = "FILE")]
    from_cacert: Option<PathBuf>,

    /// Client certificate for the source store (PEM)
    #[arg(long, value_name = "FILE", requires = "from_key")]
    from_cert: Option<PathBuf>,

    /// Private key of --from-cert (PEM)
    #[arg(long, value_name = "FILE", requires = "from_cert")]
    from_key: Option<PathBuf>,

    /// Key or directory to copy
    #[arg(default_value = "/")]
    key: String,
}

impl CopyKeysArgs {
    pub(crate) async fn run(
        self,
        client: &Client,
        settings: &ClientSettings,
        output: &KvOutput,
    ) -> Result<(), Failure> {
        let tls = ClientTlsFragment {
            trusted_ca_file: self.from_cacert,
            cert_file: self.from_cert,
            key_file: self.from_key,
            ..ClientTlsFragment::default()
        };
        let has_tls = tls.trusted_ca_file.is_some() || tls.cert_file.is_some();
        let fragment = ClientFragment {
            endpoints: Some(self.from),
            tls: has_tls.then_some(tls),
            ..ClientFragment::default()
        };
        let source_settings = ClientSettings::try_from(fragment)?;
        let source = Client::new(&source_settings).map_err(|error| output.report_store_error(error))?;
        let options = GetOptions { recursive: true, sorted: true, quorum: Some(true) };
        let response = match source.get(&self.key, &options).await {
            Err(ClientError::Malformed { attempt })
                if matches!(attempt.kind, FailureKind::NoRoute { .. }) =>
            {
                errln!(
                    "muster: the source store has no v2 API; copying its v3 keys, which `muster kv --api 3` reads"
                );
                let prefix = if self.key == "/" { "" } else { &self.key };
                let (source, destination) = (V3Client::new(&source_settings)?, V3Client::new(settings)?);
                let prints_json = output.format == KvOutputFormat::Known(Format::Json);
                return Box::pin(copy_keys(&source, &destination, prefix.as_bytes(), prints_json)).await;
            }
            outcome => outcome.map_err(|error| output.report_store_error(error))?,
        };
        let mut nodes = Vec::new();
        flatten_tree(response.node, &mut nodes);
        let (directories, keys): (Vec<KeyNode>, Vec<KeyNode>) = nodes.into_iter().partition(|node| node.dir);
        // Create directories first, with their TTLs, because their keys expire with them.
        for directory in &directories {
            write_node(client, directory).await?;
        }
        stream::iter(&keys)
            .map(Ok)
            .try_for_each_concurrent(MAX_CONCURRENT_WRITES, |key| write_node(client, key))
            .await?;
        let count = |number: usize, singular: &str, plural: &str| {
            format!("{number} {}", if number == 1 { singular } else { plural })
        };
        let (keys, directories) =
            (count(keys.len(), "key", "keys"), count(directories.len(), "directory", "directories"));
        outln!("copied {keys} and {directories}, as of index {} of the source store", response.index);
        Ok(())
    }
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

async fn write_node(client: &Client, node: &KeyNode) -> Result<(), Failure> {
    // A key with no TTL left gets the minimum of one second.
    let ttl = node.ttl.map(|ttl| ttl.max(1).unsigned_abs());
    let options = PutOptions { value: node.value.clone(), dir: node.dir, ttl, ..PutOptions::default() };
    match client.put(&node.key, &options).await {
        Ok(_) => Ok(()),
        // The directory already exists.
        Err(error) if node.dir && error.etcd_error().is_some_and(|api| api.code == NOT_A_FILE_ERROR_CODE) => {
            Ok(())
        }
        Err(error) => Err(Failure::new(format!("cannot write {}: {error}", node.key))),
    }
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
