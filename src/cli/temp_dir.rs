//! Temporary directory for files passed to other programs.

use std::env;
use std::path::{Path, PathBuf};

use muster_base::ids::UnitName;

use crate::Failure;

/// A temporary directory with mode 0700, removed on drop.
pub(crate) struct PrivateTempDir(PathBuf);

impl PrivateTempDir {
    pub(crate) fn new() -> Result<Self, Failure> {
        let template = env::temp_dir().join("muster-XXXXXX");
        nix::unistd::mkdtemp(&template)
            .map(Self)
            .map_err(|error| Failure::new(format!("cannot create {}: {error}", template.display())))
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0
    }

    /// Writes a unit file and returns its path.
    pub(crate) fn write(&self, unit: &UnitName, text: &str) -> Result<PathBuf, Failure> {
        let path = self.0.join(unit.as_str());
        let written = std::fs::write(&path, text);
        written.map_err(|error| Failure::new(format!("{}: {error}", path.display())))?;
        Ok(path)
    }
}

impl Drop for PrivateTempDir {
    fn drop(&mut self) {
        // Ignore errors: the system cleans up temporary files eventually.
        let _ = std::fs::remove_dir_all(&self.0);
    }
}
