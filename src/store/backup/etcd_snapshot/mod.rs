//! Reads etcd snapshots: a bbolt database followed by its SHA-256. A file copied from a data directory has no SHA-256.
//!
//! The bucket `key` holds every change since the last compaction, by revision. Other buckets hold leases, users and
//! roles. Members and alarms are not read, because they belong to the old cluster.

mod bolt;
mod convert;

pub use convert::RestoreSource;

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;

use sha2::{Digest, Sha256};

use muster_base::util::text::to_hex;

use crate::backup::file::{BackupFileError, open_backup};
use bolt::{BoltFile, corruption_error};

const SHA256_BYTES: u64 = 32;
/// The size of a bbolt database is always a multiple of this value. If a snapshot file's size leaves a remainder of 32
/// bytes, those bytes are an appended SHA-256 checksum.
const DATABASE_ALIGNMENT_BYTES: u64 = 512;

/// The values that `snapshot status` prints.
#[derive(Debug, Default)]
pub struct SnapshotStatus {
    pub hash: u32,
    pub revision: i64,
    pub keys: u64,
    pub bytes: u64,
}

pub struct EtcdSnapshot {
    database: BoltFile,
    has_checksum: bool,
}

impl EtcdSnapshot {
    /// Opens the file and verifies its checksum, if it has one. Returns `None` if it is not a bbolt database.
    pub fn open(path: &Path) -> Result<Option<Self>, BackupFileError> {
        let file = open_backup(path)?;
        if !bolt::has_magic(&file) {
            // A checksum tells a snapshot with a damaged start from a file of another kind.
            if !starts_like_backup(&file) {
                verify_checksum_if_present(&file)
                    .map_err(|error| BackupFileError::Invalid(path.into(), error))?;
            }
            return Ok(None);
        }
        let open = || {
            let has_checksum = verify_checksum_if_present(&file)?;
            Ok(Some(Self { database: BoltFile::open(file)?, has_checksum }))
        };
        open().map_err(|error| BackupFileError::Invalid(path.into(), error))
    }

    /// Counts and hashes the entries of all buckets, as etcdctl does.
    pub fn status(&self) -> io::Result<SnapshotStatus> {
        let (mut status, mut crc) =
            (SnapshotStatus { bytes: self.database.size_bytes(), ..Default::default() }, !0);
        self.database.for_each_bucket(&mut |name, header| {
            crc = update_crc32c(crc, name);
            self.database.for_each_entry(header, &mut |key, value| {
                crc = update_crc32c(update_crc32c(crc, key), value);
                status.keys += 1;
                if name == b"key" {
                    status.revision = parse_main_revision(key)?;
                }
                Ok(())
            })
        })?;
        Ok(SnapshotStatus { hash: !crc, ..status })
    }
}

fn starts_like_backup(file: &File) -> bool {
    let mut start = [0; 6];
    file.read_exact_at(&mut start, 0).is_ok() && start == *b"muster"
}

/// Returns whether a SHA-256 is appended to the database. Fails if the checksum does not match.
fn verify_checksum_if_present(mut file: &File) -> io::Result<bool> {
    let length = file.metadata()?.len();
    if length % DATABASE_ALIGNMENT_BYTES != SHA256_BYTES {
        return Ok(false);
    }
    let (mut content, mut hash, mut buffer) =
        (file.take(length - SHA256_BYTES), Sha256::new(), vec![0; 1 << 16]);
    while let count @ 1.. = content.read(&mut buffer)? {
        hash.update(&buffer[..count]);
    }
    let mut expected = [0; SHA256_BYTES as usize];
    file.read_exact(&mut expected)?;
    let (expected, found) = (to_hex(&expected), to_hex(&hash.finalize()));
    if found != expected {
        return Err(corruption_error(format!(
            "its SHA-256 does not match (expected sha256 {expected}, got {found})"
        )));
    }
    Ok(true)
}

/// Parses the first 8 bytes of an etcd revision key, which hold the main revision in big-endian order.
fn parse_main_revision(key: &[u8]) -> io::Result<i64> {
    key.first_chunk()
        .copied()
        .map(i64::from_be_bytes)
        .ok_or_else(|| corruption_error("a revision is too short"))
}

/// Updates the CRC-32C (Castagnoli) value `crc` with `bytes`.
fn update_crc32c(crc: u32, bytes: &[u8]) -> u32 {
    static CRC32C_TABLE: [u32; 256] = {
        let (mut table, mut index) = ([0; 256], 0);
        while index < 256 {
            let (mut value, mut bit) = (index as u32, 0);
            while bit < 8 {
                (value, bit) = (value >> 1 ^ ((value & 1) * 0x82f6_3b78), bit + 1);
            }
            table[index] = value;
            index += 1;
        }
        table
    };
    bytes.iter().fold(crc, |crc, byte| CRC32C_TABLE[usize::from(crc as u8 ^ byte)] ^ crc >> 8)
}
