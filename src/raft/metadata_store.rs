//! Stores a member's durable metadata, such as its member id and cluster id, in a sled database outside the Raft log.

use std::fs::File;
use std::io;
use std::panic::{self, AssertUnwindSafe};
use std::path::Path;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use muster_base::clock::wall_nanos;
use muster_format as format;

/// Format version, stored as the first byte of each value. The rest of the value is encoded so that the oldest supported
/// Muster version can read it (see [`muster_format`]).
const FORMAT_VERSION: u8 = 1;

const START_EPOCH_KEY: &str = "run";

/// Ids of the member and cluster that own a data directory. Written once. New fields must be appended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberIdentity {
    pub member: u64,
    pub cluster: u64,
}

/// At each start, a node increases its start epoch (a start counter) by a random amount up to this value. Two copies of
/// one data directory therefore get different epochs.
const MAX_START_EPOCH_INCREMENT: u64 = 1 << 20;

/// Durable key-value store for small values. Clones share the database.
#[derive(Clone)]
pub(crate) struct MetadataStore {
    db: sled::Db,
    file: std::sync::Arc<File>,
}

impl MetadataStore {
    /// Opens or creates the database in `directory`.
    ///
    /// # Errors
    /// The directory is inaccessible, corrupt or locked by another process.
    pub(crate) fn open(directory: &Path) -> io::Result<Self> {
        let open = || {
            let config = sled::Config::new().path(directory).flush_every_ms(None).cache_capacity(1 << 20);
            config.mode(sled::Mode::LowSpace).open()
        };
        // sled panics on some kinds of corruption.
        let opened = panic::catch_unwind(AssertUnwindSafe(open)).unwrap_or_else(|payload| {
            let text = payload.downcast_ref::<String>().map(String::as_str);
            let text = text.or_else(|| payload.downcast_ref::<&str>().copied()).unwrap_or_default();
            Err(sled::Error::ReportableBug(text.to_string()))
        });
        let db = opened.map_err(|error| describe_open_error(directory, error))?;
        // Open sled's file to fsync it. sled only calls sync_file_range(2), which is not safe against power loss.
        let file = File::open(directory.join("db"))?.into();
        Ok(Self { db, file })
    }

    /// Allocates and saves a new start epoch, a number that increases each time this node starts. The state machine
    /// uses it to discard delayed proposals from before a restart.
    ///
    /// The new epoch exceeds both the saved epoch and `applied`, the highest epoch of this node in the state machine.
    /// The epoch is at least the wall time in nanoseconds, so it increases even if the data directory is replaced.
    pub(crate) fn next_start_epoch(&self, applied: u64) -> io::Result<u64> {
        let earlier = self.last_start_epoch()?.max(applied);
        // Add a random amount, so that two copies of one data directory get different epochs even if the wall clock is
        // behind.
        let next = earlier + 1 + crate::random_id()? % MAX_START_EPOCH_INCREMENT;
        let start_epoch = u64::try_from(wall_nanos()).unwrap_or_default().max(next);
        self.write(START_EPOCH_KEY, &start_epoch)?;
        Ok(start_epoch)
    }

    /// Returns the saved start epoch, a number that increases each time the node starts. Returns 0 if the node has never
    /// started.
    pub(crate) fn last_start_epoch(&self) -> io::Result<u64> {
        Ok(self.read(START_EPOCH_KEY)?.unwrap_or_default())
    }

    pub(crate) fn read<T: DeserializeOwned>(&self, key: &str) -> io::Result<Option<T>> {
        self.db.get(key)?.map(|bytes| decode_value(key, &bytes)).transpose()
    }

    /// Writes a value and blocks until it is durable.
    pub(crate) fn write<T: Serialize>(&self, key: &str, value: &T) -> io::Result<()> {
        let value = muster_format::encode_after(vec![FORMAT_VERSION], value)?;
        self.db.insert(key, value)?;
        self.db.flush()?;
        self.file.sync_all()
    }
}

pub(super) fn decode_value<T: DeserializeOwned>(key: &str, bytes: &[u8]) -> io::Result<T> {
    let invalid_data =
        |message| io::Error::new(io::ErrorKind::InvalidData, format!("member metadata {key}: {message}"));
    let Some((&FORMAT_VERSION, fields)) = bytes.split_first() else {
        let version = bytes.first().copied().unwrap_or_default();
        return Err(invalid_data(format!(
            "damaged: found format {version}, expected format {FORMAT_VERSION}"
        )));
    };
    format::decode(fields).map_err(|error| invalid_data(format!("damaged: {error}")))
}

/// Converts a sled error into a readable one; sled prints OS errors in `Debug` format.
fn describe_open_error(directory: &Path, error: sled::Error) -> io::Error {
    let directory = directory.display();
    match error {
        sled::Error::Io(error) if error.to_string().contains("could not acquire lock") => {
            io::Error::new(io::ErrorKind::WouldBlock, format!("{directory}: another process is using it"))
        }
        sled::Error::Io(error) => io::Error::new(error.kind(), format!("{directory}: {error}")),
        other => io::Error::new(
            io::ErrorKind::InvalidData,
            format!("damaged {directory}: cannot open the sled database: {other}"),
        ),
    }
}
