//! Walks the data in a directory, for its size and for a checksum that two machines can compare.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt};
use std::path::{Component, Path, PathBuf};

use crc32fast::Hasher;
use nix::errno::Errno;
use nix::unistd::{Whence, lseek};

use crate::mounts::Mounts;

/// Start of the name of a directory in which a copy is assembled. Eight hexadecimal digits follow.
pub(super) const STAGING_PREFIX: &str = ".muster-move-";
/// Name prefix of a directory that holds the data which a copy has displaced.
pub(super) const OLD_DATA_DIR_PREFIX: &str = ".muster-old-";
/// Belongs to the file system, if the data has one of its own.
pub(super) const LOST_AND_FOUND: &str = "lost+found";

const BLOCK_BYTES: usize = 64 << 10;
const MAX_NAMED_LINKS: usize = 5;

/// Returns whether an entry at the top of a volume or state directory is part of its data.
pub(super) fn is_data(name: &OsStr) -> bool {
    name != LOST_AND_FOUND && !is_staging(name) && !has_order_id(name, OLD_DATA_DIR_PREFIX)
}

pub(super) fn is_staging(name: &OsStr) -> bool {
    has_order_id(name, STAGING_PREFIX)
}

fn has_order_id(name: &OsStr, prefix: &str) -> bool {
    let id = name.as_bytes().strip_prefix(prefix.as_bytes());
    id.is_some_and(|id| id.len() == 8 && id.iter().all(u8::is_ascii_hexdigit))
}

/// Visits `root` and all data below it, in no particular order. Follows no link, and skips `mounts` and files that have just
/// vanished.
fn walk(
    root: &Path,
    mounts: &Mounts,
    mut visit: impl FnMut(&Path, &Metadata) -> io::Result<()>,
) -> io::Result<()> {
    let mut visit_directory = |directory: &Path, pending: &mut Vec<PathBuf>| {
        visit(directory, &fs::metadata(directory)?)?;
        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            if entry.path().strip_prefix(root).is_ok_and(|path| mounts.below.contains(path)) {
                continue;
            }
            match entry.metadata() {
                _ if directory == root && !is_data(&entry.file_name()) => {}
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Ok(metadata) if metadata.is_dir() => pending.push(entry.path()),
                metadata => visit(&entry.path(), &metadata?)?,
            }
        }
        Ok::<_, io::Error>(())
    };
    let mut pending = vec![root.to_path_buf()];
    while let Some(directory) = pending.pop() {
        match visit_directory(&directory, &mut pending) {
            Err(error) if error.kind() == io::ErrorKind::NotFound && directory != root => {}
            visited => visited?,
        }
    }
    Ok(())
}

/// Returns the disk space that the data takes, as du(1) does, and its
/// [`outward_links`](muster_model::homes::transfer::DataUsage::outward_links). `alias` is the path by which units reach `root`.
pub(super) fn measure_size_and_links(
    root: &Path,
    alias: &Path,
    mounts: &Mounts,
) -> io::Result<(u64, (Vec<String>, u64))> {
    let (mut total, mut links, mut link_count) = (0, Vec::new(), 0);
    walk(root, mounts, |path, metadata| {
        let target = metadata.is_symlink().then(|| fs::read_link(path).ok()).flatten();
        let is_inside = |target: &PathBuf| {
            let resolved = normalize(&path.with_file_name("").join(target));
            resolved.starts_with(root) || resolved.starts_with(alias)
        };
        if let Some(target) = target.filter(|target| !is_inside(target)) {
            let name = path.strip_prefix(root).unwrap_or(path);
            links.extend(
                (links.len() < MAX_NAMED_LINKS)
                    .then(|| format!("{} -> {}", name.display(), target.display())),
            );
            link_count += 1;
        }
        total += metadata.blocks() * 512 / if metadata.is_dir() { 1 } else { metadata.nlink().max(1) };
        Ok(())
    })?;
    Ok((total, (links, link_count)))
}

/// Removes each `..` from a path, without looking at the disk.
fn normalize(path: &Path) -> PathBuf {
    path.components().fold(PathBuf::new(), |mut normal, part| {
        match part {
            Component::ParentDir => drop(normal.pop()),
            part => normal.push(part),
        }
        normal
    })
}

/// Returns a checksum of the names, types, modes, owners, modification times, link targets and contents below `root`. It
/// detects accidents; TLS prevents tampering. Calls `on_progress` for each entry and block.
pub(super) fn tree_checksum(
    root: &Path,
    mounts: &Mounts,
    mut on_progress: impl FnMut() -> io::Result<()>,
) -> io::Result<u64> {
    let (mut sum, mut block) = (0_u64, vec![0; BLOCK_BYTES]);
    // The contents of the files that have several names, by device and inode.
    let mut linked = HashMap::<_, Hasher>::new();
    walk(root, mounts, |path, metadata| {
        on_progress()?;
        // tar(1) leaves sockets out.
        if metadata.file_type().is_socket() {
            return Ok(());
        }
        let mut hasher = Hasher::new();
        hasher.update(path.strip_prefix(root).unwrap_or(path).as_os_str().as_bytes());
        // File systems differ in the fractions of a second that they store.
        for field in [metadata.mode().into(), metadata.uid().into(), metadata.gid().into(), metadata.mtime()]
        {
            hasher.update(&i64::to_le_bytes(field));
        }
        if metadata.is_symlink() {
            hasher.update(fs::read_link(path)?.as_os_str().as_bytes());
        } else if metadata.is_file() {
            let inode = (metadata.dev(), metadata.ino());
            let content = match linked.get(&inode) {
                Some(content) => content.clone(),
                None => hash_content(&File::open(path)?, metadata.len(), &mut block, &mut on_progress)?,
            };
            hasher.combine(&content);
            linked.extend((metadata.nlink() > 1).then_some((inode, content)));
        }
        // A sum does not depend on the order of a directory's entries.
        sum = sum.wrapping_add(hasher.finalize().into());
        Ok(())
    })?;
    Ok(sum)
}

/// Leaves out the blocks that hold only zeros, so holes cost no time and may lie elsewhere in the copy.
fn hash_content(
    file: &File,
    length: u64,
    buffer: &mut [u8],
    mut on_progress: impl FnMut() -> io::Result<()>,
) -> io::Result<Hasher> {
    static ZEROS: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];
    let mut hasher = Hasher::new();
    hasher.update(&length.to_le_bytes());
    let mut offset = 0;
    while offset < length {
        offset = match lseek(file, offset as i64, Whence::SeekData) {
            Err(Errno::ENXIO) => break,
            data => data? as u64 / BLOCK_BYTES as u64 * BLOCK_BYTES as u64,
        };
        let block = &mut buffer[..length.saturating_sub(offset).min(BLOCK_BYTES as u64) as usize];
        file.read_exact_at(block, offset)?;
        if *block != ZEROS[..block.len()] {
            hasher.update(&offset.to_le_bytes());
            hasher.update(block);
        }
        offset += BLOCK_BYTES as u64;
        on_progress()?;
    }
    Ok(hasher)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the checksum of 100 names for the same three blocks, and the number of steps that it took.
    fn checksum(add_name: fn(&Path, &Path) -> io::Result<()>) -> (u64, usize) {
        let (directory, mut steps) = (tempfile::tempdir().unwrap(), 0);
        let names = Vec::from_iter((0..100).map(|number| directory.path().join(number.to_string())));
        fs::write(&names[0], [7; 3 * BLOCK_BYTES]).unwrap();
        names[1..].iter().for_each(|name| add_name(&names[0], name).unwrap());
        for path in names.iter().map(PathBuf::as_path).chain([directory.path()]) {
            File::open(path).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
        }
        let count = || {
            steps += 1;
            Ok(())
        };
        (tree_checksum(directory.path(), &Mounts::default(), count).unwrap(), steps)
    }

    #[test]
    fn a_file_with_many_names_is_read_once_and_counts_like_its_copies() {
        let (linked, copied) =
            (checksum(|from, to| fs::hard_link(from, to)), checksum(|from, to| fs::copy(from, to).map(drop)));
        assert_eq!((linked.0, linked.1, copied.1), (copied.0, 101 + 3, 101 + 300));
    }
}
