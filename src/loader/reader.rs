//! Combines a unit file with its drop-ins and the files that it names, into the text to store.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use muster_base::ids::UnitName;
use muster_base::util::limited_read;
use muster_base::util::text::strip_bom;
use muster_model::options::credentials::{
    CredentialOptions, LocalPath, MAX_CREDENTIAL_BYTES, MAX_TEXT_BYTES, attach_files, relative_volume_paths,
};
use muster_model::unitfile::drop_ins::{self, DROP_IN_SUFFIX};
use muster_model::unitfile::quadlet::{self, CONTAINER_SUFFIX, POD_SUFFIX, QuadletFiles};
use muster_model::unitfile::{self, sections};

use super::search::QuadletSearch;
use crate::Warn;

/// Limit for the entries below a directory that travels with a container.
const MAX_DIRECTORY_ENTRIES: usize = 512;

/// The sections of systemd.unit(5) and podman-systemd.unit(5).
const UNIT_SECTIONS: [&str; 16] = [
    "Unit",
    "Install",
    "Service",
    "Socket",
    "Timer",
    "Path",
    "Mount",
    "Automount",
    "Swap",
    "Slice",
    "Container",
    "Pod",
    "Volume",
    "Network",
    "Image",
    "Quadlet",
];

/// Files that only keep a directory in git.
const PLACEHOLDER_FILES: [&str; 3] = [".gitignore", ".gitkeep", ".keep"];

#[derive(Default)]
pub struct UnitReader {
    /// Canonical path of the folder of `muster apply`. Its drop-ins also apply to the units in its subfolders.
    applied_folder: Option<PathBuf>,
    search: QuadletSearch,
    /// The drop-in directories and Quadlet files that have become part of a unit, below canonical paths.
    pub(crate) used_paths: BTreeSet<PathBuf>,
    /// The `.pod` files that containers have named.
    pub(crate) pods: BTreeSet<PathBuf>,
    pub(crate) warnings: BTreeSet<String>,
}

impl UnitReader {
    pub(crate) fn for_folder(canonical_folder: PathBuf) -> Self {
        Self { applied_folder: Some(canonical_folder), ..Self::default() }
    }

    /// Passes on the warnings about all files that have been read.
    pub fn report_warnings(&self, warn: Warn) {
        self.warnings.iter().for_each(|warning| warn(warning));
    }

    /// Returns the text to store for `unit`, whose own file or template is `path`. Returns `None` if that is no file.
    pub fn read(&mut self, path: &Path, unit: &UnitName) -> Result<Option<String>, String> {
        let Some(text) = read_text(path)? else { return Ok(None) };
        if let Some(folder) = &self.applied_folder {
            check_linked_file(path, folder, &text)?;
        }
        self.combine(path, unit, text).map(Some).map_err(|problem| format!("{}: {problem}", path.display()))
    }

    fn combine(&mut self, path: &Path, unit: &UnitName, mut text: String) -> Result<String, String> {
        let directory = path.with_file_name(".").canonicalize().map_err(|error| error.to_string())?;
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let pod = quadlet::pod_file_name(unit).filter(|_| name.ends_with(POD_SUFFIX));
        let quadlet_file = name.ends_with(CONTAINER_SUFFIX).then(|| quadlet::file_name(unit)).or(pod.clone());
        if let Some(file) = &quadlet_file {
            self.append_drop_ins(&mut text, &directory, file)?;
        }
        let own_length = text.len();
        self.append_drop_ins(&mut text, &directory, unit.as_str())?;
        if quadlet_file.is_some() && has_start_command(&text[own_length..]) {
            return Err(
                "a drop-in cannot replace podman's ExecStart=; set Exec= in [Container] instead".into()
            );
        }
        if let Some(pod) = pod {
            name_empty_pod(&mut text, &pod)?;
        }
        reject_unsupported_quadlet(&name, &text)?;
        self.check_instance_drop_ins(&directory, unit, &text)?;
        let mut text = quadlet::bundle(text, |name| self.read_quadlet_file(&directory, name))?;
        check_length(&text)?;
        if self.applied_folder.is_none() {
            self.add_default_networks(&mut text);
        }
        let comment = muster_model::unitfile::lint::find_trailing_comment(&text);
        let text = attach_files(text, |name| read_attached_path(&directory, name))
            .map_err(|error| comment.map_or(error, |comment| comment.to_string()))?;
        reject_shared_data_directory(path, unit, &text)?;
        Ok(text)
    }

    /// Appends the drop-ins of `file` in the order of their names.
    fn append_drop_ins(&mut self, text: &mut String, directory: &Path, file: &str) -> Result<(), String> {
        let is_applied = |path: &Path| self.applied_folder.as_ref().is_some_and(|top| path.starts_with(top));
        let parents: Vec<&Path> =
            directory.ancestors().filter(|it| *it == directory || is_applied(it)).collect();
        let mut found = BTreeMap::new();
        for name in drop_ins::directory_names(file) {
            for path in parents.iter().map(|parent| parent.join(&name)).filter(|path| path.is_dir()) {
                for entry in
                    entry_names(&path)?.into_iter().filter(|it| !it.starts_with('.') && !it.ends_with('~'))
                {
                    let label = format!("{name}/{entry}");
                    if entry.ends_with(DROP_IN_SUFFIX) {
                        found.entry(entry.clone()).or_insert((label, path.join(entry)));
                    } else {
                        self.warnings.insert(format!("{label} is ignored; a drop-in's name ends in .conf"));
                    }
                }
                self.used_paths.insert(path);
            }
        }
        for (label, path) in found.into_values() {
            match read_text(&path)? {
                Some(drop_in) => {
                    check_linked_file(&path, self.applied_folder.as_deref().unwrap_or(directory), &drop_in)?;
                    drop_ins::append(text, &label, &drop_in)?;
                    check_length(text)?;
                }
                // A link to /dev/null masks the drop-ins of its name.
                None if path.canonicalize().is_ok_and(|target| target == Path::new("/dev/null")) => {}
                None => return Err(format!("{label} is not a regular file or a link to one")),
            }
        }
        Ok(())
    }

    /// Replicas are made of the template's text, so they cannot have drop-ins of their own.
    fn check_instance_drop_ins(
        &mut self,
        directory: &Path,
        unit: &UnitName,
        text: &str,
    ) -> Result<(), String> {
        // `muster apply` reports every unused drop-in directory itself.
        if !unit.is_template() || self.applied_folder.is_some() {
            return Ok(());
        }
        let is_for_instance = |name: &String| {
            let rest = name.strip_prefix(unit.stem()).and_then(|rest| rest.strip_suffix(".d"));
            rest.is_some_and(|rest| !rest.starts_with('.'))
        };
        let entries = muster_model::unitfile::parse(text).unwrap_or_default();
        for name in entry_names(directory).unwrap_or_default().into_iter().filter(is_for_instance) {
            if entries.iter().any(|entry| entry.key == "Replicas") {
                return Err(format!("{name} cannot apply to a replica; move its settings into the template"));
            }
            self.warnings.insert(format!("{name} applies only if that instance is submitted by name"));
        }
        Ok(())
    }

    /// Published containers often leave it to their user to write an empty `.network` file. An applied folder must be
    /// complete, because nobody may read its warnings.
    fn add_default_networks(&mut self, text: &mut String) {
        let files = QuadletFiles::parse(text).ok().flatten().unwrap_or_default();
        for name in files.missing_networks() {
            sections::append_section(text, &format!("{name}/Network"), "");
            self.warnings.insert(format!(
                "{name} was not found, so the unit gets a network with podman's default settings; for others, put \
                 {name} next to the unit's file before you start it"
            ));
        }
    }

    fn read_quadlet_file(&mut self, directory: &Path, name: &str) -> Result<Option<String>, String> {
        let Some(path) = self.search.find(directory, self.applied_folder.as_deref(), name)? else {
            return Ok(None);
        };
        let Some(mut text) = read_text(&path)? else { return Ok(None) };
        check_linked_file(&path, self.applied_folder.as_deref().unwrap_or(directory), &text)?;
        self.append_drop_ins(&mut text, path.parent().unwrap_or(directory), name)?;
        if !path.starts_with(self.applied_folder.as_deref().unwrap_or(directory)) {
            let is_left_out = self.applied_folder.is_some() && quadlet::service_name(name).is_some();
            let note = if is_left_out { "; apply or start it separately" } else { "" };
            self.warnings.insert(format!("{name} is taken from another folder: {}{note}", path.display()));
        }
        if name.ends_with(POD_SUFFIX) {
            self.pods.insert(path);
        } else if quadlet::is_companion_file(name) {
            self.used_paths.insert(path);
        }
        Ok(Some(text))
    }
}

fn check_length(text: &str) -> Result<(), String> {
    let refusal =
        || format!("the unit's text with its drop-ins exceeds the limit of {} MiB", MAX_TEXT_BYTES >> 20);
    (text.len() <= MAX_TEXT_BYTES).then_some(()).ok_or_else(refusal)
}

/// Refuses a file outside the canonical `folder` unless it has only the sections of a unit. A folder from another author
/// could otherwise publish a file of this computer, such as one with credentials, through a link.
fn check_linked_file(path: &Path, folder: &Path, text: &str) -> Result<(), String> {
    let target = path.canonicalize().map_err(|error| format!("cannot read {}: {error}", path.display()))?;
    let is_known = |section: &str| UNIT_SECTIONS.contains(&section) || section.starts_with("X-");
    let is_linked = path.is_symlink() || path.parent().is_some_and(Path::is_symlink);
    if target.starts_with(folder)
        || !is_linked
        || unitfile::parse(text).is_ok_and(|all| all.iter().all(|it| is_known(&it.section)))
    {
        return Ok(());
    }
    Err(format!(
        "{} links to {}, which is outside the unit's folder and is no part of a unit",
        path.display(),
        target.display()
    ))
}

/// Gives a pod without settings its default name, because only a section with settings marks a text as a pod.
fn name_empty_pod(text: &mut String, file: &str) -> Result<(), String> {
    if !text.lines().any(|line| strip_bom(line).trim() == "[Pod]") {
        return Err("the file has no [Pod] section; section names are case-sensitive".into());
    }
    if matches!(QuadletFiles::parse(text), Ok(None)) {
        sections::append_section(
            text,
            "Pod",
            &format!("PodName=systemd-{}\n", file.trim_end_matches(POD_SUFFIX)),
        );
    }
    Ok(())
}

fn has_start_command(text: &str) -> bool {
    text.lines().any(|line| line.trim_start().starts_with("ExecStart="))
}

/// Rejects Quadlet files that are no units of Muster: unsupported types, companion files such as `.volume`, and
/// `.container` files without an image.
fn reject_unsupported_quadlet(name: &str, text: &str) -> Result<(), &'static str> {
    match name.rsplit_once('.').unwrap_or_default().1 {
        "container" if matches!(QuadletFiles::parse(text), Ok(None)) => {
            Err("the file has no [Container] section with Image= or Rootfs=")
        }
        // A file with `ExecStart=` is a plain service despite its extension. Older releases accepted `a.image` as a
        // service.
        _ if has_start_command(text) => Ok(()),
        "build" => Err(".build files are not supported; push the image to a registry and name it in Image="),
        "kube" => Err(".kube files are not supported; describe the pod in a .pod file and .container files"),
        _ if quadlet::is_companion_file(name) => {
            Err("this file is not a unit; it is submitted with each .container or .pod file that names it")
        }
        _ => Ok(()),
    }
}

/// Rejects a writable relative directory that another container in the folder also mounts. Each would get a volume of
/// its own instead.
fn reject_shared_data_directory(path: &Path, unit: &UnitName, text: &str) -> Result<(), String> {
    let own = CredentialOptions::of_unit_file(text).unwrap_or_default().data_directories;
    if own.is_empty() {
        return Ok(());
    }
    let is_other =
        |name: &String| name.ends_with(CONTAINER_SUFFIX) && name.split('@').next() != Some(unit.prefix());
    for name in entry_names(&path.with_file_name("."))?.into_iter().filter(is_other) {
        let Ok(Some(other)) = read_text(&path.with_file_name(&name)) else { continue };
        let others = relative_volume_paths(&unitfile::parse(&other).unwrap_or_default());
        let overlaps = |own: &&String| {
            others.iter().any(|it| Path::new(it).starts_with(own) || Path::new(own).starts_with(it))
        };
        if let Some(shared) = own.iter().find(overlaps).filter(|_| !path.ends_with(&name)) {
            return Err(format!(
                "{name} also mounts ./{shared}; write a volume's name, such as {}, in place of that path in both files",
                shared.replace('/', "-")
            ));
        }
    }
    Ok(())
}

/// Reads a path that travels with a unit in the canonical `folder`. Refuses a link that leaves the folder, because a
/// folder from another author could otherwise publish any file of this computer.
fn read_attached_path(folder: &Path, name: &str) -> Result<LocalPath, String> {
    let read_error = |error: std::io::Error| format!("cannot read {name}: {error}");
    let path = match folder.join(name).canonicalize() {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(LocalPath::Missing),
        path => path.map_err(read_error)?,
    };
    if !path.starts_with(folder) {
        Err(format!("a link to {} leaves the unit's folder; copy the file instead", path.display()))
    } else if path.is_dir() {
        files_below(folder, name).map(LocalPath::Directory)
    } else if !path.is_file() {
        Err(format!("{name} is not a regular file"))
    } else if path.metadata().map_err(read_error)?.len() > MAX_CREDENTIAL_BYTES as u64 {
        Err(format!("{name} is larger than 1 MiB, systemd's limit for a unit's files and secrets"))
    } else {
        limited_read::file(&path, MAX_CREDENTIAL_BYTES).map(LocalPath::File).map_err(read_error)
    }
}

/// Returns the files below the subfolder `name`, relative to `folder`.
fn files_below(folder: &Path, name: &str) -> Result<Vec<String>, String> {
    let (mut files, mut pending, mut count) = (Vec::new(), vec![name.to_string()], 0);
    while let Some(directory) = pending.pop() {
        let names = entry_names(&folder.join(&directory))?;
        count += names.len();
        if count > MAX_DIRECTORY_ENTRIES {
            return Err(format!(
                "{name} has more than {MAX_DIRECTORY_ENTRIES} entries; use an image, a named volume or an absolute \
                 path on the machines"
            ));
        }
        for entry in names.iter().filter(|it| *it != ".git" && !PLACEHOLDER_FILES.contains(&it.as_str())) {
            let path = format!("{directory}/{entry}");
            match (folder.join(&path).is_dir(), folder.join(&path).is_symlink()) {
                (true, true) => {
                    return Err(format!("{path} is a link to a directory; copy its files instead"));
                }
                (true, false) => pending.push(path),
                (false, _) => files.push(path),
            }
        }
    }
    files.sort();
    Ok(files)
}

/// Returns the sorted names in a directory.
pub(super) fn entry_names(directory: &Path) -> Result<Vec<String>, String> {
    let read = || {
        std::fs::read_dir(directory)?.map(|it| Ok(it?.file_name().to_string_lossy().into_owned())).collect()
    };
    let names: std::io::Result<BTreeSet<String>> = read();
    names.map(Vec::from_iter).map_err(|error| format!("cannot read {}: {error}", directory.display()))
}

pub(super) fn read_text(path: &Path) -> Result<Option<String>, String> {
    if !path.is_file() {
        return Ok(None);
    }
    let read = limited_read::file(path, MAX_TEXT_BYTES)
        .map_err(|error| error.to_string())
        .and_then(|bytes| unitfile::decode(&bytes));
    read.map(Some).map_err(|error| format!("cannot read {}: {error}", path.display()))
}
