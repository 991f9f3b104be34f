//! The scheduler's writes: only within one lease term, and only to keys that are as the plan saw them.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::time::Instant;

use super::lease::Held;
use super::metrics::Metrics;
use crate::claim::Standing;
use crate::client::{Client, DeleteOptions, Mirror, PutOptions, Write};
use crate::model::tree::File;

/// Modification index of each key when a plan's input was read. A key without an entry did not exist.
pub(super) type ReadIndexes = BTreeMap<String, u64>;

pub(super) fn index_entry((key, file): (&String, &File)) -> (String, u64) {
    (key.clone(), file.modified_index)
}

pub(super) struct Writer {
    pub client: Client,
    pub standing: Standing,
    pub metrics: Arc<Metrics>,
    pub held: Held,
    /// The lease term in which the copies were opened. Another scheduler may write between two terms.
    pub term: u64,
    /// Highest index in a reply to a write; the lower bound for the generations of later placements.
    pub floor: u64,
}

impl Writer {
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
            .held
            .borrow()
            .is_some_and(|tenure| tenure.term == self.term && tenure.until > Instant::now());
        if !leads || !self.standing.holds() {
            return done;
        }
        let conditional = |(position, (key, value)): (usize, (String, Option<String>))| {
            let prev_index = seen.get(&key).copied();
            let prev_exist = prev_index.is_none().then_some(false);
            let write = match value {
                Some(_) => {
                    Write::Put(key, PutOptions { value, prev_index, prev_exist, ..Default::default() })
                }
                // A key that the plan did not see is never deleted.
                None => {
                    Write::Delete(key, DeleteOptions { prev_index: Some(prev_index?), ..Default::default() })
                }
            };
            Some((position, write))
        };
        let (positions, writes): (Vec<usize>, Vec<Write>) =
            writes.into_iter().enumerate().filter_map(conditional).unzip();
        let outcomes = self.client.write_all(&writes).await;
        for ((position, write), outcome) in positions.into_iter().zip(writes).zip(outcomes) {
            match outcome {
                Ok(answer) => {
                    self.floor = self.floor.max(answer.index).max(answer.node.modified_index);
                    copy.absorb(&answer);
                    match write {
                        Write::Put(key, _) => seen.insert(key, answer.node.modified_index),
                        Write::Delete(key, _) => seen.remove(&key),
                    };
                    done[position] = true;
                }
                // The plan is stale; the watch delivers the newer value.
                Err(error) if error.is_compare_failed() || error.is_exists() || error.is_not_found() => {
                    self.metrics.overtaken();
                    tracing::debug!(%error, "overtaken");
                }
                Err(error) => tracing::warn!(%error, "a decision cannot be written"),
            }
        }
        done
    }
}
