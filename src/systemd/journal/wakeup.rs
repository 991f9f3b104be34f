//! Reduces the latency of `journalctl --follow`.
//!
//! journald writes entries at once, but notifies readers only every 250 ms (`POST_CHANGE_TIMER_INTERVAL_USEC` in
//! `journald-server.c`). However, journalctl also checks for entries whenever any file in its journal directory changes.
//! This module therefore gives journalctl a directory with links to the journals, and repeatedly touches a file in that
//! directory.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use tokio_util::task::AbortOnDropHandle;

use muster_base::process;

/// Directory with symlinks to the journals, from which `journalctl --follow` reads. The agent touches a file in it to
/// make journalctl check for new entries.
const JOURNAL_FOLLOW_DIR: &str = "/run/muster/journal";

/// The persistent and the volatile journal. Each has a subdirectory named after the machine id.
const JOURNAL_DIRS: [&str; 2] = ["/var/log/journal", "/run/log/journal"];

const WAKE_INTERVAL: Duration = Duration::from_millis(25);

/// Periodically wakes the `journalctl --follow` processes, until dropped.
#[derive(Debug)]
pub(super) struct JournalctlWaker {
    _task: AbortOnDropHandle<()>,
}

/// Prepares the directory from which `journalctl --follow` reads with low latency. Returns the directory and a shared
/// handle that keeps waking the journalctl processes.
///
/// # Errors
/// The directory cannot be created, or no journal exists. journalctl can then still follow the journal directly, at a
/// higher latency.
pub(super) fn prepare_follow_directory(
    machine_id: &str,
) -> io::Result<(&'static Path, Arc<JournalctlWaker>)> {
    static SHARED_WAKER: Mutex<Weak<JournalctlWaker>> = Mutex::new(Weak::new());
    let directory = Path::new(JOURNAL_FOLLOW_DIR);
    let mut shared = SHARED_WAKER.lock().expect("journal waker lock poisoned");
    link_journals(directory, machine_id)?;
    if let Some(waker) = shared.upgrade() {
        return Ok((directory, waker));
    }
    let wake_file = File::create(directory.join("bell"))?;
    let task = process::spawn(async move {
        // Ignore errors such as a full disk: they only delay followers.
        loop {
            tokio::time::sleep(WAKE_INTERVAL).await;
            let _ = wake_file.set_len(0);
        }
    });
    let waker = Arc::new(JournalctlWaker { _task: AbortOnDropHandle::new(task) });
    *shared = Arc::downgrade(&waker);
    Ok((directory, waker))
}

/// Creates symlinks to the journal directories that currently exist. The persistent journal may appear later.
fn link_journals(directory: &Path, machine_id: &str) -> io::Result<()> {
    fs::create_dir_all(directory)?;
    // journalctl reads only subdirectories named like a machine id, so name the second link with the reversed id.
    let reversed_id: String = machine_id.chars().rev().collect();
    let mut found = false;
    for (journals, name) in JOURNAL_DIRS.iter().zip([machine_id, &reversed_id]) {
        let (journal, link): (PathBuf, _) = (Path::new(journals).join(machine_id), directory.join(name));
        if !journal.is_dir() {
            continue;
        }
        found = true;
        match symlink(&journal, &link) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            result => result?,
        }
    }
    if found { Ok(()) } else { Err(io::ErrorKind::NotFound.into()) }
}
