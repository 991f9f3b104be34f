//! Reads a unit's files and secrets from its entries.

use std::collections::{BTreeMap, BTreeSet};

use muster_base::ids::{SecretName, UnitName};

use super::container::{
    MountTarget, SECRETS_DIR, SecretTarget, VolumeSetting, parse_podman_secret, podman_secret_name,
};
use super::sandbox::{commands_without_credentials, redirect_specifier};
use super::{
    CredentialOptions, CredentialSource, DIRECTORY_PLACEHOLDER, MAX_CREDENTIAL_BYTES, MIN_PAGE_BYTES,
    SecretShape,
};
use crate::options::conditions::is_variable_name;
use crate::options::declarations::CREDENTIAL_OPTIONS;
use crate::unitfile::attached_files::{self, normalize_path};
use crate::unitfile::{self, UnitFileEntry, UnitFileError, quadlet, secret_versions};

/// Limit for a unit's text with its files. Quoting makes the text larger than the files.
pub const MAX_TEXT_BYTES: usize = 2 * MAX_CREDENTIAL_BYTES;

/// Limit for the credentials, variables, mounts and environment files of a unit together.
const MAX_USES: usize = MAX_CREDENTIAL_BYTES / MIN_PAGE_BYTES;

/// The content of a path in the unit's folder.
pub enum LocalPath {
    Missing,
    File(Vec<u8>),
    /// The paths of all files below the directory, relative to the unit's folder.
    Directory(Vec<String>),
}

/// Appends the files that a unit file names to its text.
///
/// # Errors
/// A file is unreadable or too large. [`CredentialOptions::parse`] reports missing files and invalid lines.
pub fn attach_files(
    mut text: String,
    mut read: impl FnMut(&str) -> Result<LocalPath, String>,
) -> Result<String, String> {
    let entries = unitfile::parse(&text).unwrap_or_default();
    let (Ok(parser), Ok(mut attached)) = (CredentialParser::run(&entries), attached_files::parse(&entries))
    else {
        return Ok(text);
    };
    let mut pending: Vec<_> = parser.paths.into_iter().chain(parser.data_directories).rev().collect();
    while let Some((path, entry)) = pending.pop() {
        let refuse = |problem: String| entry.error(problem).to_string();
        let content = match read(&path).map_err(refuse)? {
            LocalPath::Missing => continue,
            LocalPath::File(content) => content,
            LocalPath::Directory(files) => {
                check_directory(entry, &path, &files).map_err(refuse)?;
                pending.extend(files.into_iter().rev().map(|file| (file, entry)));
                continue;
            }
        };
        let stored = attached.entry(path.clone()).or_insert_with(|| {
            attached_files::append(&mut text, &path, &content);
            content.clone()
        });
        if *stored != content {
            return Err(refuse(format!("{path} differs from its copy in the unit file; remove one of them")));
        }
        if text.len() > MAX_TEXT_BYTES {
            return Err(refuse(format!(
                "the unit's text with its files exceeds {} MiB; use an image, or an absolute path on the machines",
                MAX_TEXT_BYTES >> 20
            )));
        }
    }
    Ok(text)
}

/// Checks that `entry` can name the directory `path`, which holds `files`.
fn check_directory(entry: &UnitFileEntry, path: &str, files: &[String]) -> Result<(), String> {
    let volume = VolumeSetting::parse(&entry.value).filter(|_| entry.key == "Volume");
    let volume = volume.ok_or(format!("{path} is a directory; name each file on a line of its own"))?;
    match (volume.is_read_only(), files.is_empty()) {
        (true, true) => {
            Err(format!("{path} is empty; add its files, or use an absolute path on the machines"))
        }
        (false, false) => Err(format!(
            "{path} holds files and cannot be writable, because each machine gets a copy; add the option ro, or \
             keep data in a named volume"
        )),
        (false, true) if volume.has_file_name() => Err(format!("{path} is a directory; write ./{path}/")),
        _ => files
            .iter()
            .try_for_each(|file| normalize_path(file).map(drop).map_err(|it| format!("{file}: {it}"))),
    }
}

impl CredentialOptions {
    pub fn of_unit_file(text: &str) -> Result<Self, UnitFileError> {
        Self::from_entries(&unitfile::parse(text)?)
    }

    pub fn parse(unit: &UnitName, entries: &[UnitFileEntry]) -> Result<Self, UnitFileError> {
        let mut own = CREDENTIAL_OPTIONS.names().flat_map(|key| effective_entries(entries, "X-Muster", key));
        match own.next().filter(|_| unit.suffix() != "service") {
            Some(entry) => Err(entry.error("applies only to services and containers".into())),
            None => Self::from_entries(entries),
        }
    }

    fn from_entries(entries: &[UnitFileEntry]) -> Result<Self, UnitFileError> {
        let CredentialParser { mut options, paths, data_directories, .. } = CredentialParser::run(entries)?;
        options.data_directories = data_directories.into_keys().collect();
        let (mut attached, versions) = (attached_files::parse(entries)?, secret_versions::parse(entries)?);
        for (name, version) in &mut options.secrets {
            *version = versions.get(name).copied();
        }
        for (path, entry) in paths {
            let missing = || {
                entry.error(format!(
                    "{path} was not found; put it next to the unit file{}",
                    if entry.key == "File" { "" } else { ", or use an absolute path on the machines" }
                ))
            };
            let content = attached.remove(&path).ok_or_else(missing)?;
            if options.environment_files.contains(&CredentialSource::File(path.clone())) {
                check_environment_file(&content).map_err(|problem| entry.error(problem))?;
            }
            options.files.insert(path, content);
            options.check_values(|_| None).map_err(|problem| entry.error(problem))?;
        }
        match attached.pop_first() {
            Some((path, _)) => Err(UnitFileError::UnusedFile { path }),
            None => Ok(options),
        }
    }
}

/// Refuses the encodings that podman or systemd would misread.
fn check_environment_file(content: &[u8]) -> Result<(), String> {
    if unitfile::decode(content)?.as_bytes() != content {
        Err("the file's lines end in a carriage return alone; save it with LF or CRLF".into())
    } else if !SecretShape::of(content).is_text {
        Err("an environment file must be UTF-8 text without NUL bytes".into())
    } else {
        Ok(())
    }
}

struct CredentialParser<'a> {
    entries: &'a [UnitFileEntry],
    /// The result, without contents and versions.
    options: CredentialOptions,
    /// The first entry that names each file.
    paths: BTreeMap<String, &'a UnitFileEntry>,
    data_directories: BTreeMap<String, &'a UnitFileEntry>,
    /// Paths of the files that the text carries.
    attached: BTreeSet<&'a str>,
    /// The files and secrets that a setting of `[Container]` uses.
    used_by_container: Vec<CredentialSource>,
}

impl<'a> CredentialParser<'a> {
    fn run(entries: &'a [UnitFileEntry]) -> Result<Self, UnitFileError> {
        let options =
            CredentialOptions { is_container: quadlet::is_container(entries), ..Default::default() };
        let mut parser = Self {
            entries,
            options,
            paths: BTreeMap::new(),
            data_directories: BTreeMap::new(),
            attached: entries.iter().filter_map(|it| attached_files::section_path(&it.section)).collect(),
            used_by_container: Vec::new(),
        };
        parser.read_all("X-Muster", "File", Self::read_credentials)?;
        parser.read_all("X-Muster", "Secret", Self::read_credentials)?;
        parser.read_all("X-Muster", "SecretEnvironment", Self::read_variables)?;
        parser.read_all("Service", "EnvironmentFile", Self::read_service_environment_file)?;
        parser.read_all("Container", "EnvironmentFile", Self::read_container_environment_files)?;
        parser.read_all("Container", "Volume", Self::read_volume)?;
        parser.read_all("Container", "Secret", Self::read_podman_secrets)?;
        parser.read_all("Container", "Environment", Self::require_other_variables)?;
        parser.read_all("X-Muster", "KeyEnvironment", Self::require_other_variables)?;
        for key in ["LoadCredential", "LoadCredentialEncrypted"] {
            parser.read_all("Service", key, Self::require_other_credential)?;
        }
        if parser.options.is_container {
            parser.add_implied_mounts();
        }
        if !parser.options.credentials.is_empty() {
            parser.read_all("Service", "ExecCondition", Self::require_no_credential)?;
            parser.redirect_sandboxed_commands();
        }
        Ok(parser)
    }

    fn read_all(
        &mut self,
        section: &str,
        key: &str,
        read: fn(&mut Self, &'a UnitFileEntry) -> Result<(), String>,
    ) -> Result<(), UnitFileError> {
        for entry in effective_entries(self.entries, section, key) {
            read(self, entry).map_err(|problem| entry.error(problem))?;
            let CredentialOptions {
                credentials, variables, mounts, environment_files, directory_mounts, ..
            } = &self.options;
            let mounts = mounts.len() + directory_mounts.len();
            if credentials.len() + variables.len() + mounts + environment_files.len() > MAX_USES {
                return Err(entry.error(format!("a unit can name at most {MAX_USES} files and secrets")));
            }
        }
        Ok(())
    }

    fn read_credentials(&mut self, entry: &'a UnitFileEntry) -> Result<(), String> {
        for word in split_words(&entry.value).map(unquote) {
            let (name, source) = if entry.key == "File" {
                let prefix = if word == entry.value { String::new() } else { format!("{word}: ") };
                let path = normalize_path(word).map_err(|problem| prefix + &problem)?;
                (path.rsplit('/').next().unwrap_or_default().to_string(), self.add_file(path, entry))
            } else {
                (word.to_string(), CredentialSource::Secret(self.add_secret(word)?))
            };
            if self
                .options
                .credentials
                .insert(name.clone(), source.clone())
                .is_some_and(|other| other != source)
            {
                return Err(format!("another file or secret is also delivered as %d/{name}; rename one"));
            }
        }
        Ok(())
    }

    fn read_variables(&mut self, entry: &'a UnitFileEntry) -> Result<(), String> {
        for word in split_words(&entry.value).map(unquote) {
            let pair = word.split_once('=').filter(|(variable, _)| is_variable_name(variable));
            let (variable, name) = pair.ok_or("expected VARIABLE=SECRET, such as API_TOKEN=api-token")?;
            let secret = self.add_secret(name)?;
            self.add_variable(variable, secret)?;
        }
        Ok(())
    }

    /// Redirects `EnvironmentFile=%d/NAME`, because systemd reads the file before it sets up credentials.
    fn read_service_environment_file(&mut self, entry: &'a UnitFileEntry) -> Result<(), String> {
        let path = entry.value.trim_start_matches('-');
        if let Some(source) = self.credential_at(path) {
            let path = self.add_environment_file(source);
            self.rewrite(entry, &[path]);
        } else if normalize_path(path).is_ok_and(|path| self.paths.contains_key(&path)) {
            let name = path.rsplit('/').next().unwrap_or_default();
            return Err(format!("systemd ignores a relative path; write EnvironmentFile=%d/{name}"));
        }
        Ok(())
    }

    fn read_container_environment_files(&mut self, entry: &'a UnitFileEntry) -> Result<(), String> {
        let mut words = Vec::new();
        for word in split_words(&entry.value) {
            let source = match unquote(word) {
                path if path.starts_with(['/', '%']) => self.credential_at(path),
                path => Some(self.add_file(normalize_path(path)?, entry)),
            };
            self.used_by_container.extend(source.clone());
            words.push(source.map_or_else(|| word.into(), |source| self.add_environment_file(source)));
        }
        self.rewrite(entry, &words);
        Ok(())
    }

    fn read_volume(&mut self, entry: &'a UnitFileEntry) -> Result<(), String> {
        let Some(volume) = VolumeSetting::parse(&entry.value) else { return Ok(()) };
        let source = match volume.relative_path()? {
            None => self.credential_at(volume.source),
            Some(path) => self.read_relative_volume(path, &volume, entry)?,
        };
        if let Some(source) = source {
            self.used_by_container.push(source.clone());
            self.options.mounts.push((source, volume.mount));
            self.rewrite(entry, &[]);
        }
        Ok(())
    }

    /// Records the directory that `Volume=` names, or returns its file.
    fn read_relative_volume(
        &mut self,
        path: String,
        volume: &VolumeSetting<'_>,
        entry: &'a UnitFileEntry,
    ) -> Result<Option<CredentialSource>, String> {
        let (prefix, is_attached) = (format!("{path}/"), self.attached.contains(path.as_str()));
        let files: Vec<&str> = self.attached.iter().copied().filter(|it| it.starts_with(&prefix)).collect();
        if volume.is_read_only() && !is_attached && !files.is_empty() {
            for file in files {
                self.add_file(normalize_path(file)?, entry);
            }
            self.options.directory_mounts.push((prefix, volume.mount.clone()));
            self.rewrite(entry, &[]);
            return Ok(None);
        }
        if !volume.is_read_only() && !is_attached && !volume.has_file_name() {
            let is_nested =
                |other: &&String| other.starts_with(&prefix) || path.starts_with(&format!("{other}/"));
            if let Some(other) = self.data_directories.keys().find(is_nested) {
                return Err(format!(
                    "overlaps ./{other}; use named volumes, or absolute paths on the machines"
                ));
            }
            self.data_directories.insert(path, entry);
            return Ok(None);
        }
        if volume.has_option("rw") {
            return Err(
                "a file cannot be writable, because each machine gets a copy; replace rw with ro, or keep \
                        data in a named volume"
                    .into(),
            );
        }
        self.options.implied_read_only.extend((!volume.is_read_only()).then(|| path.clone()));
        Ok(Some(self.add_file(path, entry)))
    }

    fn read_podman_secrets(&mut self, entry: &'a UnitFileEntry) -> Result<(), String> {
        let mut podmans_own = Vec::new();
        for word in split_words(&entry.value) {
            let value = word.replace(['"', '\''], "");
            let name = podman_secret_name(&value).parse::<SecretName>().ok();
            let Some(secret) = name.filter(|name| self.options.secrets.contains_key(name)) else {
                podmans_own.push(word.to_string());
                continue;
            };
            self.used_by_container.push(CredentialSource::Secret(secret.clone()));
            match parse_podman_secret(&value)? {
                SecretTarget::Variable(variable) => self.add_variable(&variable, secret)?,
                SecretTarget::Mount(mount) => {
                    self.options.mounts.push((CredentialSource::Secret(secret), mount))
                }
            }
        }
        self.rewrite(entry, &podmans_own);
        Ok(())
    }

    /// Refuses a setting that would override a secret's variable.
    fn require_other_variables(&mut self, entry: &'a UnitFileEntry) -> Result<(), String> {
        let mut names = split_words(&entry.value).filter_map(|word| unquote(word).split('=').next());
        match names.find_map(|name| self.options.variables.get_key_value(name)) {
            Some((name, secret)) => {
                Err(format!("{name} already comes from secret {secret}; remove one of the two"))
            }
            None => Ok(()),
        }
    }

    fn require_other_credential(&mut self, entry: &'a UnitFileEntry) -> Result<(), String> {
        match entry.value.split(':').next().filter(|name| self.options.credentials.contains_key(*name)) {
            Some(name) => Err(format!("[X-Muster] already provides %d/{name}; remove this line")),
            None => Ok(()),
        }
    }

    fn require_no_credential(&mut self, entry: &'a UnitFileEntry) -> Result<(), String> {
        match self.options.credentials.keys().find(|name| entry.value.contains(&format!("%d/{name}"))) {
            Some(name) => {
                Err(format!("this command runs before systemd creates %d/{name}; use ExecStartPre="))
            }
            None => Ok(()),
        }
    }

    fn redirect_sandboxed_commands(&mut self) {
        let commands = commands_without_credentials(self.entries);
        self.options.needs_sandbox_mount = !commands.is_empty();
        for entry in commands.into_iter().filter(|entry| entry.value.contains("%d")) {
            self.rewrite(entry, &[redirect_specifier(&entry.value)]);
        }
    }

    /// Mounts a credential at `%d/NAME` if the container's process is given that path, and in [`SECRETS_DIR`] if nothing
    /// uses it. A credential that only podman uses, such as a registry's auth file, stays outside the container.
    fn add_implied_mounts(&mut self) {
        let mut reaches_process = BTreeMap::<&str, bool>::new();
        for entry in self.entries.iter().filter(|it| attached_files::section_path(&it.section).is_none()) {
            let is_inside = &*entry.section == "Container"
                && matches!(&*entry.key, "Exec" | "Entrypoint" | "Environment" | "HealthCmd");
            for name in mentioned_credentials(&entry.value).filter(|_| entry.key != "HealthCheck") {
                *reaches_process.entry(name).or_default() |= is_inside;
            }
        }
        for (name, source) in &self.options.credentials {
            let path = match reaches_process.get(name.as_str()) {
                Some(true) => format!("%d/{name}"),
                None if !self.used_by_container.contains(source) => format!("{SECRETS_DIR}/{name}"),
                _ => continue,
            };
            if self.options.mounts.iter().all(|(_, mount)| mount.path != path) {
                self.options.mounts.push((source.clone(), MountTarget { path, ..MountTarget::default() }));
            }
        }
    }

    fn credential_at(&self, path: &str) -> Option<CredentialSource> {
        self.options.credentials.get(path.strip_prefix("%d/")?).cloned()
    }

    fn add_file(&mut self, path: String, entry: &'a UnitFileEntry) -> CredentialSource {
        self.paths.entry(path.clone()).or_insert(entry);
        CredentialSource::File(path)
    }

    fn add_secret(&mut self, name: &str) -> Result<SecretName, String> {
        if name.contains('%') {
            return Err("specifiers are not supported, because all instances share the secret".into());
        }
        if name.contains(',') {
            return Err(
                "give only the secret's name here; podman's options belong to Secret= in [Container]".into(),
            );
        }
        let secret = name.parse::<SecretName>().map_err(|error| error.to_string())?;
        self.options.secrets.insert(secret.clone(), None);
        Ok(secret)
    }

    fn add_variable(&mut self, variable: &str, secret: SecretName) -> Result<(), String> {
        if variable.starts_with("MUSTER_") {
            return Err("variables that start with MUSTER_ are reserved".into());
        }
        match self.options.variables.insert(variable.into(), secret.clone()) {
            Some(other) if other != secret => Err(format!("{variable} already comes from secret {other}")),
            _ => Ok(()),
        }
    }

    /// Returns the path of the file on the machine.
    fn add_environment_file(&mut self, source: CredentialSource) -> String {
        self.options.environment_files.push(source);
        format!("{DIRECTORY_PLACEHOLDER}/environment/{}", self.options.environment_files.len() - 1)
    }

    /// Gives `entry` a new value. Drops an entry without words, because an empty value would cancel earlier entries.
    fn rewrite(&mut self, entry: &UnitFileEntry, words: &[String]) {
        let line =
            if words.is_empty() { String::new() } else { format!("{}={}", entry.key, words.join(" ")) };
        self.options.rewritten_entries.insert(entry.line, line);
    }
}

/// Returns the assignments to a list option after the last empty one, which cancels all earlier ones.
pub(super) fn effective_entries<'a>(
    entries: &'a [UnitFileEntry],
    section: &str,
    key: &str,
) -> Vec<&'a UnitFileEntry> {
    let all: Vec<_> = entries.iter().filter(|entry| &*entry.section == section && entry.key == key).collect();
    all.rsplit(|entry| entry.value.is_empty()).next().unwrap_or_default().to_vec()
}

/// Returns the name in each `%d/NAME` of a value.
pub(super) fn mentioned_credentials(value: &str) -> impl Iterator<Item = &str> {
    let rests = value.split("%%").flat_map(|part| part.split("%d/").skip(1));
    let names = rests
        .filter_map(|rest| rest.split(|c: char| !c.is_ascii_alphanumeric() && !"-_.@+".contains(c)).next());
    names.filter(|name| !name.is_empty())
}

/// Splits a value at the white space outside of quotes. The words keep their quotes.
pub(super) fn split_words(value: &str) -> impl Iterator<Item = &str> {
    let mut open_quote = None;
    let is_separator = move |c: char| {
        if open_quote.take_if(|quote| *quote == c).is_none() && matches!(c, '"' | '\'') {
            open_quote.get_or_insert(c);
        }
        c.is_whitespace() && open_quote.is_none()
    };
    value.split(is_separator).filter(|word| !word.is_empty())
}

pub(super) fn unquote(word: &str) -> &str {
    word.trim_matches(['"', '\''])
}
