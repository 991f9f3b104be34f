//! Stores a `.container` file and its companion files as one text, so that one hash identifies a version of them all.
//!
//! The text is the `.container` file, followed by the sections of each companion file. Each of those section names
//! is prefixed with its file name: `[Volume]` of `data.volume` becomes `[data.volume/Volume]`. Of a joined unit's
//! file, the text has only podman's name for the pod or container.

use std::collections::{BTreeMap, BTreeSet};

use muster_base::util::text::strip_bom;

use super::{CONTAINER_SUFFIX, POD_SUFFIX};
use crate::options::expand_specifiers;
use crate::unitfile::sections::{append_section, lines_with_section_names};
use crate::unitfile::{self, UnitFileEntry, UnitFileError, attached_files};

/// Kinds of companion files, as `(file name suffix, main section)`.
const COMPANION_KINDS: [(&str, &str); 3] =
    [(".image", "Image"), (".network", "Network"), (".volume", "Volume")];

/// Maximum number of companion files of one container. Each one adds a podman command to the container's start.
pub(super) const MAX_COMPANION_FILES: usize = 32;

/// A parsed Quadlet unit: its `.container` file and the `.volume`, `.network` and `.image` files bundled with it.
#[derive(Clone, Debug, Default)]
pub struct QuadletFiles {
    /// Entries of the `.container` or `.pod` file.
    pub(super) container: Vec<UnitFileEntry>,
    /// Entries of the bundled `.volume`, `.network` and `.image` files, by file name.
    pub(super) companions: BTreeMap<String, Vec<UnitFileEntry>>,
    /// podman's names for the joined pod and containers, by file name.
    pub(super) joined_units: BTreeMap<String, String>,
}

impl QuadletFiles {
    /// Splits a bundled Quadlet unit file into the `.container` file and its `.volume`, `.network` and `.image` files.
    /// Returns `None` if `text` is an ordinary unit file.
    pub fn parse(text: &str) -> Result<Option<Self>, UnitFileError> {
        let entries = unitfile::parse(text)?;
        if !super::is_quadlet(&entries) {
            return Ok(None);
        }
        let mut files = Self::default();
        // Find the companion files by their section headers, because a file with an empty section has no entries.
        for (file, _) in lines_with_section_names(text).filter_map(|(_, header)| split_section_name(header?))
        {
            if is_companion_file(file) {
                files.companions.entry(file.into()).or_default();
            }
        }
        for entry in entries.into_iter().filter(|it| attached_files::section_path(&it.section).is_none()) {
            match split_section_name(&entry.section) {
                Some((file, _)) if !is_companion_file(file) => {
                    if entry.key == name_setting(file).1 {
                        files.joined_units.insert(file.into(), entry.value.clone());
                    }
                }
                Some((file, section)) => {
                    let original = UnitFileEntry { section: section.into(), ..entry.clone() };
                    files.companions.entry(file.into()).or_default().push(original);
                }
                None => files.container.push(entry),
            }
        }
        Ok(Some(files))
    }

    /// Returns the entries of all bundled Quadlet files as `(file name, entry)`. The file name is `None` for the
    /// `.container` file.
    pub fn entries(&self) -> impl Iterator<Item = (Option<&str>, &UnitFileEntry)> {
        let companions = self
            .companions
            .iter()
            .flat_map(|(file, entries)| entries.iter().map(move |entry| (Some(file.as_str()), entry)));
        self.container.iter().map(|entry| (None, entry)).chain(companions)
    }

    pub(super) fn is_pod(&self) -> bool {
        !super::is_container(&self.container)
    }

    pub(super) fn main_section(&self) -> &'static str {
        if self.is_pod() { "Pod" } else { "Container" }
    }

    /// Returns the names of all companion files and joined units that these Quadlet files refer to.
    pub(super) fn references(&self) -> impl Iterator<Item = String> {
        let named = self.entries().filter_map(|(_, entry)| referenced_resource_name(entry));
        let named = named.filter(|name| is_companion_file(name) || super::service_name(name).is_some());
        named.map(String::from).chain(self.entries().flat_map(|(_, entry)| required_companion_files(entry)))
    }

    pub(super) fn contains(&self, file: &str) -> bool {
        self.companions.contains_key(file) || self.joined_units.contains_key(file)
    }

    /// Returns the `.network` files that `Network=` names and the text lacks.
    pub fn missing_networks(&self) -> BTreeSet<&str> {
        let names =
            self.container.iter().filter(|it| it.key == "Network").filter_map(referenced_resource_name);
        names
            .filter(|name| name.ends_with(".network") && is_safe_file_name(name) && !self.contains(name))
            .collect()
    }

    /// Returns the companion files that have no settings.
    pub fn empty_companions(&self) -> impl Iterator<Item = &String> {
        self.companions.iter().filter(|(_, entries)| entries.is_empty()).map(|(name, _)| name)
    }
}

/// Returns the name of the service that the generator writes for a companion file: `data-volume.service`.
pub(super) fn companion_service_name(file: &str) -> String {
    let (stem, kind) = file.rsplit_once('.').unwrap_or_default();
    format!("{stem}-{kind}.service")
}

/// Returns the companion files that a dependency pulls in, as `data.volume` or as `data-volume.service`. They may be
/// missing, because the machines may have such services.
fn required_companion_files(entry: &UnitFileEntry) -> impl Iterator<Item = String> {
    let pulls_in =
        &*entry.section == "Unit" && matches!(entry.key.as_str(), "Requires" | "Wants" | "BindsTo");
    let file = |word: &str| match word.strip_suffix(".service").and_then(|stem| stem.rsplit_once('-')) {
        Some((stem, kind)) => format!("{stem}.{kind}"),
        None => word.into(),
    };
    entry.value.split_whitespace().filter(move |_| pulls_in).map(file).filter(|name| is_companion_file(name))
}

/// Returns the section and the key that hold podman's name in a `.pod` or `.container` file.
pub(super) fn name_setting(file: &str) -> (&'static str, &'static str) {
    if file.ends_with(POD_SUFFIX) { ("Pod", "PodName") } else { ("Container", "ContainerName") }
}

/// Returns whether `name` is the name of a `.volume`, `.network` or `.image` file.
pub fn is_companion_file(name: &str) -> bool {
    main_section(name).is_some()
}

/// Returns the main section name for a Quadlet file, such as `Volume` for `data.volume`.
pub(super) fn main_section(file: &str) -> Option<&'static str> {
    COMPANION_KINDS.iter().find(|(suffix, _)| file.ends_with(suffix)).map(|(_, section)| *section)
}

/// Returns whether the file name `name` has only characters that are safe in section names and service names.
pub(super) fn is_safe_file_name(name: &str) -> bool {
    name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
}

/// Returns whether the source of a `Volume=` is a relative path. The name of a volume has no slash.
pub(crate) fn is_relative_volume_source(source: &str) -> bool {
    source.starts_with('.') || source.contains('/') && !source.starts_with(['/', '%', '$'])
}

/// Returns what an `Image=`, `Network=`, `Pod=`, `Volume=` or `Mount=` entry refers to, such as `data.volume`. Returns
/// `None` for other entries, for absolute paths and for the files that `Volume=` takes from the unit's folder.
pub(super) fn referenced_resource_name(entry: &UnitFileEntry) -> Option<&str> {
    let value = entry.value.trim_matches('"');
    let source = match (&*entry.section, entry.key.as_str()) {
        ("Container" | "Volume", "Image") => value,
        ("Container", "Pod") => value,
        ("Container" | "Pod", "Network") => value.split(':').next()?,
        // A value without a colon is only a path in the container.
        ("Container" | "Pod", "Volume") => {
            value.split_once(':').filter(|it| !is_relative_volume_source(it.0))?.0
        }
        ("Container", "Mount") => {
            value.split(',').find_map(|field| field.strip_prefix("source=").or(field.strip_prefix("src=")))?
        }
        _ => return None,
    };
    (!source.starts_with(['/', '%'])).then_some(source)
}

/// Bundles a `.container` or `.pod` file with the files that it refers to, by appending them
/// to `text`. An ordinary unit file is returned unchanged. `read` returns a file's content, or `None` if the file is
/// missing.
///
/// # Errors
/// A referenced file cannot be read or parsed. A missing file is reported later, by [`super::check`].
pub fn bundle(
    mut text: String,
    mut read: impl FnMut(&str) -> Result<Option<String>, String>,
) -> Result<String, String> {
    let mut tried = BTreeSet::new();
    while let Ok(Some(files)) = QuadletFiles::parse(&text)
        && files.companions.len() <= MAX_COMPANION_FILES
        && tried.len() <= 2 * MAX_COMPANION_FILES
        && let Some(name) = files
            .references()
            .find(|name| !files.contains(name) && !tried.contains(name) && is_safe_file_name(name))
    {
        tried.insert(name.clone());
        let name = name.as_str();
        let Some(companion) = read(name)? else { continue };
        let entries = unitfile::parse(&companion).map_err(|error| format!("{name}: {error}"))?;
        if let Some(service) = super::service_name(name) {
            let service = service.parse().map_err(|error| format!("{name}: {error}"))?;
            let (section, key) = name_setting(name);
            let default = format!("systemd-{}", name.rsplit_once('.').unwrap_or_default().0);
            let value = super::last_value(&entries, section, key).unwrap_or(&default).trim_matches('"');
            let line = format!("{key}={}\n", expand_specifiers(&service, value));
            append_section(&mut text, &format!("{name}/{section}"), &line);
            continue;
        }
        text.push_str(if text.ends_with('\n') { "\n" } else { "\n\n" });
        text.push_str(&rename_sections(&companion, |section| Some(format!("{name}/{section}"))));
        if lines_with_section_names(&companion).all(|(_, header)| header.is_none()) {
            return Err(format!("{name} has no [{}] section", main_section(name).unwrap_or_default()));
        }
    }
    Ok(text)
}

/// Converts a Quadlet unit file to a service file that systemd-analyze(1) can check. Podman's sections are renamed so
/// that systemd ignores them. Line numbers do not change.
pub fn to_systemd_analyze_input(text: &str) -> String {
    let is_podmans = |section: &str| {
        matches!(section, "Container" | "Pod" | "Quadlet") || split_section_name(section).is_some()
    };
    let hidden = rename_sections(text, |section| is_podmans(section).then(|| "X-Podman".into()));
    format!("{hidden}\n[Service]\nExecStart=/bin/true\n")
}

fn rename_sections(text: &str, new_name: impl Fn(&str) -> Option<String>) -> String {
    let rename = |(line, header): (&str, Option<&str>)| match header.and_then(&new_name) {
        Some(name) => format!("[{name}]\n"),
        None => format!("{}\n", line.lines().next().unwrap_or_default()),
    };
    lines_with_section_names(strip_bom(text)).map(rename).collect()
}

/// Splits a section name such as `data.volume/Volume` into the file name and the section in that file.
fn split_section_name(name: &str) -> Option<(&str, &str)> {
    let is_quadlet_file = |file: &str| {
        is_companion_file(file) || file.ends_with(POD_SUFFIX) || file.ends_with(CONTAINER_SUFFIX)
    };
    name.split_once('/')
        .filter(|(file, _)| is_quadlet_file(file) && attached_files::section_path(name).is_none())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bundle_with(text: &str, files: &[(&str, &str)]) -> Result<String, String> {
        let read = |name: &str| Ok(files.iter().find(|file| file.0 == name).map(|file| file.1.to_string()));
        bundle(text.into(), read)
    }

    #[test]
    fn named_files_are_appended_once() {
        let container = "[Container]\nImage=a\nVolume=d.volume:/d:ro\nMount=type=volume,src=d.volume,dst=/e\n\
            Volume=/srv/x.volume:/x\nNetwork=n.network:ip=10.0.0.2";
        let files = [
            ("d.volume", "\u{feff}[Volume]\r\nDriver=image\r\nImage=i.image\r\nLabel=a=\\\r\n[b]\r\n"),
            ("n.network", "[Network]"),
            ("i.image", "[Image]\nImage=b\n"),
            ("unused.volume", "[Volume]"),
        ];
        let text = bundle_with(container, &files).unwrap();
        let appended = "\n\n[d.volume/Volume]\nDriver=image\nImage=i.image\nLabel=a=\\\n[b]\n\n\
            [n.network/Network]\n\n[i.image/Image]\nImage=b\n";
        assert_eq!(text, format!("{container}{appended}"));
        assert_eq!(bundle_with(&text, &files).unwrap(), text);
        let parsed = QuadletFiles::parse(&text).unwrap().unwrap();
        let sizes: Vec<_> = parsed.companions.iter().map(|(name, it)| (name.as_str(), it.len())).collect();
        assert_eq!(sizes, [("d.volume", 3), ("i.image", 1), ("n.network", 0)]);
        assert_eq!(parsed.container.len(), 5);
    }

    #[test]
    fn only_the_name_of_a_joined_unit_is_appended() {
        let files =
            [("a.pod", "[Pod]\nNetwork=n.network"), ("b.container", "[Container]\nContainerName=x-%N")];
        let container = "[Container]\nPod=a.pod\nNetwork=b.container\n";
        let text = bundle_with(container, &files).unwrap();
        let appended = "\n[a.pod/Pod]\nPodName=systemd-a\n\n[b.container/Container]\nContainerName=x-b\n";
        assert_eq!(text, format!("{container}{appended}"));
        assert_eq!(bundle_with(&text, &files).unwrap(), text);
    }

    #[test]
    fn required_network_is_appended_if_it_exists() {
        let container = "[Unit]\nRequires=host-network.service n-network.service\n[Container]\nImage=a\n";
        let text = bundle_with(container, &[("n.network", "[Network]")]).unwrap();
        assert_eq!(text, format!("{container}\n[n.network/Network]\n"));
    }

    #[test]
    fn invalid_companion_is_named() {
        let error_for = |text| bundle_with("[Container]\nNetwork=n.network", &[("n.network", text)]);
        assert!(error_for("[Network]\nx").unwrap_err().starts_with("n.network: line 2: "));
        assert_eq!(error_for("").unwrap_err(), "n.network has no [Network] section");
    }

    #[test]
    fn other_texts_and_other_directories_are_left_alone() {
        for text in ["[Service]\nImage=a.image", "[Container]\nVolume=../a.volume:/a", "nonsense"] {
            assert_eq!(bundle(text.into(), |name| Err(format!("read {name}"))).as_deref(), Ok(text));
        }
    }
}
