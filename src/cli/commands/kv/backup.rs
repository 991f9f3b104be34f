//! `muster kv backup`: copies a data directory like `etcdctl backup`. `muster backup` is preferred.

use std::path::{Path, PathBuf};

use muster_store as store;

use super::output::report_invalid_argument;
use crate::Failure;

/// Copy a stopped node's data directory for a new cluster
#[derive(clap::Args, Debug)]
#[command(
    after_help = "The copy has new IDs and an empty member list. Start the new cluster's first node from it once with \
     --force-new-cluster, then add the other members. To back up a running cluster, use `muster backup`.\n\n\
     Example:\n  muster kv backup --data-dir /var/lib/muster/store --backup-dir /srv/copy"
)]
pub(super) struct Backup {
    /// Data directory to copy; no node may be using it
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,

    /// Destination directory; must be new or empty
    #[arg(long, value_name = "DIR")]
    backup_dir: PathBuf,
}

impl Backup {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        back_up_data_dir(&self.data_dir, &self.backup_dir).await
    }
}

/// Copies a data directory. Prints nothing on success.
pub async fn back_up_data_dir(from: &Path, to: &Path) -> Result<(), Failure> {
    store::copy_data_dir(from, to).await.map_err(report_invalid_argument)
}
