//! The files of a workstation's access: a certificate, the settings that use it, and the machines' ssh destinations.

use std::io;
use std::path::{Path, PathBuf};

use url::Url;

use muster_base::util::limited_read::{self, MAX_SMALL_FILE_BYTES};
use muster_base::util::text::shell_word;
use muster_config::KeyPairFiles;
use muster_enrollment::{EnrollmentDir, EnrollmentFile, has_unedited_config, write_workstation_config};
use muster_trust::Certificate;
use muster_trust::fingerprint::Fingerprint;

use super::super::facts::values;
use super::super::machine::MemberDocument;
use super::super::shell::RootShell;
use super::super::ssh::RememberedMachine;
use crate::certificates::Credentials;
use crate::{SetupError, failed, parse_urls};

/// Has a line "MACHINE-ID DESTINATION HOST" for each machine that was set up from here, the oldest first.
const MACHINES_FILE: &str = "ssh/machines";

/// `~/.config/muster`, or the directory of `--config`.
#[derive(Clone, Debug)]
pub struct AccessDirectory(pub PathBuf);

impl AccessDirectory {
    pub fn config_file(&self) -> PathBuf {
        EnrollmentDir::at(&self.0).path(EnrollmentFile::Config)
    }

    pub(super) fn ca_file(&self) -> PathBuf {
        EnrollmentDir::at(&self.0).path(EnrollmentFile::Authority)
    }

    pub fn identity(&self) -> KeyPairFiles {
        KeyPairFiles { cert: self.0.join("tls/user.crt"), key: self.0.join("tls/user.key") }
    }

    pub(super) fn certificate(&self) -> Option<Certificate> {
        Certificate::from_pem(&read(&self.identity().cert)).ok()
    }

    /// Returns whether this computer trusts one of the CAs in `pem`. During a rotation, a cluster has two.
    pub(super) fn trusts_any(&self, pem: &str) -> bool {
        let ours = Fingerprint::all_in_pem(&read(&self.ca_file()));
        Fingerprint::all_in_pem(pem).iter().any(|authority| ours.contains(authority))
    }

    /// Returns when this computer was last told to trust both CAs of a rotation, if it still does.
    pub(super) fn rotation_seen_at(&self) -> Option<i64> {
        modified_at(&self.ca_file()).filter(|_| Fingerprint::all_in_pem(&read(&self.ca_file())).len() > 1)
    }

    pub fn machines(&self) -> Vec<RememberedMachine> {
        let parse = |line: &str| {
            let mut words = line.split_whitespace();
            // Version 0.3.1 wrote no host.
            let (id, destination) = (words.next()?.into(), words.next()?.parse().ok()?);
            Some(RememberedMachine { id, destination, host: words.next().map(Into::into) })
        };
        read(&self.0.join(MACHINES_FILE)).lines().filter_map(parse).collect()
    }

    pub fn forget_machine(&self, id: &str) -> Result<(), SetupError> {
        self.write_machines(&Vec::from_iter(self.machines().into_iter().filter(|machine| machine.id != id)))
    }

    pub(in super::super) fn write_machines(&self, machines: &[RememberedMachine]) -> Result<(), SetupError> {
        let line = |RememberedMachine { id, destination, host }: &RememberedMachine| match host {
            Some(host) => format!("{id} {destination} {host}\n"),
            None => format!("{id} {destination}\n"),
        };
        let text = String::from_iter(machines.iter().map(line));
        Ok(EnrollmentDir::write_outside_enrollment_dir(&self.0.join(MACHINES_FILE), &text, 0o644)?)
    }

    pub(in super::super) fn write_credentials(&self, credentials: &Credentials) -> Result<(), SetupError> {
        credentials.write(&self.ca_file(), &self.identity())
    }

    /// Writes the settings with the present members of the cluster of `member`, unless the user has edited them. Returns
    /// the members' URLs.
    pub(in super::super) fn write_settings(&self, member: &RootShell) -> Result<Vec<Url>, SetupError> {
        let members: Vec<MemberDocument> = member.muster_json("member ls")?;
        let endpoints = Vec::from_iter(members.into_iter().flat_map(|member| member.client_urls));
        let (directory, KeyPairFiles { cert, key }) = (EnrollmentDir::at(&self.0), self.identity());
        if has_unedited_config(&directory).is_ok() {
            write_workstation_config(&directory, &endpoints, &cert, &key)?;
        }
        parse_urls(&endpoints)
    }
}

impl Credentials {
    /// Has the store `member` issue a certificate for the user `name`.
    pub(in super::super) fn issue(member: &RootShell, name: &str) -> Result<Self, SetupError> {
        let word = shell_word(name);
        // /run is in memory, so the key never reaches the member's disk.
        let script = format!(
            r#"dir=$(mktemp -d /run/muster-cert.XXXXXX) && trap 'rm -rf "$dir"' EXIT && trap 'exit 1' HUP PIPE TERM && cd "$dir" && /usr/bin/muster user cert -- {word} && {}"#,
            print_script(&word)
        );
        Self::parse(&member.run_step(&script, io::empty())?)
    }

    /// Reads the credentials with which root acts on the store `member`.
    pub(super) fn of_root(member: &RootShell) -> Result<Self, SetupError> {
        Self::parse(
            &member.run(&format!("cd /etc/muster/tls && echo && {}", print_script("root")), io::empty())?,
        )
    }

    fn parse(output: &str) -> Result<Self, SetupError> {
        let [key, cert, ca] = ["key", "cert", "ca"]
            .map(|name| String::from_iter(values(output, name).map(|line| format!("{line}\n"))));
        match [&key, &cert, &ca].iter().any(|pem| pem.is_empty()) {
            true => Err(failed("it has sent no complete certificate")),
            false => Ok(Self { key, cert, ca }),
        }
    }
}

/// Returns a script that prints the files of the quoted user name `word`, which are in the current directory.
fn print_script(word: &str) -> String {
    format!(
        "sed s/^/muster.key=/ ./{word}.key && sed s/^/muster.cert=/ ./{word}.crt && sed s/^/muster.ca=/ ca.crt"
    )
}

/// Returns the modification time of a file in Unix seconds.
pub(super) fn modified_at(path: &Path) -> Option<i64> {
    std::fs::metadata(path).ok().map(|file| std::os::unix::fs::MetadataExt::mtime(&file))
}

/// Returns a file's text. A missing or unreadable file is reported where a connection needs it.
fn read(path: &Path) -> String {
    limited_read::text_file(path, MAX_SMALL_FILE_BYTES).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn machines_are_read_with_and_without_their_host() {
        let temporary = tempfile::tempdir().unwrap();
        let directory = AccessDirectory(temporary.path().into());
        let text = "01 root@m1\r\n\n02 ssh://ann@m2:2222 fd00::2\n";
        EnrollmentDir::write_outside_enrollment_dir(&directory.0.join(MACHINES_FILE), text, 0o644).unwrap();
        let machines = directory.machines();
        let hosts = Vec::from_iter(machines.iter().map(|machine| (&*machine.id, machine.host.as_deref())));
        assert_eq!(hosts, [("01", None), ("02", Some("fd00::2"))]);
        directory.write_machines(&machines).unwrap();
        assert_eq!(directory.machines(), machines);
    }
}
