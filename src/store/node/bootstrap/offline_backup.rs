//! Offline backup and restore: writes a backup from a stopped node's data directory, and creates a new cluster's data
//! directories from a backup.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use muster_base::clock::wall_nanos;
use muster_base::util::text::to_hex;
use muster_config::StoreSettings;
use muster_keyspace::backup::{BackupEncoder, BackupError, BackupInfo, BackupReader, BackupSummary};
use muster_keyspace::v3::V3View;
use muster_keyspace::{Keyspace, KeyspaceRecord};
use muster_raft as raft;
use muster_raft::{MemberIdentity, Peer};
use muster_trust::secret_key::SecretKey;

use crate::access::secrets::key_id_of_ciphertext;
use crate::{cluster_id, member_id};

const READ_BUFFER_BYTES: usize = 1 << 20;

#[derive(Debug, thiserror::Error)]
pub enum OfflineBackupError {
    /// The file is damaged or is not a backup.
    #[error(transparent)]
    Backup(#[from] BackupError),
    #[error("cannot read the backup: {0}")]
    Read(io::Error),
    #[error("cannot read the data directory {folder}: {cause}")]
    ReadDataDir { folder: PathBuf, cause: io::Error },
    #[error("cannot create the data directory {folder}: {cause}")]
    CreateDataDir { folder: PathBuf, cause: io::Error },
    #[error("--bump-revision is too large: the new revision must be below 2^61")]
    RevisionBumpTooLarge,
}

/// Member id and cluster id of a data directory created from a backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestoredDataDir {
    pub member_id: u64,
    pub cluster_id: u64,
    /// Store index at which the new cluster starts.
    pub index: u64,
    /// v3 revision at which the new cluster starts.
    pub revision: i64,
}

/// Reads a whole backup and calls `on_chunk` on every chunk of records. On error the caller must discard the chunks it has
/// received.
pub fn read_backup<E: From<OfflineBackupError>>(
    input: &mut impl Read,
    mut on_chunk: impl FnMut(&[u8]) -> Result<(), E>,
) -> Result<BackupSummary, E> {
    let mut reader = BackupReader::default();
    let mut bytes = vec![0; READ_BUFFER_BYTES];
    loop {
        let length = match input.read(&mut bytes) {
            Ok(0) => return reader.finish().map_err(|e| OfflineBackupError::from(e).into()),
            Ok(length) => length,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(error) => return Err(OfflineBackupError::Read(error).into()),
        };
        reader.push(&bytes[..length]);
        while let Some(chunk) = reader.next_chunk().map_err(OfflineBackupError::from)? {
            on_chunk(&chunk)?;
        }
    }
}

/// Encodes a stopped node's data as a backup and passes the bytes to `on_chunk`. Includes log entries that may not have been
/// committed. Includes those of `secret_keys` that encrypt a secret, because the directory may be another cluster's.
///
/// # Errors
/// `ReadDataDir` if the directory is in use or unreadable, or the error of `on_chunk`.
pub fn backup_data_dir<E: From<OfflineBackupError>>(
    data_dir: &Path,
    secret_keys: &[SecretKey],
    mut on_chunk: impl FnMut(&[u8]) -> Result<(), E>,
) -> Result<(), E> {
    let unreadable = |cause| OfflineBackupError::ReadDataDir { folder: data_dir.into(), cause };
    let (MemberIdentity { member, cluster }, snapshot) = raft::read_keyspace(data_dir).map_err(unreadable)?;
    let key_ids = BTreeSet::from_iter(snapshot.backup_records(0).filter_map(|record| match record {
        KeyspaceRecord::Node(node) if node.is_secret() => key_id_of_ciphertext(node.value()),
        _ => None,
    }));
    let info = BackupInfo {
        cluster_id: cluster,
        member_id: member,
        created_unix_nanos: wall_nanos(),
        version: env!("CARGO_PKG_VERSION").into(),
        secret_keys: secret_keys.iter().filter(|key| key_ids.contains(&key.id())).map(|key| key.0).collect(),
    };
    let (mut writer, first) =
        BackupEncoder::begin(&info, snapshot.version()).map_err(OfflineBackupError::from)?;
    on_chunk(&first)?;
    for record in snapshot.backup_records(0) {
        if let Some(chunk) = writer.push(&record).map_err(OfflineBackupError::from)? {
            on_chunk(&chunk)?;
        }
    }
    on_chunk(&writer.finish().map_err(OfflineBackupError::from)?)
}

/// Creates the data directory for one initial member of a new cluster from a backup. `summary` must come from an earlier
/// read of the same backup.
///
/// The member ids and the cluster id are derived from the backup's checksum and from `revision_bump`, which is 0 to keep
/// the revision. As a result, only members that start with the same state accept each other as peers.
pub fn restore_data_dir(
    settings: &StoreSettings,
    summary: &BackupSummary,
    revision_bump: u64,
    input: &mut impl Read,
) -> Result<RestoredDataDir, OfflineBackupError> {
    let checksum = to_hex(&summary.sha256);
    let suffix = if revision_bump == 0 { String::new() } else { format!("+{revision_bump}") };
    let token = format!("{}/{checksum}{suffix}", settings.cluster_token);
    let mut members = BTreeMap::new();
    for (name, peer_urls) in &settings.initial_cluster {
        let peer = Peer { name: name.clone(), peer_urls: peer_urls.clone() };
        members.insert(member_id(peer_urls, &token), peer);
    }
    let member = member_id(&settings.initial_cluster[&settings.name], &token);
    let identity = MemberIdentity { member, cluster: cluster_id(members.keys()) };
    let mut keyspace = load_keyspace(settings.history_events, summary, input)?;
    if revision_bump > 0 {
        keyspace =
            keyspace.with_bumped_revision(revision_bump).ok_or(OfflineBackupError::RevisionBumpTooLarge)?;
    }
    let (index, revision) = (keyspace.index(), keyspace.v3().revision());
    raft::create_data_dir(&settings.data_dir, &identity, members, &keyspace)
        .map_err(|cause| OfflineBackupError::CreateDataDir { folder: settings.data_dir.clone(), cause })?;
    Ok(RestoredDataDir { member_id: member, cluster_id: identity.cluster, index, revision })
}

/// Loads the v3 keys and history of a backup. `summary` must come from an earlier read of the same backup.
pub fn load_v3_keys(summary: &BackupSummary, input: &mut impl Read) -> Result<V3View, OfflineBackupError> {
    Ok(load_keyspace(1, summary, input)?.v3().view())
}

fn load_keyspace(
    history_events: u64,
    summary: &BackupSummary,
    input: &mut impl Read,
) -> Result<Keyspace, OfflineBackupError> {
    Keyspace::from_backup(history_events, summary.required_version, |add_chunk| {
        let read = read_backup(input, |chunk| add_chunk(chunk).map_err(OfflineBackupError::from))?;
        let changed = || BackupError::Damaged { what: "the file changed while being read".into() };
        (read == *summary).then_some(()).ok_or_else(|| changed().into())
    })
}
