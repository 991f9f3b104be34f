//! Temporary directory for files passed to other programs.

use std::env;
use std::io;
use std::path::{Path, PathBuf};

/// A temporary directory with mode 0700, removed on drop.
pub struct PrivateTempDir(PathBuf);

impl PrivateTempDir {
    pub fn new() -> io::Result<Self> {
        let template = env::temp_dir().join("muster-XXXXXX");
        nix::unistd::mkdtemp(&template)
            .map(Self)
            .map_err(|error| io::Error::other(format!("cannot create {}: {error}", template.display())))
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Writes a file and returns its path.
    pub fn write(&self, name: &str, text: &str) -> io::Result<PathBuf> {
        let path = self.0.join(name);
        let written = std::fs::write(&path, text);
        written.map_err(|error| io::Error::other(format!("{}: {error}", path.display())))?;
        Ok(path)
    }
}

impl Drop for PrivateTempDir {
    fn drop(&mut self) {
        // Ignore errors: the system cleans up temporary files eventually.
        let _ = std::fs::remove_dir_all(&self.0);
    }
}
