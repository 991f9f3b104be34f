//! This computer's access to a cluster: a certificate, the settings that use it, and the machines' ssh destinations.

use std::io;
use std::path::{Path, PathBuf};

use nix::unistd::{User, gethostname, getuid};

use muster_base::util::limited_read::{self, MAX_SMALL_FILE_BYTES};
use muster_base::util::text::shell_word;
use muster_config::ClientFragment;
use muster_enrollment::{EnrollmentDir, EnrollmentFile, has_unedited_config, write_workstation_config};
use muster_model::builtin_roles::OPERATOR;
use muster_trust::fingerprint::Fingerprint;

use super::facts::values;
use super::shell::{RootShell, SshDestination};
use crate::{SetupError, failed};

const CERT_FILE: &str = "tls/user.crt";
const KEY_FILE: &str = "tls/user.key";
/// Has a line "MACHINE-ID DESTINATION" for each machine that was set up from here, the oldest first.
const MACHINES_FILE: &str = "ssh/machines";

/// Limit on each of the two parts of the user name. A certificate's common name has at most 64 bytes.
const MAX_NAME_PART_CHARS: usize = 31;

pub struct Workstation {
    /// Directory for the access. `None` if other settings give access, which are left alone.
    directory: Option<PathBuf>,
    /// CAs of the cluster that commands use now; `None` if no cluster is configured.
    pub(super) authorities: Option<Vec<Fingerprint>>,
}

impl Workstation {
    /// `client` holds the effective settings. `directory` is the user's configuration directory, if it is read.
    pub fn new(directory: Option<PathBuf>, client: &ClientFragment) -> Result<Self, SetupError> {
        // A machine's settings have the same header, and must not be replaced.
        let directory =
            directory.filter(|path| !EnrollmentDir::at(path).path(EnrollmentFile::Machine).exists());
        let is_generated = directory.as_ref().map(|path| has_unedited_config(&EnrollmentDir::at(path)));
        if client.endpoints.is_none() {
            is_generated.transpose()?;
            return Ok(Self { directory, authorities: None });
        }
        let ca_file = client.tls.as_ref().and_then(|tls| tls.trusted_ca_file.as_ref());
        let pem = ca_file.and_then(|path| limited_read::text_file(path, MAX_SMALL_FILE_BYTES).ok());
        Ok(Self {
            directory: directory.filter(|_| matches!(is_generated, Some(Ok(true)))),
            authorities: Some(Fingerprint::all_in_pem(&pem.unwrap_or_default())),
        })
    }

    pub(super) fn machines(&self) -> Vec<(String, SshDestination)> {
        self.directory.as_deref().map(remembered_machines).unwrap_or_default()
    }

    /// Remembers machines. They replace those of an attempt that gave no access.
    pub(super) fn remember_machines(&self, new: Vec<(String, SshDestination)>) -> Result<(), SetupError> {
        let Some(directory) = &self.directory else { return Ok(()) };
        let mut machines = self.machines();
        machines.retain(|old| {
            self.authorities.is_some() && new.iter().all(|new| new.0 != old.0 && new.1 != old.1)
        });
        let lines = machines.iter().chain(&new).map(|(id, destination)| format!("{id} {destination}\n"));
        Ok(EnrollmentDir::write_outside_enrollment_dir(
            &directory.join(MACHINES_FILE),
            &String::from_iter(lines),
            0o644,
        )?)
    }

    /// Has the store `member` issue a new operator's certificate, and saves it. Returns the user's name, or `None` if
    /// the access is not this command's to write.
    pub(super) fn obtain_certificate(&self, member: &RootShell) -> Result<Option<String>, SetupError> {
        let Some(directory) = &self.directory else { return Ok(None) };
        let name = user_name();
        let word = shell_word(&name);
        // /run is in memory, so the key never reaches the member's disk.
        let script = format!(
            r#"dir=$(mktemp -d /run/muster-cert.XXXXXX) && trap 'rm -rf "$dir"' EXIT && trap 'exit 1' HUP PIPE TERM && cd "$dir" && /usr/bin/muster user cert {word} && {{ /usr/bin/muster -o json user get {word} | grep -q '"{OPERATOR}"' || /usr/bin/muster user grant {word} --roles {OPERATOR}; }} && sed s/^/muster.key=/ {word}.key && sed s/^/muster.cert=/ {word}.crt && sed s/^/muster.ca=/ ca.crt"#
        );
        let output = member.run_step(&script, io::empty())?;
        let ca_file = EnrollmentDir::at(directory).path(EnrollmentFile::Authority);
        let files = [
            ("ca", ca_file, 0o644),
            ("key", directory.join(KEY_FILE), 0o600),
            ("cert", directory.join(CERT_FILE), 0o644),
        ];
        for (key, path, mode) in files {
            let pem = String::from_iter(values(&output, key).map(|line| format!("{line}\n")));
            if pem.is_empty() {
                return Err(failed(format!("the member has sent nothing for {}", path.display())));
            }
            EnrollmentDir::write_outside_enrollment_dir(&path, &pem, mode)?;
        }
        Ok(Some(name))
    }

    /// Writes the settings, if there is a certificate for them. Returns their path.
    pub(super) fn write_settings(&self, endpoints: &[String]) -> Result<Option<PathBuf>, SetupError> {
        let Some(path) = self.directory.as_ref().filter(|path| path.join(CERT_FILE).exists()) else {
            return Ok(None);
        };
        let directory = EnrollmentDir::at(path);
        write_workstation_config(&directory, endpoints, &path.join(CERT_FILE), &path.join(KEY_FILE))?;
        Ok(Some(directory.path(EnrollmentFile::Config)))
    }

    /// Leaves the access to `/etc/muster`, because this computer is one of the machines.
    pub(super) fn use_machine_settings(&mut self) {
        self.directory = None;
    }
}

/// Returns the ID and ssh destination of each machine that was set up with the access in `directory`.
pub fn remembered_machines(directory: &Path) -> Vec<(String, SshDestination)> {
    let parse = |line: &str| {
        let (id, destination) = line.split_once(' ')?;
        Some((id.into(), destination.parse().ok()?))
    };
    let text = limited_read::text_file(directory.join(MACHINES_FILE), MAX_SMALL_FILE_BYTES);
    text.unwrap_or_default().lines().filter_map(parse).collect()
}

/// Returns `LOGIN@HOST`.
fn user_name() -> String {
    let login =
        User::from_uid(getuid()).ok().flatten().map_or_else(|| getuid().to_string(), |user| user.name);
    let host = gethostname().unwrap_or_default().to_string_lossy().into_owned();
    let plain = |text: &str| {
        let allowed = text
            .trim_start_matches('-')
            .chars()
            .filter(|it| it.is_ascii_alphanumeric() || "._-".contains(*it));
        String::from_iter(allowed.take(MAX_NAME_PART_CHARS))
    };
    format!("{}@{}", plain(&login), plain(&host))
}
