//! Opens backups and snapshots for reading.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

#[derive(Debug, thiserror::Error)]
pub enum BackupFileError {
    #[error("cannot read {0}: {1}")]
    Open(PathBuf, io::Error),
    #[error("{0} is not a file")]
    NotAFile(PathBuf),
    #[error("{0}: {1}")]
    Invalid(PathBuf, io::Error),
    #[error("snapshot missing hash but --skip-hash-check=false")]
    NoChecksum,
    #[error("cannot write the converted snapshot {0}: {1}; set TMPDIR")]
    Convert(PathBuf, io::Error),
    #[error(transparent)]
    Random(io::Error),
}

/// Opens a backup, which must be a regular file.
pub fn open_backup(path: &Path) -> Result<File, BackupFileError> {
    let to_error = |error| BackupFileError::Open(path.into(), error);
    let file = File::open(path).map_err(to_error)?;
    if file.metadata().map_err(to_error)?.is_file() {
        Ok(file)
    } else {
        Err(BackupFileError::NotAFile(path.into()))
    }
}
