//! Converts the keys, leases, users and roles of an etcd snapshot into a Muster backup.

use std::fs::OpenOptions;
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use muster_format::VERSION_0_2;
use muster_keyspace::backup::{BackupEncoder, BackupInfo};
use muster_keyspace::v3::V3Importer;
use muster_proto::{KeyValue, Message, Permission, UserAddOptions};

use super::bolt::{BoltFile, EntryVisitor, corruption_error};
use super::{EtcdSnapshot, parse_main_revision};
use crate::backup::file::BackupFileError;

/// Length of a revision key in etcd's `key` bucket: two 8-byte revisions and a separator. Tombstones are a byte longer.
const REVISION_KEY_BYTES: usize = 17;

#[derive(Message)]
struct EtcdLeaseRecord {
    #[prost(int64, tag = 1)]
    id: i64,
    #[prost(int64, tag = 2)]
    ttl: i64,
}

#[derive(Message)]
struct EtcdUserRecord {
    #[prost(string, tag = 1)]
    name: String,
    #[prost(string, tag = 2)]
    password_hash: String,
    #[prost(string, repeated, tag = 3)]
    roles: Vec<String>,
    #[prost(message, optional, tag = 4)]
    options: Option<UserAddOptions>,
}

#[derive(Message)]
struct EtcdRoleRecord {
    #[prost(string, tag = 1)]
    name: String,
    #[prost(message, repeated, tag = 2)]
    permissions: Vec<Permission>,
}

/// Muster backup to restore from: either the user's file, or a temporary file converted from an etcd snapshot. The
/// temporary file is removed on drop.
pub struct RestoreSource {
    pub path: PathBuf,
    is_temporary: bool,
    /// Reports that the temporary file cannot be removed.
    warn: fn(&str),
}

impl RestoreSource {
    /// Uses `path` as the backup, or converts it to a temporary backup if it is an etcd snapshot. With
    /// `allows_no_checksum`, also accepts a database file copied from etcd's data directory, which has no checksum.
    pub fn open(path: &Path, allows_no_checksum: bool, warn: fn(&str)) -> Result<Self, BackupFileError> {
        let Some(snapshot) = EtcdSnapshot::open(path)? else {
            return Ok(Self { path: path.into(), is_temporary: false, warn });
        };
        if !snapshot.has_checksum && !allows_no_checksum {
            return Err(BackupFileError::NoChecksum);
        }
        let import =
            read_v3_data(&snapshot.database).map_err(|error| BackupFileError::Invalid(path.into(), error))?;
        let suffix = muster_base::util::random::u64().map_err(BackupFileError::Random)?;
        let temporary = std::env::temp_dir().join(format!("muster-restore-{suffix:x}"));
        let failure = |error: io::Error| BackupFileError::Convert(temporary.clone(), error);
        let file =
            OpenOptions::new().write(true).create_new(true).mode(0o600).open(&temporary).map_err(failure)?;
        let (source, mut output) =
            (Self { path: temporary.clone(), is_temporary: true, warn }, BufWriter::new(file));
        write_import_as_backup(&import, &mut output).and_then(|()| output.flush()).map_err(failure)?;
        Ok(source)
    }

    pub fn is_from_etcd(&self) -> bool {
        self.is_temporary
    }
}

impl Drop for RestoreSource {
    fn drop(&mut self) {
        if self.is_temporary
            && let Err(error) = std::fs::remove_file(&self.path)
        {
            (self.warn)(&format!("cannot remove the converted snapshot {}: {error}", self.path.display()));
        }
    }
}

/// Calls `visit` with each entry of the bucket `name`. Returns whether the bucket exists.
fn read_bucket(database: &BoltFile, name: &str, visit: &mut EntryVisitor<'_>) -> io::Result<bool> {
    let mut exists = false;
    database.for_each_bucket(&mut |found, header| {
        exists |= found == name.as_bytes();
        if found == name.as_bytes() { database.for_each_entry(header, visit) } else { Ok(()) }
    })?;
    Ok(exists)
}

fn read_v3_data(database: &BoltFile) -> io::Result<V3Importer> {
    // Treat a scheduled compaction as finished, because it may already have removed part of the history.
    let mut compact_revision = 0;
    read_bucket(database, "meta", &mut |key, value| {
        if key == b"scheduledCompactRev" || key == b"finishedCompactRev" {
            compact_revision = compact_revision.max(parse_main_revision(value)?);
        }
        Ok(())
    })?;
    let mut import = V3Importer::new(compact_revision);
    read_bucket(database, "lease", &mut |_, value| {
        let lease = EtcdLeaseRecord::decode(value).map_err(corruption_error)?;
        import.add_lease(lease.id, lease.ttl);
        Ok(())
    })?;
    let has_keys = read_bucket(database, "key", &mut |key, value| {
        // A restore with `--bump-revision --mark-compacted` leaves an empty record at the new revision.
        if value.is_empty() && parse_main_revision(key)? <= compact_revision {
            return Ok(());
        }
        let mut pair = KeyValue::decode(value).map_err(corruption_error)?;
        if key.len() > REVISION_KEY_BYTES {
            pair = KeyValue { key: pair.key, mod_revision: parse_main_revision(key)?, ..KeyValue::default() };
        } else if pair.version <= 0 || pair.mod_revision != parse_main_revision(key)? {
            return Err(corruption_error("a key's revision or version is invalid"));
        }
        import.add_key_value(&pair).map_err(corruption_error)
    })?;
    if !has_keys {
        return Err(io::Error::other("it is a bbolt database, but not etcd's"));
    }
    import_auth_data(database, &mut import)?;
    Ok(import)
}

fn import_auth_data(database: &BoltFile, import: &mut V3Importer) -> io::Result<()> {
    read_bucket(database, "authRoles", &mut |_, value| {
        let role = EtcdRoleRecord::decode(value).map_err(corruption_error)?;
        import.add_role(&role.name, &role.permissions).map_err(io::Error::other)
    })?;
    read_bucket(database, "authUsers", &mut |_, value| {
        let user = EtcdUserRecord::decode(value).map_err(corruption_error)?;
        let has_password =
            !user.password_hash.is_empty() && !user.options.is_some_and(|options| options.no_password);
        let hash = has_password.then_some(user.password_hash.as_str());
        import.add_user(&user.name, hash, &user.roles).map_err(io::Error::other)
    })?;
    read_bucket(database, "auth", &mut |key, value| match (key, value) {
        (b"authEnabled", [1]) => import.enable_auth().map_err(io::Error::other),
        _ => Ok(()),
    })
    .map(drop)
}

/// Writes the imported v3 data to `output` as a backup file.
///
/// The file has no source name and no timestamp, so that all members write identical bytes. Each member converts the
/// import separately and derives the cluster id from the checksum of its file.
fn write_import_as_backup(import: &V3Importer, output: &mut impl Write) -> io::Result<()> {
    let info = BackupInfo {
        secret_keys: Vec::new(),
        cluster_id: 0,
        member_id: 0,
        created_unix_nanos: 0,
        version: env!("CARGO_PKG_VERSION").into(),
    };
    let (mut encoder, first) = BackupEncoder::begin(&info, VERSION_0_2).map_err(io::Error::other)?;
    output.write_all(&first)?;
    for record in import.backup_records() {
        if let Some(frame) = encoder.push(&record).map_err(io::Error::other)? {
            output.write_all(&frame)?;
        }
    }
    output.write_all(&encoder.finish().map_err(io::Error::other)?)
}
