//! File system abstraction for the log, so tests can trace each operation and drop unflushed writes.

use std::fs::{File, OpenOptions};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nix::fcntl::OFlag;

const READ_CHUNK_BYTES: usize = 64 << 10;

/// File system operations that the Raft log needs. File names are relative to a root directory, which has one level of
/// subdirectories. The empty name means the root itself.
///
/// Data is durable only after its file is synced. Creating, renaming or removing a file is durable only after its
/// directory is synced.
pub(crate) trait Filesystem: Send + Sync {
    /// Returns the full path of `name`, for messages.
    fn path(&self, name: &str) -> PathBuf;

    fn exists(&self, name: &str) -> io::Result<bool>;

    /// Creates a directory unless it exists.
    fn create_dir(&self, name: &str) -> io::Result<()>;

    /// Returns the base names of the files in `folder`, unordered. Fails on a name that is not UTF-8.
    fn list(&self, folder: &str) -> io::Result<Vec<String>>;

    /// Creates an empty file for reading and writing. Fails if it exists.
    fn create(&self, name: &str) -> io::Result<SharedLogFile>;

    /// Opens an existing file for reading and writing.
    fn open(&self, name: &str) -> io::Result<SharedLogFile>;

    /// Opens an existing file with `O_DIRECT`; `None` if the file system does not support that.
    fn open_direct(&self, name: &str) -> io::Result<Option<SharedLogFile>>;

    /// Renames a file, replacing `to` if it exists.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    fn remove(&self, name: &str) -> io::Result<()>;

    fn sync_dir(&self, name: &str) -> io::Result<()>;
}

pub(crate) type SharedLogFile = Arc<dyn LogFile>;

pub(crate) trait LogFile: Send + Sync {
    fn read_exact_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()>;

    /// Writes all of `bytes` at `offset`. With direct I/O, a misaligned offset or buffer fails with `InvalidInput`.
    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;

    fn length(&self) -> io::Result<u64>;

    fn sync_data(&self) -> io::Result<()>;

    /// Makes content and metadata durable, but not the directory entry.
    fn sync_all(&self) -> io::Result<()>;
}

/// Reads a whole file into a zero-initialized buffer. Chunks that contain only zeros are not copied, so the unused part
/// of a log segment takes no resident memory.
pub(crate) fn read(fs: &dyn Filesystem, name: &str) -> io::Result<Vec<u8>> {
    let file = fs.open(name)?;
    let mut bytes = vec![0; usize::try_from(file.length()?).map_err(io::Error::other)?];
    for_each_nonzero_chunk(&*file, 0..bytes.len() as u64, |offset, chunk| {
        bytes[offset as usize..][..chunk.len()].copy_from_slice(chunk);
        Ok(())
    })?;
    Ok(bytes)
}

/// Reads `range` in chunks, and calls `visit` with the offset and content of each chunk that is not all zeros.
pub(crate) fn for_each_nonzero_chunk(
    file: &dyn LogFile,
    range: Range<u64>,
    mut visit: impl FnMut(u64, &[u8]) -> io::Result<()>,
) -> io::Result<()> {
    let length_at = |offset: u64| (range.end - offset).min(READ_CHUNK_BYTES as u64) as usize;
    let zeros = vec![0; length_at(range.start)];
    let mut buffer = zeros.clone();
    for offset in range.clone().step_by(READ_CHUNK_BYTES) {
        let chunk = &mut buffer[..length_at(offset)];
        file.read_exact_at(chunk, offset)?;
        if !zeros.starts_with(chunk) {
            visit(offset, chunk)?;
        }
    }
    Ok(())
}

/// A directory on the real file system. Its errors include the file's path.
pub(crate) struct OsFilesystem {
    path: PathBuf,
    is_writable: bool,
}

impl OsFilesystem {
    /// Creates a file system rooted at `path`, which must be an existing directory.
    pub(crate) fn new(path: &Path) -> Self {
        Self { path: path.to_path_buf(), is_writable: true }
    }

    /// Like [`OsFilesystem::new`], but [`Filesystem::open`] opens files read-only.
    pub(crate) fn read_only(path: &Path) -> Self {
        Self { path: path.to_path_buf(), is_writable: false }
    }

    fn open_with(&self, name: &str, options: &OpenOptions) -> io::Result<SharedLogFile> {
        let path = self.path.join(name);
        let file = options.open(&path).map_err(|e| error_with_path(&path, &e))?;
        Ok(Arc::new(OsLogFile { path, file }))
    }
}

struct OsLogFile {
    path: PathBuf,
    file: File,
}

fn error_with_path(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

impl Filesystem for OsFilesystem {
    fn path(&self, name: &str) -> PathBuf {
        if name.is_empty() { self.path.clone() } else { self.path.join(name) }
    }

    fn exists(&self, name: &str) -> io::Result<bool> {
        let path = self.path(name);
        path.try_exists().map_err(|e| error_with_path(&path, &e))
    }

    fn create_dir(&self, name: &str) -> io::Result<()> {
        let path = self.path(name);
        std::fs::create_dir_all(&path).map_err(|e| error_with_path(&path, &e))
    }

    fn list(&self, directory: &str) -> io::Result<Vec<String>> {
        let path = self.path(directory);
        let name = |entry: io::Result<std::fs::DirEntry>| {
            let name = entry?.file_name();
            let not_utf8 = |name: std::ffi::OsString| {
                io::Error::other(format!("file name {} is not valid UTF-8", name.display()))
            };
            name.into_string().map_err(not_utf8)
        };
        let entries = std::fs::read_dir(&path).map_err(|e| error_with_path(&path, &e))?;
        entries.map(name).collect::<io::Result<_>>().map_err(|e| error_with_path(&path, &e))
    }

    fn create(&self, name: &str) -> io::Result<SharedLogFile> {
        self.open_with(name, OpenOptions::new().read(true).write(true).create_new(true))
    }

    fn open(&self, name: &str) -> io::Result<SharedLogFile> {
        self.open_with(name, OpenOptions::new().read(true).write(self.is_writable))
    }

    fn open_direct(&self, name: &str) -> io::Result<Option<SharedLogFile>> {
        let flags = OFlag::O_DIRECT.bits();
        match self.open_with(name, OpenOptions::new().read(true).write(true).custom_flags(flags)) {
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(None),
            opened => opened.map(Some),
        }
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let to = self.path(to);
        std::fs::rename(self.path(from), &to).map_err(|e| error_with_path(&to, &e))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let path = self.path(name);
        std::fs::remove_file(&path).map_err(|e| error_with_path(&path, &e))
    }

    fn sync_dir(&self, name: &str) -> io::Result<()> {
        let path = self.path(name);
        File::open(&path).and_then(|directory| directory.sync_all()).map_err(|e| error_with_path(&path, &e))
    }
}

impl LogFile for OsLogFile {
    fn read_exact_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_exact_at(bytes, offset).map_err(|e| error_with_path(&self.path, &e))
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.file.write_all_at(bytes, offset).map_err(|e| error_with_path(&self.path, &e))
    }

    fn length(&self) -> io::Result<u64> {
        self.file.metadata().map(|meta| meta.len()).map_err(|e| error_with_path(&self.path, &e))
    }

    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data().map_err(|e| error_with_path(&self.path, &e))
    }

    fn sync_all(&self) -> io::Result<()> {
        self.file.sync_all().map_err(|e| error_with_path(&self.path, &e))
    }
}
