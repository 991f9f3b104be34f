//! Checks a [`Proof`] with a linearizable read, because the scheduler's copies may be stale.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt, stream};

use super::assign::{Change, Proof};
use crate::client::Client;
use crate::ids::UnitName;
use crate::model;
use crate::model::machine::MachineInfo;
use crate::model::tree::Tree;

const MAX_CONCURRENT_READS: usize = 16;

/// Returns the changes whose proofs all hold. A failed read proves nothing.
pub(super) async fn proven(client: &Client, mut changes: Vec<Change>) -> Vec<Change> {
    let keys: BTreeSet<String> = changes.iter().flat_map(|change| &change.after).map(key).collect();
    let reads: Vec<_> = keys.into_iter().map(|key| read(client, key)).collect();
    let trees: BTreeMap<_, _> = stream::iter(reads).buffer_unordered(MAX_CONCURRENT_READS).collect().await;
    changes.retain(|change| {
        change
            .after
            .iter()
            .all(|proof| trees[&key(proof)].as_ref().is_some_and(|tree| holds(proof, &change.unit, tree)))
    });
    changes
}

fn key(proof: &Proof) -> String {
    match proof {
        Proof::Silent(machine) => model::machine_dir(machine),
        Proof::Unguarded(machine) => model::guard(machine),
    }
}

async fn read(client: &Client, key: String) -> (String, Option<Tree>) {
    let tree = client.tree(&key).await;
    if let Err(error) = &tree {
        tracing::warn!(key, %error, "cannot confirm that a unit has stopped; it is not started elsewhere yet");
    }
    (key, tree.ok())
}

fn holds(proof: &Proof, unit: &UnitName, tree: &Tree) -> bool {
    match proof {
        Proof::Unguarded(_) => !tree.exists && tree.files.is_empty(),
        // The unit's state is also missing if the presence has expired or is being rebuilt.
        Proof::Silent(machine) => {
            let info = tree.files.get(&model::machine_info(machine));
            let info = info.and_then(|file| serde_json::from_str::<MachineInfo>(&file.value).ok());
            info.is_some_and(|info| !info.registering && !info.agent_stopped)
                && !tree.files.contains_key(&model::machine_unit(machine, unit))
        }
    }
}
