//! Remembers on this machine's disk which volumes and directories its sticky units have had. systemd and podman create a
//! missing one without a word, so a unit whose data was pruned or moved would start empty.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use muster_base::ids::UnitName;
use muster_base::process;
use muster_base::util::error_chain::format_error_chain;
use muster_base::util::log_throttle::LogThrottle;
use muster_model::options::local_data::{
    DataLocation, data_locations, external_volumes, read_only_locations,
};
use muster_model::records::unit::AssignmentRecord;
use muster_model::unitfile;
use muster_model::unitfile::specifiers::{self, expand_location};

use super::files::{AgentFileError, AgentFiles};
use super::host_specifiers::read_host_specifiers;
use super::state_file;
use crate::presence::disks::podman_volumes;

const FILE_NAME: &str = "known-data.json";

#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct SeenLocations {
    locations: BTreeSet<DataLocation>,
}

pub(crate) struct KnownData {
    state_directory: PathBuf,
    seen: BTreeMap<UnitName, SeenLocations>,
    /// Why the file cannot be read. `seen` is then empty, and neither the file nor a link may change.
    pub(crate) read_error: Option<String>,
    is_saved: bool,
    /// The seen locations that the started units name now, once the links of all units reflect them.
    linked: Option<BTreeSet<DataLocation>>,
    /// The error of each unit that is down, should run or be triggered, and has lost its data.
    pub(crate) errors: BTreeMap<UnitName, String>,
}

impl KnownData {
    pub(crate) fn load(state_directory: &Path) -> Self {
        let loaded = state_file::try_load(state_directory, FILE_NAME);
        Self {
            state_directory: state_directory.into(),
            read_error: loaded.as_ref().err().cloned(),
            seen: loaded.ok().flatten().unwrap_or_default(),
            is_saved: true,
            linked: None,
            errors: BTreeMap::new(),
        }
    }

    /// Reads the file again if that has failed.
    pub(crate) fn retry_load(&mut self) {
        if self.read_error.is_some() {
            *self = Self { errors: std::mem::take(&mut self.errors), ..Self::load(&self.state_directory) };
        }
    }

    /// Writes the file if it is out of date.
    pub(crate) fn save(&mut self) {
        static LOG_THROTTLE: LogThrottle = LogThrottle::new();
        if self.is_saved {
            return;
        }
        match state_file::save(&self.state_directory, FILE_NAME, &self.seen) {
            Ok(()) => self.is_saved = true,
            Err(error) if LOG_THROTTLE.should_log(&()).is_some() => {
                tracing::warn!(%error, "cannot save the list of known data; retrying")
            }
            Err(_) => {}
        }
    }

    /// Returns whether the driver must try again soon, because no event tells that data or the file is back.
    pub(crate) fn needs_retry(&self) -> bool {
        !self.is_saved || !self.errors.is_empty()
    }

    /// Notes the locations that exist, of a sticky unit with this assignment and installed `text`. The agent's sandbox may
    /// hide one. It exists if the unit `has_run`, and only systemd notices if it vanishes.
    pub(crate) fn observe(
        &mut self,
        unit: &UnitName,
        assignment: &AssignmentRecord,
        text: &str,
        has_run: bool,
    ) {
        self.observe_with(unit, assignment, text, |location| exists(location).unwrap_or(has_run));
    }

    /// Lets a new member of a sticky group take over what is known of the units that `has_left` selects, as after a rename.
    /// One that shares a location with it passes on all its locations, because a later file may return to another.
    pub(crate) fn inherit(
        &mut self,
        unit: &UnitName,
        assignment: &AssignmentRecord,
        text: &str,
        has_left: impl Fn(&UnitName) -> bool,
    ) {
        if !self.seen.contains_key(unit) && assignment.moves.is_none() {
            let own = BTreeSet::from_iter(locations(unit, text));
            let former =
                self.seen.iter().filter(|(other, seen)| has_left(other) && !seen.locations.is_disjoint(&own));
            let known = BTreeSet::from_iter(former.flat_map(|(_, seen)| seen.locations.clone()));
            self.observe_with(unit, assignment, text, |location| known.contains(location));
            self.seen.entry(unit.clone()).and_modify(|seen| seen.locations.extend(known));
        }
    }

    /// Returns a location in the unit's `text` that has existed, and is gone.
    pub(crate) fn vanished(&self, unit: &UnitName, text: &str) -> Option<DataLocation> {
        self.seen_locations(unit, text).find(|location| exists(location) == Some(false))
    }

    pub(crate) fn units(&self) -> impl Iterator<Item = &UnitName> {
        self.seen.keys()
    }

    /// Returns whether any unit has had data in `location`, and that is gone.
    pub(crate) fn has_vanished(&self, location: &DataLocation) -> bool {
        self.has_seen(location) && exists(location) == Some(false)
    }

    fn has_seen(&self, location: &DataLocation) -> bool {
        self.seen.values().any(|seen| seen.locations.contains(location))
    }

    /// Updates the links of the `installed` units, if the seen locations that are `in_use` have changed.
    pub(crate) fn update_links<'a>(
        &mut self,
        files: &AgentFiles,
        in_use: BTreeSet<DataLocation>,
        mut installed: impl Iterator<Item = &'a UnitName>,
    ) {
        if self.linked.as_ref() != Some(&in_use) {
            self.linked = Some(in_use);
            if let Err(error) = installed.try_for_each(|unit| self.write_links(files, unit).map(drop)) {
                tracing::warn!(error = %format_error_chain(&error), "cannot update the links to known data; a timer could start a unit without its data");
                self.linked = None;
            }
        }
    }

    /// Writes the [links](super::data_links) of an installed unit, and returns the lines for its drop-in.
    pub(crate) fn write_links(&self, files: &AgentFiles, unit: &UnitName) -> Result<String, AgentFileError> {
        let text = files.read_unit_source(unit).ok().filter(|_| !unit.is_template()).unwrap_or_default();
        let (written, seen) = (
            BTreeSet::from_iter(locations(unit, &text)),
            BTreeSet::from_iter(self.seen_locations(unit, &text)),
        );
        let link = |location: &DataLocation| {
            // A unit that writes to the data of a stopped one may be its restore.
            let is_of_other_unit = match written.contains(location) {
                true => self.linked.as_ref().is_some_and(|started| started.contains(location)),
                false => self.has_seen(location),
            };
            let required = (is_of_other_unit || seen.contains(location)).then(|| path_of(location));
            files.data_links.write(unit, &location.to_string(), required, self.read_error.is_none())
        };
        let read = read_locations(unit, &text).filter(DataLocation::is_portable).collect();
        let lines: std::io::Result<String> = written.union(&read).map(link).collect();
        lines.map_err(|cause| AgentFileError {
            what: "cannot write",
            path: files.data_links.directory(unit),
            cause,
        })
    }

    pub(crate) fn seen_locations(&self, unit: &UnitName, text: &str) -> impl Iterator<Item = DataLocation> {
        let seen = self.seen.get(unit);
        locations(unit, text)
            .filter(move |location| seen.is_some_and(|seen| seen.locations.contains(location)))
    }

    fn observe_with(
        &mut self,
        unit: &UnitName,
        assignment: &AssignmentRecord,
        text: &str,
        exists: impl Fn(&DataLocation) -> bool,
    ) {
        if self.read_error.is_some() {
            return;
        }
        let before = self.seen.remove(unit);
        // A unit without a home is new, or `muster unit forget` has given up its data.
        if assignment.is_home {
            let known = before.clone().unwrap_or_default().locations;
            let found = locations(unit, text).filter(|location| known.contains(location) || exists(location));
            let seen = SeenLocations { locations: &found.collect() | &known };
            self.seen.extend((!seen.locations.is_empty()).then(|| (unit.clone(), seen)));
        }
        if self.seen.get(unit) != before.as_ref() {
            (self.linked, self.is_saved) = (None, false);
        }
    }
}

/// Leaves out host paths. podman refuses to start a container if one is missing.
pub(crate) fn locations(unit: &UnitName, text: &str) -> impl Iterator<Item = DataLocation> {
    let entries = unitfile::parse(text).unwrap_or_default();
    let all = (&data_locations(unit, &entries) - &external_volumes(&entries)).into_iter();
    all.map(|location| location.map_name(|name| expand_here(unit, name))).filter(DataLocation::is_portable)
}

/// Returns whether a start of this unit would create `location` empty. One that may write to it counts only
/// `with_writers`, because it may be the restore.
pub(crate) fn would_create(unit: &UnitName, text: &str, location: &DataLocation, with_writers: bool) -> bool {
    let mut used = read_locations(unit, text).chain(locations(unit, text).filter(|_| with_writers));
    used.any(|used| location.contains(&used))
}

fn read_locations(unit: &UnitName, text: &str) -> impl Iterator<Item = DataLocation> {
    let all = read_only_locations(unit, &unitfile::parse(text).unwrap_or_default()).into_iter();
    all.map(|location| location.map_name(|name| expand_here(unit, name)))
}

fn expand_here(unit: &UnitName, location: &str) -> String {
    let shared = expand_location(unit, location);
    specifiers::expand(&shared, unit, &read_host_specifiers(&shared)).unwrap_or(shared)
}

pub(crate) fn path_of(location: &DataLocation) -> PathBuf {
    process::data_path(match location {
        DataLocation::Volume(name) => podman_volumes().join(name),
        DataLocation::StateDirectory(_) | DataLocation::HostPath(_) => location.to_string().into(),
    })
}

/// Returns `None` if the agent may not look.
fn exists(location: &DataLocation) -> Option<bool> {
    path_of(location).try_exists().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_location_is_remembered_until_the_unit_loses_its_home() {
        let (unit, text) = ("db@1.service".parse().unwrap(), "[Service]\nStateDirectory=db-%i new");
        let assigned = |moves: u64, is_home: bool| {
            let record = serde_json::json!({"hash": "h", "desired": "launched", "generation": 1, "request": 1, "moves": moves, "home": is_home});
            serde_json::from_value::<AssignmentRecord>(record).unwrap()
        };
        for (later, expected) in [
            (assigned(0, true), vec!["/var/lib/db-1"]),
            (assigned(2, true), vec!["/var/lib/db-1"]),
            (assigned(0, false), vec![]),
        ] {
            let directory = tempfile::tempdir().unwrap();
            let restarted = || KnownData::load(directory.path());
            for (assignment, suffix) in [(&assigned(0, true), "-1"), (&later, "none")] {
                let mut known = restarted();
                known
                    .observe_with(&unit, assignment, text, |location| location.to_string().ends_with(suffix));
                known.save();
            }
            let known = restarted();
            assert_eq!(
                Vec::from_iter(known.seen_locations(&unit, text).map(|location| location.to_string())),
                expected
            );
            assert_eq!(known.seen_locations(&unit, "[Service]\nStateDirectory=other").count(), 0);
        }
    }

    #[test]
    fn a_backup_would_create_a_vanished_volume_but_a_restore_may() {
        let (unit, volume) = ("job@db.service".parse().unwrap(), DataLocation::Volume("db".into()));
        for (mount, expected) in
            [("%i:/data:ro", [true, true]), ("db:/data", [false, true]), ("db2:/data:ro", [false, false])]
        {
            let text = format!("[Container]\nVolume={mount}");
            assert_eq!(
                [false, true].map(|with_writers| would_create(&unit, &text, &volume, with_writers)),
                expected,
                "{mount}"
            );
        }
    }

    #[test]
    fn only_the_restore_of_a_stopped_unit_gets_past_the_link_to_a_vanished_volume() {
        let (directory, unit) = (tempfile::tempdir().unwrap(), "job.service".parse().unwrap());
        let files = AgentFiles::open(directory.path(), directory.path()).unwrap();
        for (mode, is_started, may_start) in [("ro", false, false), ("rw", false, true), ("rw", true, false)]
        {
            files.write_unit(&unit, &format!("[Container]\nVolume=muster-absent:/data:{mode}")).unwrap();
            let (mut known, locations) = (
                KnownData::load(directory.path()),
                BTreeSet::from([DataLocation::Volume("muster-absent".into())]),
            );
            let in_use = if is_started { locations.clone() } else { BTreeSet::new() };
            known.seen.insert("db.service".parse().unwrap(), SeenLocations { locations });
            known.update_links(&files, in_use, [&unit].into_iter());
            let link = files.data_links.directory(&unit).read_dir().unwrap().next().unwrap().unwrap();
            assert_eq!(link.path().exists(), may_start, "{mode} {is_started}");
        }
    }

    fn at_home() -> AssignmentRecord {
        serde_json::from_str(r#"{"hash":"h","desired":"launched","generation":1,"request":1,"home":true}"#)
            .unwrap()
    }

    #[test]
    fn an_unreadable_file_and_the_links_stay_as_they_are_until_it_is_deleted() {
        let (directory, unit) = (tempfile::tempdir().unwrap(), "db.service".parse().unwrap());
        let (files, path) =
            (AgentFiles::open(directory.path(), directory.path()).unwrap(), directory.path().join(FILE_NAME));
        let text = "[Service]\nStateDirectory=muster-absent";
        files.write_unit(&unit, text).unwrap();
        let may_start = |known: &mut KnownData, exists: bool| {
            known.retry_load();
            known.observe_with(&unit, &at_home(), text, |_| exists);
            known.save();
            known.write_links(&files, &unit).unwrap();
            files.data_links.directory(&unit).read_dir().unwrap().next().unwrap().unwrap().path().exists()
        };
        assert!(!may_start(&mut KnownData::load(directory.path()), true));
        std::fs::write(&path, "{").unwrap();
        let mut known = KnownData::load(directory.path());
        assert!(!may_start(&mut known, false) && !may_start(&mut known, true));
        assert!(known.read_error.as_ref().is_some_and(|error| error.contains(FILE_NAME)));
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "{");
        std::fs::remove_file(&path).unwrap();
        assert!(may_start(&mut known, false));
    }

    #[test]
    fn a_failed_save_is_repeated() {
        let (directory, unit) = (tempfile::tempdir().unwrap(), "db.service".parse().unwrap());
        let (mut known, path) = (KnownData::load(directory.path()), directory.path().join(FILE_NAME));
        std::fs::create_dir_all(path.join("obstacle")).unwrap();
        known.observe_with(&unit, &at_home(), "[Service]\nStateDirectory=db", |_| true);
        known.save();
        assert!(known.needs_retry());
        std::fs::remove_dir_all(path).unwrap();
        known.save();
        assert!(!known.needs_retry() && KnownData::load(directory.path()).units().eq([&unit]));
    }

    #[test]
    fn locations_with_specifiers_are_watched() {
        let unit = "db@1.service".parse().unwrap();
        assert_eq!(locations(&unit, "[Service]\nStateDirectory=db/%I db-%H").count(), 2);
    }

    #[test]
    fn a_renamed_member_misses_its_vanished_data_but_a_restore_does_not() {
        let [old, new] = ["old.service", "new.service"].map(|name| name.parse().unwrap());
        let text = "[Service]\nStateDirectory=muster-absent";
        let assigned = at_home();
        for has_left in [true, false] {
            let directory = tempfile::tempdir().unwrap();
            let mut known = KnownData::load(directory.path());
            known.observe_with(&old, &assigned, text, |_| true);
            known.inherit(&new, &assigned, text, |_| has_left);
            assert_eq!(known.vanished(&new, text).is_some(), has_left);
        }
    }

    #[test]
    fn a_volume_on_a_device_is_not_watched() {
        for (line, count) in [("Driver=local", 1), ("Device=/dev/vdb", 0), ("Driver=image", 0)] {
            let text = format!("[Container]\nVolume=db.volume:/data\n[db.volume/Volume]\n{line}");
            assert_eq!(locations(&"db.service".parse().unwrap(), &text).count(), count, "{line}");
        }
    }
}
