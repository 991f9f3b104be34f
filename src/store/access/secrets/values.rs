//! Sets, reads and removes secrets.

use muster_base::clock::wall_time;
use muster_base::ids::{MachineId, SecretName};
use muster_model::records::machine::MachineSettings;
use muster_model::records::secret::{
    self, REMOVED_SECRETS_KEY, RemovedSecrets, SecretRecord, SecretValue, SecretVersion, SetSecretRequest,
    SetSecretResponse,
};
use muster_model::{RecordTime, machine_settings_key};

use super::SecretError;
use super::keys::Keyring;
use crate::access::admission::{MAX_CAS_ATTEMPTS, StoredRecord};
use crate::write::author::current_author;
use crate::{Consistency, Store};

impl Store {
    /// Stores a new version, unless the newest one has the value. A new selection takes effect in the same write.
    pub async fn set_secret(
        &self,
        name: &SecretName,
        request: &SetSecretRequest,
    ) -> Result<SetSecretResponse, SecretError> {
        request.value.check_size().map_err(SecretError::BadRequest)?;
        let (keys, key) = (self.load_secret_keys().await?, secret::record_key(name));
        let mut is_new = false;
        for _ in 0..MAX_CAS_ATTEMPTS {
            let stored = self.read_record::<SecretRecord>(&key)?;
            let mut record = match &stored {
                Some(stored) => stored.value.clone(),
                None => {
                    let removed = self.read_record::<RemovedSecrets>(REMOVED_SECRETS_KEY)?;
                    let version = removed.map_or(0, |removed| removed.value.last_version(name));
                    SecretRecord { version, ..SecretRecord::default() }
                }
            };
            record.selection = request.selection.clone().unwrap_or(record.selection);
            let is_unchanged = record.newest().is_some_and(|it| !it.is_lost)
                && self.decrypt_version(&keys, name, record.version).is_ok_and(|it| it == request.value);
            if !is_unchanged {
                is_new = true;
                record.version = self.add_ciphertext(&keys, name, record.version, &request.value).await?;
                let version = SecretVersion {
                    shape: request.value.public_shape(),
                    since: RecordTime::new(wall_time()),
                    by: current_author().unwrap_or_default(),
                    is_lost: false,
                };
                record.versions.insert(record.version, version);
            }
            let version = record.version;
            let is_stored = match stored {
                Some(stored) if stored.value == record => true,
                Some(stored) => self.replace_record(&key, &StoredRecord { value: record, ..stored }).await?,
                None => self.create_record(&key, &record).await?,
            };
            if is_stored {
                // A CA rotation that has advanced meanwhile may have missed this version.
                if self.load_secret_keys().await?.current != keys.current {
                    self.reencrypt_secrets(vec![keys.current]).await?;
                }
                return Ok(SetSecretResponse { version, is_new });
            }
            self.wait_for_consistency(Consistency::Linearizable).await?;
        }
        Err(SecretError::Contended)
    }

    /// Stores `value` as the first free version above `newest`, and returns its number. An interrupted or concurrent
    /// request with the same value may have stored it already.
    async fn add_ciphertext(
        &self,
        keys: &Keyring,
        name: &SecretName,
        newest: u64,
        value: &SecretValue,
    ) -> Result<u64, SecretError> {
        for number in (newest..=u64::MAX).skip(1).take(MAX_CAS_ATTEMPTS) {
            let path = secret::ciphertext_key(name, number);
            if self.create_record(&path, &keys.encrypt(&path, value)?).await?
                || self.decrypt_version(keys, name, number).is_ok_and(|it| it == *value)
            {
                return Ok(number);
            }
        }
        Err(SecretError::Contended)
    }

    /// Returns a version's value, by default the newest. If the caller is a `machine`, the secret must select it.
    pub async fn secret_value(
        &self,
        name: &SecretName,
        version: Option<u64>,
        machine: Option<&MachineId>,
    ) -> Result<SecretValue, SecretError> {
        let record = self.require_secret(name)?;
        if let Some(id) = machine {
            // Invalid settings have no labels, as in the scheduler.
            let settings = self.read_record::<MachineSettings>(&machine_settings_key(id)).ok().flatten();
            if !record.selection.includes(id, &settings.map(|it| it.value.metadata).unwrap_or_default()) {
                return Err(SecretError::Forbidden(format!(
                    "machine {} is not selected for secret {name}; see `muster secret ls` and `muster machine label`",
                    id.short()
                )));
            }
        }
        let number = version.unwrap_or(record.version);
        match record.versions.get(&number) {
            None => Err(SecretError::NoVersion(name.clone(), number)),
            Some(version) if version.is_lost => Err(SecretError::KeyLost(name.clone())),
            Some(_) => self.decrypt_version(&self.load_secret_keys().await?, name, number),
        }
    }

    /// Removes all versions of a secret that no unit uses.
    pub async fn remove_secret(&self, name: &SecretName) -> Result<(), SecretError> {
        self.require_secret(name)?;
        let mut units = self.units_with_secrets()?;
        units.retain(|(_, record)| secret::versions_in_use(record).any(|(used, _)| used == name));
        if !units.is_empty() {
            let names = Vec::from_iter(units.iter().map(|(unit, _)| unit.as_str()));
            return Err(SecretError::InUse(name.clone(), names.join(", ")));
        }
        // An interrupted request may have left a ciphertext above the newest version.
        let stored = self.stored_secret_versions().into_iter().filter(|(other, _)| other == name);
        let highest = stored.map(|(_, number)| number).max().unwrap_or_default();
        self.edit_secret_record(name, |record| {
            *record = SecretRecord { version: record.version.max(highest), ..SecretRecord::default() };
        })
        .await?;
        self.delete_dropped_ciphertexts().await
    }

    fn require_secret(&self, name: &SecretName) -> Result<SecretRecord, SecretError> {
        let record = self.read_record::<SecretRecord>(&secret::record_key(name))?.map(|it| it.value);
        record.filter(|it| it.newest().is_some()).ok_or_else(|| SecretError::NotFound(name.clone()))
    }

    fn decrypt_version(
        &self,
        keys: &Keyring,
        name: &SecretName,
        number: u64,
    ) -> Result<SecretValue, SecretError> {
        let path = secret::ciphertext_key(name, number);
        match self.read_record(&path) {
            Ok(Some(stored)) => keys.decrypt(&path, &stored.value),
            Ok(None) | Err(_) => Err(SecretError::Damaged(path)),
        }
    }
}
