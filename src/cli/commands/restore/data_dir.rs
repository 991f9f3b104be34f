//! Restores a backup into the data directory of a member of a new cluster.

use std::io::Read;
use std::path::{Path, PathBuf};

use serde::Serialize;

use muster_base::util::text::to_hex;
use muster_config::{StoreFragment, StoreSettings};
use muster_setup::restore::MergedBackup;
use muster_store::backup::file::open_backup;
use muster_store::{self as store, OfflineBackupError, V3Counts};

use super::super::backup::{display_name, render_key_count, render_v3_counts, verify_backup_file};
use super::NewMemberArgs;
use super::warnings::warn_about_new_cluster;
use crate::{Context, Failure, Format};

#[derive(Serialize)]
struct RestoredMemberDocument<'a> {
    data_dir: &'a Path,
    member: String,
    cluster: String,
    index: u64,
    keys: u64,
    sha256: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    v3: Option<V3Counts>,
}

pub(super) fn run(path: &Path, args: NewMemberArgs, context: &Context) -> Result<(), Failure> {
    let bump = args.revision_bump();
    let settings = build_store_settings(args, context.section()?)?;
    require_empty_dir(&settings.data_dir)?;
    let mut summary = verify_backup_file(path)?;
    let merged = MergedBackup::new(path, &summary)?;
    // The members' ids follow from the content, so members whose builds edit it differently form no cluster.
    let (content, mut input): (_, Box<dyn Read>) = match merged.open_edited()?.zip(merged.open_edited()?) {
        Some((mut first, second)) => {
            let content = store::read_backup(&mut first, |_| Ok::<_, OfflineBackupError>(()));
            (content.map_err(|error| Failure::new(format!("{}: {error}", display_name(path))))?, second)
        }
        None => (summary.clone(), Box::new(open_backup(path)?)),
    };
    let restored =
        store::restore_data_dir(&settings, &content, bump, &mut input).map_err(|error| match &error {
            OfflineBackupError::CreateDataDir { .. } | OfflineBackupError::ReadDataDir { .. } => {
                Failure::new(error)
            }
            OfflineBackupError::RevisionBumpTooLarge => Failure::usage(error),
            OfflineBackupError::Backup(_) | OfflineBackupError::Read(_) => {
                Failure::new(format!("{}: {error}", display_name(path)))
            }
        })?;
    warn_about_new_cluster(&summary);
    if restored.revision > 1 {
        summary.v3.get_or_insert_default().revision = restored.revision;
    }
    let (member, cluster) = (format!("{:x}", restored.member_id), format!("{:x}", restored.cluster_id));
    let (index, keys, sha256) = (restored.index, summary.counts.keys, to_hex(&summary.sha256));
    let data_dir = settings.data_dir.as_path();
    match context.output {
        Format::Json => {
            let document =
                RestoredMemberDocument { data_dir, member, cluster, index, keys, sha256, v3: summary.v3 };
            jsonln!(serde_json::to_string(&document)?);
        }
        Format::Simple | Format::Extended => {
            outln!("Data directory: {}\nMember: {member}\nCluster: {cluster}", data_dir.display());
            outln!("Restored: {}\nIndex: {index}\nSHA-256: {sha256}", render_key_count(&summary));
            out!("{}", render_v3_counts(&summary));
        }
    }
    Ok(())
}

/// Builds the store settings; flags override the configuration.
fn build_store_settings(args: NewMemberArgs, base: StoreFragment) -> Result<StoreSettings, Failure> {
    let fragment = StoreFragment {
        data_dir: args.data_dir,
        name: args.name.or(base.name),
        initial_advertise_peer_urls: args.initial_advertise_peer_urls.or(base.initial_advertise_peer_urls),
        initial_cluster: args.initial_cluster.or(base.initial_cluster),
        initial_cluster_token: args.initial_cluster_token.or(base.initial_cluster_token),
        ..StoreFragment::default()
    };
    Ok(StoreSettings::try_from(fragment)?)
}

fn require_empty_dir(directory: &PathBuf) -> Result<(), Failure> {
    match std::fs::read_dir(directory).map(Iterator::count) {
        Ok(0) => Ok(()),
        Ok(_) => {
            Err(Failure::usage(format!("{} is not empty: choose another directory", directory.display())))
        }
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(Failure::new(format!("cannot use {}: {error}", directory.display()))),
    }
}
