//! `muster kv copy`: copies keys from another store, such as etcd 2.

use std::path::PathBuf;

use muster_client::copy::{CopiedTree, exposure_of_tree, list_tree, write_tree};
use muster_client::{Client, ClientError, FailureKind, GetOptions, KeyNode, V3Client};
use muster_config::{ClientFragment, ClientSettings, ClientTlsFragment};
use muster_model::{MACHINES_DIR, ROOT};

use super::output::{KvOutput, KvOutputFormat};
use super::v3::copy::{
    KeyCopy, count, exposure_question, new_pruner, print_findings, print_removed_count, until_interrupted,
};
use crate::terminal::consent::Consent;
use crate::{Failure, Format};

const NO_V2_KEYS: &str = "the source store lists no v2 keys; `muster kv --api 3 copy` copies v3 keys";

/// Copy keys from another store with the etcd v2 or v3 API
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Copies directories, values and remaining TTLs without modifying the source store. Existing keys are overwritten, \
     so you can repeat the copy before switching clients over. Keys that the source lacks are named, and removed with \
     --prune. This store's index is raised above the source's, so that clients read the keys again. Hidden keys, whose names start \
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

    /// Remove the keys below KEY that the source lacks, except Muster's own records
    #[arg(long)]
    prune: bool,

    /// Key or directory to copy
    #[arg(default_value = "/")]
    key: String,

    #[command(flatten)]
    consent: Consent,
}

impl CopyKeysArgs {
    fn source_settings(&self, settings: &ClientSettings) -> Result<ClientSettings, Failure> {
        let tls = ClientTlsFragment {
            trusted_ca_file: self.from_cacert.clone(),
            cert_file: self.from_cert.clone(),
            key_file: self.from_key.clone(),
            ..ClientTlsFragment::default()
        };
        let has_tls = tls.trusted_ca_file.is_some() || tls.cert_file.is_some();
        let fragment = ClientFragment {
            endpoints: Some(self.from.clone()),
            tls: has_tls.then_some(tls),
            ..ClientFragment::default()
        };
        Ok(ClientSettings {
            proxy: settings.proxy.clone(),
            request_timeout: settings.request_timeout,
            ..ClientSettings::try_from(fragment)?
        })
    }

    pub(crate) async fn run(
        self,
        client: &Client,
        settings: &ClientSettings,
        output: &KvOutput,
    ) -> Result<(), Failure> {
        let source_settings = self.source_settings(settings)?;
        let source = Client::new(&source_settings).map_err(|error| output.report_store_error(error))?;
        let options = GetOptions { recursive: true, sorted: true, ..GetOptions::linearizable() };
        let present = list_tree(client, &self.key, self.prune).await;
        let response = match source.get(&self.key, &options).await {
            Err(ClientError::Malformed { attempt })
                if matches!(attempt.kind, FailureKind::NoRoute { .. }) =>
            {
                errln!(
                    "muster: the source store has no v2 API; copying its v3 keys, which `muster kv --api 3` reads"
                );
                let prefix = if self.key == "/" { "" } else { &self.key };
                let copy = KeyCopy {
                    source: &source_settings,
                    destination: &V3Client::new(settings)?,
                    settings,
                    prefix: prefix.as_bytes(),
                    prunes: self.prune,
                    discards_history: false,
                    consent: self.consent,
                };
                return Box::pin(copy.run(output.format == KvOutputFormat::Known(Format::Json))).await;
            }
            Err(ClientError::AccessDenied { refusal, .. }) => {
                let failure = output.report_store_error(ClientError::clone(&refusal));
                errln!(
                    "muster: the source store denied access; use --from SCHEME://USER:PASSWORD@HOST:PORT or --from-cert"
                );
                return Err(failure);
            }
            outcome => outcome.map_err(|error| output.report_store_error(error))?,
        };
        if response.node.key.trim_matches('/').is_empty() && response.node.nodes.is_empty() {
            let harm = if self.prune { "--prune would remove every key" } else { "nothing was copied" };
            return Err(Failure::new(format!("{harm}: {NO_V2_KEYS}")));
        }
        let exposure = exposure_question(
            exposure_of_tree(&source_settings, &self.key).await,
            exposure_of_tree(settings, &self.key).await,
        );
        self.consent.confirm(exposure.into_iter().chain(overwrite_question(client, &response.node).await))?;
        let (index, pruner) = (response.index, self.prune.then(new_pruner));
        let copying = Box::pin(write_tree(client, settings, (present?, response), pruner.as_ref()));
        let CopiedTree { keys, directories, findings } = until_interrupted(copying, pruner.as_ref()).await?;
        print_findings(&findings, self.prune, "index");
        let directories =
            format!("{directories} {}", if directories == 1 { "directory" } else { "directories" });
        outln!("copied {} and {directories}, as of index {index} of the source store", count(keys, "key"));
        print_removed_count(&findings)
    }
}

/// Returns a question if `source` has records of Muster, and machines use those of this store.
async fn overwrite_question(client: &Client, source: &KeyNode) -> Option<&'static str> {
    let is_record =
        |node: &KeyNode| node.key.strip_prefix(ROOT).is_some_and(|it| it.is_empty() || it.starts_with('/'));
    if !is_record(source) && !source.nodes.iter().any(is_record) {
        return None;
    }
    let machines = client.get(MACHINES_DIR, &GetOptions::linearizable()).await.ok()?.node.nodes;
    (!machines.is_empty())
        .then_some("Overwrite the units and placements of this cluster with those of the source store?")
}
