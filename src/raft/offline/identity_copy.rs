//! Reads a stopped member's identity without modifying its data directory. sled writes to every database that it opens,
//! so a temporary copy is opened instead.

use std::fs::{self, DirBuilder, File, TryLockError};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use crate::metadata_store::{MemberIdentity, MetadataStore};
use crate::storage::IDENTITY_KEY;

/// Locks `database` and reads the member identity from it. No node can start on this database until the returned lock
/// file is dropped.
///
/// # Errors
/// A node is running, the database is unreadable or has no identity, or no temporary directory is writable.
pub(crate) fn lock_and_read_identity(database: &Path) -> io::Result<(File, MemberIdentity)> {
    let with_path =
        |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", database.display()));
    // sled holds an exclusive flock(2) on this file.
    let lock = File::open(database.join("db")).map_err(with_path)?;
    lock.try_lock_shared().map_err(|error| {
        with_path(match error {
            TryLockError::WouldBlock => {
                io::Error::new(io::ErrorKind::WouldBlock, "another process is using it")
            }
            TryLockError::Error(error) => error,
        })
    })?;
    // Try `/dev/shm` first, because the temporary directory is often on the same full disk as the data.
    let identity = read_identity_from_copy(database, Path::new("/dev/shm")).or_else(|error| {
        tracing::debug!(%error, "cannot read the member identity from a database copy in /dev/shm; retrying with a copy in TMPDIR");
        read_identity_from_copy(database, &std::env::temp_dir())
    });
    let missing = || {
        io::Error::new(
            io::ErrorKind::NotFound,
            "member identity not found: the database is damaged, or the node never started",
        )
    };
    Ok((lock, identity.and_then(|identity| identity.ok_or_else(missing)).map_err(with_path)?))
}

fn read_identity_from_copy(database: &Path, parent: &Path) -> io::Result<Option<MemberIdentity>> {
    let not_copied = |error: io::Error| {
        let message =
            format!("cannot copy it to {} (TMPDIR selects another directory): {error}", parent.display());
        io::Error::new(error.kind(), message)
    };
    let path = parent.join(format!("muster-identity-{:016x}", crate::random_id()?));
    DirBuilder::new().mode(0o700).create(&path).map_err(not_copied)?;
    let copy = TemporaryDirectory(path);
    copy_dir_recursively(database, &copy.0).map_err(not_copied)?;
    MetadataStore::open(&copy.0)?.read(IDENTITY_KEY)
}

/// Copies a directory recursively. Permissions are not copied, so the copy of a read-only file is writable.
fn copy_dir_recursively(from: &Path, to: &Path) -> io::Result<()> {
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            fs::create_dir(&target)?;
            copy_dir_recursively(&entry.path(), &target)?;
        } else {
            io::copy(&mut File::open(entry.path())?, &mut File::create_new(target)?)?;
        }
    }
    Ok(())
}

struct TemporaryDirectory(PathBuf);

impl Drop for TemporaryDirectory {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.0) {
            tracing::warn!(path = %self.0.display(), %error, "cannot remove a temporary copy of the metadata database");
        }
    }
}
