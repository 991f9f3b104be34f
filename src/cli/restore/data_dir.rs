//! Restores a backup into the data directory of a member of a new cluster.

use std::path::{Path, PathBuf};

use serde::Serialize;

use super::super::backup::{display_name, format_checksum, open, verify};
use super::super::{Context, Failure, Format};
use super::NewMemberArgs;
use crate::config::{StoreFragment, StoreSettings};
use crate::store::{self, OfflineBackupError};

#[derive(Serialize)]
struct RestoredMemberDocument<'a> {
    data_dir: &'a Path,
    member: String,
    cluster: String,
    index: u64,
    keys: u64,
    sha256: String,
}

pub(super) fn run(path: &Path, new: NewMemberArgs, context: &Context) -> Result<(), Failure> {
    let settings = settings(new, context.section()?)?;
    require_empty_dir(&settings.data_dir)?;
    let summary = verify(path)?;
    let founded =
        store::restore_data_dir(&settings, &summary, &mut open(path)?).map_err(|error| match &error {
            OfflineBackupError::CreateDataDir { .. } | OfflineBackupError::ReadDataDir { .. } => {
                Failure::new(error)
            }
            OfflineBackupError::Backup(_) | OfflineBackupError::Read(_) => {
                Failure::new(format!("{}: {error}", display_name(path)))
            }
        })?;
    let (member, cluster) = (format!("{:x}", founded.member), format!("{:x}", founded.cluster));
    let (index, keys, sha256) = (founded.index, summary.counts.keys, format_checksum(&summary.sha256));
    let data_dir = settings.data_dir.as_path();
    match context.output {
        Format::Json => {
            let page = RestoredMemberDocument { data_dir, member, cluster, index, keys, sha256 };
            jsonln!(serde_json::to_string(&page).map_err(Failure::new)?);
        }
        Format::Simple | Format::Extended => {
            outln!("Data folder: {}\nMember: {member}\nCluster: {cluster}", data_dir.display());
            outln!("Restored: {keys} keys\nIndex: {index}\nSHA-256: {sha256}");
        }
    }
    Ok(())
}

/// Builds the store settings; flags override the configuration.
fn settings(new: NewMemberArgs, base: StoreFragment) -> Result<StoreSettings, Failure> {
    let fragment = StoreFragment {
        data_dir: new.data_dir,
        name: new.name.or(base.name),
        initial_advertise_peer_urls: new.initial_advertise_peer_urls.or(base.initial_advertise_peer_urls),
        initial_cluster: new.initial_cluster.or(base.initial_cluster),
        initial_cluster_token: new.initial_cluster_token.or(base.initial_cluster_token),
        ..StoreFragment::default()
    };
    Ok(StoreSettings::try_from(fragment)?)
}

fn require_empty_dir(folder: &PathBuf) -> Result<(), Failure> {
    match std::fs::read_dir(folder).map(Iterator::count) {
        Ok(0) => Ok(()),
        Ok(_) => Err(Failure::usage(format!("{} is not empty: name another folder", folder.display()))),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(Failure::new(format!("cannot use {}: {error}", folder.display()))),
    }
}
