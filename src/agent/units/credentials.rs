//! Puts a unit's files and secrets on this machine before the unit is installed.
//!
//! Each version of each unit has a directory of its own on the tmpfs, so the running version keeps its values while the
//! next one is prepared. Secrets reach the disk only sealed by systemd-creds(1), as part of the saved units.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use muster_base::ids::UnitName;
use muster_base::util::collect::CollectMap;
use muster_base::util::error_chain::format_error_chain;
use muster_base::util::log_throttle::LogThrottle;
use muster_client::{Client, ClientError};
use muster_model::options::conditions::ConditionOptions;
use muster_model::options::credentials::{CredentialOptions, MOUNTED_DIRECTORIES, SecretShape, SecretValues};
use muster_model::options::partition;
use muster_model::unitfile::{self, UnitFileError};
use muster_systemd::Systemd;
use muster_systemd::transient::{TransientCommand, TransientUnitOutcome};

/// The first systemd that has all of `LoadCredential=`, systemd-creds and `%d`.
const MIN_SYSTEMD_VERSION: u32 = 251;

const SYSTEMD_CREDS_PATH: &str = "/usr/bin/systemd-creds";
const SYSTEMD_CREDS_TIMEOUT: Duration = Duration::from_secs(60);

/// File that holds an `Option<SealedSecrets>`. It is written last, and marks a directory as complete.
const SEALED_FILE_NAME: &str = "sealed.json";

#[derive(Debug, thiserror::Error)]
pub enum DeliveryError {
    #[error("files and secrets need systemd {MIN_SYSTEMD_VERSION} or later, but this machine has {0}")]
    OldSystemd(u32),
    #[error(transparent)]
    InvalidUnit(#[from] UnitFileError),
    /// The store or systemd did not answer.
    #[error("{0}")]
    Unreachable(String),
    /// A value is denied, lost or unusable.
    #[error("{0}")]
    Value(String),
    #[error("cannot write the unit's files and secrets: {0}")]
    Write(#[from] io::Error),
}

/// All secrets of a unit, encrypted for this machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealedSecrets {
    /// Lengths of the concatenated values, in the order of the secrets' names.
    lengths: Vec<usize>,
    ciphertext: String,
}

#[derive(Clone, Copy)]
pub enum SecretSource<'a> {
    Store(&'a Client),
    /// The store is unreachable after a boot.
    Saved(Option<&'a SealedSecrets>),
}

/// The directory that holds the files and secrets of all units. Only root can enter it.
#[derive(Clone, Debug)]
pub struct CredentialDirectory(PathBuf);

impl CredentialDirectory {
    pub fn below(run_directory: &Path) -> Self {
        Self(run_directory.join("credentials"))
    }

    /// Returns a directory beside this one, for the units that the order `id` is about to move here.
    pub(crate) fn for_transfer(&self, id: u32) -> Self {
        Self(self.0.with_file_name(format!("credentials-{id:08x}")))
    }

    pub(crate) fn remove(&self) -> io::Result<()> {
        remove_directory(&self.0)
    }

    /// Writes the files and secrets of the unit text `text`, and returns a text that uses them. Returns `None` if the
    /// unit has none.
    pub async fn deliver(
        &self,
        systemd: &Systemd,
        source: SecretSource<'_>,
        unit: &UnitName,
        hash: &str,
        text: &str,
    ) -> Result<Option<String>, DeliveryError> {
        let options = CredentialOptions::parse(unit, &unitfile::parse(text).unwrap_or_default())?;
        if options.is_empty() {
            return Ok(None);
        }
        let directory = self.0.join(directory_name(unit, hash));
        // A running container may have mounted the files of a complete directory, so they are never written again.
        if self.read_seal_file(unit, hash).is_none() {
            match systemd
                .version()
                .await
                .map_err(|error| DeliveryError::Unreachable(format_error_chain(&error)))?
            {
                version @ 1..MIN_SYSTEMD_VERSION => return Err(DeliveryError::OldSystemd(version)),
                _ => remove_directory(&directory)?,
            }
            let sealer = SecretSealer { systemd, directory: &directory, name: directory_name(unit, hash) };
            let values = match source {
                _ if options.secrets.is_empty() => SecretValues::new(),
                SecretSource::Store(client) => fetch_secrets(client, &options).await?,
                SecretSource::Saved(sealed) => sealer.unseal(sealed, &options).await.map_err(|error| {
                    DeliveryError::Value(format!(
                        "cannot unseal the unit's secrets without the store: {error}"
                    ))
                })?,
            };
            options
                .check_size(|name| values.get(name).map(|it| SecretShape::of(it)), page_bytes())
                .map_err(DeliveryError::Value)?;
            for file in options.delivered_files(&values).map_err(DeliveryError::Value)? {
                write_private(&directory.join(&file.path), &file.content, file.mode)?;
                let parents = Path::new(&file.path).ancestors().skip(1);
                for parent in parents.filter(|parent| parent.starts_with(MOUNTED_DIRECTORIES)) {
                    fs::set_permissions(directory.join(parent), Permissions::from_mode(0o755))?;
                }
            }
            let sealed = match source {
                SecretSource::Saved(sealed) => sealed.cloned(),
                _ if values.is_empty() || !may_start_offline(unit, text) => None,
                _ => sealer.seal(&values).await.inspect_err(|error| warn_unsealed(unit, error)).ok(),
            };
            write_private(
                &directory.join(SEALED_FILE_NAME),
                &serde_json::to_vec(&sealed).map_err(io::Error::from)?,
                0o400,
            )?;
        }
        Ok(Some(options.rewrite_unit_file(text, &directory.to_string_lossy())))
    }

    pub fn sealed_secrets(&self, unit: &UnitName, hash: &str) -> Option<SealedSecrets> {
        self.read_seal_file(unit, hash).flatten()
    }

    /// Returns `None` if the directory is incomplete.
    fn read_seal_file(&self, unit: &UnitName, hash: &str) -> Option<Option<SealedSecrets>> {
        serde_json::from_slice(
            &fs::read(self.0.join(directory_name(unit, hash)).join(SEALED_FILE_NAME)).ok()?,
        )
        .ok()
    }

    /// Removes the files and secrets of all versions other than those in `in_use`, which are `(unit, hash)`.
    pub fn retain<'a>(&self, in_use: impl Iterator<Item = (&'a UnitName, &'a String)>) {
        static REMOVAL_LOG_THROTTLE: LogThrottle = LogThrottle::new();
        let entries = fs::read_dir(&self.0).into_iter().flatten().flatten();
        let mut unused: BTreeSet<String> =
            entries.filter_map(|entry| entry.file_name().into_string().ok()).collect();
        for (unit, hash) in in_use {
            if unused.is_empty() {
                return;
            }
            unused.remove(&directory_name(unit, hash));
        }
        for path in unused.iter().map(|name| self.0.join(name)) {
            if let Err(error) = remove_directory(&path)
                && let Some(repeats) = REMOVAL_LOG_THROTTLE.should_log(&())
            {
                tracing::warn!(path = %path.display(), %error, repeats, "cannot remove the files and secrets of a unit; they stay on this machine");
            }
        }
    }
}

/// The name is a hash, because a unit name may contain characters that are special to systemd or podman.
fn directory_name(unit: &UnitName, hash: &str) -> String {
    unitfile::hash(&format!("{unit} {hash}"))
}

fn may_start_offline(unit: &UnitName, text: &str) -> bool {
    matches!(partition::parse_policy(unit, text), Ok((_, None)))
        && ConditionOptions::of_unit_file(unit, text).allows_offline_start()
}

fn warn_unsealed(unit: &UnitName, error: &io::Error) {
    tracing::warn!(%unit, %error, "cannot seal the unit's secrets; after a boot it will not start until the store is reachable");
}

async fn fetch_secrets(client: &Client, options: &CredentialOptions) -> Result<SecretValues, DeliveryError> {
    let mut values = SecretValues::new();
    for (name, version) in &options.secrets {
        let unpinned =
            || format!("the unit records no version of secret {name}; submit it again with --replace");
        let version = version.ok_or_else(|| DeliveryError::Value(unpinned()))?;
        let value = client.secret_value(name, Some(version)).await.map_err(|error| {
            let message = format!("cannot fetch secret {name}: {error}");
            match error {
                ClientError::Http { status: 403 | 404 | 409 | 412, .. } => DeliveryError::Value(message),
                _ => DeliveryError::Unreachable(message),
            }
        })?;
        values.insert(name.clone(), value.0);
    }
    Ok(values)
}

/// Runs systemd-creds as a transient unit, because the agent's sandbox can neither create the host's key nor use a TPM.
struct SecretSealer<'a> {
    systemd: &'a Systemd,
    directory: &'a Path,
    /// Binds the ciphertext to one version of one unit.
    name: String,
}

impl SecretSealer<'_> {
    async fn seal(&self, values: &SecretValues) -> io::Result<SealedSecrets> {
        let plain: Vec<u8> = values.values().flatten().copied().collect();
        // Try twice, because the next chance comes only with the next version or boot.
        let base64 = match self.run("encrypt", &plain).await {
            Ok(base64) => base64,
            Err(_) => self.run("encrypt", &plain).await?,
        };
        let ciphertext = String::from_utf8(base64).map_err(io::Error::other)?;
        Ok(SealedSecrets { lengths: values.values().map(Vec::len).collect(), ciphertext })
    }

    async fn unseal(
        &self,
        sealed: Option<&SealedSecrets>,
        options: &CredentialOptions,
    ) -> io::Result<SecretValues> {
        let sealed = sealed.ok_or_else(|| io::Error::other("no sealed copy was saved"))?;
        let mut bytes = self.run("decrypt", sealed.ciphertext.as_bytes()).await?.into_iter();
        if sealed.lengths.iter().try_fold(bytes.len(), |rest, length| rest.checked_sub(*length)) != Some(0) {
            return Err(io::Error::other("the saved copy is corrupt"));
        }
        let values = sealed.lengths.iter().map(|length| bytes.by_ref().take(*length).collect());
        Ok(options.secrets.keys().cloned().zip(values).collect_map())
    }

    async fn run(&self, verb: &str, input: &[u8]) -> io::Result<Vec<u8>> {
        let directory = self.directory.join(verb);
        write_private(&directory.join("input"), input, 0o400)?;
        // A copy that is bound to PCRs would be lost in the reboot after a firmware update.
        let argv = [SYSTEMD_CREDS_PATH, verb, "--tpm2-pcrs=", "--name", &self.name, "input", "output"];
        let command = TransientCommand {
            working_dir: Some(directory.clone()),
            ..TransientCommand::new("seal", argv.map(String::from).into(), SYSTEMD_CREDS_TIMEOUT)
        };
        let output = match self.systemd.run_command(&command).await {
            Ok(TransientUnitOutcome::Exited(0)) => fs::read(directory.join("output")),
            Ok(outcome) => {
                Err(io::Error::other(format!("systemd-creds {outcome}; see journalctl -t systemd-creds")))
            }
            Err(error) => Err(io::Error::other(format_error_chain(&error))),
        };
        fs::remove_dir_all(directory).and(output)
    }
}

/// Writes a new file into directories that only root can enter.
fn write_private(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    if let Some(parent) = path.parent() {
        DirBuilder::new().recursive(true).mode(0o700).create(parent)?;
    }
    fs::write(path, content)?;
    fs::set_permissions(path, Permissions::from_mode(mode))
}

/// Removes the mark of completeness first, so that an interrupted removal leaves no directory that looks usable.
fn remove_directory(path: &Path) -> io::Result<()> {
    let results = [fs::remove_file(path.join(SEALED_FILE_NAME)), fs::remove_dir_all(path)];
    results
        .into_iter()
        .filter_map(Result::err)
        .find(|error| error.kind() != io::ErrorKind::NotFound)
        .map_or(Ok(()), Err)
}

fn page_bytes() -> usize {
    let size = nix::unistd::sysconf(nix::unistd::SysconfVar::PAGE_SIZE);
    size.ok().flatten().and_then(|it| it.try_into().ok()).expect("Linux has a page size")
}

#[cfg(test)]
mod tests {
    use muster_systemd::fake::FakeSystemd;

    use super::*;

    const WITH_FILE: &str = "[X-Muster]\nFile=a\n[X-Muster-File a]\nLine=\"one\"\n";

    #[tokio::test]
    async fn versions_lie_side_by_side_until_they_are_unused() {
        let temporary = tempfile::tempdir().unwrap();
        let (root, fake) = (CredentialDirectory(temporary.path().join("all")), FakeSystemd::default());
        let (systemd, unit) = (Systemd::new(fake.clone()), "a.service".parse().unwrap());
        let deliver = |hash, text| root.deliver(&systemd, SecretSource::Saved(None), &unit, hash, text);
        let content =
            |hash| fs::read_to_string(root.0.join(directory_name(&unit, hash)).join("files/a")).ok();
        let changed = WITH_FILE.replace("one", "two");
        deliver("1", WITH_FILE).await.unwrap();
        deliver("2", &changed).await.unwrap();
        assert_eq!([content("1"), content("2")], [Some("one\n".into()), Some("two\n".into())]);
        assert_eq!(root.0.metadata().unwrap().permissions().mode() & 0o777, 0o700);
        root.retain([(&unit, &"2".to_string())].into_iter());
        assert_eq!([content("1"), content("2")], [None, Some("two\n".into())]);

        std::assert_matches!(deliver("3", "[X-Muster]\nSecret=db").await, Err(DeliveryError::Value(_)));
        fake.set_version(250);
        std::assert_matches!(deliver("4", WITH_FILE).await, Err(DeliveryError::OldSystemd(250)));
        std::assert_matches!(deliver("5", "[Service]\nExecStart=/a").await, Ok(None));
    }
}
