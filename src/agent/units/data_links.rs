//! The symbolic links by which systemd checks a unit's data before each start, also one by a timer or a socket.
//!
//! A link leads to `/dev/null`. Once its location is known to hold data, it leads there by way of that location, and so
//! dangles if that is gone. Changing a link needs no daemon-reload.
//!
//! The unit's drop-in asserts that the link resolves. Recent versions of systemd test no assertion for `Restart=`, so the
//! link is also an `EnvironmentFile=`, which systemd reads before it creates a state directory or runs a command.

use std::io;
use std::path::{Path, PathBuf};

use muster_base::ids::UnitName;
use muster_model::unitfile;

/// Number of characters of a location that its link's name repeats, for systemd's message about a failed assertion.
const MAX_NAME_CHARS: usize = 100;

/// Number of `..` that lead from any location to the root directory.
const MAX_LOCATION_DEPTH: usize = 64;

#[derive(Clone, Debug)]
pub(crate) struct DataLinks(PathBuf);

impl DataLinks {
    pub(crate) fn below(run_directory: &Path) -> Self {
        Self(run_directory.join("data"))
    }

    /// Makes the link for `location` lead through `required`, and returns the lines for the drop-in. Without `may_replace`, an
    /// existing link stays as it is.
    pub(crate) fn write(
        &self,
        unit: &UnitName,
        location: &str,
        required: Option<PathBuf>,
        may_replace: bool,
    ) -> io::Result<String> {
        let target =
            required.map_or("/".into(), |path| path.join("../".repeat(MAX_LOCATION_DEPTH))).join("dev/null");
        let directory = self.directory(unit);
        let name = location
            .trim_start_matches('/')
            .replace(|character: char| !character.is_ascii_alphanumeric(), "-");
        let link = directory.join(format!("{name:.MAX_NAME_CHARS$}.{:.8}", unitfile::hash(location)));
        if !link.read_link().is_ok_and(|present| present == target || !may_replace) {
            let temporary = directory.join(".new");
            std::fs::create_dir_all(directory)?;
            // If a leftover cannot be removed, creating the link fails.
            let _ = std::fs::remove_file(&temporary);
            std::os::unix::fs::symlink(target, &temporary)?;
            std::fs::rename(temporary, &link)?;
        }
        Ok(format!("[Unit]\nAssertPathExists={0}\n[Service]\nEnvironmentFile={0}\n", link.display()))
    }

    pub(crate) fn directory(&self, unit: &UnitName) -> PathBuf {
        self.0.join(unitfile::hash(unit.as_str()))
    }
}
