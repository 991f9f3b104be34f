//! Reads the kernel's list of mounts.
//!
//! A device number would miss a bind mount, and take a subvolume for a mount. Reading the kernel's list also touches no
//! network file system that hangs.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

/// The mount points in and below one directory, relative to it. A move with data crosses none of them: they belong to the
/// machine, and may be shared.
#[derive(Debug, Default)]
pub(crate) struct Mounts {
    /// The outermost mount points below the directory.
    pub below: BTreeSet<PathBuf>,
    /// The directory and its parent lie on different mounts, so nothing can be renamed out of it.
    pub is_root: bool,
}

impl Mounts {
    pub(crate) fn of(directory: &Path) -> io::Result<Self> {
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
    pub(crate) fn parents(&self) -> BTreeSet<&Path> {
        self.below.iter().flat_map(|point| point.ancestors().skip(1)).chain([Path::new("")]).collect()
    }
}

/// A mounted file system.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct FileSystem {
    /// `MAJOR:MINOR`, which is the same for all mounts and subvolumes of a file system.
    pub device: Vec<u8>,
    pub mount_point: PathBuf,
    /// The file system itself is read-only, and not merely this mount of it, as in a sandbox.
    pub is_read_only: bool,
    /// The data lies on a disk or in the memory of this machine.
    pub is_local: bool,
}

pub(crate) fn file_systems(table: &[u8]) -> Vec<FileSystem> {
    let parse = |line: &[u8]| {
        let fields: Vec<&[u8]> = line.split(|byte| *byte == b' ').collect();
        let [kind, source, options] = *fields.last_chunk()?;
        Some(FileSystem {
            device: fields.get(2)?.to_vec(),
            mount_point: unescape(fields.get(4)?),
            is_read_only: options.split(|byte| *byte == b',').next() == Some(b"ro"),
            is_local: matches!(kind, b"zfs" | b"tmpfs")
                || source.starts_with(b"/dev/") && source != b"/dev/fuse",
        })
    };
    table.split(|byte| *byte == b'\n').filter_map(parse).collect()
}

/// Returns the file system that holds `path`, which must be canonical.
pub(crate) fn file_system_of<'a>(mounts: &'a [FileSystem], path: &Path) -> Option<&'a FileSystem> {
    let above = mounts.iter().filter(|mount| path.starts_with(&mount.mount_point));
    // The last of equally long mount points covers the others.
    above.max_by_key(|mount| mount.mount_point.as_os_str().len())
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
    let directory = Path::new("/var/lib");
    assert!(
        file_system_of(&file_systems(input), directory)
            .is_none_or(|mount| directory.starts_with(&mount.mount_point))
    );
    let mounts = Mounts::parse(input, directory);
    assert!(
        mounts.below.iter().all(|point| point.is_relative() && !mounts.parents().contains(point.as_path()))
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_only_mount_is_no_read_only_file_system() {
        let table = b"1 0 0:31 / / ro - overlay composefs ro,redirect_dir=on\n2 1 8:4 /var /var ro - xfs /dev/sda4 rw,attr2\n";
        let is_read_only = |path| file_system_of(&file_systems(table), Path::new(path)).unwrap().is_read_only;
        assert_eq!(["/", "/variant", "/var/lib"].map(is_read_only), [true, true, false]);
    }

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
