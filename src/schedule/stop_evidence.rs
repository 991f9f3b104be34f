//! Checks [`StopEvidence`] with linearizable reads, because the scheduler's mirrors may be stale.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt, stream};

use super::assignments::{AssignmentChange, StopEvidence};
use crate::client::Client;
use crate::ids::UnitName;
use crate::model;
use crate::model::machine::MachineInfo;
use crate::model::tree::DirectoryTree;
use crate::repeats::LogThrottle;

const MAX_CONCURRENT_READS: usize = 16;

/// Returns the assignment changes that are safe to write. If a change requires that a unit has stopped on some machine,
/// a linearizable read must confirm the stop. The change is dropped if that read fails.
pub(super) async fn filter_by_confirmed_stops(
    client: &Client,
    mut changes: Vec<AssignmentChange>,
) -> Vec<AssignmentChange> {
    let keys: BTreeSet<String> =
        changes.iter().flat_map(|change| &change.stop_evidence).map(stop_evidence_key).collect();
    let reads: Vec<_> = keys.into_iter().map(|key| read_tree(client, key)).collect();
    let trees: BTreeMap<_, _> = stream::iter(reads).buffer_unordered(MAX_CONCURRENT_READS).collect().await;
    changes.retain(|change| {
        change.stop_evidence.iter().all(|evidence| {
            trees[&stop_evidence_key(evidence)]
                .as_ref()
                .is_some_and(|tree| is_stop_confirmed(evidence, &change.unit, tree))
        })
    });
    changes
}

fn stop_evidence_key(evidence: &StopEvidence) -> String {
    match evidence {
        StopEvidence::NoUnitState(machine) => model::machine_dir(machine),
        StopEvidence::NoLeaseGuard(machine) => model::lease_guard_key(machine),
    }
}

async fn read_tree(client: &Client, key: String) -> (String, Option<DirectoryTree>) {
    static LOG_THROTTLE: LogThrottle = LogThrottle::new();
    let tree = client.read_tree(&key).await;
    if let Err(error) = &tree
        && let Some(suppressed) = LOG_THROTTLE.should_log(&())
    {
        tracing::warn!(key, %error, suppressed, "cannot confirm that a unit has stopped; it is not started elsewhere yet");
    }
    (key, tree.ok())
}

fn is_stop_confirmed(evidence: &StopEvidence, unit: &UnitName, tree: &DirectoryTree) -> bool {
    match evidence {
        StopEvidence::NoLeaseGuard(_) => !tree.exists && tree.files.is_empty(),
        // A missing unit state proves a stop only if the machine is fully registered. The state is also missing after
        // the registration has expired.
        StopEvidence::NoUnitState(machine) => {
            let info = tree.files.get(&model::machine_info_key(machine));
            let info = info.and_then(|file| serde_json::from_str::<MachineInfo>(&file.value).ok());
            info.is_some_and(|info| !info.registering && !info.agent_stopped)
                && !tree.files.contains_key(&model::unit_state_key(machine, unit))
        }
    }
}
