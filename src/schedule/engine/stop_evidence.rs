//! Checks [`StopEvidence`] with linearizable reads, because the scheduler's mirrors may be stale.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt, stream};
use tokio::time::Instant;

use muster_base::ids::{MachineId, UnitName};
use muster_base::util::collect::CollectMap;
use muster_base::util::log_throttle::LogThrottle;
use muster_client::Client;
use muster_cluster::ClusterView;
use muster_model as model;
use muster_model::records::machine::MachineInfo;
use muster_model::records::unit::{AssignmentRecord, DesiredUnitState};
use muster_model::tree::DirectoryTree;

use super::writer::ModifiedIndexByKey;
use crate::assignments::{AssignmentChange, StopEvidence};
use crate::round::Round;

pub(super) const MAX_CONCURRENT_READS: usize = 16;

/// Measures how long the `OnPartition=stop` units with a revoked assignment have been without a lease.
///
/// The time counts from a read that follows the revocation and finds no lease key. Every guard under which the unit
/// can have started has ended by then. The mirror alone could have missed a whole lease.
#[derive(Default)]
pub(crate) struct MissingLeases(BTreeMap<(MachineId, UnitName, Option<u64>), Instant>);

impl MissingLeases {
    /// Sets `round.lease_missing_for`. Returns false if a read has failed or contradicts the mirror, so that the call must be
    /// repeated.
    pub(crate) async fn update(
        &mut self,
        client: &Client,
        cluster: &ClusterView,
        round: &mut Round,
        indexes: &ModifiedIndexByKey,
    ) -> bool {
        let mut revoked = BTreeSet::new();
        for (id, units) in
            cluster.assignments.iter().filter(|(id, _)| !cluster.snapshot.lease_guards.contains(*id))
        {
            let is_revoked =
                |it: &AssignmentRecord| it.stop_seconds.is_some() && it.desired == DesiredUnitState::Inactive;
            for (unit, _) in units.iter().filter(|(_, it)| it.as_ref().is_some_and(is_revoked)) {
                revoked.insert((
                    id.clone(),
                    unit.clone(),
                    indexes.get(&model::unit_assignment_key(id, unit)).copied(),
                ));
            }
        }
        self.0.retain(|known, _| revoked.remove(known));
        let trees =
            read_trees(client, revoked.iter().map(|(id, ..)| model::lease_guard_key(id)).collect()).await;
        let is_missing = |tree: &Option<DirectoryTree>| tree.as_ref().is_some_and(|it| it.files.is_empty());
        let confirmed =
            revoked.into_iter().filter(|(id, ..)| is_missing(&trees[&model::lease_guard_key(id)]));
        self.0.extend(confirmed.map(|key| (key, Instant::now())));
        round.lease_missing_for = self
            .0
            .iter()
            .map(|((id, unit, _), since)| ((id.clone(), unit.clone()), since.elapsed()))
            .collect_map();
        trees.values().all(is_missing)
    }
}

/// Returns the assignment changes that are safe to write. If a change requires that a unit has stopped on some machine,
/// a linearizable read must confirm the stop. The change is dropped if that read fails.
pub(crate) async fn filter_by_confirmed_stops(
    client: &Client,
    mut changes: Vec<AssignmentChange>,
) -> Vec<AssignmentChange> {
    let keys: BTreeSet<String> =
        changes.iter().flat_map(|change| &change.stop_evidence).map(stop_evidence_key).collect();
    let trees = read_trees(client, keys).await;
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

async fn read_trees(client: &Client, keys: BTreeSet<String>) -> BTreeMap<String, Option<DirectoryTree>> {
    let reads: Vec<_> = keys.into_iter().map(|key| read_tree(client, key)).collect();
    stream::iter(reads).buffer_unordered(MAX_CONCURRENT_READS).collect().await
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
