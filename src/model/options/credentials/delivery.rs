//! Lays out a unit's files and secrets in a directory that only root can enter, and points the unit's text at it.
//!
//! | path | read by |
//! |---|---|
//! | `files/PATH`, `secrets/NAME` | `LoadCredential=` |
//! | `variables`, `environment/N` | `EnvironmentFile=` of systemd or podman |
//! | `mounts/N` | one bind mount of the container. Unlike a credential, this copy can be relabelled and chowned |
//! | `directories/N/PATH` | the bind mount of a directory |

use std::collections::BTreeMap;

use muster_base::ids::SecretName;
use muster_base::util::text::BYTE_ORDER_MARK;

use super::container::MountTarget;
use super::sandbox::SANDBOX_CREDENTIALS_DIR;
use super::{CredentialOptions, CredentialSource, DIRECTORY_PLACEHOLDER, SecretShape};
use crate::unitfile::attached_files;
use crate::unitfile::sections::{append_section, replace_entries};

pub type SecretValues = BTreeMap<SecretName, Vec<u8>>;

/// Parent of the directories that containers mount. Every user of a container must be able to enter those.
pub const MOUNTED_DIRECTORIES: &str = "directories";
/// Holds one file for each secret of a unit.
const SECRETS_DIRECTORY: &str = "secrets";

/// A file for the agent to write. It has no `Debug`, because the content may be a secret.
pub struct DeliveredFile {
    /// Path relative to the unit's directory.
    pub path: String,
    pub content: Vec<u8>,
    pub mode: u32,
}

impl CredentialSource {
    fn delivered_path(&self) -> String {
        match self {
            Self::File(path) => format!("files/{path}"),
            Self::Secret(name) => format!("{SECRETS_DIRECTORY}/{name}"),
        }
    }
}

impl CredentialOptions {
    /// Returns the files that the text of [`Self::rewrite_unit_file`] needs.
    ///
    /// # Errors
    /// A value is missing or does not fit its use.
    pub fn delivered_files(&self, values: &SecretValues) -> Result<Vec<DeliveredFile>, String> {
        if let Some(name) = self.secrets.keys().find(|name| !values.contains_key(name)) {
            return Err(format!("secret {name} has no value"));
        }
        // A line with `export` is refused when it is stored. One that is stored already must not stop its unit.
        self.check_values(|name| Some(SecretShape { stray_line: None, ..SecretShape::of(&values[name]) }))?;
        let content = |source: &CredentialSource| match source {
            CredentialSource::File(path) => self.files[path].as_slice(),
            CredentialSource::Secret(name) => values[name].as_slice(),
        };
        let mut files = Vec::new();
        let mut add =
            |path, content: &[u8], mode| files.push(DeliveredFile { path, content: content.into(), mode });
        let secrets = self.secrets.keys().cloned().map(CredentialSource::Secret);
        for source in self.files.keys().cloned().map(CredentialSource::File).chain(secrets) {
            add(source.delivered_path(), content(&source), 0o400);
        }
        for (index, text) in self.environment_files.iter().map(content).enumerate() {
            // A byte order mark would become part of the first variable's name.
            add(
                format!("environment/{index}"),
                text.strip_prefix(BYTE_ORDER_MARK.as_bytes()).unwrap_or(text),
                0o400,
            );
        }
        for (index, (source, mount)) in self.mounts.iter().enumerate() {
            let default_mode = if self.is_script(source) { 0o555 } else { 0o444 };
            add(format!("mounts/{index}"), content(source), mount.mode.unwrap_or(default_mode));
        }
        for (index, (directory, _)) in self.directory_mounts.iter().enumerate() {
            for (path, content) in self.files_below(directory) {
                let mode = if content.starts_with(b"#!") { 0o555 } else { 0o444 };
                add(format!("{MOUNTED_DIRECTORIES}/{index}/{path}"), content, mode);
            }
        }
        let line = |(name, secret): (&String, &SecretName)| {
            let value = String::from_utf8_lossy(&values[secret]);
            // podman takes the rest of the line literally.
            if self.is_container { format!("{name}={value}\n") } else { environment_file_line(name, &value) }
        };
        if !self.variables.is_empty() {
            add("variables".into(), self.variables.iter().map(line).collect::<String>().as_bytes(), 0o400);
        }
        Ok(files)
    }

    /// Turns the text from which these options were parsed into a plain unit or Quadlet file that uses `directory`.
    pub fn rewrite_unit_file(&self, text: &str, directory: &str) -> String {
        let text = replace_entries(text, &self.rewritten_entries).replace(DIRECTORY_PLACEHOLDER, directory);
        let (mut text, mut service, mut container) =
            (attached_files::remove_all(&text), String::new(), String::new());
        for (name, source) in &self.credentials {
            service += &format!("LoadCredential={name}:{directory}/{}\n", source.delivered_path());
        }
        if self.needs_sandbox_mount {
            service += &format!("BindReadOnlyPaths=-%d:{SANDBOX_CREDENTIALS_DIR}\n");
            service += &format!("Environment=CREDENTIALS_DIRECTORY={SANDBOX_CREDENTIALS_DIR}\n");
        } else if !self.credentials.is_empty() {
            // systemd 257 does not set the variable for reload and stop commands.
            service += "Environment=CREDENTIALS_DIRECTORY=%d\n";
        }
        if !self.variables.is_empty() {
            let section = if self.is_container { &mut container } else { &mut service };
            section.push_str(&format!("EnvironmentFile={directory}/variables\n"));
        }
        for (index, (source, mount)) in self.mounts.iter().enumerate() {
            container += &volume_line(&format!("{directory}/mounts/{index}"), mount, self.is_script(source));
            // The agent has no CAP_CHOWN.
            if (mount.uid, mount.gid) != (0, 0) {
                service +=
                    &format!("ExecStartPre=chown {}:{} {directory}/mounts/{index}\n", mount.uid, mount.gid);
            }
        }
        for (index, (path, mount)) in self.directory_mounts.iter().enumerate() {
            let has_script = self.files_below(path).any(|(_, content)| content.starts_with(b"#!"));
            container +=
                &volume_line(&format!("{directory}/{MOUNTED_DIRECTORIES}/{index}"), mount, has_script);
        }
        for (section, lines) in [("Service", service), ("Container", container)] {
            if !lines.is_empty() {
                append_section(&mut text, section, &lines);
            }
        }
        text
    }

    fn is_script(&self, source: &CredentialSource) -> bool {
        matches!(source, CredentialSource::File(path) if self.files[path].starts_with(b"#!"))
    }

    fn files_below(&self, directory: &str) -> impl Iterator<Item = (&str, &[u8])> {
        self.files
            .iter()
            .filter_map(move |(path, content)| Some((path.strip_prefix(directory)?, &content[..])))
    }
}

fn volume_line(source: &str, mount: &MountTarget, has_script: bool) -> String {
    let mut options = vec!["ro", "Z"];
    options
        .extend(mount.options.iter().map(String::as_str).filter(|it| !["ro", "rw", "z", "Z"].contains(it)));
    // A bind mount inherits `noexec` from /run.
    if has_script && !options.iter().any(|it| it.ends_with("exec")) {
        options.push("exec");
    }
    format!("Volume={source}:{}:{}\n", mount.path, options.join(","))
}

/// Formats an assignment for systemd's `EnvironmentFile=`; see systemd.exec(5).
pub fn environment_file_line(name: &str, value: &str) -> String {
    let escaped = value.chars().flat_map(|c| "\"\\`$".contains(c).then_some('\\').into_iter().chain([c]));
    format!("{name}=\"{}\"\n", escaped.collect::<String>())
}
