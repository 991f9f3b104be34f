//! Checks that starting a store node by hand does not damage the setup of this machine.

use std::fs::{File, TryLockError};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use nix::unistd::{Uid, User};

use muster_daemon::instance::DAEMON_USER;
use muster_enrollment::{self as enrollment, EnrollmentDir};

use super::{SetupError, usage};

/// Fails if this process runs as root and the data directory belongs to the `muster` user. Root would create files there
/// that `muster-store.service` could not open later.
pub fn refuse_root_on_service_data_dir(data_dir: &Path) -> Result<(), SetupError> {
    // If the directory does not exist yet, check its nearest existing ancestor.
    let absolute = std::path::absolute(data_dir)?;
    let existing =
        absolute.ancestors().find_map(|ancestor| Some((ancestor, std::fs::metadata(ancestor).ok()?)));
    let Some((data_dir, ancestor)) = existing else { return Ok(()) };
    let service = User::from_name(DAEMON_USER).ok().flatten();
    if Uid::effective().is_root() && service.is_some_and(|user| user.uid.as_raw() == ancestor.uid()) {
        if is_data_dir_in_use(&absolute) {
            return Err(usage(format!(
                "a store node is already running in {} (systemctl status muster-store); to run it manually, stop it \
                 and prefix this command with `runuser -u {DAEMON_USER} --`",
                absolute.display()
            )));
        }
        return Err(usage(format!(
            "{} belongs to the user {DAEMON_USER}, which runs muster-store.service: stop the service and prefix this \
             command with `runuser -u {DAEMON_USER} --`",
            data_dir.display()
        )));
    }
    Ok(())
}

/// Fails if this machine belongs to a cluster but is not a store member. A node started here would bootstrap a second,
/// separate store.
pub fn refuse_non_member_machine() -> Result<(), SetupError> {
    // Without the service user, this machine cannot have joined a cluster.
    let Ok(directory) = EnrollmentDir::system() else { return Ok(()) };
    let has = |file| directory.read(file).is_ok_and(|text| text.is_some());
    if has(enrollment::EnrollmentFile::Machine) && !has(enrollment::EnrollmentFile::Store) {
        return Err(usage(
            "this machine is in a cluster but is not a store member: to make it one, run `muster leave`, then `muster \
             join` with a token from `muster token create --store`. To start a separate store, pass \
             --listen-client-urls",
        ));
    }
    Ok(())
}

/// Returns whether a store node is running in `data_dir`, by testing the exclusive flock(2) that sled holds on its
/// database file. Creates no files.
fn is_data_dir_in_use(data_dir: &Path) -> bool {
    File::open(data_dir.join("state/db"))
        .is_ok_and(|file| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_data_directory_is_in_use_while_its_database_is_open() {
        let directory = tempfile::tempdir().unwrap();
        assert!(!is_data_dir_in_use(directory.path()));
        let _database = sled::open(directory.path().join("state")).unwrap();
        assert!(is_data_dir_in_use(directory.path()));
    }
}
