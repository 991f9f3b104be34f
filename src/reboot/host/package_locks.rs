//! Detects a running package manager by its fcntl(2) lock. The locks are only queried: holding one, however briefly,
//! would fail a package manager that starts at that moment.

use std::fs::File;
use std::io;
use std::path::Path;

use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;

/// Package managers and their lock files, relative to the root directory.
const LOCK_FILES: [(&str, &str); 5] = [
    // apt holds the frontend lock across its calls of dpkg.
    ("dpkg", "var/lib/dpkg/lock-frontend"),
    ("dpkg", "var/lib/dpkg/lock"),
    ("rpm", "usr/lib/sysimage/rpm/.rpm.lock"),
    ("rpm", "var/lib/rpm/.rpm.lock"),
    // Debian's build of rpm keeps its database in the home directory.
    ("rpm", "root/.rpmdb/.rpm.lock"),
];

/// Describes the first package manager's lock below `root` that is held or cannot be checked.
pub(crate) fn describe_held_lock(root: &Path) -> Option<String> {
    LOCK_FILES.iter().find_map(|(manager, file)| {
        let path = root.join(file);
        let lock = format!("{manager}'s lock {}", path.display());
        Some(match write_lock_holder(&path).transpose()? {
            Ok(pid) if pid > 0 => format!("a package manager is running: process {pid} holds {lock}"),
            Ok(_) => format!("a package manager is running: {lock} is held"),
            Err(error) => format!("cannot check {lock}: {error}"),
        })
    })
}

/// Returns the process that holds a write lock on `path`. The id is not positive if the kernel cannot name the process.
fn write_lock_holder(path: &Path) -> io::Result<Option<libc::pid_t>> {
    let file = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        file => file?,
    };
    // Only write locks conflict with a read lock. Any user can take a read lock on rpm's world-readable file, and must
    // not block reboots with it.
    let mut lock = whole_file_lock(libc::F_RDLCK);
    fcntl(&file, FcntlArg::F_GETLK(&mut lock))?;
    Ok((libc::c_int::from(lock.l_type) != libc::F_UNLCK).then_some(lock.l_pid))
}

fn whole_file_lock(kind: libc::c_int) -> libc::flock {
    libc::flock { l_type: kind as _, l_whence: libc::SEEK_SET as _, l_start: 0, l_len: 0, l_pid: 0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_write_lock_blocks() {
        let root = tempfile::tempdir().unwrap();
        assert_eq!(describe_held_lock(root.path()), None);
        for (manager, file) in LOCK_FILES {
            let path = root.path().join(file);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            let file = File::create_new(&path).unwrap();
            let held = format!("a package manager is running: {manager}'s lock {} is held", path.display());
            for (kind, expected) in
                [(libc::F_WRLCK, Some(held)), (libc::F_RDLCK, None), (libc::F_UNLCK, None)]
            {
                // Unlike a process's lock, an open file description's lock is visible to the same process.
                fcntl(&file, FcntlArg::F_OFD_SETLK(&whole_file_lock(kind))).unwrap();
                assert_eq!(describe_held_lock(root.path()), expected);
            }
        }
    }

    #[test]
    fn a_lock_that_cannot_be_checked_blocks() {
        let root = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("var", root.path().join("var")).unwrap();
        assert!(describe_held_lock(root.path()).unwrap().starts_with("cannot check dpkg's lock"));
    }
}
