//! The member's keys for secrets. Nothing is cached, so a CA rotation needs no restart.

use serde::{Deserialize, Serialize};

use muster_base::ids::SecretName;
use muster_base::util::limited_read::{self, MAX_SMALL_FILE_BYTES};
use muster_model::records::certificate::{AuthorityRecord, CA_RECORD_KEY};
use muster_model::records::parse::ParseRecord;
use muster_model::records::secret::{self, ReencryptResponse, SECRETS_DIR, SecretRecord, SecretValue};
use muster_trust::authority::{PrivateKey, pair_cas_with_keys};
use muster_trust::secret_key::SecretKey;

use super::SecretError;
use crate::Store;
use crate::access::admission::{AdmissionError, MAX_CAS_ATTEMPTS};

/// `/muster/secrets/NAME/VERSION`. The path is authenticated with the data, so a copy at another path does not decrypt.
#[derive(Serialize, Deserialize)]
pub(super) struct Ciphertext {
    key_id: String,
    data: SecretValue,
}

impl ParseRecord for Ciphertext {
    fn parse_record(json: &[u8]) -> serde_json::Result<Self> {
        serde_json::from_slice(json)
    }
}

pub(crate) fn key_id_of_ciphertext(stored: &[u8]) -> Option<String> {
    serde_json::from_slice::<Ciphertext>(stored).ok().map(|ciphertext| ciphertext.key_id)
}

pub struct Keyring {
    /// The key that encrypts.
    pub(super) current: SecretKey,
    others: Vec<SecretKey>,
}

impl Keyring {
    pub(super) fn encrypt(&self, path: &str, value: &SecretValue) -> Result<Ciphertext, SecretError> {
        let data = self.current.encrypt(path, &value.0).map_err(SecretError::Encrypt)?;
        Ok(Ciphertext { key_id: self.current.id(), data: SecretValue(data) })
    }

    pub(super) fn decrypt(&self, path: &str, ciphertext: &Ciphertext) -> Result<SecretValue, SecretError> {
        let value = self.key_of(path, ciphertext)?.decrypt(path, &ciphertext.data.0);
        value.map(SecretValue).ok_or_else(|| SecretError::Damaged(path.into()))
    }

    fn key_of(&self, path: &str, ciphertext: &Ciphertext) -> Result<&SecretKey, SecretError> {
        let key =
            std::iter::once(&self.current).chain(&self.others).find(|key| key.id() == ciphertext.key_id);
        key.ok_or_else(|| {
            SecretError::KeyUnavailable(format!("{path} has another key; see `muster help secrets`"))
        })
    }
}

impl Store {
    /// Loads the key of `secret_key_file` and those of the trusted CAs. The first of these encrypts.
    pub async fn load_secret_keys(&self) -> Result<Keyring, SecretError> {
        let mut keys = Vec::new();
        if let Some(path) = &self.secret_key_file {
            let unusable =
                |cause: String| SecretError::KeyUnavailable(format!("{}: {cause}", path.display()));
            let content = limited_read::file(path, MAX_SMALL_FILE_BYTES)
                .map_err(|error| unusable(error.to_string()))?;
            let key = SecretKey::from_file_content(&content);
            keys.push(Some(key.ok_or_else(|| unusable("the file has fewer than 32 bytes".into()))?));
        }
        if let Some(authority) = self.read_record::<AuthorityRecord>(CA_RECORD_KEY)? {
            // An unreadable file counts as missing keys, which the agent fetches again.
            let held =
                self.ca_private_keys_pem().await.ok().and_then(|pem| PrivateKey::all_from_pem(&pem).ok());
            let pairs =
                pair_cas_with_keys(&authority.value.certificates, held.as_deref().unwrap_or_default());
            let pairs = pairs.map_err(AdmissionError::Authority)?;
            keys.extend(pairs.into_iter().map(|(_, key)| key.and_then(SecretKey::from_ca_key)));
        }
        let mut keys = keys.into_iter();
        let no_ca_key = || SecretError::KeyUnavailable("it has no CA key; run `muster cert ls`".into());
        let current = keys.next().ok_or(SecretError::NotConfigured)?.ok_or_else(no_ca_key)?;
        Ok(Keyring { current, others: keys.flatten().collect() })
    }

    /// Returns all valid records, including those of removed secrets.
    pub(super) fn secret_records(&self) -> Vec<(SecretName, SecretRecord)> {
        let records = self.read_records_recursively(SECRETS_DIR).into_iter();
        records.filter_map(|(key, record)| Some((secret::parse_record_key(&key)?, record))).collect()
    }

    /// Returns the keys that a backup needs; none if there are no secrets. Fails if this member lacks one.
    pub async fn secret_keys_for_backup(&self) -> Result<Vec<SecretKey>, SecretError> {
        let mut paths = Vec::new();
        for (name, record) in self.secret_records() {
            let readable = record.versions.iter().filter(|(_, version)| !version.is_lost);
            paths.extend(readable.map(|(number, _)| secret::ciphertext_key(&name, *number)));
        }
        if paths.is_empty() {
            return Ok(Vec::new());
        }
        let keys = self.load_secret_keys().await?;
        for path in paths {
            if let Ok(Some(stored)) = self.read_record(&path) {
                keys.key_of(&path, &stored.value)?;
            }
        }
        Ok([vec![keys.current], keys.others].concat())
    }

    /// Encrypts all versions with the current key, and records which ones neither this member's keys nor `extra` decrypt.
    pub async fn reencrypt_secrets(&self, extra: Vec<SecretKey>) -> Result<ReencryptResponse, SecretError> {
        let keys = match self.load_secret_keys().await {
            Ok(keys) => Some(Keyring { others: [keys.others, extra].concat(), ..keys }),
            Err(SecretError::NotConfigured) => None,
            Err(error) => return Err(error),
        };
        let mut response = ReencryptResponse::default();
        for (name, record) in self.secret_records() {
            for number in record.versions.into_keys() {
                let is_lost = match &keys {
                    Some(keys) => {
                        !self.reencrypt_version(keys, &secret::ciphertext_key(&name, number)).await?
                    }
                    None => true,
                };
                self.edit_secret_record(&name, |record| {
                    record.versions.entry(number).and_modify(|version| version.is_lost = is_lost);
                })
                .await?;
                if number == record.version {
                    response.lost.extend(is_lost.then(|| name.clone()));
                    response.readable += usize::from(!is_lost);
                }
            }
        }
        keys.map(|_| response).ok_or(SecretError::NotConfigured)
    }

    /// Returns whether the ciphertext at `path` could be decrypted.
    async fn reencrypt_version(&self, keys: &Keyring, path: &str) -> Result<bool, SecretError> {
        for _ in 0..MAX_CAS_ATTEMPTS {
            let Ok(Some(mut stored)) = self.read_record::<Ciphertext>(path) else { return Ok(false) };
            let Ok(value) = keys.decrypt(path, &stored.value) else { return Ok(false) };
            if stored.value.key_id == keys.current.id() {
                return Ok(true);
            }
            stored.value = keys.encrypt(path, &value)?;
            if self.replace_record(path, &stored).await? {
                return Ok(true);
            }
        }
        Err(SecretError::Contended)
    }

    pub(super) async fn edit_secret_record(
        &self,
        name: &SecretName,
        edit: impl Fn(&mut SecretRecord),
    ) -> Result<(), SecretError> {
        self.update_record(&secret::record_key(name), None, edit).await.map_err(|error| match error {
            AdmissionError::Store(cause) => cause.into(),
            AdmissionError::Contended => SecretError::Contended,
            other => other.into(),
        })
    }
}
