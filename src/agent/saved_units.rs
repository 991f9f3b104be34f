//! Saves the running units across reboots, so that a machine can start them while the store is unreachable.
//!
//! They are kept in one file that is replaced atomically. If it is lost, the machine waits for the store.

use std::collections::BTreeMap;
use std::io::Write;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::ids::UnitName;
use crate::model::unit::AssignmentRecord;

/// Identifies the hardware or VM. Unlike the machine id, it is not copied with a disk.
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
    pub told: AssignmentRecord,
    /// Contents of the unit file.
    pub text: String,
}

/// Returns the product UUID and machine id, which distinguish this machine from one with a cloned disk.
pub fn hardware_identity(machine_id: &str) -> String {
    let product = std::fs::read_to_string(PRODUCT_UUID_PATH).unwrap_or_default();
    format!("{} {machine_id}", product.trim()).trim().into()
}

/// Loads the saved units. Returns none if the file is missing, invalid or from a machine other than `me`.
pub fn load(folder: &Path, me: &str) -> SavedUnits {
    let path = folder.join(FILE_NAME);
    let nothing = SavedUnits { machine: me.into(), ..SavedUnits::default() };
    let text = match std::fs::read_to_string(&path) {
        Ok(text) => text,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return nothing,
        Err(error) => {
            tracing::warn!(path = %path.display(), %error, "cannot read the saved units; waiting for the store");
            return nothing;
        }
    };
    match serde_json::from_str::<SavedUnits>(&text) {
        Ok(memory) if memory.machine == me => memory,
        Ok(_) => {
            tracing::warn!("ignoring the saved units: the disk comes from another machine");
            nothing
        }
        Err(error) => {
            tracing::warn!(path = %path.display(), %error, "cannot parse the saved units; waiting for the store");
            nothing
        }
    }
}

/// Saves the latest value of `news` after each change. A slow disk does not block the sender.
pub async fn save_changes(folder: PathBuf, mut news: watch::Receiver<SavedUnits>) {
    while news.changed().await.is_ok() {
        let (memory, place) = (news.borrow_and_update().clone(), folder.clone());
        let written = tokio::task::spawn_blocking(move || write(&place, &memory)).await;
        if let Err(error) = written.unwrap_or_else(|panic| Err(panic.into())) {
            tracing::warn!(folder = %folder.display(), %error, "cannot save the running units; a boot without the store may not start them");
        }
    }
}

fn write(folder: &Path, memory: &SavedUnits) -> std::io::Result<()> {
    std::fs::create_dir_all(folder)?;
    let half = folder.join(format!(".{FILE_NAME}.new"));
    let mut file = std::fs::File::create(&half)?;
    file.write_all(&serde_json::to_vec(memory)?)?;
    file.sync_all()?;
    std::fs::rename(&half, folder.join(FILE_NAME))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_is_recalled_on_the_machine_that_it_is_of_and_on_no_other() {
        let folder = tempfile::tempdir().unwrap();
        let told = r#"{"hash":"h","desired":"launched","generation":7,"request":3}"#;
        let unit = SavedUnit { told: serde_json::from_str(told).unwrap(), text: "[Service]".into() };
        let units = BTreeMap::from([("a.service".parse().unwrap(), unit)]);
        let memory = SavedUnits { machine: "one".into(), units };
        assert_eq!(load(folder.path(), "one").units.len(), 0);
        write(folder.path(), &memory).unwrap();
        assert_eq!(load(folder.path(), "one"), memory);
        assert_eq!(load(folder.path(), "two").units.len(), 0);
        std::fs::write(folder.path().join(FILE_NAME), "half of").unwrap();
        assert_eq!(load(folder.path(), "one").units.len(), 0);
    }
}
