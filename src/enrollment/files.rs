//! Paths, permissions and atomic replacement of a machine's enrollment files.

use std::fs::{self, Permissions, TryLockError};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::unistd::{Group, User};

use muster_base::util::atomic_file;
use muster_daemon::instance::DAEMON_USER;
use muster_trust::authority::{AuthorityError, PrivateKey, is_cluster_ca};

use super::EnrollmentError;

const CONFIG_DIR: &str = "/etc/muster";

/// Unix group that may read the daemons' private keys. The `muster` group is not used for this, because its members
/// should only be able to restart services.
const KEYS_GROUP: &str = "muster-keys";

const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A certificate, key or configuration file written by `muster init` or `muster join`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EnrollmentFile {
    /// The trusted CA certificates.
    Authority,
    /// The CA's private key as a plain file. It is used on store members where systemd-creds cannot encrypt the key. The
    /// file holds two keys during a CA rotation.
    AuthorityKey,
    /// The CA key, sealed by systemd-creds.
    SealedKey,
    /// Certificate of the agent, rebootd and heartbeat senders.
    Machine,
    MachineKey,
    /// Certificate of the store member that runs on this machine.
    Store,
    StoreKey,
    /// Certificate for commands run by root.
    Root,
    RootKey,
    Config,
}

/// Users that may read a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FileReaders {
    All,
    /// The file is readable by root and by Muster's unprivileged daemons.
    Daemons,
    /// Only the store's system user, which owns the file, can read it.
    Store,
    Root,
}

/// Directory of the enrollment files, normally `/etc/muster`.
#[derive(Clone, Debug)]
pub struct EnrollmentDir {
    config_dir: PathBuf,
    /// uid of the daemon user and gid of the keys group. `None` if the caller owns all files.
    daemon_ids: Option<(u32, u32)>,
}

impl EnrollmentFile {
    /// All certificate, key and configuration files, in the order in which `muster leave` removes them. The files that
    /// `muster leave` itself needs come last, so that it can be run again after an interruption.
    pub const ALL: [Self; 10] = [
        Self::AuthorityKey,
        Self::SealedKey,
        Self::Root,
        Self::RootKey,
        Self::Store,
        Self::StoreKey,
        Self::MachineKey,
        Self::Machine,
        Self::Authority,
        Self::Config,
    ];

    /// If `self` is a certificate file, returns the file with its private key. Otherwise returns `self`.
    pub fn key_file(self) -> Self {
        match self {
            Self::Authority => Self::AuthorityKey,
            Self::Machine => Self::MachineKey,
            Self::Store => Self::StoreKey,
            Self::Root => Self::RootKey,
            other => other,
        }
    }

    fn path_and_readers(self) -> (&'static str, FileReaders) {
        match self {
            Self::Authority => ("tls/ca.crt", FileReaders::All),
            Self::AuthorityKey => ("tls/authority.key", FileReaders::Store),
            // This directory is in systemd's search path for encrypted credentials.
            Self::SealedKey => ("../credstore.encrypted/muster-authority.key", FileReaders::Root),
            Self::Machine => ("tls/machine.crt", FileReaders::All),
            Self::MachineKey => ("tls/machine.key", FileReaders::Daemons),
            Self::Store => ("tls/store.crt", FileReaders::All),
            Self::StoreKey => ("tls/store.key", FileReaders::Daemons),
            Self::Root => ("tls/root.crt", FileReaders::All),
            Self::RootKey => ("tls/root.key", FileReaders::Root),
            Self::Config => ("muster.toml", FileReaders::All),
        }
    }
}

impl EnrollmentDir {
    /// Returns `/etc/muster`. Fails if the daemon user or the keys group is missing.
    pub fn system() -> Result<Self, EnrollmentError> {
        let user = User::from_name(DAEMON_USER).ok().flatten().ok_or(EnrollmentError::NoUser)?;
        let group = Group::from_name(KEYS_GROUP).ok().flatten().ok_or(EnrollmentError::NoUser)?;
        Ok(Self { config_dir: CONFIG_DIR.into(), daemon_ids: Some((user.uid.as_raw(), group.gid.as_raw())) })
    }

    /// Uses the directory `etc` instead of `/etc/muster`, for a workstation or a test. The current user owns all files written there.
    pub fn at(etc: impl Into<PathBuf>) -> Self {
        Self { config_dir: etc.into(), daemon_ids: None }
    }

    pub fn path(&self, file: EnrollmentFile) -> PathBuf {
        match (file.path_and_readers().0.strip_prefix("../"), self.config_dir.parent()) {
            (Some(sibling), Some(parent)) => parent.join(sibling),
            _ => self.config_dir.join(file.path_and_readers().0),
        }
    }

    /// Returns whether `file` exists. Fails if it exists but is unreadable.
    pub fn has_file(&self, file: EnrollmentFile) -> Result<bool, EnrollmentError> {
        self.read(file).map(|text| text.is_some())
    }

    /// Returns whether this machine has any certificate from a cluster.
    pub fn has_certificates(&self) -> Result<bool, EnrollmentError> {
        Ok(self.has_file(EnrollmentFile::Machine)?
            || self.has_file(EnrollmentFile::Store)?
            || self.has_file(EnrollmentFile::Root)?)
    }

    /// Returns whether the directory is free for a new enrollment: it is empty, or contains only files left by a failed
    /// join.
    pub fn is_free_for_enrollment(&self) -> Result<bool, EnrollmentError> {
        let has_key =
            self.has_file(EnrollmentFile::AuthorityKey)? || self.has_file(EnrollmentFile::SealedKey)?;
        let has_more = has_key || self.has_certificates()? || self.has_file(EnrollmentFile::Config)?;
        // A CA file counts as a leftover only if Muster created that CA. The operator may have installed an external
        // one.
        Ok(!has_more && self.read(EnrollmentFile::Authority)?.is_none_or(|text| is_cluster_ca(&text)))
    }

    /// Returns the contents of `file`, or `None` if it does not exist.
    pub fn read(&self, file: EnrollmentFile) -> Result<Option<String>, EnrollmentError> {
        let path = self.path(file);
        match fs::read_to_string(&path) {
            Ok(text) => Ok(Some(text)),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(cause) => Err(EnrollmentError::Read { path, cause }),
        }
    }

    /// Replaces `file` atomically and durably.
    pub fn write(&self, file: EnrollmentFile, text: &str) -> Result<(), EnrollmentError> {
        let path = self.path(file);
        let (_, access) = file.path_and_readers();
        replace_atomically(&path, text.as_bytes(), self.mode(access), self.owner(access))
            .map_err(|cause| EnrollmentError::Write { path, cause })
    }

    pub fn remove(&self, file: EnrollmentFile) -> Result<(), EnrollmentError> {
        let path = self.path(file);
        match fs::remove_file(&path) {
            Err(cause) if cause.kind() != ErrorKind::NotFound => Err(EnrollmentError::Write { path, cause }),
            _ => Ok(()),
        }
    }

    /// Loads the private key from `file`. If the file is missing, generates a key and saves it there, so that a retried
    /// certificate request uses the same key.
    pub fn load_or_create_key(&self, file: EnrollmentFile) -> Result<PrivateKey, EnrollmentError> {
        // During a renewal the file holds two keys; the first belongs to the current certificate.
        if let Some(text) = self.read(file)? {
            return Ok(PrivateKey::all_from_pem(&text)?
                .into_iter()
                .next()
                .ok_or(AuthorityError::NoKeyFound)?);
        }
        let key = PrivateKey::generate()?;
        self.write(file, &key.to_pem())?;
        Ok(key)
    }

    /// Atomically writes a file outside the enrollment directory, such as a user's key.
    pub fn write_outside_enrollment_dir(path: &Path, text: &str, mode: u32) -> Result<(), EnrollmentError> {
        replace_atomically(path, text.as_bytes(), mode, None)
            .map_err(|cause| EnrollmentError::Write { path: path.into(), cause })
    }

    /// Takes the exclusive lock on the local CA keys, blocking until it is free. Dropping the returned file releases
    /// the lock.
    pub fn lock_ca_keys(&self) -> Result<fs::File, EnrollmentError> {
        let path = self.path(EnrollmentFile::Authority).parent().unwrap_or(&self.config_dir).to_path_buf();
        let locked = fs::File::open(&path).and_then(|directory| directory.lock().map(|()| directory));
        locked.map_err(|cause| EnrollmentError::Read { path, cause })
    }

    /// Waits for the exclusive lock on certificate renewal. Dropping the returned file releases the lock.
    pub(super) async fn lock_certificates(&self) -> Result<fs::File, EnrollmentError> {
        let read_error = |cause| EnrollmentError::Read { path: self.config_dir.clone(), cause };
        let directory = fs::File::open(&self.config_dir).map_err(read_error)?;
        loop {
            match directory.try_lock() {
                Ok(()) => return Ok(directory),
                // Poll instead of blocking, because the holder may be waiting for the store.
                Err(TryLockError::WouldBlock) => tokio::time::sleep(LOCK_POLL_INTERVAL).await,
                Err(TryLockError::Error(cause)) => return Err(read_error(cause)),
            }
        }
    }

    /// Writes a secret to `path`, readable only by the store node's user.
    pub(super) fn write_store_secret(&self, path: &Path, text: &str) -> Result<(), EnrollmentError> {
        let access = FileReaders::Store;
        replace_atomically(path, text.as_bytes(), self.mode(access), self.owner(access))
            .map_err(|cause| EnrollmentError::Write { path: path.into(), cause })
    }

    /// Returns whether this is the machine's real directory and not a test directory.
    pub(super) fn is_system_directory(&self) -> bool {
        self.daemon_ids.is_some()
    }

    fn mode(&self, access: FileReaders) -> u32 {
        match access {
            FileReaders::All => 0o644,
            FileReaders::Daemons => 0o640,
            FileReaders::Store | FileReaders::Root => 0o600,
        }
    }

    fn owner(&self, access: FileReaders) -> Option<(u32, u32)> {
        let (user, group) = self.daemon_ids?;
        Some(match access {
            // No chown is needed: the writer is root, and the group has no extra permissions.
            FileReaders::All | FileReaders::Root => return None,
            FileReaders::Daemons => (0, group),
            FileReaders::Store => (user, group),
        })
    }
}

/// Replaces a file atomically by writing and renaming a temporary file.
fn replace_atomically(path: &Path, bytes: &[u8], mode: u32, owner: Option<(u32, u32)>) -> io::Result<()> {
    let directory = path.parent().ok_or(ErrorKind::InvalidInput)?;
    fs::create_dir_all(directory)?;
    atomic_file::replace_with(path, &path.with_added_extension("new"), 0o600, |file| {
        let metadata = file.metadata()?;
        // Call chown only if the owner differs. The agent also renews certificates, and it is not permitted to call chown.
        if let Some((user, group)) = owner.filter(|owner| *owner != (metadata.uid(), metadata.gid())) {
            fchown(&*file, Some(user), Some(group))?;
        }
        file.set_permissions(Permissions::from_mode(mode))?;
        file.write_all(bytes)?;
        file.sync_all()
    })?;
    fs::File::open(directory)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_replaced_with_the_correct_mode() {
        let temp_dir = tempfile::tempdir().unwrap();
        let directory = EnrollmentDir::at(temp_dir.path());
        for (file, mode) in [
            (EnrollmentFile::Authority, 0o644),
            (EnrollmentFile::AuthorityKey, 0o600),
            (EnrollmentFile::StoreKey, 0o640),
            (EnrollmentFile::RootKey, 0o600),
            (EnrollmentFile::Config, 0o644),
        ] {
            assert_eq!(directory.read(file).unwrap(), None);
            for text in ["one", "two"] {
                directory.write(file, text).unwrap();
                assert_eq!(directory.read(file).unwrap().as_deref(), Some(text));
            }
            let path = directory.path(file);
            assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, mode, "{file:?}");
            directory.remove(file).unwrap();
            directory.remove(file).unwrap();
        }
        assert_eq!(fs::read_dir(temp_dir.path().join("tls")).unwrap().count(), 0, "nothing is left over");
    }

    #[test]
    fn a_key_is_made_once() {
        let temp_dir = tempfile::tempdir().unwrap();
        let directory = EnrollmentDir::at(temp_dir.path());
        let first = directory.load_or_create_key(EnrollmentFile::MachineKey).unwrap().to_pem();
        assert_eq!(directory.load_or_create_key(EnrollmentFile::MachineKey).unwrap().to_pem(), first);
        directory.write(EnrollmentFile::MachineKey, "nonsense").unwrap();
        std::assert_matches!(
            directory.load_or_create_key(EnrollmentFile::MachineKey),
            Err(EnrollmentError::Authority(_))
        );
    }
}
