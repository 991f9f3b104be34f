//! Reduces the latency of `journalctl --follow`.
//!
//! journald writes entries at once, but notifies readers only every 250 ms (`POST_CHANGE_TIMER_INTERVAL_USEC` in
//! `journald-server.c`). journalctl also wakes on any change in its directory. Followers therefore read a directory with
//! links to the journals and a file that is touched repeatedly.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use tokio_util::task::AbortOnDropHandle;

/// The directory that followers read; writable by the agent.
const FOLLOW_DIR: &str = "/run/muster/journal";

/// The persistent and the volatile journal. Each has a subdirectory named after the machine id.
const JOURNAL_DIRS: [&str; 2] = ["/var/log/journal", "/run/log/journal"];

const WAKE_INTERVAL: Duration = Duration::from_millis(25);

/// Wakes journal followers periodically until dropped.
#[derive(Debug)]
pub(super) struct JournalWaker {
    _task: AbortOnDropHandle<()>,
}

/// Returns the directory to follow and the waker, which all followers share.
///
/// # Errors
/// The directory cannot be created, or no journal exists. Following still works without it, at a higher latency.
pub(super) fn prepare_follow(machine_id: &str) -> io::Result<(&'static Path, Arc<JournalWaker>)> {
    static BELL: Mutex<Weak<JournalWaker>> = Mutex::new(Weak::new());
    let folder = Path::new(FOLLOW_DIR);
    let mut shared = BELL.lock().expect("nobody panics with it");
    link(folder, machine_id)?;
    if let Some(bell) = shared.upgrade() {
        return Ok((folder, bell));
    }
    let clapper = File::create(folder.join("bell"))?;
    let ringing = tokio::spawn(async move {
        // Ignore errors such as a full disk: they only delay followers.
        loop {
            tokio::time::sleep(WAKE_INTERVAL).await;
            let _ = clapper.set_len(0);
        }
    });
    let bell = Arc::new(JournalWaker { _task: AbortOnDropHandle::new(ringing) });
    *shared = Arc::downgrade(&bell);
    Ok((folder, bell))
}

/// Links the journals that exist now. The persistent one may appear later.
fn link(folder: &Path, machine_id: &str) -> io::Result<()> {
    fs::create_dir_all(folder)?;
    // journalctl only reads subdirectories named like a machine id.
    let backwards: String = machine_id.chars().rev().collect();
    let mut found = false;
    for (journals, name) in JOURNAL_DIRS.iter().zip([machine_id, &backwards]) {
        let (journal, link): (PathBuf, _) = (Path::new(journals).join(machine_id), folder.join(name));
        if !journal.is_dir() {
            continue;
        }
        found = true;
        match symlink(&journal, &link) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            made => made?,
        }
    }
    if found { Ok(()) } else { Err(io::ErrorKind::NotFound.into()) }
}
