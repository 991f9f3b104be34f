//! Writes the scheduler's decisions. A write requires that the lease is still held and that the key has not changed
//! since it was read for planning.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use muster_client::{Client, ClientError, DeleteOptions, KeyResponse, PutOptions, WriteOp};
use muster_cluster::Mirrors;
use muster_cluster::id_claim::MachineIdClaim;
use muster_model::PLACEMENTS_DIR;

use super::RETRY_DELAY;
use super::lease::{HeldLease, LeaseReceiver};
use super::metrics::SchedulerMetrics;

/// Time for which writes without an answer are repeated. It is limited, because all other decisions wait meanwhile.
const MAX_REPEAT_TIME: Duration = Duration::from_secs(15);

/// Maps each store key to its `modifiedIndex` at the time when the scheduler read it. The scheduler uses these indexes
/// for compare-and-swap. Keys that did not exist have no entry.
pub(crate) type ModifiedIndexByKey = BTreeMap<String, u64>;

pub(crate) struct SchedulerWriter {
    pub client: Client,
    pub mirrors: Mirrors,
    pub id_claim: MachineIdClaim,
    pub metrics: Arc<SchedulerMetrics>,
    pub lease: LeaseReceiver,
    /// Store index at which this machine acquired the scheduler lease. The writer refuses to write under any later
    /// lease, because another scheduler may have changed the store in between.
    pub lease_term: u64,
    /// Lower bound for the generation number (fencing token) of new placements. It is the highest store index that this
    /// writer has seen in a response.
    pub min_generation: u64,
}

impl SchedulerWriter {
    /// Writes each key by compare-and-swap against its index in `read_indexes`. A value of `None` deletes the key. Updates
    /// the mirrors and `read_indexes` after each successful write, and returns which writes succeeded.
    pub(crate) async fn write_if_unchanged(
        &mut self,
        read_indexes: &mut ModifiedIndexByKey,
        writes: Vec<(String, Option<String>)>,
    ) -> Vec<bool> {
        let mut succeeded = vec![false; writes.len()];
        if !self.may_write() {
            return succeeded;
        }
        let conditional = |(position, (key, value)): (usize, (String, Option<String>))| {
            let prev_index = read_indexes.get(&key).copied();
            let prev_exist = prev_index.is_none().then_some(false);
            let write = match value {
                Some(_) => {
                    WriteOp::Put(key, PutOptions { value, prev_index, prev_exist, ..Default::default() })
                }
                // Skip the deletion if the key did not exist when the plan was made.
                None => WriteOp::Delete(
                    key,
                    DeleteOptions { prev_index: Some(prev_index?), ..Default::default() },
                ),
            };
            Some((position, write))
        };
        let (positions, writes): (Vec<usize>, Vec<WriteOp>) =
            writes.into_iter().enumerate().filter_map(conditional).unzip();
        let outcomes = self.write_until_answered(&writes).await;
        for ((position, write), outcome) in positions.into_iter().zip(writes).zip(outcomes) {
            match outcome {
                Ok(response) => {
                    self.min_generation =
                        self.min_generation.max(response.index).max(response.node.modified_index);
                    self.mirrors.apply_response(&response);
                    match write {
                        WriteOp::Put(key, _) => read_indexes.insert(key, response.node.modified_index),
                        WriteOp::Delete(key, _) => read_indexes.remove(&key),
                    };
                    succeeded[position] = true;
                }
                // The plan is stale; the watch delivers the newer value.
                Err(error) if error.is_conflict() => {
                    self.metrics.record_write_conflict();
                    tracing::debug!(%error, "scheduler write conflicted with a concurrent store change; planning again");
                }
                Err(error) => tracing::warn!(%error, "cannot write a scheduling decision; planning again"),
            }
        }
        succeeded
    }

    /// Sends `writes`, and repeats those whose outcome is unknown. Such a write can still be under way, and the next plan
    /// would not count it. Once its repetition has succeeded or met a conflict, its condition no longer holds.
    async fn write_until_answered(&self, writes: &[WriteOp]) -> Vec<Result<KeyResponse, ClientError>> {
        let is_unknown = |outcome: &Result<_, _>| matches!(outcome, Err(ClientError::UnknownOutcome { .. }));
        let mut outcomes = self.client.write_all(writes).await;
        if !outcomes.iter().any(is_unknown) {
            return outcomes;
        }
        let deadline = Instant::now() + MAX_REPEAT_TIME;
        while outcomes.iter().any(is_unknown) && Instant::now() < deadline {
            sleep(RETRY_DELAY).await;
            if !self.may_write() {
                break;
            }
            let (repeated, open_outcomes): (Vec<WriteOp>, Vec<_>) = writes
                .iter()
                .zip(&mut outcomes)
                .filter(|(_, outcome)| is_unknown(outcome))
                .map(|(write, outcome)| (write.clone(), outcome))
                .unzip();
            tracing::warn!(
                count = repeated.len(),
                "the store has not answered writes of the scheduler; repeating them"
            );
            for (outcome, answer) in open_outcomes.into_iter().zip(self.client.write_all(&repeated).await) {
                if !answer.as_ref().is_err_and(ClientError::is_unavailable) {
                    *outcome = answer;
                }
            }
        }
        // A conflict can mean that the first attempt was applied. The next plan waits for this reload, and counts it.
        self.mirrors.get(PLACEMENTS_DIR).reload();
        outcomes
    }

    fn may_write(&self) -> bool {
        let is_held = |lease: HeldLease| lease.term == self.lease_term && lease.expires_at > Instant::now();
        self.lease.borrow().is_some_and(is_held) && self.id_claim.is_valid()
    }
}
