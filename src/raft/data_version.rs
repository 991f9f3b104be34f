//! The `version` file, which holds the oldest version that can read the data directory. It is read first and is updated
//! before newer data is written, so an outdated binary fails before it changes anything.
//!
//! The file has two lines: a [`FileHeader`] and its CRC-32 in hex.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use muster_base::util::atomic_file::{self, DEFAULT_MODE};
use muster_format::{FileFormatError, FileHeader, MIN_DATA_VERSION, Version};

const FILE_NAME: &str = "version";

const FILE_KIND: &str = "data folder";

/// Version of the directory layout. Each file in the directory has its own format version.
const FORMAT_VERSION: u16 = 1;

/// Recovery advice appended to errors about a corrupt data directory.
pub(crate) const CORRUPTION_RECOVERY_HINT: &str =
    "remove this member from the cluster, empty its data directory and add it again, or restore a backup";

/// A data directory that contains any of these files or subdirectories has been used by a node before.
const USED_DATA_DIR_MARKERS: [&str; 4] = ["log", "state", "snapshots", "watermark"];

/// Returns the oldest Muster version that can read `data_dir`. If the directory is new, creates its `version` file.
///
/// # Errors
/// The disk fails, or the directory is corrupt or has an unsupported version. A corrupt or unsupported directory is not
/// modified.
pub(crate) fn open(data_dir: &Path) -> io::Result<Version> {
    match read(data_dir)? {
        Some(version) => Ok(version),
        None if USED_DATA_DIR_MARKERS.iter().any(|name| data_dir.join(name).exists()) => {
            let path = data_dir.join(FILE_NAME);
            let message = format!(
                "{}: damaged: the file is missing, but the directory contains data; {CORRUPTION_RECOVERY_HINT}",
                path.display()
            );
            Err(io::Error::new(io::ErrorKind::InvalidData, message))
        }
        None => {
            write(data_dir, MIN_DATA_VERSION)?;
            Ok(MIN_DATA_VERSION)
        }
    }
}

/// Durably raises the version in the data directory's `version` file to at least `version`. Call this before writing
/// data that older versions cannot read.
///
/// # Errors
/// This build does not support `version`, or the disk fails.
pub(crate) fn raise_recorded_version(data_dir: &Path, version: Version) -> io::Result<()> {
    FileFormatError::check_version(version)
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
    if version > MIN_DATA_VERSION && read(data_dir)?.is_none_or(|recorded| recorded < version) {
        write(data_dir, version)?;
    }
    Ok(())
}

/// Returns the recorded version; `None` if the file is missing.
fn read(data_dir: &Path) -> io::Result<Option<Version>> {
    let path = data_dir.join(FILE_NAME);
    let add_path = |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", path.display()));
    let bytes = match std::fs::read(&path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(add_path(error)),
    };
    parse(&bytes).map(Some).map_err(add_path)
}

pub(super) fn parse(bytes: &[u8]) -> io::Result<Version> {
    let invalid_data =
        |message: &dyn std::fmt::Display| io::Error::new(io::ErrorKind::InvalidData, message.to_string());
    let line = bytes.iter().position(|byte| *byte == b'\n').map_or(bytes, |end| &bytes[..=end]);
    let checksum_matches = bytes[line.len()..] == *checksum(line).as_bytes();
    match FileHeader::parse(FILE_KIND, FORMAT_VERSION, bytes) {
        // Report a format mismatch before a checksum error, because other formats may store the checksum elsewhere.
        Err(error @ (FileFormatError::OldFormat { .. } | FileFormatError::NewFormat { .. })) => {
            Err(invalid_data(&error))
        }
        _ if !checksum_matches => Err(invalid_data(&"damaged: its checksum is wrong")),
        Ok(Some((line, _))) => Ok(line.min_reader_version),
        Ok(None) => Err(invalid_data(&"damaged: its header line is missing")),
        Err(error) => Err(invalid_data(&error)),
    }
}

fn checksum(line: &[u8]) -> String {
    format!("{:08x}\n", crc32fast::hash(line))
}

fn write(data_dir: &Path, version: Version) -> io::Result<()> {
    let (path, temp_path): (PathBuf, PathBuf) = (data_dir.join(FILE_NAME), data_dir.join("version.part"));
    let line = FileHeader { kind: FILE_KIND, format_version: FORMAT_VERSION, min_reader_version: version }
        .to_bytes();
    atomic_file::replace(&path, &temp_path, DEFAULT_MODE, &[&line[..], checksum(&line).as_bytes()].concat())?;
    File::open(data_dir)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open_error(directory: &Path) -> String {
        open(directory).unwrap_err().to_string()
    }

    /// Writes a `version` file with an arbitrary header and a valid checksum.
    fn write_line(directory: &Path, line: &str) {
        std::fs::write(directory.join(FILE_NAME), format!("{line}{}", checksum(line.as_bytes()))).unwrap();
    }

    #[test]
    fn version_file_is_created_only_in_a_new_directory() {
        let directory = tempfile::tempdir().unwrap();
        assert_eq!(open(directory.path()).unwrap(), MIN_DATA_VERSION);
        assert_eq!(open(directory.path()).unwrap(), MIN_DATA_VERSION);
        std::fs::create_dir(directory.path().join("log")).unwrap();
        assert_eq!(open(directory.path()).unwrap(), MIN_DATA_VERSION);
        std::fs::remove_file(directory.path().join(FILE_NAME)).unwrap();
        assert!(
            open_error(directory.path()).contains("the file is missing"),
            "{}",
            open_error(directory.path())
        );
        assert!(!directory.path().join(FILE_NAME).exists());
    }

    #[test]
    fn unsupported_data_version_is_rejected() {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        write_line(directory, "muster data folder 1 9.9\n");
        assert!(open_error(directory).contains("needs Muster 9.9 or later"), "{}", open_error(directory));
        write_line(directory, "muster data folder 1 0.0\n");
        assert!(open_error(directory).contains("one version at a time"), "{}", open_error(directory));
        std::fs::write(directory.join(FILE_NAME), "muster data folder 2 whatever\n").unwrap();
        assert!(open_error(directory).contains("a later version"), "{}", open_error(directory));
        assert!(raise_recorded_version(directory, Version::new(9, 9)).is_err());
    }

    #[test]
    fn bit_flips_and_truncation_are_detected() {
        let directory = tempfile::tempdir().unwrap();
        let (directory, path) = (directory.path(), directory.path().join(FILE_NAME));
        open(directory).unwrap();
        let checksum_matches = std::fs::read(&path).unwrap();
        for at in 0..checksum_matches.len() {
            for bit in 0..8 {
                let mut bytes = checksum_matches.clone();
                bytes[at] ^= 1 << bit;
                std::fs::write(&path, &bytes).unwrap();
                assert!(open_error(directory).contains("/version: "), "byte {at}, bit {bit}");
            }
            std::fs::write(&path, &checksum_matches[..at]).unwrap();
            assert!(open_error(directory).contains("/version: "), "cut at {at}");
        }
    }
}
