//! What the agent remembers over a boot: the units that ran here last. A machine that boots while the store is away has nothing else to go
//! by, and its units are needed all the same.
//!
//! It is one file, replaced as a whole. It may be lost: then the machine waits for the store.

use std::collections::BTreeMap;
use std::io::Write;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::ids::UnitName;
use crate::model::unit::AssignmentRecord;

/// A number of the hardware, or of the virtual machine, that a copied disk does not take along.
const PRODUCT: &str = "/sys/class/dmi/id/product_uuid";

/// The file's name.
const FILE: &str = "units.json";

/// The units of one machine.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Memory {
    /// Whose they are: a machine by its hardware and its machine-id.
    pub machine: String,
    /// By name.
    pub units: BTreeMap<UnitName, Remembered>,
}

/// A unit that was to run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Remembered {
    /// What was wanted.
    pub told: AssignmentRecord,
    /// Its text.
    pub text: String,
}

/// This machine, so that another one with a copy of its disk is told from it.
pub fn machine(machine_id: &str) -> String {
    let product = std::fs::read_to_string(PRODUCT).unwrap_or_default();
    format!("{} {machine_id}", product.trim()).trim().into()
}

/// What was remembered in `folder` of the machine `me`.
pub fn recall(folder: &Path, me: &str) -> Memory {
    let path = folder.join(FILE);
    let nothing = Memory { machine: me.into(), ..Memory::default() };
    let text = match std::fs::read_to_string(&path) {
        Ok(text) => text,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return nothing,
        Err(error) => {
            tracing::warn!(path = %path.display(), %error, "what ran here before the boot cannot be read");
            return nothing;
        }
    };
    match serde_json::from_str::<Memory>(&text) {
        Ok(memory) if memory.machine == me => memory,
        Ok(_) => {
            tracing::warn!("this disk comes from another machine: what ran there is not started here");
            nothing
        }
        Err(error) => {
            tracing::warn!(path = %path.display(), %error, "what ran here before the boot cannot be read");
            nothing
        }
    }
}

/// Writes down what comes by `news`, the latest only, for ever. A slow disk holds up nobody.
pub async fn keep(folder: PathBuf, mut news: watch::Receiver<Memory>) {
    while news.changed().await.is_ok() {
        let (memory, place) = (news.borrow_and_update().clone(), folder.clone());
        let written = tokio::task::spawn_blocking(move || write(&place, &memory)).await;
        if let Err(error) = written.unwrap_or_else(|panic| Err(panic.into())) {
            tracing::warn!(folder = %folder.display(), %error, "the units that run here are forgotten at the next boot");
        }
    }
}

fn write(folder: &Path, memory: &Memory) -> std::io::Result<()> {
    std::fs::create_dir_all(folder)?;
    let half = folder.join(format!(".{FILE}.new"));
    let mut file = std::fs::File::create(&half)?;
    file.write_all(&serde_json::to_vec(memory)?)?;
    file.sync_all()?;
    std::fs::rename(&half, folder.join(FILE))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_is_recalled_on_the_machine_that_it_is_of_and_on_no_other() {
        let folder = tempfile::tempdir().unwrap();
        let told = r#"{"hash":"h","desired":"launched","generation":7,"request":3}"#;
        let unit = Remembered { told: serde_json::from_str(told).unwrap(), text: "[Service]".into() };
        let units = BTreeMap::from([("a.service".parse().unwrap(), unit)]);
        let memory = Memory { machine: "one".into(), units };
        assert_eq!(recall(folder.path(), "one").units.len(), 0);
        write(folder.path(), &memory).unwrap();
        assert_eq!(recall(folder.path(), "one"), memory);
        assert_eq!(recall(folder.path(), "two").units.len(), 0);
        std::fs::write(folder.path().join(FILE), "half of").unwrap();
        assert_eq!(recall(folder.path(), "one").units.len(), 0);
    }
}
