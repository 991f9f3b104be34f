//! Finds the `.network`, `.volume`, `.image`, `.pod` and `.container` files that a Quadlet file names. podman reads them
//! from one tree of folders, so they need not be next to that file.

use std::collections::{BTreeMap, VecDeque};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use muster_base::util::limited_read;
use muster_model::options::credentials::MAX_TEXT_BYTES;
use muster_model::unitfile::quadlet;

/// Number of entries below one folder after which the search gives up.
const MAX_SEARCHED_ENTRIES: usize = 100_000;

/// Mode bit of directories such as `/tmp`, in which every user can create files.
const STICKY_BIT: u32 = 0o1000;

#[derive(Default)]
pub(super) struct QuadletSearch {
    /// The Quadlet files below each searched folder. `None` if the folder is too large.
    files_by_root: BTreeMap<PathBuf, Option<Vec<PathBuf>>>,
}

impl QuadletSearch {
    /// Returns the file `name` that is nearest to the canonical path `directory`.
    ///
    /// # Errors
    /// Two different files are equally near.
    pub(crate) fn find(
        &mut self,
        directory: &Path,
        applied_folder: Option<&Path>,
        name: &str,
    ) -> Result<Option<PathBuf>, String> {
        if directory.join(name).is_file() {
            return Ok(Some(directory.join(name)));
        }
        for root in search_roots(directory, applied_folder) {
            let files = self.files_by_root.entry(root.into()).or_insert_with(|| quadlet_files_below(root));
            let Some(files) = files else { break };
            let mut found = files.iter().filter(|path| path.ends_with(name));
            let Some(first) = found.next() else { continue };
            let content = |path| limited_read::file(path, MAX_TEXT_BYTES).ok();
            return match found.find(|other| content(*other) != content(first)) {
                None => Ok(Some(first.clone())),
                Some(other) => Err(format!(
                    "{name} could be {} or {}, which differ; rename one, or put it next to this file",
                    first.display(),
                    other.display()
                )),
            };
        }
        Ok(None)
    }
}

/// Returns `directory` and its ancestors up to the top of its git checkout. Outside a checkout they end at its parent or
/// at the working directory. They always reach the applied folder, and never include `/` or a shared folder.
fn search_roots<'a>(directory: &'a Path, applied_folder: Option<&Path>) -> Vec<&'a Path> {
    let is_private = |path: &&Path| {
        path.parent().is_some() && path.metadata().is_ok_and(|it| it.permissions().mode() & STICKY_BIT == 0)
    };
    let mut roots: Vec<&Path> = directory.ancestors().take_while(is_private).collect();
    let level_of = |folder: &Path| roots.iter().position(|root| *root == folder);
    let checkout = roots.iter().position(|root| root.join(".git").exists());
    let working_directory = std::env::current_dir().ok().and_then(|path| level_of(&path));
    let top = checkout.or(working_directory.max(Some(1))).max(applied_folder.and_then(level_of));
    roots.truncate(top.unwrap_or_default() + 1);
    roots
}

/// Skips links to directories, and hidden directories other than `.config`, in which rootless podman keeps its files.
fn quadlet_files_below(root: &Path) -> Option<Vec<PathBuf>> {
    let (mut files, mut pending, mut count) = (Vec::new(), VecDeque::from([root.to_path_buf()]), 0);
    while let Some(directory) = pending.pop_front() {
        for entry in std::fs::read_dir(directory).into_iter().flatten().flatten() {
            count += 1;
            if count > MAX_SEARCHED_ENTRIES {
                return None;
            }
            let name = entry.file_name().to_string_lossy().into_owned();
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                pending.extend((!name.starts_with('.') || name == ".config").then(|| entry.path()));
            } else if quadlet::is_companion_file(&name) || quadlet::service_name(&name).is_some() {
                files.extend(Some(entry.path()).filter(|path| path.is_file()));
            }
        }
    }
    files.sort();
    Some(files)
}
