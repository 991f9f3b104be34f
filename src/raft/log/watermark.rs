//! The watermark file stores the sequence number of the last flushed log record.
//!
//! Recovery uses this number to distinguish a harmless torn write from flushed records that the disk has lost. The file
//! is written after each log flush and before the acknowledgement, but is not flushed itself. The number is therefore
//! never too high, and can be too low only after a power loss.
//!
//! Writes alternate between two slots of one sector each, so one slot is always intact.

use std::io;
use std::path::{Path, PathBuf};

use super::filesystem::{Filesystem, SharedLogFile};

const FILE_NAME: &str = "watermark";

/// Size of one slot. The watermark file has two slots, and the number of the last flushed record is written to them
/// alternately. Each slot fills one disk sector, so it is written atomically.
pub(super) const SLOT_BYTES: usize = 512;

/// Format version of the watermark file. Each of the file's two slots holds a CRC-32, this version and the number of the
/// last flushed log record.
const FORMAT_VERSION: u32 = 1;

pub(crate) struct FlushWatermark {
    path: PathBuf,
    file: SharedLogFile,
    last_flushed: u64,
    next_slot: u64,
}

impl FlushWatermark {
    /// Opens the watermark file, which stores the number of the last flushed log record. A missing file is created only
    /// if `is_new_log` is set.
    ///
    /// # Errors
    /// The file is inaccessible or corrupt, or it is missing although the log exists.
    pub(crate) fn open(fs: &dyn Filesystem, is_new_log: bool) -> io::Result<Self> {
        let path = fs.path(FILE_NAME);
        let add_path = |e: io::Error| io::Error::new(e.kind(), format!("{}: {e}", path.display()));
        let exists = fs.exists(FILE_NAME)?;
        if !is_new_log && !exists {
            let reason = "damaged: the file is missing, but the log exists";
            return Err(add_path(io::Error::new(io::ErrorKind::NotFound, reason)));
        }
        let file = if exists { fs.open(FILE_NAME)? } else { fs.create(FILE_NAME)? };
        let mut slots = [0, 1].map(|slot| read_slot(&file, slot));
        if is_new_log && slots.iter().flatten().all(|record| *record == 0) {
            // Rewrite even valid slots: an earlier start may have crashed before syncing them.
            write_initial_slots(fs, &file)?;
            slots = [Some(0), Some(0)];
        }
        let (record, next_slot) = match slots {
            [Some(a), Some(b)] => (a.max(b), u64::from(a > b)),
            [Some(a), None] => (a, 1),
            [None, Some(b)] => (b, 0),
            [None, None] => {
                let mut first = [0; SLOT_BYTES];
                let version =
                    file.read_exact_at(&mut first, 0).ok().and_then(|()| slot_format_version(&first));
                let reason = match version.filter(|version| *version != FORMAT_VERSION) {
                    Some(version) => format!(
                        "it was written by another version of Muster in format {version}; this version reads only \
                         format {FORMAT_VERSION}"
                    ),
                    None => "damaged: neither slot has a valid checksum".into(),
                };
                return Err(add_path(io::Error::new(io::ErrorKind::InvalidData, reason)));
            }
        };
        Ok(Self { path, file, last_flushed: record, next_slot })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the sequence number of the last record known to be flushed; 0 if none.
    pub(crate) fn last_flushed(&self) -> u64 {
        self.last_flushed
    }

    pub(crate) fn set_flushed(&mut self, record: u64) -> io::Result<()> {
        self.file.write_all_at(&encode_slot(record), self.next_slot * SLOT_BYTES as u64)?;
        (self.last_flushed, self.next_slot) = (record, 1 - self.next_slot);
        Ok(())
    }
}

/// Writes and syncs a new watermark file at its full size, so that later updates need no additional disk space.
fn write_initial_slots(fs: &dyn Filesystem, file: &SharedLogFile) -> io::Result<()> {
    file.write_all_at(&[encode_slot(0), encode_slot(0)].concat(), 0)?;
    file.sync_all()?;
    fs.sync_dir("")
}

/// Returns the format version stored in one slot (sector) of the watermark file, or `None` if the checksum is wrong.
pub(super) fn slot_format_version(slot: &[u8; SLOT_BYTES]) -> Option<u32> {
    let crc = u32::from_le_bytes(slot[..4].try_into().ok()?);
    let version = u32::from_le_bytes(slot[4..8].try_into().ok()?);
    (crc == crc32fast::hash(&slot[4..])).then_some(version)
}

fn encode_slot(record: u64) -> [u8; SLOT_BYTES] {
    let mut slot = [0; SLOT_BYTES];
    slot[4..8].copy_from_slice(&FORMAT_VERSION.to_le_bytes());
    slot[8..16].copy_from_slice(&record.to_le_bytes());
    let crc = crc32fast::hash(&slot[4..]);
    slot[..4].copy_from_slice(&crc.to_le_bytes());
    slot
}

fn read_slot(file: &SharedLogFile, number: u64) -> Option<u64> {
    let mut bytes = [0; SLOT_BYTES];
    file.read_exact_at(&mut bytes, number * SLOT_BYTES as u64).ok()?;
    decode_slot(&bytes)
}

/// Returns the log record number stored in one slot (sector) of the watermark file, or `None` if the slot is corrupt.
pub(super) fn decode_slot(bytes: &[u8; SLOT_BYTES]) -> Option<u64> {
    let record = u64::from_le_bytes(bytes[8..16].try_into().ok()?);
    (*bytes == encode_slot(record)).then_some(record)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::filesystem::OsFilesystem;

    #[test]
    fn last_flushed_position_is_persisted() {
        let directory = tempfile::tempdir().unwrap();
        let fs = OsFilesystem::new(directory.path());
        assert_eq!(FlushWatermark::open(&fs, true).unwrap().last_flushed(), 0);
        for record in [1, 2, 5, 9] {
            FlushWatermark::open(&fs, false).unwrap().set_flushed(record).unwrap();
            assert_eq!(FlushWatermark::open(&fs, false).unwrap().last_flushed(), record);
        }
    }

    #[test]
    fn one_corrupt_slot_is_tolerated_but_two_are_an_error() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join(FILE_NAME);
        let fs = OsFilesystem::new(directory.path());
        let mut watermark = FlushWatermark::open(&fs, true).unwrap();
        watermark.set_flushed(6).unwrap();
        watermark.set_flushed(7).unwrap();
        let whole = std::fs::read(&path).unwrap();
        for at in (0..2 * SLOT_BYTES).step_by(7) {
            let mut bytes = whole.clone();
            bytes[at] ^= 1;
            std::fs::write(&path, &bytes).unwrap();
            assert!(FlushWatermark::open(&fs, false).unwrap().last_flushed() >= 6, "byte {at}");
        }
        let mut later = encode_slot(7);
        later[4] += 1;
        let crc = crc32fast::hash(&later[4..]);
        later[..4].copy_from_slice(&crc.to_le_bytes());
        std::fs::write(&path, [later, later].concat()).unwrap();
        let error = FlushWatermark::open(&fs, false).err().unwrap().to_string();
        assert!(error.contains("in format 2"), "{error}");
        std::fs::write(&path, vec![0; 2 * SLOT_BYTES]).unwrap();
        let error = FlushWatermark::open(&fs, false).err().unwrap().to_string();
        assert!(error.contains("watermark") && error.contains("damaged"), "{error}");
        std::fs::remove_file(&path).unwrap();
        let error = FlushWatermark::open(&fs, false).err().unwrap().to_string();
        assert!(error.contains("watermark") && error.contains("missing"), "{error}");
    }
}
