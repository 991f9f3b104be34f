//! Storage of the CA key on store members; there are two keys during a rotation.
//!
//! If systemd has a TPM or host key, the CA keys are sealed with systemd-creds(1) and unsealed for the store node while
//! it runs. Otherwise they are a plain file owned by the node's user.

use std::fs::{File as Open, Permissions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};

use muster_trust::authority::{CertificateAuthority, PrivateKey};

use super::{EnrollmentDir, EnrollmentError, EnrollmentFile};

const CREDENTIAL_NAME_ARG: &str = "--name=muster-authority.key";

/// Argument for systemd-creds that disables binding to TPM PCRs, so that the key can still be unsealed after a firmware
/// update.
const DISABLE_TPM_PCRS_ARG: &str = "--tpm2-pcrs=";

/// File from which the store node reads the decrypted CA keys. systemd deletes `/run/muster-store` when the store node
/// stops.
const DECRYPTED_CA_KEY_PATH: &str = "/run/muster-store/authority.key";

/// The first 15 bytes of a credential that only the host key protects, in Base64 (`CRED_AES256_GCM_BY_HOST` in systemd's
/// creds-util.h). That key lies on the same disk.
const HOST_KEY_CREDENTIAL_PREFIX: &str = "Whxqht+dQJax1aZeCGLx";

impl EnrollmentDir {
    /// Loads the CA's private keys. Returns an empty list if there are no keys or the caller lacks permission to read
    /// them. The agent lacks that permission, because it runs without capabilities.
    ///
    /// # Errors
    /// The keys are invalid or cannot be decrypted on this machine.
    pub fn load_ca_keys(&self) -> Result<Vec<PrivateKey>, EnrollmentError> {
        let text = match self.read(EnrollmentFile::AuthorityKey) {
            Ok(Some(text)) => Some(text),
            Ok(None) => self.unseal_keys()?,
            Err(EnrollmentError::Read { cause, .. }) if cause.kind() == ErrorKind::PermissionDenied => {
                self.unseal_keys()?
            }
            Err(error) => return Err(error),
        };
        Ok(PrivateKey::all_from_pem(&text.unwrap_or_default())?)
    }

    /// Returns whether this machine's disk alone does not give away the CA keys.
    pub fn is_key_sealed_by_tpm(&self) -> Result<bool, EnrollmentError> {
        let sealed = self.read(EnrollmentFile::SealedKey)?;
        Ok(sealed.is_some_and(|text| !text.starts_with(HOST_KEY_CREDENTIAL_PREFIX)))
    }

    /// Loads the signing CA, or returns `None` if this machine has no CA keys.
    ///
    /// # Errors
    /// The keys cannot be loaded, or none of them belongs to the signing CA.
    pub fn load_signing_ca(&self) -> Result<Option<CertificateAuthority>, EnrollmentError> {
        let keys = self.load_ca_keys()?;
        match self.read(EnrollmentFile::Authority)? {
            Some(certificates) if !keys.is_empty() => {
                Ok(Some(CertificateAuthority::from_pem(&certificates, &keys)?))
            }
            _ => Ok(None),
        }
    }

    /// Replaces the CA private keys on disk, encrypted with systemd-creds if possible. The old keys remain until the new
    /// ones are durable. If the store node is running, its copy of the keys is updated too.
    pub fn save_ca_keys<'a>(
        &self,
        keys: impl IntoIterator<Item = &'a PrivateKey>,
    ) -> Result<(), EnrollmentError> {
        let text: String = keys.into_iter().map(PrivateKey::to_pem).collect();
        if self.is_system_directory() && self.seal_keys(&text).is_ok() {
            self.remove(EnrollmentFile::AuthorityKey)?;
        } else {
            self.write(EnrollmentFile::AuthorityKey, &text)?;
            self.remove(EnrollmentFile::SealedKey)?;
        }
        self.write_runtime_keys(&text)
    }

    /// Decrypts the CA keys and writes them to the store node's runtime directory. Returns false if this machine has no
    /// encrypted keys.
    pub fn unseal_keys_for_store(&self) -> Result<bool, EnrollmentError> {
        let Some(text) = self.unseal_keys()? else { return Ok(false) };
        self.write_runtime_keys(&text).map(|()| true)
    }

    fn write_runtime_keys(&self, text: &str) -> Result<(), EnrollmentError> {
        let path = Path::new(DECRYPTED_CA_KEY_PATH);
        let is_store_running = path.parent().is_some_and(Path::exists);
        if self.is_system_directory() && is_store_running {
            self.write_store_secret(path, text)
        } else {
            Ok(())
        }
    }

    fn unseal_keys(&self) -> Result<Option<String>, EnrollmentError> {
        let sealed = self.path(EnrollmentFile::SealedKey);
        if !sealed.exists() {
            return Ok(None);
        }
        let decrypted = run_systemd_creds(&["decrypt", CREDENTIAL_NAME_ARG], &sealed, Path::new("-"), "");
        decrypted.map(Some).map_err(|cause| EnrollmentError::Seal { path: sealed, cause })
    }

    /// Encrypts the CA keys with systemd-creds and saves them. The old file is replaced only after a test decryption has
    /// succeeded.
    fn seal_keys(&self, keys: &str) -> io::Result<()> {
        let sealed = self.path(EnrollmentFile::SealedKey);
        let (directory, new) =
            (sealed.parent().ok_or(ErrorKind::InvalidInput)?, sealed.with_extension("new"));
        std::fs::create_dir_all(directory)?;
        run_systemd_creds(
            &["encrypt", CREDENTIAL_NAME_ARG, DISABLE_TPM_PCRS_ARG],
            Path::new("-"),
            &new,
            keys,
        )?;
        if run_systemd_creds(&["decrypt", CREDENTIAL_NAME_ARG], &new, Path::new("-"), "")? != keys {
            return Err(io::Error::other("the unsealed CA keys differ from the originals"));
        }
        let file = Open::open(&new)?;
        file.set_permissions(Permissions::from_mode(0o600))?;
        file.sync_all()?;
        std::fs::rename(&new, &sealed)?;
        Open::open(directory)?.sync_all()
    }
}

/// Runs `systemd-creds` and returns its standard output. If `from` is `-`, the command reads `input`. If `to` is `-`, it
/// writes to standard output.
fn run_systemd_creds(arguments: &[&str], from: &Path, to: &Path, input: &str) -> io::Result<String> {
    let mut command = Command::new("systemd-creds");
    command.args(arguments).arg(from).arg(to);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn()?;
    if let Some(mut pipe) = child.stdin.take() {
        // The input fits in the pipe buffer, so this cannot deadlock.
        pipe.write_all(input.as_bytes())?;
    }
    let output = child.wait_with_output()?;
    if !output.status.success() {
        return Err(io::Error::other(
            String::from_utf8_lossy(&output.stderr).trim().trim_end_matches('.').to_string(),
        ));
    }
    String::from_utf8(output.stdout).map_err(io::Error::other)
}
