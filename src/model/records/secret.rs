//! Records of secrets, and the messages of their routes.
//!
//! A secret has a [`SecretRecord`] that machines and viewers may read, and one key with ciphertext for each version.
//! Store members write both.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};

use muster_base::ids::{MachineId, SecretName};

use super::unit::UnitRecord;
use crate::RecordTime;
use crate::options::credentials::{MAX_CREDENTIAL_BYTES, SecretShape};

/// Directory of the ciphertexts. No built-in role but `root` may read it.
pub const CIPHERTEXTS_DIR: &str = "/muster/secrets";

/// Directory of the records. One watch on its parent sees selections and machine labels change in order.
pub const SECRETS_DIR: &str = "/muster/settings/secrets";

/// Key of the [`RemovedSecrets`]. No secret's name begins with a dot.
pub const REMOVED_SECRETS_KEY: &str = "/muster/secrets/.removed";

pub const SECRETS_PATH: &str = "/muster/v1/secrets";
pub const REENCRYPT_PATH: &str = "/muster/v1/secret-keys";
pub const MAX_SECRET_BYTES: usize = MAX_CREDENTIAL_BYTES;

/// HTTP status of a store that cannot keep secrets at all.
pub const UNSUPPORTED_STATUS: u16 = 412;

pub fn record_key(name: &SecretName) -> String {
    format!("{SECRETS_DIR}/{name}")
}

pub fn parse_record_key(key: &str) -> Option<SecretName> {
    key.strip_prefix(SECRETS_DIR)?.strip_prefix('/')?.parse().ok()
}

pub fn ciphertext_key(name: &SecretName, version: u64) -> String {
    format!("{CIPHERTEXTS_DIR}/{name}/{version}")
}

pub fn parse_ciphertext_key(key: &str) -> Option<(SecretName, u64)> {
    let (name, version) = key.strip_prefix(CIPHERTEXTS_DIR)?.strip_prefix('/')?.split_once('/')?;
    Some((name.parse().ok()?, version.parse().ok()?))
}

/// The secret of a notification channel has this prefix before the channel's name.
pub const CHANNEL_SECRET_PREFIX: &str = "notify.";

/// Returns whether the secret belongs to a notification channel. Only the role `root` has access to such a secret.
pub fn is_reserved(name: &SecretName) -> bool {
    name.as_str().starts_with(CHANNEL_SECRET_PREFIX)
}

/// Bytes that must not be logged; base64 in JSON.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct SecretValue(pub Vec<u8>);

impl fmt::Debug for SecretValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SecretValue(…)")
    }
}

impl TryFrom<String> for SecretValue {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        STANDARD.decode(text).map(Self).map_err(|_| "invalid base64")
    }
}

impl From<SecretValue> for String {
    fn from(value: SecretValue) -> Self {
        STANDARD.encode(value.0)
    }
}

impl SecretValue {
    /// Refuses an empty value too, because that is usually the output of a failed command in a pipeline.
    pub fn check_size(&self) -> Result<(), String> {
        match self.0.len() {
            0 => Err("the value is empty; nothing was changed".into()),
            1..=MAX_SECRET_BYTES => Ok(()),
            _ => Err(format!("the value is larger than {} MiB; nothing was changed", MAX_SECRET_BYTES >> 20)),
        }
    }

    /// Returns the shape that viewers see, which hides the length of a password.
    pub fn public_shape(&self) -> SecretShape {
        const MIN_RECORDED_BYTES: usize = 64;
        SecretShape { bytes: self.0.len().max(MIN_RECORDED_BYTES), ..SecretShape::of(&self.0) }
    }
}

/// The machines that may fetch a secret: those listed, and those with the labels. The default selects all.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct SecretSelection {
    pub machines: BTreeSet<MachineId>,
    /// A machine needs one of the values for every key.
    pub labels: BTreeMap<String, BTreeSet<String>>,
}

impl SecretSelection {
    pub fn is_all(&self) -> bool {
        self.machines.is_empty() && self.labels.is_empty()
    }

    /// `labels` must come from the machine's settings alone: a machine writes its own metadata.
    pub fn includes(&self, id: &MachineId, labels: &BTreeMap<String, String>) -> bool {
        let has_labels =
            self.labels.iter().all(|(key, values)| labels.get(key).is_some_and(|it| values.contains(it)));
        self.is_all() || self.machines.contains(id) || !self.labels.is_empty() && has_labels
    }

    /// Returns a text such as `role=web,zone=a|b or m1`.
    pub fn describe(&self, machine_name: impl Fn(&MachineId) -> String) -> String {
        let label = |(key, values): (&String, &BTreeSet<String>)| {
            format!("{key}={}", Vec::from_iter(values.iter().cloned()).join("|"))
        };
        let mut parts = vec![
            Vec::from_iter(self.labels.iter().map(label)).join(","),
            Vec::from_iter(self.machines.iter().map(machine_name)).join(","),
        ];
        parts.retain(|part| !part.is_empty());
        if parts.is_empty() { "all".into() } else { parts.join(" or ") }
    }
}

/// The last version numbers of the most recently removed secrets, oldest first. A secret that is set again continues
/// from its number, because machines tell values apart by name and number alone.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct RemovedSecrets(Vec<(SecretName, u64)>);

impl RemovedSecrets {
    const MAX_ENTRIES: usize = 1000;

    pub fn add(&mut self, name: SecretName, version: u64) {
        self.0.retain(|(other, _)| *other != name);
        self.0.push((name, version));
        self.0.drain(..self.0.len().saturating_sub(Self::MAX_ENTRIES));
    }

    pub fn last_version(&self, name: &SecretName) -> u64 {
        self.0.iter().find(|(other, _)| other == name).map_or(0, |(_, version)| *version)
    }
}

/// `/muster/settings/secrets/NAME`. A removed secret has no versions, until it becomes one of the [`RemovedSecrets`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretRecord {
    /// The highest version number so far.
    pub version: u64,
    pub versions: BTreeMap<u64, SecretVersion>,
    pub selection: SecretSelection,
}

impl SecretRecord {
    /// Returns `None` for a removed secret.
    pub fn newest(&self) -> Option<&SecretVersion> {
        self.versions.get(&self.version)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretVersion {
    pub shape: SecretShape,
    pub since: RecordTime,
    /// The user who set the version; empty without access control.
    pub by: String,
    /// The members lack the key of this version, as after the restore of a backup without it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_lost: bool,
}

/// Returns the secret versions that a unit needs, including those to which its update may revert.
pub fn versions_in_use(record: &UnitRecord) -> impl Iterator<Item = (&SecretName, u64)> {
    let previous = record.update.iter().flat_map(|update| &update.previous).map(|it| &it.options);
    let secrets = previous.chain([&record.options]).flat_map(|options| &options.secrets);
    secrets.filter_map(|(name, version)| Some((name, (*version)?)))
}

pub fn lost_key_message(name: &SecretName) -> String {
    match name.as_str().strip_prefix(CHANNEL_SECRET_PREFIX) {
        Some(channel) => format!("the key of secret {name} is missing; repeat `muster notify add {channel}`"),
        None => format!("the key of secret {name} is missing; run `muster secret set {name}`"),
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SetSecretRequest {
    pub value: SecretValue,
    /// `None` keeps the selection.
    pub selection: Option<SecretSelection>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetSecretResponse {
    pub version: u64,
    /// False if the newest version had this value already.
    pub is_new: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ReencryptRequest {
    /// Keys to decrypt with besides the member's own.
    pub keys: Vec<SecretValue>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReencryptResponse {
    /// Secrets whose newest version no key decrypts.
    pub lost: Vec<SecretName>,
    pub readable: usize,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_selection_includes_listed_machines_and_those_with_all_labels() {
        let includes = |selection: &str, id: &str, labels: &str| {
            let selection: SecretSelection = serde_json::from_str(selection).unwrap();
            selection.includes(&id.parse().unwrap(), &serde_json::from_str(labels).unwrap())
        };
        let both = r#"{"machines":["a"],"labels":{"role":["web","db"],"zone":["1"]}}"#;
        assert!(includes("{}", "b", "{}"));
        assert!(includes(both, "a", "{}"));
        assert!(includes(both, "b", r#"{"role":"db","zone":"1"}"#));
        assert!(!includes(both, "b", r#"{"role":"db"}"#));
        assert!(!includes(r#"{"machines":["a"]}"#, "b", r#"{"role":"db"}"#));
    }
}
