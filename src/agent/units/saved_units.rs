//! Saves the running units across reboots, so that a machine can start them while the store is unreachable.
//!
//! They are kept in one file that is replaced atomically. If it is lost, the machine waits for the store.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use muster_base::ids::UnitName;
use muster_base::process;
use muster_model::images::ImageDigest;
use muster_model::records::unit::AssignmentRecord;

use super::credentials::SealedSecrets;
use super::state_file;

/// File with the UUID of the hardware or VM. Unlike the machine id, this UUID is not copied with a disk.
const PRODUCT_UUID_PATH: &str = "/sys/class/dmi/id/product_uuid";

const FILE_NAME: &str = "units.json";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedUnits {
    /// The [`hardware_identity`] of the machine that saved the units.
    pub machine: String,
    pub units: BTreeMap<UnitName, SavedUnit>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedUnit {
    /// The unit's assignment when it was saved.
    #[serde(rename = "told")]
    pub assignment: AssignmentRecord,
    /// The unit's text in the store, which may be a Quadlet.
    pub text: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secrets: Option<SealedSecrets>,
    /// The digest that a container runs. The machine may lack the tag that `text` names.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<ImageDigest>,
}

/// Returns a string that identifies this machine, made of the DMI product UUID and the machine id. A machine with a
/// cloned disk gets a different string.
pub fn hardware_identity(machine_id: &str) -> String {
    let product = std::fs::read_to_string(PRODUCT_UUID_PATH).unwrap_or_default();
    format!("{} {machine_id}", product.trim()).trim().into()
}

/// Loads the list of units that ran before the reboot. Returns an empty list if the file is missing or invalid, or if it
/// was saved by a machine other than `identity`.
pub fn load(directory: &Path, identity: &str) -> SavedUnits {
    let path = directory.join(FILE_NAME);
    let empty = SavedUnits { machine: identity.into(), ..SavedUnits::default() };
    let text = match std::fs::read_to_string(&path) {
        Ok(text) => text,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return empty,
        Err(error) => {
            tracing::warn!(path = %path.display(), %error, "cannot read the saved list of running units; no unit starts until the store is reachable");
            return empty;
        }
    };
    match serde_json::from_str::<SavedUnits>(&text) {
        Ok(saved) if saved.machine == identity => saved,
        Ok(_) => {
            tracing::warn!("ignoring the saved list of running units, because another machine wrote it");
            empty
        }
        Err(error) => {
            tracing::warn!(path = %path.display(), %error, "cannot parse the saved list of running units; no unit starts until the store is reachable");
            empty
        }
    }
}

/// Writes the list of running units to disk whenever `updates` changes. A slow disk does not block the sender.
pub async fn save_changes(state_dir: PathBuf, mut updates: watch::Receiver<SavedUnits>) {
    while updates.changed().await.is_ok() {
        let (saved, target_dir) = (updates.borrow_and_update().clone(), state_dir.clone());
        let written = process::run_blocking(move || state_file::save(&target_dir, FILE_NAME, &saved)).await;
        if let Err(error) = written {
            // The outdated list may name a unit that has moved away. Removing it works on a full disk too.
            let _ = remove(&state_dir);
            tracing::warn!(
                directory = %state_dir.display(), %error,
                "cannot save the list of running units; they may not start at boot if the store is unreachable"
            );
        }
    }
}

pub fn remove(directory: &Path) -> std::io::Result<()> {
    match std::fs::remove_file(directory.join(FILE_NAME)) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn saved_units_load_only_on_the_same_machine() {
        let directory = tempfile::tempdir().unwrap();
        let told = r#"{"hash":"h","desired":"launched","generation":7,"request":3}"#;
        let unit = SavedUnit {
            assignment: serde_json::from_str(told).unwrap(),
            text: "[Service]".into(),
            secrets: None,
            image: None,
        };
        let units = BTreeMap::from([("a.service".parse().unwrap(), unit)]);
        let saved = SavedUnits { machine: "one".into(), units };
        assert_eq!(load(directory.path(), "one").units.len(), 0);
        state_file::save(directory.path(), FILE_NAME, &saved).unwrap();
        assert_eq!(load(directory.path(), "one"), saved);
        assert_eq!(load(directory.path(), "two").units.len(), 0);
        std::fs::write(directory.path().join(FILE_NAME), "half of").unwrap();
        assert_eq!(load(directory.path(), "one").units.len(), 0);
    }
}
