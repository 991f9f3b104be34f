//! Reads and validates the unit files in a folder.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use crate::cli::Failure;
use crate::cli::arguments::unit_name;
use crate::cli::commands::unit::{combine_failures, source};
use crate::ids::UNIT_SUFFIXES;
use crate::model::nearest::most_similar_word;
use crate::model::options::credentials::CredentialOptions;
use crate::model::unitfile::quadlet;
use crate::ops::folder::{FolderFile, UnitFolder};

const MAX_FOLDER_ENTRIES: usize = 10_000;

/// Extensions of the Quadlet files that define a unit. `read_local_unit` rejects those that Muster does not support.
const QUADLET_UNIT_TYPES: [&str; 4] = ["container", "pod", "kube", "build"];

/// Common file extensions that resemble a unit type. They are not reported as misspelled unit types.
const KNOWN_NON_UNIT_EXTENSIONS: [&str; 5] = ["patch", "swp", "conf", "sock", "tar"];

#[derive(Debug, PartialEq, Eq)]
enum FolderEntryKind {
    Unit,
    /// A hidden file or an editor's backup.
    Ignored,
    Skipped,
}

/// Reads the unit files directly in `directory`.
///
/// # Errors
/// The folder has no unit file, or a file is invalid. The message names every invalid file.
pub(super) fn read_folder(directory: &Path) -> Result<UnitFolder, Failure> {
    let mut folder = UnitFolder { files: BTreeMap::new(), skipped: Vec::new() };
    let mut failures = Vec::new();
    for name in entry_names(directory)? {
        let path = directory.join(&name);
        if let Err(failure) = add_entry(&mut folder, &path, name.clone()) {
            failures.push((name, failure_with_path(&path, &failure.message)));
        }
    }
    // A file that a unit names is data, even if its name resembles a misspelled unit type.
    let attached = attached_entry_names(&folder);
    failures.retain(|(name, _)| !attached.contains(name) || classify_entry(name, false).is_ok());
    combine_failures(failures.into_iter().map(|(_, failure)| failure).collect())?;
    folder.skipped.retain(|name| !attached.contains(name));
    let UnitFolder { files, skipped } = &mut folder;
    let is_bundled = |name: &str| files.values().any(|file| file.parsed.text.contains(&format!("[{name}/")));
    skipped.retain(|name| !(quadlet::is_companion_file(name) && is_bundled(name)));
    if folder.files.is_empty() {
        return Err(Failure::new(format!(
            "{} has no unit files; subfolders are not read",
            directory.display()
        )));
    }
    Ok(folder)
}

/// Returns the entries of the folder that travel with its units. The name of a subfolder ends in a slash.
fn attached_entry_names(folder: &UnitFolder) -> BTreeSet<String> {
    let options =
        folder.files.values().filter_map(|file| CredentialOptions::of_unit_file(&file.parsed.text).ok());
    let paths = options.flat_map(|options| options.files.into_keys());
    paths.filter_map(|path| path.split_inclusive('/').next().map(String::from)).collect()
}

fn add_entry(folder: &mut UnitFolder, path: &Path, name: String) -> Result<(), Failure> {
    let is_directory = path.is_dir();
    match classify_entry(&name, is_directory).map_err(Failure::new)? {
        FolderEntryKind::Ignored => {}
        FolderEntryKind::Skipped => folder.skipped.push(if is_directory { name + "/" } else { name }),
        FolderEntryKind::Unit => {
            let unit = unit_name(&name)?;
            let is_file = path.is_file();
            let path = path.to_string_lossy().into_owned();
            let parsed = if is_file { source::read_local_unit(&path, &unit)? } else { None };
            let parsed = parsed.ok_or_else(|| Failure::new("not a regular file or a link to one"))?;
            if let Some(other) = folder.files.get(&unit) {
                return Err(Failure::new(format!("{} also defines {unit}", other.path)));
            }
            folder.files.insert(unit, FolderFile { path, parsed });
        }
    }
    Ok(())
}

/// Builds a failure whose message starts with the file's full path instead of only its name.
fn failure_with_path(path: &Path, message: &str) -> Failure {
    let (name, path) = (path.file_name().unwrap_or_default().to_string_lossy(), path.display().to_string());
    let rest = message.strip_prefix(&format!("{name}: ")).unwrap_or(message);
    Failure::new(if rest.contains(&path) { rest.into() } else { format!("{path}: {rest}") })
}

fn entry_names(directory: &Path) -> Result<Vec<String>, Failure> {
    let read_error = |error| Failure::new(format!("cannot read the folder {}: {error}", directory.display()));
    let entries = std::fs::read_dir(directory).map_err(read_error)?.take(MAX_FOLDER_ENTRIES + 1);
    let names = entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
    let mut names = names.collect::<std::io::Result<Vec<String>>>().map_err(read_error)?;
    if names.len() > MAX_FOLDER_ENTRIES {
        return Err(Failure::new(format!(
            "{} has more than {MAX_FOLDER_ENTRIES} entries",
            directory.display()
        )));
    }
    names.sort();
    Ok(names)
}

/// Classifies a directory entry as a unit file, skipped or ignored. Fails for entries that the user probably meant to
/// apply: drop-in directories and misspelled unit types.
fn classify_entry(name: &str, is_directory: bool) -> Result<FolderEntryKind, String> {
    let types = || UNIT_SUFFIXES.iter().map(|suffix| &suffix[1..]).chain(QUADLET_UNIT_TYPES);
    let is_unit_file =
        |name: &str| name.rsplit_once('.').is_some_and(|(_, it)| types().any(|kind| kind == it));
    if name.starts_with(['.', '#']) || name.ends_with('~') {
        return Ok(FolderEntryKind::Ignored);
    }
    let Some((stem, suffix)) = name.rsplit_once('.') else { return Ok(FolderEntryKind::Skipped) };
    if is_directory {
        return match suffix == "d" && is_unit_file(stem) {
            true => Err(format!("drop-ins are not supported; move their lines into {stem}")),
            false => Ok(FolderEntryKind::Skipped),
        };
    }
    if is_unit_file(name) {
        return Ok(FolderEntryKind::Unit);
    }
    match most_similar_word(suffix, types()) {
        Some(meant) if !KNOWN_NON_UNIT_EXTENSIONS.contains(&suffix) && !is_unit_file(stem) => {
            Err(format!("unknown unit type; rename the file to {stem}.{meant}, or move it to a subfolder"))
        }
        _ => Ok(FolderEntryKind::Skipped),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_are_classified_by_name() {
        for name in ["web.service", "web@.service", "a.b.timer", "web.container"] {
            assert_eq!(classify_entry(name, false), Ok(FolderEntryKind::Unit), "{name}");
        }
        for name in [".git", ".web.service.swp", "._web.service", "#web.service#", "web.service~"] {
            assert_eq!(classify_entry(name, false), Ok(FolderEntryKind::Ignored), "{name}");
        }
        let others = "README README.md web.service.bak web.service.orig a.patch a.cfg a.conf a.sh a.yml a.toml a.env \
                      a.json a.txt a.tmpl a.sql a.pem a.py a.png a.html a.service.save a.volume a.network a.image";
        for name in others.split_whitespace() {
            assert_eq!(classify_entry(name, false), Ok(FolderEntryKind::Skipped), "{name}");
        }
        assert_eq!(classify_entry("old.service", true), Ok(FolderEntryKind::Skipped));
        assert!(classify_entry("web.service.d", true).unwrap_err().contains("drop-ins"));
        for name in ["web.servce", "web.SERVICE"] {
            assert!(classify_entry(name, false).unwrap_err().contains("web.service"), "{name}");
        }
    }

    #[test]
    fn every_example_folder_is_valid() {
        let examples = Path::new(env!("CARGO_MANIFEST_DIR")).join("contrib/examples");
        let paths = std::fs::read_dir(examples).unwrap().map(|entry| entry.unwrap().path());
        let folders: Vec<_> = paths.filter(|path| path.is_dir()).collect();
        assert!(!folders.is_empty());
        for path in folders {
            let folder = read_folder(&path).unwrap_or_else(|failure| panic!("{}", failure.message));
            for file in folder.files.values() {
                assert!(
                    crate::model::unitfile::lint::check_unit_file(&file.parsed.text).is_ok(),
                    "{}",
                    file.path
                );
            }
        }
    }
}
