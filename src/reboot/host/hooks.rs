//! Finds the reboot hooks in a directory.

use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use muster_config::is_deliberately_unused;

pub const PRE_REBOOT_DIR: &str = "pre-reboot.d";
pub const POST_REBOOT_DIR: &str = "post-reboot.d";

/// Returns a directory's executables sorted by name. Skips hidden files and backups of editors and package managers.
///
/// # Errors
/// The directory exists but cannot be listed.
pub fn list_executables(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = match std::fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut programs = entries.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
    programs.retain(|path| {
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or(".");
        let is_backup = [".dpkg-", ".rpm", "~", ".bak", ".swp"].iter().any(|end| name.contains(end));
        !name.starts_with('.') && !is_backup && is_executable(path)
    });
    programs.sort();
    Ok(programs)
}

/// Returns the files in both hook directories below `parent` that look like hooks but are not executable.
pub fn list_ignored(parent: &Path) -> Vec<String> {
    // A directory that cannot be listed fails the reboot, with a message of its own.
    let entries = [PRE_REBOOT_DIR, POST_REBOOT_DIR]
        .into_iter()
        .flat_map(|name| std::fs::read_dir(parent.join(name)))
        .flatten()
        .flatten();
    let ignored = entries
        .map(|entry| entry.path())
        .filter(|path| !is_executable(path) && !is_deliberately_unused(path));
    let mut paths: Vec<String> = ignored.map(|path| path.display().to_string()).collect();
    paths.sort();
    paths
}

fn is_executable(path: &Path) -> bool {
    std::fs::metadata(path)
        .is_ok_and(|metadata| metadata.is_file() && metadata.permissions().mode() & 0o111 != 0)
}
#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_hook_executables_are_listed_in_name_order() {
        let directory = tempfile::tempdir().unwrap();
        for (name, mode) in
            [("20-b", 0o755), ("10-a", 0o700), ("README", 0o644), (".x", 0o755), ("10-a.dpkg-old", 0o755)]
        {
            let path = directory.path().join(name);
            std::fs::write(&path, "").unwrap();
            std::fs::set_permissions(&path, PermissionsExt::from_mode(mode)).unwrap();
        }
        let names: Vec<_> = list_executables(directory.path())
            .unwrap()
            .iter()
            .map(|path| path.file_name().unwrap().to_str().unwrap().to_string())
            .collect();
        assert_eq!(names, ["10-a", "20-b"]);
        assert!(list_executables(Path::new("/no/such/folder")).unwrap().is_empty());
    }
}
