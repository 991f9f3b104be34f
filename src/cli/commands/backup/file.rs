//! Backup destinations: a file that appears atomically, or standard output.

use std::fs::{File, OpenOptions};
use std::io::{self, Seek, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use crate::Failure;

/// File mode that lets only the owner access a backup, which contains all of the store's data.
const FILE_MODE: u32 = 0o600;

/// Destination of a backup that is being written.
pub(crate) struct BackupTarget {
    path: PathBuf,
    temp_path: PathBuf,
    may_overwrite: bool,
    /// The open temporary file, or `None` if the backup goes to standard output.
    file: Option<File>,
    bytes_written: u64,
}

impl BackupTarget {
    /// Creates the temporary file `<path>.part`. The path `-` selects standard output.
    ///
    /// # Errors
    /// Fails with status 64 if `path` exists and `force` is not set.
    pub(crate) fn open(path: &Path, force: bool) -> Result<Self, Failure> {
        let mut temp_path = path.as_os_str().to_owned();
        temp_path.push(".part");
        let mut target = Self {
            path: path.into(),
            temp_path: temp_path.into(),
            may_overwrite: force,
            file: None,
            bytes_written: 0,
        };
        if path != Path::new("-") {
            target.check_overwrite_allowed()?;
            // A file that an interrupted backup has left may have another mode, or be a link.
            let _ = std::fs::remove_file(&target.temp_path);
            let file =
                OpenOptions::new().write(true).create_new(true).mode(FILE_MODE).open(&target.temp_path);
            target.file = Some(file.map_err(|e| target.write_failure(&e))?);
        }
        Ok(target)
    }

    pub(crate) fn is_stdout(&self) -> bool {
        self.file.is_none()
    }

    pub(crate) fn write(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        self.bytes_written += bytes.len() as u64;
        let result = match &mut self.file {
            Some(file) => file.write_all(bytes),
            None => io::stdout().write_all(bytes),
        };
        result.map_err(|e| self.write_failure(&e))
    }

    /// Empties the backup file so that the backup can start over. Returns `false` if that is impossible because bytes
    /// were already written to standard output.
    pub(crate) fn truncate(&mut self) -> Result<bool, Failure> {
        let result = match &mut self.file {
            Some(file) => file.set_len(0).and_then(|()| file.rewind()).map(|()| true),
            None => Ok(self.bytes_written == 0),
        };
        self.bytes_written = 0;
        result.map_err(|e| self.write_failure(&e))
    }

    /// Completes the backup: syncs the temporary file and renames it to the destination path.
    ///
    /// # Errors
    /// Fails on an I/O error. Without `--force`, also fails if another process has created the destination in the
    /// meantime.
    pub(crate) fn finish(self) -> Result<(), Failure> {
        let Some(file) = &self.file else {
            return io::stdout().flush().map_err(|e| self.write_failure(&e));
        };
        self.check_overwrite_allowed().inspect_err(|_| self.discard())?;
        let directory = self.path.parent().filter(|directory| !directory.as_os_str().is_empty());
        file.sync_all()
            .and_then(|()| std::fs::rename(&self.temp_path, &self.path))
            .and_then(|()| File::open(directory.unwrap_or(Path::new(".")))?.sync_all())
            .map_err(|e| self.write_failure(&e))
    }

    /// Removes the temporary file.
    pub(crate) fn discard(&self) {
        if self.file.is_some()
            && let Err(error) = std::fs::remove_file(&self.temp_path)
        {
            errln!("muster: cannot remove {}: {error}", self.temp_path.display());
        }
    }

    fn check_overwrite_allowed(&self) -> Result<(), Failure> {
        if self.may_overwrite || !self.path.exists() {
            return Ok(());
        }
        Err(Failure::usage(format!(
            "{} exists: choose another file, or pass --force to overwrite it",
            self.path.display()
        )))
    }

    fn write_failure(&self, error: &io::Error) -> Failure {
        Failure::new(format!("cannot write {}: {error}", display_name(&self.path)))
    }
}

/// Formats a backup path for messages; `-` becomes "standard output".
pub(crate) fn display_name(path: &Path) -> String {
    if path == Path::new("-") { "standard output".into() } else { path.display().to_string() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backup_file_appears_only_when_complete() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("b");
        let mut target = BackupTarget::open(&path, false).unwrap();
        target.write(b"half").unwrap();
        assert!(!path.exists());
        assert!(target.truncate().unwrap());
        target.write(b"all").unwrap();
        target.finish().unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), b"all");
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 1);
    }

    #[test]
    fn a_file_that_exists_is_replaced_only_by_force() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("b");
        let slow = BackupTarget::open(&path, false).unwrap();
        std::fs::write(&path, "old").unwrap();
        assert_eq!(BackupTarget::open(&path, false).err().unwrap().code, 64);
        assert_eq!(slow.finish().unwrap_err().code, 64);
        assert_eq!(std::fs::read(&path).unwrap(), b"old");
        BackupTarget::open(&path, true).unwrap().finish().unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), b"");
    }
}
