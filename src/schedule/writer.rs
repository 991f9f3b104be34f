//! The scheduler's writes: only within one lease term, and only to keys that are as the plan saw them.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::time::Instant;

use super::lease::LeaseReceiver;
use super::metrics::EngineMetrics;
use crate::claim::IdClaim;
use crate::client::{Client, DeleteOptions, Mirror, PutOptions, WriteOp};
use crate::model::tree::VersionedValue;

/// Modification index of each key when a plan's input was read. A key without an entry did not exist.
pub(super) type ReadIndexes = BTreeMap<String, u64>;

pub(super) fn index_entry((key, file): (&String, &VersionedValue)) -> (String, u64) {
    (key.clone(), file.modified_index)
}

pub(super) struct EngineWriter {
    pub client: Client,
    pub id_claim: IdClaim,
    pub metrics: Arc<EngineMetrics>,
    pub lease: LeaseReceiver,
    /// The lease term in which the mirrors were opened. Another scheduler may write between two terms.
    pub term: u64,
    /// Highest index in a reply to a write; the lower bound for the generations of later placements.
    pub min_generation: u64,
}

impl EngineWriter {
    /// Sets each key, or deletes it for `None`, if its index is still the one in `seen`. Records successful
    /// writes in `copy` and `seen`, and returns for each write whether it succeeded.
    pub async fn write(
        &mut self,
        copy: &Mirror,
        seen: &mut ReadIndexes,
        writes: Vec<(String, Option<String>)>,
    ) -> Vec<bool> {
        let mut done = vec![false; writes.len()];
        let leads = self
            .lease
            .borrow()
            .is_some_and(|tenure| tenure.term == self.term && tenure.until > Instant::now());
        if !leads || !self.id_claim.is_valid() {
            return done;
        }
        let conditional = |(position, (key, value)): (usize, (String, Option<String>))| {
            let prev_index = seen.get(&key).copied();
            let prev_exist = prev_index.is_none().then_some(false);
            let write = match value {
                Some(_) => {
                    WriteOp::Put(key, PutOptions { value, prev_index, prev_exist, ..Default::default() })
                }
                // A key that the plan did not see is never deleted.
                None => WriteOp::Delete(
                    key,
                    DeleteOptions { prev_index: Some(prev_index?), ..Default::default() },
                ),
            };
            Some((position, write))
        };
        let (positions, writes): (Vec<usize>, Vec<WriteOp>) =
            writes.into_iter().enumerate().filter_map(conditional).unzip();
        let outcomes = self.client.write_all(&writes).await;
        for ((position, write), outcome) in positions.into_iter().zip(writes).zip(outcomes) {
            match outcome {
                Ok(answer) => {
                    self.min_generation =
                        self.min_generation.max(answer.index).max(answer.node.modified_index);
                    copy.apply_response(&answer);
                    match write {
                        WriteOp::Put(key, _) => seen.insert(key, answer.node.modified_index),
                        WriteOp::Delete(key, _) => seen.remove(&key),
                    };
                    done[position] = true;
                }
                // The plan is stale; the watch delivers the newer value.
                Err(error) if error.is_compare_failed() || error.is_exists() || error.is_not_found() => {
                    self.metrics.write_conflict();
                    tracing::debug!(%error, "key changed since planning; planning again");
                }
                Err(error) => tracing::warn!(%error, "cannot write a scheduling decision; planning again"),
            }
        }
        done
    }
}
