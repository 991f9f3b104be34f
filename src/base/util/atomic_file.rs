//! Replaces files so that a reader sees either the old or the new content.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// Mode of an ordinary new file, before the umask applies.
pub const DEFAULT_MODE: u32 = 0o666;

/// Writes `bytes` to `temporary`, flushes it and renames it to `path`. Does not flush the directory.
pub fn replace(path: &Path, temporary: &Path, mode: u32, bytes: &[u8]) -> io::Result<()> {
    replace_with(path, temporary, mode, |file| {
        file.write_all(bytes)?;
        file.sync_all()
    })
}

/// Like [`replace`], but `fill` writes the content and, if it must survive a crash, flushes it.
pub fn replace_with(
    path: &Path,
    temporary: &Path,
    mode: u32,
    fill: impl FnOnce(&mut File) -> io::Result<()>,
) -> io::Result<()> {
    // A file left by a crash may have the wrong mode. If it cannot be removed, creating it fails.
    let _ = fs::remove_file(temporary);
    let file = OpenOptions::new().write(true).create_new(true).mode(mode).open(temporary);
    let result = file.and_then(|mut file| fill(&mut file)).and_then(|()| fs::rename(temporary, path));
    if result.is_err() {
        let _ = fs::remove_file(temporary);
    }
    result
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn neither_a_leftover_nor_a_failure_affects_the_file() {
        let directory = tempfile::tempdir().unwrap();
        let [path, temporary] = ["key", "key.new"].map(|name| directory.path().join(name));
        fs::write(&temporary, "left by a crash").unwrap();
        replace(&path, &temporary, 0o600, b"one").unwrap();
        replace_with(&path, &temporary, DEFAULT_MODE, |_| Err(io::ErrorKind::StorageFull.into()))
            .unwrap_err();
        assert_eq!(fs::read(&path).unwrap(), b"one");
        assert_eq!(path.metadata().unwrap().mode() & 0o777, 0o600);
        assert!(!temporary.exists());
    }
}
