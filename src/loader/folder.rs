//! Reads and validates the unit files in a folder.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;
use std::path::{Path, PathBuf};

use muster_base::ids::UNIT_SUFFIXES;
use muster_base::util::text::strip_bom;
use muster_model::nearest::most_similar_word;
use muster_model::options::credentials::CredentialOptions;
use muster_ops::OpsError;
use muster_ops::folder::{FolderFile, UnitFolder};

use crate::local_units::read_and_parse;
use crate::names::unit_name;
use crate::reader::UnitReader;
use crate::{Warn, refuse_if_any};

const MAX_FOLDER_ENTRIES: usize = 10_000;

/// Extensions of the Quadlet files that define a unit. Those that Muster does not support are rejected later.
const QUADLET_UNIT_TYPES: [&str; 4] = ["container", "pod", "kube", "build"];

/// Common file extensions that resemble a unit type. They are not reported as misspelled unit types.
const KNOWN_NON_UNIT_EXTENSIONS: [&str; 5] = ["patch", "swp", "conf", "sock", "tar"];

const SNIFFED_BYTES: u64 = 64 * 1024;

const UNUSED_DROP_INS_ERROR: &str = "these drop-ins belong to no unit file next to them; rename or remove the directory. \
    An instance needs a link, such as web@a.service to web@.service";

#[derive(Debug, PartialEq, Eq)]
enum FolderEntryKind {
    Unit,
    /// A directory such as `web.service.d`.
    DropIns,
    /// A hidden file or an editor's backup.
    Ignored,
    Skipped,
}

/// The state of reading one folder.
struct FolderReader<'a> {
    root: &'a Path,
    is_recursive: bool,
    reader: UnitReader,
    folder: UnitFolder,
    /// Errors by path relative to the root.
    failures: Vec<(String, String)>,
    drop_in_directories: Vec<String>,
    entry_count: usize,
}

/// Reads the unit files in `root`, and the pods that they name in its subfolders. If `is_recursive` is set, reads all
/// units in the subfolders.
///
/// # Errors
/// The folder has no unit file, or a file is invalid. The message names every invalid file.
pub fn read_folder(root: &Path, is_recursive: bool, warn: Warn) -> Result<UnitFolder, OpsError> {
    let canonical_root = root.canonicalize().map_err(|error| read_error(root, &error))?;
    let mut state = FolderReader {
        root,
        is_recursive,
        reader: UnitReader::for_folder(canonical_root.clone()),
        folder: UnitFolder { files: BTreeMap::new(), skipped: Vec::new() },
        failures: Vec::new(),
        drop_in_directories: Vec::new(),
        entry_count: 0,
    };
    state.read_directory("")?;
    let relative =
        |path: &PathBuf| Some(path.strip_prefix(&canonical_root).ok()?.to_string_lossy().into_owned());
    let pods: Vec<String> = state.reader.pods.iter().filter_map(relative).collect();
    for pod in pods.iter().filter(|pod| !is_recursive && pod.contains('/')) {
        if let Err(failure) = state.add_unit(pod) {
            state.fail(pod, &failure.to_string());
        }
    }
    let mut used: BTreeSet<String> =
        state.reader.used_paths.iter().filter_map(relative).chain(pods).collect();
    // An invalid unit may not have been read far enough to use its drop-ins.
    if state.failures.is_empty() {
        for name in std::mem::take(&mut state.drop_in_directories).iter().filter(|name| !used.contains(*name))
        {
            state.fail(name, UNUSED_DROP_INS_ERROR);
        }
    }
    let FolderReader { mut folder, mut failures, reader, .. } = state;
    used.extend(attached_paths(&folder, root));
    // A file that a unit names is data, even if its name resembles a misspelled unit type.
    failures.retain(|(name, _)| !used.contains(name) || classify_entry(name, false).is_ok());
    refuse_if_any(failures.into_iter().map(|(_, message)| message).collect())?;
    let is_used_drop_in = |name: &str| {
        name.ends_with(".conf")
            && name
                .rsplit_once('/')
                .is_some_and(|(parent, _)| parent.ends_with(".d") && used.contains(parent))
    };
    folder.skipped.retain(|name| !is_used_drop_in(name));
    folder.skipped.retain(|name| {
        !used.iter().any(|path| Path::new(path).starts_with(name)) || has_units(&root.join(name), &used, root)
    });
    if folder.files.is_empty() {
        let hint = if is_recursive { "" } else { "; use --recursive to read its subfolders" };
        return Err(OpsError::Refused(format!("{} has no unit files{hint}", root.display())));
    }
    reader.report_warnings(warn);
    Ok(folder)
}

impl FolderReader<'_> {
    /// Reads the subfolder `prefix`, which is empty or ends in a slash.
    fn read_directory(&mut self, prefix: &str) -> Result<(), OpsError> {
        let names = entry_names(&self.root.join(prefix))?;
        self.entry_count += names.len();
        if self.entry_count > MAX_FOLDER_ENTRIES {
            let root = self.root.display();
            return Err(OpsError::Refused(format!("{root} has more than {MAX_FOLDER_ENTRIES} entries")));
        }
        for name in names {
            let relative = format!("{prefix}{name}");
            let path = self.root.join(&relative);
            // The links in `a.target.wants` and the like repeat units.
            let is_read = self.is_recursive
                && !path.is_symlink()
                && ![".wants", ".requires", ".upholds"].iter().any(|suffix| name.ends_with(suffix));
            match classify_entry(&name, path.is_dir()) {
                Ok(FolderEntryKind::Ignored) => {}
                Ok(FolderEntryKind::DropIns) => self.drop_in_directories.push(relative),
                Ok(FolderEntryKind::Unit) => {
                    if let Err(failure) = self.add_unit(&relative) {
                        self.fail(&relative, &failure.to_string());
                    }
                }
                Ok(FolderEntryKind::Skipped) if !path.is_dir() => self.folder.skipped.push(relative),
                Ok(FolderEntryKind::Skipped) if is_read => self.read_directory(&(relative + "/"))?,
                Ok(FolderEntryKind::Skipped) => self.folder.skipped.push(relative + "/"),
                Err(problem) if prefix.is_empty() && begins_like_unit_file(&path) => {
                    self.fail(&relative, &problem)
                }
                Err(_) => self.folder.skipped.push(relative),
            }
        }
        Ok(())
    }

    fn add_unit(&mut self, relative: &str) -> Result<(), OpsError> {
        let path = self.root.join(relative);
        let unit = unit_name(&path.to_string_lossy())?;
        let parsed = read_and_parse(&mut self.reader, Some(path.clone()), &unit)?;
        let parsed = parsed.ok_or_else(|| OpsError::Refused("not a regular file or a link to one".into()))?;
        if let Some(other) = self.folder.files.get(&unit) {
            return Err(OpsError::Refused(format!("{} also defines {unit}; rename one of them", other.path)));
        }
        self.folder.files.insert(unit, FolderFile { path: path.to_string_lossy().into_owned(), parsed });
        Ok(())
    }

    fn fail(&mut self, relative: &str, message: &str) {
        self.failures.push((relative.into(), message_with_path(&self.root.join(relative), message)));
    }
}

/// Returns whether a skipped subfolder directly holds a unit file that is not among the `used` paths below `root`.
fn has_units(subfolder: &Path, used: &BTreeSet<String>, root: &Path) -> bool {
    entry_names(subfolder).unwrap_or_default().iter().any(|name| {
        classify_entry(name, false) == Ok(FolderEntryKind::Unit)
            && !used.iter().any(|it| root.join(it) == subfolder.join(name))
    })
}

/// Returns the files that travel with the folder's units, relative to `root`.
fn attached_paths(folder: &UnitFolder, root: &Path) -> Vec<String> {
    let paths = |file: &FolderFile| {
        let unit_path = Path::new(&file.path).strip_prefix(root).ok()?.to_path_buf();
        let CredentialOptions { files, data_directories, .. } =
            CredentialOptions::of_unit_file(&file.parsed.text).ok()?;
        let names = files.into_keys().chain(data_directories);
        Some(names.map(move |name| unit_path.with_file_name(name).to_string_lossy().into_owned()))
    };
    folder.files.values().filter_map(paths).flatten().collect()
}

/// Returns `message` so that it starts with the file's full path instead of only its name.
fn message_with_path(path: &Path, message: &str) -> String {
    let (name, path) = (path.file_name().unwrap_or_default().to_string_lossy(), path.display().to_string());
    let rest = message.strip_prefix(&format!("{name}: ")).unwrap_or(message);
    if rest.contains(&path) { rest.into() } else { format!("{path}: {rest}") }
}

fn read_error(directory: &Path, error: &std::io::Error) -> OpsError {
    OpsError::Refused(format!("cannot read the folder {}: {error}", directory.display()))
}

/// Returns at most one name more than a folder may have.
fn entry_names(directory: &Path) -> Result<Vec<String>, OpsError> {
    let entries = std::fs::read_dir(directory).map_err(|error| read_error(directory, &error))?;
    let names = entries
        .take(MAX_FOLDER_ENTRIES + 1)
        .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
    let mut names =
        names.collect::<std::io::Result<Vec<String>>>().map_err(|error| read_error(directory, &error))?;
    names.sort();
    Ok(names)
}

/// Returns whether the first line of a file that is no comment is the header of a section, such as `[Unit]`.
fn begins_like_unit_file(path: &Path) -> bool {
    let mut start = Vec::new();
    let read = |file: std::fs::File| file.take(SNIFFED_BYTES).read_to_end(&mut start);
    if !path.is_file() || std::fs::File::open(path).and_then(read).is_err() {
        return false;
    }
    let text = String::from_utf8_lossy(&start);
    let mut lines = strip_bom(&text).lines().map(str::trim);
    let first = lines.find(|line| !line.is_empty() && !line.starts_with(['#', ';']));
    let header = first.and_then(|line| line.strip_prefix('[')?.strip_suffix(']'));
    header.is_some_and(|name| name.starts_with(char::is_uppercase))
}

/// Classifies a directory entry by its name. Fails for what may be a misspelled unit type.
fn classify_entry(name: &str, is_directory: bool) -> Result<FolderEntryKind, String> {
    let types = || UNIT_SUFFIXES.iter().map(|suffix| &suffix[1..]).chain(QUADLET_UNIT_TYPES);
    let is_unit_file =
        |name: &str| name.rsplit_once('.').is_some_and(|(_, it)| types().any(|kind| kind == it));
    // Rootless podman keeps its files below `.config`.
    let is_hidden = name.starts_with(['.', '#']) && !(is_directory && name == ".config");
    if is_hidden || name.ends_with('~') {
        return Ok(FolderEntryKind::Ignored);
    }
    let Some((stem, suffix)) = name.rsplit_once('.') else { return Ok(FolderEntryKind::Skipped) };
    if is_directory {
        let has_drop_ins = suffix == "d" && is_unit_file(stem);
        return Ok(if has_drop_ins { FolderEntryKind::DropIns } else { FolderEntryKind::Skipped });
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
        assert_eq!(classify_entry(".config", true), Ok(FolderEntryKind::Skipped));
        assert_eq!(classify_entry("old.service", true), Ok(FolderEntryKind::Skipped));
        assert_eq!(classify_entry("web.service.d", true), Ok(FolderEntryKind::DropIns));
        for name in ["web.servce", "web.SERVICE"] {
            assert!(classify_entry(name, false).unwrap_err().contains("web.service"), "{name}");
        }
    }

    #[test]
    fn subfolders_give_pods_and_networks_but_other_units_only_on_request() {
        let directory = crate::tests::folder_with(&[
            ("web.container", "[Container]\nImage=a\nPod=app.pod\n"),
            ("container.d/a.conf", "[Container]\nLabel=all\n"),
            ("pods/app.pod", "[Pod]\nNetwork=n.network\n"),
            ("old/n.network", "[Network]\n"),
            ("old/db.container", "[Container]\nImage=a\nEnvironmentFile=db.env\n"),
            ("old/db.env", "A=b\n"),
            ("old/a.servce", ""),
        ]);
        let read =
            |is_recursive| read_folder(directory.path(), is_recursive, |_| {}).map_err(|it| it.to_string());
        let units = |folder: &UnitFolder| Vec::from_iter(folder.files.keys().map(|it| it.stem())).join(" ");
        let (top, all) = (read(false).unwrap(), read(true).unwrap());
        assert_eq!([units(&top), top.skipped.join(" ")], ["app-pod web", "old/"]);
        assert_eq!([units(&all), all.skipped.join(" ")], ["app-pod db web", "old/a.servce"]);
        assert!(all.files[&"db.service".parse().unwrap()].parsed.text.contains("Label=all"));
        std::fs::create_dir(directory.path().join("wbe.container.d")).unwrap();
        assert!(read(false).err().unwrap().contains("wbe.container.d: these drop-ins belong to no unit"));
    }

    #[test]
    fn every_example_folder_is_valid() {
        let examples = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../contrib/examples");
        let paths = std::fs::read_dir(examples).unwrap().map(|entry| entry.unwrap().path());
        let folders: Vec<_> = paths.filter(|path| path.is_dir()).collect();
        assert!(!folders.is_empty());
        for path in folders {
            let folder =
                read_folder(&path, false, |_| {}).unwrap_or_else(|failure| panic!("{}", failure.to_string()));
            for file in folder.files.values() {
                assert!(
                    muster_model::unitfile::lint::check_unit_file(&file.parsed.text).is_ok(),
                    "{}",
                    file.path
                );
            }
        }
    }
}
