//! Finds the settings by which a unit keeps data on its machine.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

use muster_base::ids::UnitName;
use muster_base::util::collect::CollectMap;

use crate::unitfile::quadlet::{data_volume_name, is_relative_volume_source};
use crate::unitfile::{UnitFileEntry, command_line};

/// Paths whose content does not outlive a boot, or belongs to the machine rather than to a unit.
const TRANSIENT_PATHS: [&str; 10] =
    ["/dev", "/proc", "/run", "/sys", "/tmp", "/var/run", "/etc/localtime", "/etc/timezone", "%t", "%d"];

/// Paths of the host whose content a unit can do without on another machine: logs, caches, locks and the host's configuration.
const DISPENSABLE_PATHS: [&str; 10] =
    ["/etc", "/var/cache", "/var/lock", "/var/log", "/var/tmp", "%C", "%E", "%L", "%T", "%V"];

/// A place where a unit keeps data. It is displayed as podman's name of a volume, or as a path.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DataLocation {
    Volume(String),
    /// A path relative to `/var/lib`.
    StateDirectory(String),
    HostPath(String),
}

/// Returns whether one of two recorded locations is the other, or lies inside it.
pub fn overlaps(one: &str, other: &str) -> bool {
    lies_in(one, other) || lies_in(other, one)
}

/// Returns the `old` locations that lie in none of the `new` ones.
pub fn dropped_locations(old: &BTreeSet<String>, new: &BTreeSet<String>) -> BTreeSet<String> {
    old.iter().filter(|location| !new.iter().any(|outer| lies_in(location, outer))).cloned().collect()
}

fn lies_in(inner: &str, outer: &str) -> bool {
    inner.strip_prefix(outer).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

impl DataLocation {
    pub fn map_name(self, change: impl FnOnce(&str) -> String) -> Self {
        match self {
            Self::Volume(name) => Self::Volume(change(&name)),
            Self::StateDirectory(name) => Self::StateDirectory(change(&name)),
            Self::HostPath(path) => Self::HostPath(change(&path)),
        }
    }

    /// Returns whether the location belongs to its unit, and has the same name on every machine.
    pub fn is_portable(&self) -> bool {
        match self {
            Self::Volume(name) => {
                name.starts_with(|first: char| first.is_ascii_alphanumeric())
                    && name.chars().all(|it| it.is_ascii_alphanumeric() || "_.-".contains(it))
            }
            Self::StateDirectory(path) => {
                !path.contains(['%', '\\', '\0']) && path.split('/').all(|it| !matches!(it, "" | "." | ".."))
            }
            Self::HostPath(_) => false,
        }
    }

    /// Returns whether a unit that starts without this location has lost something.
    pub fn is_lasting(&self) -> bool {
        let Self::HostPath(path) = self else { return true };
        !DISPENSABLE_PATHS.iter().any(|outer| lies_in(path, outer))
            && ![".sock", ".socket"].iter().any(|suffix| path.ends_with(suffix))
    }

    /// Returns whether `other` is this location, or lies inside it.
    pub fn contains(&self, other: &Self) -> bool {
        lies_in(&other.to_string(), &self.to_string())
    }
}

impl fmt::Display for DataLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Volume(name) | Self::HostPath(name) => f.write_str(name),
            Self::StateDirectory(name) => write!(f, "/var/lib/{name}"),
        }
    }
}

/// Returns the assignments that `is_wanted` selects, apart from those before an empty one, which resets its list.
pub(super) fn effective_entries(
    entries: &[UnitFileEntry],
    is_wanted: impl Fn(&UnitFileEntry) -> bool,
) -> impl Iterator<Item = &UnitFileEntry> {
    let resets: BTreeMap<_, _> =
        entries.iter().filter(|it| it.value.is_empty()).map(|it| (&it.key, it.line)).collect_map();
    entries.iter().filter(move |it| is_wanted(it) && resets.get(&it.key) < Some(&it.line))
}

/// Returns the assignments that may name data, with each mount as a `Volume=` or `Mount=` of its own.
fn storage_entries(entries: &[UnitFileEntry]) -> Vec<UnitFileEntry> {
    let mut found = Vec::new();
    for entry in effective_entries(entries, |_| true) {
        let with = |key: &str, value: &str| UnitFileEntry {
            section: entry.section.clone(),
            key: key.into(),
            value: value.into(),
            line: entry.line,
        };
        let words = || command_line::split_leniently(&entry.value).into_iter();
        match entry.key.as_str() {
            "StateDirectory" => found.push(entry.clone()),
            "Volume" => {
                let upper = entry.value.split([':', ',']).find_map(|option| option.strip_prefix("upperdir="));
                found.extend(
                    [entry.clone()].into_iter().chain(upper.map(|path| with("Volume", &format!("{path}:…")))),
                );
            }
            "Mount" => found.extend(words().map(|word| with("Mount", &word))),
            "PodmanArgs" => {
                let mut words = words();
                while let Some(word) = words.next() {
                    let (flag, value) = word
                        .split_once('=')
                        .map_or((word.as_str(), None), |(flag, value)| (flag, Some(value.to_string())));
                    let key = match flag {
                        "-v" | "--volume" => "Volume",
                        "--mount" => "Mount",
                        _ => continue,
                    };
                    // Only the relative source of a real `Volume=` becomes a volume.
                    found.extend(
                        value
                            .or_else(|| words.next())
                            .filter(|value| !value.starts_with('.'))
                            .map(|value| with(key, &value)),
                    );
                }
            }
            _ => {}
        }
    }
    found
}

/// Returns the unit's writable volumes and directories. They may have specifiers.
pub fn data_locations(unit: &UnitName, entries: &[UnitFileEntry]) -> BTreeSet<DataLocation> {
    locations_where(unit, entries, keeps_data)
}

/// Returns the [`data_locations`], and the other [`writable_locations`] that are lasting.
pub(super) fn recorded_locations(unit: &UnitName, entries: &[UnitFileEntry]) -> BTreeSet<DataLocation> {
    let mounted = data_locations(unit, entries);
    let mut locations = writable_locations(unit, entries);
    locations.retain(|location| location.is_lasting() || mounted.contains(location));
    locations
}

/// Returns the [`data_locations`], and the persistent paths of the host that the unit's sandbox lets it write to.
pub fn writable_locations(unit: &UnitName, entries: &[UnitFileEntry]) -> BTreeSet<DataLocation> {
    let settings = effective_entries(entries, |entry| {
        &*entry.section == "Service"
            && matches!(&*entry.key, "ReadWritePaths" | "ReadWriteDirectories" | "BindPaths")
    });
    let paths = settings.flat_map(|entry| {
        command_line::split_leniently(&entry.value).into_iter().map(move |word| {
            let source = word.split(':').next().filter(|_| entry.key == "BindPaths").unwrap_or(&word);
            source.trim_start_matches(['-', '+']).trim_end_matches('/').to_string()
        })
    });
    let paths = paths.filter(|path| !path.is_empty() && is_persistent(path)).map(DataLocation::HostPath);
    let expand = |location| match location {
        DataLocation::HostPath(path) if path.starts_with("%S/") => {
            DataLocation::HostPath(path.replacen("%S", "/var/lib", 1))
        }
        location => location,
    };
    data_locations(unit, entries).into_iter().chain(paths).map(expand).collect()
}

/// Returns the volumes and directories that the unit mounts only for reading. They may have specifiers.
pub fn read_only_locations(unit: &UnitName, entries: &[UnitFileEntry]) -> BTreeSet<DataLocation> {
    let is_mount = |entry: &UnitFileEntry| {
        matches!((&*entry.section, entry.key.as_str()), ("Container" | "Pod", "Volume" | "Mount"))
    };
    locations_where(unit, entries, |entry| is_mount(entry) && !keeps_data(entry))
}

fn locations_where(
    unit: &UnitName,
    entries: &[UnitFileEntry],
    is_wanted: impl Fn(&UnitFileEntry) -> bool,
) -> BTreeSet<DataLocation> {
    let location = |source: &str| match source.strip_suffix(".volume") {
        _ if is_relative_volume_source(source) => {
            DataLocation::Volume(data_volume_name(unit, source, entries))
        }
        _ if source.contains('/') => DataLocation::HostPath(source.into()),
        Some(stem) => DataLocation::Volume(volume_name(stem, entries)),
        None => DataLocation::Volume(source.into()),
    };
    let mut locations = BTreeSet::new();
    for entry in storage_entries(entries).into_iter().filter(is_wanted) {
        let before_colon = |text| str::split(text, ':').next().unwrap_or_default().trim_matches('"');
        match entry.key.as_str() {
            "StateDirectory" => {
                let words = command_line::split_leniently(&entry.value);
                let paths =
                    words.iter().map(|word| word.split(':').next().unwrap_or_default().trim_end_matches('/'));
                locations.extend(paths.map(|path| DataLocation::StateDirectory(path.into())))
            }
            "Volume" => locations.extend([location(before_colon(&entry.value))]),
            _ => locations.extend(mount_sources(&entry.value).map(location)),
        }
    }
    locations
}

/// Returns podman's name of the volume in the attached file `STEM.volume`.
fn volume_name(stem: &str, entries: &[UnitFileEntry]) -> String {
    let section = format!("{stem}.volume/Volume");
    let named = entries.iter().rfind(|entry| *entry.section == section && entry.key == "VolumeName");
    named.map_or_else(|| format!("systemd-{stem}"), |entry| entry.value.clone())
}

/// Returns the volumes that podman mounts from a device, an image or a plugin. Removing one loses no data.
pub fn external_volumes(entries: &[UnitFileEntry]) -> BTreeSet<DataLocation> {
    let settings = effective_entries(entries, |entry| {
        entry.key == "Device" || entry.key == "Driver" && entry.value != "local"
    });
    settings
        .filter_map(|entry| entry.section.strip_suffix(".volume/Volume"))
        .map(|stem| DataLocation::Volume(volume_name(stem, entries)))
        .collect()
}

/// Returns a volume without a source. podman deletes such a volume with its container.
pub(crate) fn anonymous_volume(entries: &[UnitFileEntry]) -> Option<UnitFileEntry> {
    storage_entries(entries).into_iter().find(|entry| match (&*entry.section, entry.key.as_str()) {
        ("Container", "Volume") => !entry.value.contains(':'),
        ("Container", "Mount") => {
            entry.value.split(',').any(|option| option == "type=volume")
                && mount_sources(&entry.value).next().is_none()
        }
        _ => false,
    })
}

fn mount_sources(value: &str) -> impl Iterator<Item = &str> {
    value.split(',').filter_map(|it| it.strip_prefix("source=").or(it.strip_prefix("src=")))
}

/// Returns whether the source of a mount can hold a unit's data.
pub fn is_persistent(source: &str) -> bool {
    !TRANSIENT_PATHS.iter().any(|outer| lies_in(source, outer))
}

fn keeps_data(entry: &UnitFileEntry) -> bool {
    let is_read_only = |option: &str| matches!(option, "ro" | "readonly" | "ro=true" | "readonly=true" | "O");
    match (&*entry.section, entry.key.as_str()) {
        ("Service", "StateDirectory") => !entry.value.is_empty(),
        // A volume without a source is removed with its container.
        ("Container" | "Pod", "Volume") => entry
            .value
            .split_once(':')
            .is_some_and(|(source, rest)| is_persistent(source) && !rest.split([':', ',']).any(is_read_only)),
        ("Container", "Mount") => {
            let options = || entry.value.split(',');
            options().any(|it| matches!(it, "type=volume" | "type=bind"))
                && mount_sources(&entry.value).any(is_persistent)
                && !options().any(is_read_only)
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::unitfile;

    fn is_sticky(text: &str) -> bool {
        crate::options::UnitOptions::parse(&"db.service".parse().unwrap(), text).unwrap().is_sticky()
    }

    #[test]
    fn a_unit_is_sticky_if_its_file_names_writable_lasting_data() {
        for text in [
            "[Container]\nVolume=db.volume:/data",
            "[Container]\nVolume=config:/etc/app",
            "[Container]\nVolume=/running:/data:Z",
            "[Container]\nVolume=/etcd:/data",
            "[Container]\nMount=type=volume,src=db,dst=/data",
            "[Pod]\nVolume=db:/data",
            "[Service]\nStateDirectory=db",
            "[Service]\nStateDirectory=db\n[X-Muster]\nOnFailure=restart",
            "[Service]\nReadWritePaths=/var/log/db -/srv/db",
            "[Service]\nBindPaths=/srv/db:/data",
        ] {
            assert!(is_sticky(text), "{text}");
        }
        for text in [
            "[Container]\nVolume=/srv/www:/www:ro,Z",
            "[Container]\nVolume=/cache",
            "[Container]\nVolume=/run/podman/podman.sock:/var/run/docker.sock",
            "[Container]\nVolume=/srv/app/api.sock:/api.sock\nVolume=/etc/app:/etc/app\nVolume=/var/log/app:/log",
            "[Container]\nVolume=db:/data\nVolume=",
            "[Container]\nMount=type=tmpfs,dst=/tmp",
            "[Container]\nMount=type=bind,source=/srv,dst=/srv,ro",
            "[Service]\nLogsDirectory=a\nCacheDirectory=a\nRuntimeDirectory=a\nConfigurationDirectory=a",
            "[Service]\nReadWritePaths=/var/log/a /var/cache/a/ -/run/a /etc/a %L/a /tmp",
            "[Service]\nStateDirectory=db\n[X-Muster]\nSticky=no",
            "[Service]\nStateDirectory=db\n[X-Muster]\nOnFailure=move",
            "[Service]\nStateDirectory=db\n[X-Muster]\nPort=1\nOnHeartbeatLost=move",
            "[Service]\nStateDirectory=db\n[X-Fleet]\nGlobal=true",
        ] {
            assert!(!is_sticky(text), "{text}");
        }
    }

    #[test]
    fn locations_have_podmans_names() {
        let text = "[Container]\nVolume=gone:/g\nVolume=\nVolume=./data:/d\nVolume=a.volume:/a\nVolume=b.volume:/b\n\
            Volume=/etc/x:/x:ro\nMount=type=bind,src=/srv/db,dst=/s\n[Service]\nStateDirectory=one two:link\n\
            [b.volume/Volume]\nVolumeName=named";
        let found = data_locations(&"db.service".parse().unwrap(), &unitfile::parse(text).unwrap());
        let expected = ["muster-db_data", "named", "systemd-a", "/var/lib/one", "/var/lib/two", "/srv/db"];
        assert_eq!(Vec::from_iter(found.iter().map(DataLocation::to_string)), expected);
        assert_eq!(found.iter().filter(|it| it.is_portable()).count(), 5);
    }

    #[test]
    fn the_writable_paths_of_a_sandbox_are_found_in_each_notation() {
        let text = "[Service]\nReadWritePaths=/gone\nReadWritePaths=\nReadWritePaths=-/var/lib/a/ \"/srv/b c\" -/run/a %t/a\n\
            ReadWriteDirectories=+%S/d\nBindPaths=-/srv/e:/e:rbind\nReadOnlyPaths=/f\nStateDirectory=g";
        let found = writable_locations(&"db.service".parse().unwrap(), &unitfile::parse(text).unwrap());
        let expected = ["/var/lib/g", "/srv/b c", "/srv/e", "/var/lib/a", "/var/lib/d"];
        assert_eq!(Vec::from_iter(found.iter().map(DataLocation::to_string)), expected);
    }

    #[test]
    fn a_quoted_state_directory_is_one_location() {
        let entries = unitfile::parse("[Service]\nStateDirectory=\"my db\" 'a b:link' c/").unwrap();
        let found = data_locations(&"db.service".parse().unwrap(), &entries);
        assert_eq!(
            Vec::from_iter(found.iter().map(DataLocation::to_string)),
            ["/var/lib/a b", "/var/lib/c", "/var/lib/my db"]
        );
    }

    #[test]
    fn a_portable_location_cannot_leave_its_parent() {
        for name in ["", "..", "a/../..", "/etc", "db-%H"] {
            assert!(!DataLocation::StateDirectory(name.into()).is_portable(), "{name}");
            assert!(!DataLocation::Volume(name.into()).is_portable(), "{name}");
        }
        assert!(!DataLocation::Volume("--all".into()).is_portable());
    }

    #[test]
    fn every_form_of_a_writable_mount_is_a_location() {
        for (line, expected) in [
            ("PodmanArgs=--init -v a:/a --volume=b:/b -v c:/c:ro", "a b"),
            ("PodmanArgs=--mount type=volume,src=a,dst=/a", "a"),
            ("Mount=\"type=volume,src=a,dst=/a\"", "a"),
            ("Volume=/a:/a:O,upperdir=/u,workdir=/w", "/u"),
        ] {
            let entries = unitfile::parse(&format!("[Container]\n{line}")).unwrap();
            let found = data_locations(&"a.service".parse().unwrap(), &entries);
            assert_eq!(Vec::from_iter(found.iter().map(ToString::to_string)).join(" "), expected, "{line}");
        }
    }
}
