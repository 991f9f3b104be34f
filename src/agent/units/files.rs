//! The agent's runtime files: unit files, drop-ins and completed requests. They are on a tmpfs, so blocking calls are
//! acceptable.
//!
//! A restarted agent finds its units here. After a boot the files are gone and all units start again. A soft-reboot
//! keeps the files, but systemd-tmpfiles(8) removes the completed requests (`units/tmpfiles.d`), with the same effect.

use std::collections::BTreeMap;
use std::io::{ErrorKind, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use serde::{Deserialize, Serialize};
use url::Url;

use muster_base::ids::{MachineId, UnitName};
use muster_base::util::atomic_file::{self, DEFAULT_MODE};
use muster_model::options::conditions::ConditionOptions;
use muster_model::options::credentials::CredentialOptions;
use muster_model::options::partition;
use muster_model::unitfile;
use muster_model::unitfile::start_check;
use muster_systemd::CLUSTER_DROP_IN_NAME;

use super::credentials::CredentialDirectory;
use super::data_links::DataLinks;
use crate::steps::UnitRequest;

/// Prefix of the first line of the agent's drop-in. The generation number of the unit's placement follows it.
const GENERATION_LINE_PREFIX: &str = "# placement generation ";
/// Prefix of the second line of the agent's drop-in. The hash of the unit file follows it.
const HASH_LINE_PREFIX: &str = "# text ";
/// Prefix of the third line of the agent's drop-in. The stop timeout in seconds follows it. Only `OnPartition=stop`
/// units have this line.
const STOP_TIMEOUT_LINE_PREFIX: &str = "# stops within ";

/// Lies among the completed requests, so that a soft-reboot clears it. The dot sets it apart from unit names.
const STOPPED_DEPENDENTS_FILE_NAME: &str = ".dependents";

#[derive(Debug, thiserror::Error)]
#[error("{what} {}", path.display())]
pub struct AgentFileError {
    /// Description of the failed operation, such as `cannot write`. The error message starts with it.
    pub what: &'static str,
    pub path: PathBuf,
    #[source]
    pub cause: std::io::Error,
}

/// On-disk state of a unit that the agent has installed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ManagedUnit {
    /// SHA-1 of the unit file's text.
    pub hash: String,
    /// Generation number of the unit's placement, as recorded in the unit's drop-in file. It is `None` if the unit is
    /// only partly installed.
    pub generation: Option<u64>,
    /// The last start, stop, restart or reload request that the agent carried out for this unit.
    pub completed: Option<CompletedRequest>,
    /// Stop timeout in seconds. Only `OnPartition=stop` units have one.
    pub stop_within: Option<u64>,
}

/// A start, stop, restart or reload request that the agent has carried out, with its outcome.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CompletedRequest {
    #[serde(rename = "ticket")]
    pub request: UnitRequest,
    /// Error message of the request. It is empty on success, and also for failures that are evident from the unit's
    /// systemd state.
    #[serde(default)]
    pub problem: String,
    /// Whether the systemd job for this request failed.
    #[serde(default)]
    pub failed: bool,
    /// systemd rejected the start, for example because a required unit is missing on this machine.
    #[serde(default)]
    pub refused: bool,
    /// Time of the lease loss for which systemd is still stopping the unit, in Unix microseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease_lost_at_us: Option<u64>,
}

impl From<UnitRequest> for CompletedRequest {
    /// Returns the record of a request that met no problem.
    fn from(request: UnitRequest) -> Self {
        Self { request, problem: String::new(), failed: false, refused: false, lease_lost_at_us: None }
    }
}

/// A start that the agent is about to request from systemd, or has requested without a reply so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingStart {
    pub request: UnitRequest,
    /// Unix microseconds. Older agents know only this time, which a change of the clock makes wrong.
    pub requested_at_us: i64,
    pub requested_at_monotonic_us: Option<u64>,
}

impl PendingStart {
    /// Returns whether `completed` is this request or a later one. An older agent leaves such pending starts behind.
    pub fn is_superseded_by(&self, completed: &UnitRequest) -> bool {
        completed.generation >= self.request.generation && completed.request >= self.request.request
    }
}

/// A unit that systemd has stopped, or is about to stop, because Muster stops units that it depends on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoppedDependent {
    /// The unit belongs to the machine, not to the cluster.
    pub is_local: bool,
    /// The unit's last completed request at the time of the stop.
    pub request: Option<UnitRequest>,
    pub causes: BTreeMap<UnitName, ResumeCondition>,
}

/// The state that a stopped unit must reach before its dependents start again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ResumeCondition {
    Running,
    /// For a unit that Muster only loads, so that its dependents have to pull it in.
    Installed,
}

pub type StoppedDependents = BTreeMap<UnitName, StoppedDependent>;

/// Origin of a unit file that the agent generated from a Quadlet, or from a text with files or secrets.
#[derive(Serialize, Deserialize)]
struct ConversionOrigin {
    /// The unit's text in the store.
    source: String,
    /// SHA-1 of the generated unit file.
    service_hash: String,
}

/// Access to the agent's runtime directories.
#[derive(Clone, Debug)]
pub struct AgentFiles {
    pub credentials: CredentialDirectory,
    pub(crate) data_links: DataLinks,
    units_dir: PathBuf,
    completed_requests_dir: PathBuf,
    /// Lies inside `completed_requests_dir`, so that a soft-reboot clears both.
    pending_starts_dir: PathBuf,
    health_history_dir: PathBuf,
    /// Directory for each [`ConversionOrigin`] and the output of image pulls. It is created when first needed.
    quadlets_dir: PathBuf,
    /// Directory for the variables of `KeyEnvironment=`. It is created when first needed.
    variables_dir: PathBuf,
    systemd_dir: PathBuf,
    /// `Environment=` line that is added to each drop-in.
    environment: String,
}

impl AgentFiles {
    /// Creates the agent's directories under `run_dir`. Drop-ins are written under `systemd_dir`.
    pub fn open(run_dir: &Path, systemd_dir: &Path) -> Result<Self, AgentFileError> {
        let [units_dir, completed_requests_dir, pending_starts_dir, health_history_dir] =
            ["units", "acted", "acted/pending", "beats"].map(|name| run_dir.join(name));
        let files = Self {
            credentials: CredentialDirectory::below(run_dir),
            data_links: DataLinks::below(run_dir),
            units_dir,
            completed_requests_dir,
            pending_starts_dir,
            health_history_dir,
            quadlets_dir: run_dir.join("quadlets"),
            variables_dir: run_dir.join("environment"),
            systemd_dir: systemd_dir.into(),
            environment: String::new(),
        };
        for path in [&files.units_dir, &files.completed_requests_dir, &files.health_history_dir] {
            std::fs::create_dir_all(path).map_err(file_error("cannot create", path))?;
        }
        Ok(files)
    }

    /// Sets `MUSTER_MACHINE` and `MUSTER_ENDPOINTS` for drop-ins written from now on.
    pub fn set_unit_environment(&mut self, me: &MachineId, endpoints: &[Url]) {
        let endpoints: Vec<&str> = endpoints.iter().map(|url| url.as_str().trim_end_matches('/')).collect();
        let values = format!("MUSTER_MACHINE={me} MUSTER_ENDPOINTS={}", endpoints.join(","));
        self.environment = format!("Environment={}\n", values.replace('%', "%%"));
    }

    /// Reads the on-disk state of all managed units.
    pub fn scan_units(&self) -> Result<BTreeMap<UnitName, ManagedUnit>, AgentFileError> {
        let mut found = BTreeMap::new();
        for entry in std::fs::read_dir(&self.units_dir).map_err(file_error("cannot read", &self.units_dir))? {
            let path = entry.map_err(file_error("cannot read", &self.units_dir))?.path();
            let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
            // Skips temporary files: they begin with a dot, unlike unit names.
            let Ok(unit) = name.parse::<UnitName>() else { continue };
            let bytes = match std::fs::read(&path) {
                // The agent may remove units while `muster guard --end` scans.
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                result => result.map_err(file_error("cannot read", &path))?,
            };
            let text = String::from_utf8_lossy(&bytes);
            let drop_in = std::fs::read_to_string(self.drop_in_path(&unit)).ok();
            let line = |number, prefix| drop_in.as_ref()?.lines().nth(number)?.strip_prefix(prefix);
            let generation = line(0, GENERATION_LINE_PREFIX).and_then(|generation| generation.parse().ok());
            // Prefer the recorded hash, because the file may have been edited locally.
            let hash = line(1, HASH_LINE_PREFIX).map_or_else(|| unitfile::hash(&text), Into::into);
            let stop_within = line(2, STOP_TIMEOUT_LINE_PREFIX).and_then(|seconds| seconds.parse().ok());
            let completed = std::fs::read_to_string(self.completed_request_path(&unit)).ok();
            let completed = completed.and_then(|text| serde_json::from_str(&text).ok());
            found.insert(unit, ManagedUnit { hash, generation, completed, stop_within });
        }
        Ok(found)
    }

    pub fn unit_path(&self, unit: &UnitName) -> PathBuf {
        self.units_dir.join(unit.as_str())
    }

    fn completed_request_path(&self, unit: &UnitName) -> PathBuf {
        self.completed_requests_dir.join(unit.as_str())
    }

    fn pending_start_path(&self, unit: &UnitName) -> PathBuf {
        self.pending_starts_dir.join(unit.as_str())
    }

    fn drop_in_path(&self, unit: &UnitName) -> PathBuf {
        self.systemd_dir.join(format!("{unit}.d")).join(CLUSTER_DROP_IN_NAME)
    }

    /// Searches `directories` for unit files that have the name of `unit` or of its template. Ignores symlinks that the
    /// agent created.
    pub fn find_local_unit_files(&self, unit: &UnitName, directories: &[PathBuf]) -> Vec<String> {
        let template = unit.template();
        let names: Vec<&UnitName> = std::iter::once(unit).chain(template.as_ref()).collect();
        let all =
            directories.iter().flat_map(|directory| names.iter().map(|name| directory.join(name.as_str())));
        // A dangling symlink also occupies the name.
        let host_paths =
            all.filter(|path| std::fs::symlink_metadata(path).is_ok() && !self.is_agent_symlink(path));
        host_paths.map(|path| path.display().to_string()).collect()
    }

    /// Returns the two paths that systemd may report as the `FragmentPath` of a cluster unit: the symlink in systemd's
    /// runtime directory, and the agent's unit file.
    pub fn fragment_paths(&self, unit: &UnitName) -> [String; 2] {
        [self.systemd_dir.join(unit.as_str()), self.unit_path(unit)].map(|path| path.display().to_string())
    }

    /// Returns whether the installed unit file was modified after the agent wrote it. `hash` is the hash of the unit's
    /// text in the store.
    pub fn is_unit_file_modified(&self, unit: &UnitName, hash: &str) -> bool {
        let origin = self.read_conversion_origin(unit);
        let hash = origin.as_ref().map_or(hash, |origin| &origin.service_hash);
        std::fs::read_to_string(self.unit_path(unit)).is_ok_and(|text| unitfile::hash(&text) != hash)
    }

    /// Returns the unit's text as it is in the store, also if the installed unit file was generated from it.
    pub fn read_unit_source(&self, unit: &UnitName) -> std::io::Result<String> {
        match self.read_conversion_origin(unit) {
            Some(origin) => Ok(origin.source),
            None => std::fs::read_to_string(self.unit_path(unit)),
        }
    }

    /// Returns whether the installed version of `unit` receives secrets. Its output may then have them in any form, so
    /// that goes only to a caller who asks for the log, never to the store or into a notification.
    pub(crate) fn has_secrets(&self, unit: &UnitName) -> bool {
        let secrets =
            |source: &str| Some(CredentialOptions::parse(unit, &unitfile::parse(source).ok()?).ok()?.secrets);
        self.read_conversion_origin(unit)
            .is_some_and(|origin| secrets(&origin.source).is_none_or(|secrets| !secrets.is_empty()))
    }

    fn read_conversion_origin(&self, unit: &UnitName) -> Option<ConversionOrigin> {
        serde_json::from_slice(&std::fs::read(self.quadlets_dir.join(unit.as_str())).ok()?).ok()
    }

    /// Returns whether `path` is a symlink into the agent's unit directory.
    fn is_agent_symlink(&self, path: &Path) -> bool {
        std::fs::read_link(path).is_ok_and(|target| target.starts_with(&self.units_dir))
    }

    /// Replaces a unit file atomically.
    pub fn write_unit(&self, unit: &UnitName, text: &str) -> Result<(), AgentFileError> {
        write_atomically(&self.unit_path(unit), text)?;
        remove_if_exists(&self.quadlets_dir.join(unit.as_str()))
    }

    /// Replaces a unit file with `service`, which was generated from the text `source`.
    pub fn write_converted_service(
        &self,
        unit: &UnitName,
        source: &str,
        service: &str,
    ) -> Result<(), AgentFileError> {
        create_private_dir(&self.quadlets_dir)?;
        let origin = ConversionOrigin { source: source.into(), service_hash: unitfile::hash(service) };
        let origin = serde_json::to_string(&origin).unwrap_or_default();
        write_atomically(&self.quadlets_dir.join(unit.as_str()), &origin)?;
        write_atomically(&self.unit_path(unit), service)
    }

    pub fn pull_output_path(&self, pull_id: &str) -> PathBuf {
        self.quadlets_dir.join(format!("muster-pull-{pull_id}.log"))
    }

    /// Installs the service of an image pull. It is not a managed unit, and needs no daemon-reload.
    pub fn write_pull_service(&self, name: &UnitName, text: &str) -> Result<(), AgentFileError> {
        create_private_dir(&self.quadlets_dir)?;
        write_atomically(&self.systemd_dir.join(name.as_str()), text)
    }

    pub fn remove_pull_service(&self, name: &UnitName, pull_id: &str) -> Result<(), AgentFileError> {
        remove_if_exists(&self.systemd_dir.join(name.as_str()))?;
        remove_if_exists(&self.pull_output_path(pull_id))
    }

    /// Writes the unit's drop-in, which records the placement generation and the unit file's hash. If `stop_within`
    /// (seconds) is set, the drop-in also makes systemd stop the unit when this machine loses its lease.
    ///
    /// Call this after linking the unit file, because the drop-in marks the installation as complete.
    pub fn write_drop_in(
        &self,
        unit: &UnitName,
        hash: &str,
        generation: u64,
        stop_within: Option<u64>,
        extra_lines: &str,
    ) -> Result<(), AgentFileError> {
        let path = self.drop_in_path(unit);
        let section = match unit.suffix() {
            "service" => Some("Service"),
            "socket" => Some("Socket"),
            "mount" => Some("Mount"),
            "swap" => Some("Swap"),
            _ => None,
        };
        let mut text = format!("{GENERATION_LINE_PREFIX}{generation}\n{HASH_LINE_PREFIX}{hash}\n");
        if let Some(seconds) = stop_within {
            text.push_str(&format!("{STOP_TIMEOUT_LINE_PREFIX}{seconds}\n"));
        }
        if let Some(section) = section {
            text.push_str(&format!("[{section}]\nEnvironment=MUSTER_GENERATION={generation}\n"));
            text.push_str(&self.environment);
        }
        let file = self.unit_path(unit);
        let source = || std::fs::read_to_string(&file).map_err(file_error("cannot read", &file));
        if !ConditionOptions::of_unit_file(unit, &self.read_unit_source(unit).unwrap_or_default())
            .environment
            .is_empty()
        {
            text.push_str(&format!("EnvironmentFile={}\n", self.environment_path(unit).display()));
        }
        if stop_within.is_some() {
            // Add an `ExecCondition=` that asks the store for permission before every start, even one by a timer or an
            // operator. If the unit file cannot be parsed, assume that it has no sandbox options.
            text.push_str(&start_check::drop_in_directives(&unitfile::parse(&source()?).unwrap_or_default()));
            text.push_str(&format!("[Unit]\nBindsTo={0}\nAfter={0}\n", partition::LEASE_GUARD_SERVICE));
        }
        text.push_str(extra_lines);
        if let Some(directory) = path.parent() {
            std::fs::create_dir_all(directory).map_err(file_error("cannot create", directory))?;
        }
        write_atomically(&path, &text)
    }

    /// The file is named by a hash, because systemd would take a backslash in a unit name for part of a pattern.
    fn environment_path(&self, unit: &UnitName) -> PathBuf {
        self.variables_dir.join(unitfile::hash(unit.as_str()))
    }

    pub fn write_environment(&self, unit: &UnitName, text: &str) -> Result<(), AgentFileError> {
        create_private_dir(&self.variables_dir)?;
        write_atomically(&self.environment_path(unit), text)
    }

    pub fn write_pending_start(&self, unit: &UnitName, start: &PendingStart) -> Result<(), AgentFileError> {
        // Not created in `open`: `muster guard --end` calls that in a read-only sandbox, also right after an upgrade.
        let directory = &self.pending_starts_dir;
        std::fs::create_dir_all(directory).map_err(file_error("cannot create", directory))?;
        write_atomically(&self.pending_start_path(unit), &serde_json::to_string(start).unwrap_or_default())
    }

    pub fn read_pending_start(&self, unit: &UnitName) -> Option<PendingStart> {
        serde_json::from_slice(&std::fs::read(self.pending_start_path(unit)).ok()?).ok()
    }

    /// Records the unit's last completed request, which supersedes a pending start.
    pub fn write_completed_request(
        &self,
        unit: &UnitName,
        completed: &CompletedRequest,
    ) -> Result<(), AgentFileError> {
        let text = serde_json::to_string(completed).unwrap_or_default();
        write_atomically(&self.completed_request_path(unit), &text)?;
        remove_if_exists(&self.pending_start_path(unit))
    }

    /// Deletes the file that marks the unit's latest request as completed, so that the agent carries out the request
    /// again.
    pub fn remove_completed_request(&self, unit: &UnitName) -> Result<(), AgentFileError> {
        remove_if_exists(&self.pending_start_path(unit))?;
        remove_if_exists(&self.completed_request_path(unit))
    }

    pub fn read_stopped_dependents(&self) -> StoppedDependents {
        let bytes = std::fs::read(self.completed_requests_dir.join(STOPPED_DEPENDENTS_FILE_NAME));
        serde_json::from_slice(&bytes.unwrap_or_default()).unwrap_or_default()
    }

    pub fn write_stopped_dependents(&self, dependents: &StoppedDependents) -> Result<(), AgentFileError> {
        let text = serde_json::to_string(dependents).unwrap_or_default();
        write_atomically(&self.completed_requests_dir.join(STOPPED_DEPENDENTS_FILE_NAME), &text)
    }

    /// Returns the unit's serialized health history, or an empty string if none has been saved.
    pub fn read_health_history(&self, unit: &UnitName) -> String {
        std::fs::read_to_string(self.health_history_dir.join(unit.as_str())).unwrap_or_default()
    }

    /// Keeps the history only beside the unit's file, which [`Self::remove_unit`] may be deleting on another thread.
    pub fn write_health_history(&self, unit: &UnitName, text: &str) -> Result<(), AgentFileError> {
        let path = self.health_history_dir.join(unit.as_str());
        write_atomically(&path, text)?;
        if self.unit_path(unit).exists() { Ok(()) } else { remove_if_exists(&path) }
    }

    /// Removes all files of a unit.
    pub fn remove_unit(&self, unit: &UnitName) -> Result<(), AgentFileError> {
        let drop_in = self.drop_in_path(unit);
        // Remove the link explicitly. systemd leaves it in place if it treats the unit file as a mask.
        let link = self.systemd_dir.join(unit.as_str());
        if self.is_agent_symlink(&link) {
            remove_if_exists(&link)?;
        }
        for path in [
            &drop_in,
            &self.environment_path(unit),
            &self.pending_start_path(unit),
            &self.completed_request_path(unit),
            &self.health_history_dir.join(unit.as_str()),
            &self.quadlets_dir.join(unit.as_str()),
            &self.unit_path(unit),
            // The heartbeat loop may have saved it again since.
            &self.health_history_dir.join(unit.as_str()),
        ] {
            remove_if_exists(path)?;
        }
        // Most units have no such directory.
        let _ = std::fs::remove_dir_all(self.data_links.directory(unit));
        // Fails harmlessly if the directory contains other drop-ins.
        if let Some(directory) = drop_in.parent() {
            let _ = std::fs::remove_dir(directory);
        }
        Ok(())
    }
}

fn create_private_dir(path: &Path) -> Result<(), AgentFileError> {
    std::fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path)
        .map_err(file_error("cannot create", path))
}

fn remove_if_exists(path: &Path) -> Result<(), AgentFileError> {
    match std::fs::remove_file(path) {
        // `NotADirectory`: a regular file is in the place of the parent directory.
        Err(error) if !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            Err(file_error("cannot remove", path)(error))
        }
        _ => Ok(()),
    }
}

fn write_atomically(path: &Path, text: &str) -> Result<(), AgentFileError> {
    // Name the temporary file after a counter, which is unique among concurrent writes. The unit name plus a suffix
    // could exceed the maximum length of a file name.
    static TEMP_FILE_COUNTER: AtomicU64 = AtomicU64::new(0);
    let temp_path = path.with_file_name(format!(".new{}", TEMP_FILE_COUNTER.fetch_add(1, Ordering::Relaxed)));
    atomic_file::replace_with(path, &temp_path, DEFAULT_MODE, |file| file.write_all(text.as_bytes()))
        .map_err(file_error("cannot write", path))
}

fn file_error<'a>(what: &'static str, path: &'a Path) -> impl FnOnce(std::io::Error) -> AgentFileError + 'a {
    move |cause| AgentFileError { what, path: path.into(), cause }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_files_exclude_agent_files() {
        let directory = tempfile::tempdir().unwrap();
        let (run, etc, lib) =
            (directory.path().join("run"), directory.path().join("etc"), directory.path().join("lib"));
        let files = AgentFiles::open(&run, &etc).unwrap();
        for dir in [&etc, &lib] {
            std::fs::create_dir(dir).unwrap();
        }
        let directories = [etc.clone(), lib.clone(), directory.path().join("missing")];
        let found = |name: &str| files.find_local_unit_files(&name.parse().unwrap(), &directories);
        std::os::unix::fs::symlink(
            files.unit_path(&"ours.service".parse().unwrap()),
            etc.join("ours.service"),
        )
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
    fn unit_files_are_written_scanned_and_removed() {
        let directory = tempfile::tempdir().unwrap();
        let (run, systemd) = (directory.path().join("run"), directory.path().join("systemd"));
        let endpoints = ["https://10.0.0.1:2379/", "https://m2:2379"].map(|url| url.parse().unwrap());
        let mut files = AgentFiles::open(&run, &systemd).unwrap();
        files.set_unit_environment(&"m1".parse().unwrap(), &endpoints);
        let unit: UnitName = "a@1.service".parse().unwrap();
        files.write_unit(&unit, "abc").unwrap();
        let half = ManagedUnit { hash: unitfile::hash("abc"), ..ManagedUnit::default() };
        assert_eq!(files.scan_units().unwrap(), BTreeMap::from([(unit.clone(), half.clone())]));

        files.write_drop_in(&unit, &half.hash, 42, Some(20), "").unwrap();
        let ticket = UnitRequest {
            generation: 42,
            request: 1,
            launched: true,
            job_type: Default::default(),
            conditions: Default::default(),
            restart: 0,
        };
        let completed =
            CompletedRequest { problem: "p".into(), failed: true, ..CompletedRequest::from(ticket) };
        files.write_completed_request(&unit, &completed).unwrap();
        files.write_health_history(&unit, "well").unwrap();
        assert_eq!(files.read_health_history(&unit), "well");
        let whole = ManagedUnit {
            generation: Some(42),
            completed: Some(completed),
            stop_within: Some(20),
            ..half.clone()
        };
        assert_eq!(files.scan_units().unwrap(), BTreeMap::from([(unit.clone(), whole)]));
        // A local edit does not change the recorded hash.
        std::fs::write(files.unit_path(&unit), "edited").unwrap();
        assert!(
            files.scan_units().unwrap()[&unit].hash == half.hash
                && files.is_unit_file_modified(&unit, &half.hash)
        );
        let drop_in = std::fs::read_to_string(systemd.join("a@1.service.d/50-muster.conf")).unwrap();
        let expected = "[Service]\nEnvironment=MUSTER_GENERATION=42\n\
            Environment=MUSTER_MACHINE=m1 MUSTER_ENDPOINTS=https://10.0.0.1:2379,https://m2:2379\n";
        assert!(drop_in.contains(expected), "{drop_in}");

        std::os::unix::fs::symlink(files.unit_path(&unit), systemd.join("a@1.service")).unwrap();
        files.remove_unit(&unit).unwrap();
        assert!(std::fs::symlink_metadata(systemd.join("a@1.service")).is_err());
        assert!(files.scan_units().unwrap().is_empty() && !systemd.join("a@1.service.d").exists());
        assert_eq!(files.read_health_history(&unit), "");
        files.write_health_history(&unit, "late").unwrap();
        assert_eq!(files.read_health_history(&unit), "");
        files.remove_unit(&unit).unwrap();
    }

    #[test]
    fn only_the_installed_version_decides_whether_a_unit_has_secrets() {
        let directory = tempfile::tempdir().unwrap();
        let files = AgentFiles::open(directory.path(), directory.path()).unwrap();
        let (unit, service) = ("a.service".parse().unwrap(), "[Service]\nExecStart=/bin/true\n");
        assert!(!files.has_secrets(&unit));
        for (option, expected) in [("Secret=db", true), ("", false), ("SecretEnvironment=DB=db", true)] {
            files
                .write_converted_service(&unit, &format!("{service}[X-Muster]\n{option}\n"), service)
                .unwrap();
            assert_eq!(files.has_secrets(&unit), expected, "{option}");
        }
        files.write_unit(&unit, service).unwrap();
        assert!(!files.has_secrets(&unit));
    }

    #[test]
    fn pending_start_ends_with_any_change_to_the_completed_request() {
        let directory = tempfile::tempdir().unwrap();
        let files = AgentFiles::open(directory.path(), directory.path()).unwrap();
        let unit: UnitName = "a.service".parse().unwrap();
        let request = UnitRequest {
            generation: 4,
            request: 1,
            launched: true,
            job_type: Default::default(),
            conditions: Default::default(),
            restart: 0,
        };
        let start = PendingStart { request, requested_at_us: 7, requested_at_monotonic_us: Some(3) };
        assert!(!files.pending_starts_dir.exists(), "the guard's sandbox could not create it");
        let changes: [&dyn Fn() -> Result<(), AgentFileError>; 3] = [
            &|| files.write_completed_request(&unit, &request.into()),
            &|| files.remove_completed_request(&unit),
            &|| files.remove_unit(&unit),
        ];
        for change in changes {
            files.write_pending_start(&unit, &start).unwrap();
            assert_eq!(files.read_pending_start(&unit), Some(start));
            change().unwrap();
            assert_eq!(files.read_pending_start(&unit), None);
        }
    }

    #[test]
    fn pending_start_is_superseded_by_the_same_or_a_later_request() {
        let request = |generation, request| UnitRequest {
            conditions: Default::default(),
            restart: 0,
            generation,
            request,
            launched: true,
            job_type: Default::default(),
        };
        let start =
            PendingStart { request: request(4, 2), requested_at_us: 7, requested_at_monotonic_us: Some(3) };
        let completed = [request(4, 2), request(4, 3), request(5, 2), request(4, 1), request(3, 2)];
        assert_eq!(
            completed.map(|completed| start.is_superseded_by(&completed)),
            [true, true, true, false, false]
        );
    }

    #[test]
    fn container_keeps_its_source_until_an_ordinary_file_replaces_it() {
        let directory = tempfile::tempdir().unwrap();
        let files = AgentFiles::open(directory.path(), directory.path()).unwrap();
        let unit: UnitName = "a.service".parse().unwrap();
        let is_unit_file_modified =
            |source: &str| files.is_unit_file_modified(&unit, &unitfile::hash(source));
        files.write_converted_service(&unit, "quadlet", "service").unwrap();
        assert!(files.read_unit_source(&unit).unwrap() == "quadlet" && !is_unit_file_modified("quadlet"));
        std::fs::write(files.unit_path(&unit), "edited").unwrap();
        assert!(files.read_unit_source(&unit).unwrap() == "quadlet" && is_unit_file_modified("quadlet"));
        files.write_unit(&unit, "ordinary").unwrap();
        assert!(files.read_unit_source(&unit).unwrap() == "ordinary" && !is_unit_file_modified("ordinary"));
    }

    #[test]
    fn a_missing_or_binary_file_does_not_fail_the_scan() {
        let directory = tempfile::tempdir().unwrap();
        let files = AgentFiles::open(directory.path(), directory.path()).unwrap();
        std::os::unix::fs::symlink("missing", files.units_dir.join("a.service")).unwrap();
        std::fs::write(files.units_dir.join("b.service"), b"\xff").unwrap();
        assert_eq!(files.scan_units().unwrap().len(), 1);
    }
}
