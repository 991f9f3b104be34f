//! The stage of each scheduling round that answers the agents' requests to stop serving copies.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt, stream};
use tokio::time::Instant;

use muster_base::ids::UnitName;
use muster_client::Client;
use muster_cluster::{ClusterView, CopyKey, Snapshot};
use muster_model::records::heartbeat::{heartbeat_key, machine_heartbeat_key};
use muster_model::stops::stop_permit_key;
use muster_model::withdrawal::LastCopyWait;
use muster_model::{HEARTBEATS_DIR, REBOOT_DIR};

use super::stop_evidence::MAX_CONCURRENT_READS;
use super::{ActiveScheduler, RETRY_DELAY};
use crate::disruption::{PermitLedger, PermitProposal, ServiceGate, reserve_slots};
use crate::workloads::runs::RunsSnapshot;

/// The state about permits that the scheduler keeps from acquiring its lease until losing it.
pub(super) struct PermitStage {
    pub ledger: PermitLedger,
    /// The requests that wait for another copy of their service.
    pub waits: BTreeMap<UnitName, LastCopyWait>,
    /// Time at which to repeat a read or write that has failed.
    pub retry_at: Option<Instant>,
}

impl PermitStage {
    pub(super) fn new(term: u64) -> Self {
        Self { ledger: PermitLedger::new(term), waits: BTreeMap::new(), retry_at: None }
    }
}

impl ActiveScheduler<'_> {
    /// Gives and deletes permits. Returns whether the outcome needs a round that plans all units.
    pub(super) async fn answer_stop_requests(&mut self, cluster: &mut ClusterView) -> bool {
        self.permits.ledger.observe(cluster);
        let mut gate = ServiceGate::default();
        if !cluster.stop_requests.is_empty() {
            let runs = RunsSnapshot {
                by_id: self.cache.runs.clone().unwrap_or_default(),
                ..RunsSnapshot::default()
            };
            cluster
                .machines
                .keys()
                .filter(|id| runs.has_disruptive_run_on(id))
                .for_each(|id| gate.commit_machine(id));
        }
        let mut proposals = self.permits.ledger.propose(cluster, &mut gate);
        let (client, snapshot, proposed) = (&self.scheduler.client, &cluster.snapshot, proposals.len());
        let knows_stand_ins = snapshot.has_loaded(HEARTBEATS_DIR) && snapshot.has_loaded(REBOOT_DIR);
        let confirmed = confirm_stand_ins(client, snapshot, &proposals).await;
        proposals.retain(|proposal| {
            (proposal.is_order || knows_stand_ins)
                && proposal.stand_ins.iter().all(|copy| confirmed.contains(copy))
        });
        let mut is_complete = proposals.len() == proposed;
        for proposal in proposals {
            let (unit, machine) = &proposal.copy;
            if let Err(error) = reserve_slots(client, &proposal.slots).await {
                tracing::debug!(%unit, %machine, %error, "cannot reserve the budget slots of a stop; retrying");
                is_complete = false;
                continue;
            }
            tracing::info!(%unit, %machine, drains = proposal.permit.drains, "permitted the stop of a serving copy");
            self.permits.ledger.grant(cluster, proposal);
        }
        let writes = cluster
            .snapshot
            .stop_permits
            .writes_for(self.permits.ledger.permits(), |(unit, id)| stop_permit_key(id, unit));
        is_complete &= self.write_all(writes).await;
        self.permits.retry_at = (!is_complete).then(|| Instant::now() + RETRY_DELAY);
        std::mem::replace(&mut self.permits.waits, gate.waits) != self.permits.waits
    }
}

/// Returns the stand-ins whose heartbeat a linearizable read finds. A mirror can still show one whose stop has ended.
async fn confirm_stand_ins(
    client: &Client,
    snapshot: &Snapshot,
    proposals: &[PermitProposal],
) -> BTreeSet<CopyKey> {
    let stand_ins = BTreeSet::from_iter(proposals.iter().flat_map(|proposal| &proposal.stand_ins).cloned());
    let reads: Vec<_> = stand_ins
        .into_iter()
        .filter_map(|copy| {
            let name = copy.0.as_str().parse().ok()?;
            let keys = [machine_heartbeat_key(&copy.1, &name), heartbeat_key(&name, &copy.1)];
            let key = keys.into_iter().find(|key| snapshot.indexes.contains_key(key))?;
            Some(async move { matches!(client.read_value(&key).await, Ok(Some(_))).then_some(copy) })
        })
        .collect();
    let outcomes: Vec<_> = stream::iter(reads).buffer_unordered(MAX_CONCURRENT_READS).collect().await;
    outcomes.into_iter().flatten().collect()
}
