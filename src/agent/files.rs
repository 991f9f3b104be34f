//! What the agent leaves on disk until the next boot: unit files, drop-ins, and what it has acted on. All of it lies
//! in memory file systems, so plain blocking calls do.
//!
//! A restarted agent finds here what it manages. After a boot it finds nothing, and starts everything anew; so it does after a
//! soft-reboot, which keeps these files, for systemd-tmpfiles(8) has removed what was acted on (`units/tmpfiles.d`).

use std::collections::BTreeMap;
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use serde::{Deserialize, Serialize};
use url::Url;

use crate::ids::{MachineId, UnitName};
use crate::model::{guard, start_check, unitfile};

use super::steps::Ticket;

/// Name of the drop-in that tells a unit its generation.
pub(super) const DROP_IN: &str = "50-muster.conf";
/// How the first line of the drop-in begins; the generation follows.
const MARK: &str = "# placement generation ";
/// How the second one begins; the hash of the text that the unit was given follows.
const TEXT: &str = "# text ";
/// How the third one begins, if the unit must not run twice; the seconds follow within which it stops.
const BOUND: &str = "# stops within ";

/// A file could not be read or written.
#[derive(Debug, thiserror::Error)]
#[error("{what} {}", path.display())]
pub struct FileError {
    /// What was tried, such as `cannot write`.
    pub what: &'static str,
    /// The file or folder.
    pub path: PathBuf,
    /// What the system said.
    #[source]
    pub cause: std::io::Error,
}

/// What is on disk for one unit.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OnDisk {
    /// SHA-1 of the unit file's text.
    pub hash: String,
    /// The generation in the drop-in; `None` if the unit was not made known to systemd to the end.
    pub generation: Option<u64>,
    /// What was acted on.
    pub done: Option<Done>,
    /// Within how many seconds it stops, if it runs under the machine's guard alone.
    pub stop_within: Option<u64>,
}

/// A request that was acted on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Done {
    /// The request.
    pub ticket: Ticket,
    /// What went wrong, for people; empty if nothing did, or if the unit itself tells of it.
    #[serde(default)]
    pub problem: String,
    /// systemd's job has failed.
    #[serde(default)]
    pub failed: bool,
    /// systemd rejected the start, for example because a required unit is missing on this machine.
    #[serde(default)]
    pub refused: bool,
}

/// The folders.
#[derive(Clone, Debug)]
pub struct Files {
    units: PathBuf,
    done: PathBuf,
    beats: PathBuf,
    drop_ins: PathBuf,
    /// What units find in their environment beside their generation, as systemd.exec(5) has it.
    environment: String,
}

impl Files {
    /// Opens the folders below `run`, making them if need be; drop-ins go below `systemd`.
    ///
    /// # Errors
    /// A folder cannot be made.
    pub fn open(run: &Path, systemd: &Path) -> Result<Self, FileError> {
        let [units, done, beats] = ["units", "acted", "beats"].map(|name| run.join(name));
        let files = Self { units, done, beats, drop_ins: systemd.into(), environment: String::new() };
        for path in [&files.units, &files.done, &files.beats] {
            std::fs::create_dir_all(path).map_err(failed("cannot make", path))?;
        }
        Ok(files)
    }

    /// Units whose files are written from now on are told as well where they run and where the store is.
    pub fn tell(&mut self, me: &MachineId, endpoints: &[Url]) {
        let endpoints: Vec<&str> = endpoints.iter().map(|url| url.as_str().trim_end_matches('/')).collect();
        let values = format!("MUSTER_MACHINE={me} MUSTER_ENDPOINTS={}", endpoints.join(","));
        self.environment = format!("Environment={}\n", values.replace('%', "%%"));
    }

    /// Everything that is there.
    ///
    /// # Errors
    /// A folder or file cannot be read.
    pub fn scan(&self) -> Result<BTreeMap<UnitName, OnDisk>, FileError> {
        let mut found = BTreeMap::new();
        for entry in std::fs::read_dir(&self.units).map_err(failed("cannot read", &self.units))? {
            let path = entry.map_err(failed("cannot read", &self.units))?.path();
            let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
            // Half-written files begin with a dot, which no unit's name does.
            let Ok(unit) = name.parse::<UnitName>() else { continue };
            let bytes = match std::fs::read(&path) {
                // The agent may remove units while `muster guard --end` scans.
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                result => result.map_err(failed("cannot read", &path))?,
            };
            let text = String::from_utf8_lossy(&bytes);
            let drop_in = std::fs::read_to_string(self.drop_in(&unit)).ok();
            let line = |number, mark| drop_in.as_ref()?.lines().nth(number)?.strip_prefix(mark);
            let generation = line(0, MARK).and_then(|generation| generation.parse().ok());
            // Not what somebody has made of it since.
            let hash = line(1, TEXT).map_or_else(|| unitfile::hash(&text), Into::into);
            let stop_within = line(2, BOUND).and_then(|seconds| seconds.parse().ok());
            let done = std::fs::read_to_string(self.done(&unit)).ok();
            let done = done.and_then(|text| serde_json::from_str(&text).ok());
            found.insert(unit, OnDisk { hash, generation, done, stop_within });
        }
        Ok(found)
    }

    /// Where a unit's file lies.
    pub fn unit(&self, unit: &UnitName) -> PathBuf {
        self.units.join(unit.as_str())
    }

    fn done(&self, unit: &UnitName) -> PathBuf {
        self.done.join(unit.as_str())
    }

    fn drop_in(&self, unit: &UnitName) -> PathBuf {
        self.drop_ins.join(format!("{unit}.d")).join(DROP_IN)
    }

    /// The files of a unit's name, or of its template's, in `folders`, but for what the agent has put there.
    pub fn of_the_host(&self, unit: &UnitName, folders: &[PathBuf]) -> Vec<String> {
        let template = unit.template();
        let names: Vec<&UnitName> = std::iter::once(unit).chain(template.as_ref()).collect();
        let all = folders.iter().flat_map(|folder| names.iter().map(|name| folder.join(name.as_str())));
        // A link that leads nowhere is a name, too.
        let theirs = all.filter(|path| std::fs::symlink_metadata(path).is_ok() && !self.is_ours(path));
        theirs.map(|path| path.display().to_string()).collect()
    }

    /// Where systemd may say that it has a unit from which the agent has given it: the link, or what that leads to.
    pub fn places(&self, unit: &UnitName) -> [String; 2] {
        [self.drop_ins.join(unit.as_str()), self.unit(unit)].map(|path| path.display().to_string())
    }

    /// Whether a unit's file has another text than the one with this hash.
    pub fn is_edited(&self, unit: &UnitName, hash: &str) -> bool {
        std::fs::read_to_string(self.unit(unit)).is_ok_and(|text| unitfile::hash(&text) != hash)
    }

    /// Whether a file is a link to one of the agent's.
    fn is_ours(&self, path: &Path) -> bool {
        std::fs::read_link(path).is_ok_and(|target| target.starts_with(&self.units))
    }

    /// Writes a unit's file.
    ///
    /// # Errors
    /// It cannot be written; what was there before is still there.
    pub fn write_unit(&self, unit: &UnitName, text: &str) -> Result<(), FileError> {
        write(&self.unit(unit), text)
    }

    /// Writes the drop-in that tells a unit its generation, notes its text's hash, and binds it to the machine's guard if it has to
    /// `stop_within` so many seconds. To be done once systemd knows the file: it completes it.
    ///
    /// # Errors
    /// It cannot be written.
    pub fn write_drop_in(
        &self,
        unit: &UnitName,
        hash: &str,
        generation: u64,
        stop_within: Option<u64>,
    ) -> Result<(), FileError> {
        let path = self.drop_in(unit);
        let section = match unit.suffix() {
            "service" => Some("Service"),
            "socket" => Some("Socket"),
            "mount" => Some("Mount"),
            "swap" => Some("Swap"),
            _ => None,
        };
        let mut text = format!("{MARK}{generation}\n{TEXT}{hash}\n");
        if let Some(seconds) = stop_within {
            text.push_str(&format!("{BOUND}{seconds}\n"));
        }
        if let Some(section) = section {
            text.push_str(&format!("[{section}]\nEnvironment=MUSTER_GENERATION={generation}\n"));
            text.push_str(&self.environment);
        }
        if stop_within.is_some() {
            // Whoever starts it, a timer or a person: the store is asked first.
            let file = self.unit(unit);
            let source = std::fs::read_to_string(&file).map_err(failed("cannot read", &file))?;
            // An unparsable file still gets the check, inside its sandbox.
            text.push_str(&start_check::directives(&unitfile::parse(&source).unwrap_or_default()));
            text.push_str(&format!("[Unit]\nBindsTo={0}\nAfter={0}\n", guard::SERVICE));
        }
        if let Some(folder) = path.parent() {
            std::fs::create_dir_all(folder).map_err(failed("cannot make", folder))?;
        }
        write(&path, &text)
    }

    /// Notes what was acted on.
    ///
    /// # Errors
    /// It cannot be written.
    pub fn write_done(&self, unit: &UnitName, done: &Done) -> Result<(), FileError> {
        let text = serde_json::to_string(done).unwrap_or_default();
        write(&self.done(unit), &text)
    }

    /// Forgets what was acted on, so that it is done again.
    ///
    /// # Errors
    /// It is there and cannot be removed.
    pub fn forget_done(&self, unit: &UnitName) -> Result<(), FileError> {
        remove(&self.done(unit))
    }

    /// What is noted of a unit's heartbeats; empty if nothing is.
    pub fn beats(&self, unit: &UnitName) -> String {
        std::fs::read_to_string(self.beats.join(unit.as_str())).unwrap_or_default()
    }

    /// Notes something of a unit's heartbeats.
    ///
    /// # Errors
    /// It cannot be written.
    pub fn write_beats(&self, unit: &UnitName, text: &str) -> Result<(), FileError> {
        write(&self.beats.join(unit.as_str()), text)
    }

    /// Removes everything of a unit.
    ///
    /// # Errors
    /// Something is there and cannot be removed.
    pub fn remove(&self, unit: &UnitName) -> Result<(), FileError> {
        let drop_in = self.drop_in(unit);
        // systemd leaves the link to a file that it takes for a mask.
        let link = self.drop_ins.join(unit.as_str());
        if self.is_ours(&link) {
            remove(&link)?;
        }
        for path in [&drop_in, &self.done(unit), &self.beats.join(unit.as_str()), &self.unit(unit)] {
            remove(path)?;
        }
        // Others may have put drop-ins beside ours; then the folder stays.
        if let Some(folder) = drop_in.parent() {
            let _ = std::fs::remove_dir(folder);
        }
        Ok(())
    }
}

fn remove(path: &Path) -> Result<(), FileError> {
    match std::fs::remove_file(path) {
        // Somebody may have put a file where its folder was to be.
        Err(error) if !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            Err(failed("cannot remove", path)(error))
        }
        _ => Ok(()),
    }
}

/// Replaces a file as a whole: readers see the old text or the new one.
fn write(path: &Path, text: &str) -> Result<(), FileError> {
    // Not the file's own name with more: that may be too long.
    // Another for each, because units are worked on side by side.
    static WRITTEN: AtomicU64 = AtomicU64::new(0);
    let half = path.with_file_name(format!(".new{}", WRITTEN.fetch_add(1, Ordering::Relaxed)));
    let fill = |mut file: std::fs::File| file.write_all(text.as_bytes());
    let written = std::fs::File::create(&half).and_then(fill).map_err(failed("cannot write", path));
    let written = written.and_then(|()| std::fs::rename(&half, path).map_err(failed("cannot write", path)));
    if written.is_err() {
        // Space is short where it lies, and it is of no use.
        let _ = std::fs::remove_file(&half);
    }
    written
}

fn failed<'a>(what: &'static str, path: &'a Path) -> impl FnOnce(std::io::Error) -> FileError + 'a {
    move |cause| FileError { what, path: path.into(), cause }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_of_the_host_are_told_from_the_agents_own() {
        let folder = tempfile::tempdir().unwrap();
        let (run, etc, lib) =
            (folder.path().join("run"), folder.path().join("etc"), folder.path().join("lib"));
        let files = Files::open(&run, &etc).unwrap();
        for dir in [&etc, &lib] {
            std::fs::create_dir(dir).unwrap();
        }
        let folders = [etc.clone(), lib.clone(), folder.path().join("missing")];
        let found = |name: &str| files.of_the_host(&name.parse().unwrap(), &folders);
        std::os::unix::fs::symlink(files.unit(&"ours.service".parse().unwrap()), etc.join("ours.service"))
            .unwrap();
        std::os::unix::fs::symlink("/dev/null", etc.join("masked.service")).unwrap();
        std::os::unix::fs::symlink("real.service", lib.join("alias.service")).unwrap();
        std::fs::write(lib.join("web@.service"), "").unwrap();
        assert_eq!(found("ours.service"), Vec::<String>::new());
        assert_eq!(found("free.service"), Vec::<String>::new());
        assert_eq!(found("masked.service"), [etc.join("masked.service").display().to_string()]);
        assert_eq!(found("alias.service"), [lib.join("alias.service").display().to_string()]);
        assert_eq!(found("web@1.service"), [lib.join("web@.service").display().to_string()]);
    }

    #[test]
    fn what_was_written_is_found_again_and_gone_after_removal() {
        let folder = tempfile::tempdir().unwrap();
        let (run, systemd) = (folder.path().join("run"), folder.path().join("systemd"));
        let endpoints = ["https://10.0.0.1:2379/", "https://m2:2379"].map(|url| url.parse().unwrap());
        let mut files = Files::open(&run, &systemd).unwrap();
        files.tell(&"m1".parse().unwrap(), &endpoints);
        let unit: UnitName = "a@1.service".parse().unwrap();
        files.write_unit(&unit, "abc").unwrap();
        let half = OnDisk { hash: unitfile::hash("abc"), ..OnDisk::default() };
        assert_eq!(files.scan().unwrap(), BTreeMap::from([(unit.clone(), half.clone())]));

        files.write_drop_in(&unit, &half.hash, 42, Some(20)).unwrap();
        let ticket = Ticket { generation: 42, request: 1, launched: true, verb: Default::default() };
        let done = Done { ticket, problem: "p".into(), failed: true, refused: false };
        files.write_done(&unit, &done).unwrap();
        files.write_beats(&unit, "well").unwrap();
        assert_eq!(files.beats(&unit), "well");
        let whole = OnDisk { generation: Some(42), done: Some(done), stop_within: Some(20), ..half.clone() };
        assert_eq!(files.scan().unwrap(), BTreeMap::from([(unit.clone(), whole)]));
        // What somebody makes of it is not what it was given.
        std::fs::write(files.unit(&unit), "edited").unwrap();
        assert!(files.scan().unwrap()[&unit].hash == half.hash && files.is_edited(&unit, &half.hash));
        let drop_in = std::fs::read_to_string(systemd.join("a@1.service.d/50-muster.conf")).unwrap();
        let told = "[Service]\nEnvironment=MUSTER_GENERATION=42\n\
            Environment=MUSTER_MACHINE=m1 MUSTER_ENDPOINTS=https://10.0.0.1:2379,https://m2:2379\n";
        assert!(drop_in.contains(told), "{drop_in}");

        std::os::unix::fs::symlink(files.unit(&unit), systemd.join("a@1.service")).unwrap();
        files.remove(&unit).unwrap();
        assert!(std::fs::symlink_metadata(systemd.join("a@1.service")).is_err());
        assert!(files.scan().unwrap().is_empty() && !systemd.join("a@1.service.d").exists());
        assert_eq!(files.beats(&unit), "");
        files.remove(&unit).unwrap();
    }

    #[test]
    fn a_missing_or_binary_file_does_not_fail_the_scan() {
        let folder = tempfile::tempdir().unwrap();
        let files = Files::open(folder.path(), folder.path()).unwrap();
        std::os::unix::fs::symlink("missing", files.units.join("a.service")).unwrap();
        std::fs::write(files.units.join("b.service"), b"\xff").unwrap();
        assert_eq!(files.scan().unwrap().len(), 1);
    }
}
