//! `muster kv copy`: copies keys from another store, such as etcd 2.

use std::path::PathBuf;

use muster_client::copy::{CopiedTree, CopyOptions, exposure_of_tree, write_tree};
use muster_client::{Client, ClientError, FailureKind, GetOptions, V3Client};
use muster_config::{ClientFragment, ClientSettings, ClientTlsFragment};

use super::output::{KvOutput, KvOutputFormat};
use super::v3::copy::{KeyCopy, count, print_findings, print_removed_count, warn_of_exposure};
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
        let options = GetOptions { recursive: true, sorted: true, quorum: Some(true) };
        let response = match source.get(&self.key, &options).await {
            Err(ClientError::Malformed { attempt })
                if matches!(attempt.kind, FailureKind::NoRoute { .. }) =>
            {
                if self.prune && !self.key.ends_with('/') {
                    return Err(Failure::new(format!(
                        "the source store has no v2 API, and as a v3 prefix {0} also covers {0}-other; to prune, pass {0}/",
                        self.key
                    )));
                }
                errln!(
                    "muster: the source store has no v2 API; copying its v3 keys, which `muster kv --api 3` reads"
                );
                let prefix = if self.key == "/" { "" } else { &self.key };
                let copy = KeyCopy {
                    source: &source_settings,
                    destination: &V3Client::new(settings)?,
                    settings,
                    prefix: prefix.as_bytes(),
                    options: CopyOptions { prunes: self.prune, discards_history: false },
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
        warn_of_exposure(
            exposure_of_tree(&source_settings, &self.key).await,
            exposure_of_tree(settings, &self.key).await,
        );
        if self.prune && self.key == "/" && response.node.nodes.is_empty() {
            return Err(Failure::new(format!("--prune would remove every key: {NO_V2_KEYS}")));
        }
        let index = response.index;
        let CopiedTree { keys, directories, findings } =
            Box::pin(write_tree(client, settings, response, self.prune)).await?;
        if keys + directories == 0 {
            errln!("muster: {NO_V2_KEYS}");
        }
        print_findings(&findings, self.prune, "index");
        let directories =
            format!("{directories} {}", if directories == 1 { "directory" } else { "directories" });
        outln!("copied {} and {directories}, as of index {index} of the source store", count(keys, "key"));
        print_removed_count(&findings)
    }
}
