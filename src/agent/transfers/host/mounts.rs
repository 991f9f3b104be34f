//! Finds the mount points in and below a directory. A move crosses none of them: they belong to the machine, and may be shared.
//!
//! A device number would miss a bind mount, and take a subvolume for a mount. Reading the kernel's list also touches no
//! network file system that hangs.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

/// The paths are relative to one directory.
#[derive(Debug, Default)]
pub(super) struct Mounts {
    /// The outermost mount points below the directory.
    pub below: BTreeSet<PathBuf>,
    /// The directory and its parent lie on different mounts, so nothing can be renamed out of it.
    pub is_root: bool,
}

impl Mounts {
    pub(super) fn of(directory: &Path) -> io::Result<Self> {
        let directory = fs::canonicalize(directory)?;
        let mut mounts = Self::parse(&fs::read("/proc/self/mountinfo")?, &directory);
        mounts.is_root |= fs::metadata(&directory)?.dev() != fs::metadata(directory.join(".."))?.dev();
        Ok(mounts)
    }

    /// The fifth field of each line is the mount point; see proc_pid_mountinfo(5).
    fn parse(table: &[u8], directory: &Path) -> Self {
        let points =
            table.split(|byte| *byte == b'\n').filter_map(|line| line.split(|byte| *byte == b' ').nth(4));
        let mut all: BTreeSet<PathBuf> =
            points.filter_map(|field| Some(unescape(field).strip_prefix(directory).ok()?.into())).collect();
        let is_root = all.remove(Path::new(""));
        let is_outermost = |point: &&PathBuf| !point.ancestors().skip(1).any(|parent| all.contains(parent));
        Self { below: all.iter().filter(is_outermost).cloned().collect(), is_root }
    }

    /// Returns the directories that must stay in place for the mount points to do so, outermost first. The first is the
    /// empty path.
    pub(super) fn parents(&self) -> BTreeSet<&Path> {
        self.below.iter().flat_map(|point| point.ancestors().skip(1)).chain([Path::new("")]).collect()
    }
}

/// The kernel writes white space and backslashes as three octal digits.
fn unescape(mut field: &[u8]) -> PathBuf {
    let mut bytes = Vec::new();
    while let Some((&first, rest)) = field.split_first() {
        let digits = rest.get(..3).filter(|_| first == b'\\').and_then(|digits| str::from_utf8(digits).ok());
        let escaped = digits.and_then(|digits| u8::from_str_radix(digits, 8).ok());
        bytes.push(escaped.unwrap_or(first));
        field = &rest[if escaped.is_some() { 3 } else { 0 }..];
    }
    OsString::from_vec(bytes).into()
}

/// Fuzz target for the kernel's list of mounts; see `tests/fuzz`.
#[cfg(feature = "test-hooks")]
pub fn fuzz_mount_table(input: &[u8]) {
    let mounts = Mounts::parse(input, Path::new("/var/lib"));
    assert!(
        mounts.below.iter().all(|point| point.is_relative() && !mounts.parents().contains(point.as_path()))
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_outermost_mounts_below_the_directory_count() {
        let points = [
            "/",
            "/var/lib/app",
            "/var/lib/apple/x",
            r"/var/lib/app/a\040b/c",
            r"/var/lib/app/a\040b/c/d",
            r"/var/lib/app/\",
        ];
        let table: String =
            points.map(|point| format!("36 35 98:0 /root {point} rw - ext4 /dev/sda rw\n")).concat();
        let mounts = Mounts::parse(table.as_bytes(), Path::new("/var/lib/app"));
        assert!(mounts.is_root);
        assert_eq!(mounts.below, ["a b/c", "\\"].map(PathBuf::from).into());
        assert_eq!(mounts.parents(), ["", "a b"].map(Path::new).into());
    }
}
