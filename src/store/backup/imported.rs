//! Writes v3 data from another store as a backup file.

use std::io::{self, Write};

use crate::format::VERSION_0_2;
use crate::keyspace::backup::{BackupEncoder, BackupInfo};
use crate::keyspace::v3::V3Importer;

/// Writes the imported v3 data to `output` as a backup file.
///
/// The file has no source name and no timestamp, so that all members write identical bytes. Each member converts the
/// import separately and derives the cluster id from the checksum of its file.
pub fn write_import_as_backup(import: &V3Importer, output: &mut impl Write) -> io::Result<()> {
    let info = BackupInfo {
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
