//! Reads existing journal entries from several machines in time order.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::sync::Arc;

use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;

use muster_base::ids::MachineId;
use muster_base::util::collect::CollectMap;
use muster_client::AgentClient;

use super::{JournalEntry, JournalReadError, JournalResponse, LogQuery};

const MAX_CONCURRENT_REQUESTS: usize = 64;

/// Number of journal entries that are buffered per machine while the journals are merged by time.
const CHANNEL_CAPACITY: usize = 64;

#[derive(Debug, Default)]
pub struct JournalHistoryOutcome {
    /// Journal cursor for each machine, from which newer entries can be read.
    pub cursors: BTreeMap<MachineId, Option<String>>,
    /// Errors of machines that were unreachable or rejected the query.
    pub errors: BTreeMap<MachineId, String>,
}

/// Reads the existing journal entries of all `machines` and passes them to a callback, oldest first. Buffers only a few
/// entries per machine.
///
/// # Errors
/// Fails only if the callback fails.
pub async fn read_history<E>(
    agents: &AgentClient,
    machines: &[MachineId],
    query: &LogQuery,
    mut on_entry: impl FnMut(JournalEntry) -> Result<(), E>,
) -> Result<JournalHistoryOutcome, E> {
    let mut history =
        JournalHistory::open(agents, machines.iter().map(|id| (id.clone(), query.clone())).collect_map());
    while let Some(entry) = history.next().await {
        on_entry(entry)?;
    }
    Ok(history.finish().await)
}

/// The existing journal entries of several machines, each with its own query.
pub struct JournalHistory {
    entries: SortedMerge<JournalEntry>,
    readers: JoinSet<(MachineId, Result<Option<String>, JournalReadError>)>,
}

impl JournalHistory {
    pub fn open(agents: &AgentClient, queries: BTreeMap<MachineId, LogQuery>) -> Self {
        let (permits, mut readers, mut sources) =
            (Arc::new(Semaphore::new(MAX_CONCURRENT_REQUESTS)), JoinSet::new(), Vec::new());
        for (machine, query) in queries {
            let (sender, receiver) = mpsc::channel(CHANNEL_CAPACITY);
            sources.push(receiver);
            let (agents, permits) = (agents.clone(), permits.clone());
            readers.spawn(async move {
                let result = read_machine_journal(&agents, machine.clone(), &query, &permits, &sender).await;
                (machine, result)
            });
        }
        Self { entries: SortedMerge::new(sources), readers }
    }

    /// Returns the oldest remaining entry.
    pub async fn next(&mut self) -> Option<JournalEntry> {
        self.entries.next().await
    }

    /// Returns each machine's outcome, and drops the entries that were not taken.
    pub async fn finish(mut self) -> JournalHistoryOutcome {
        drop(self.entries);
        let mut outcome = JournalHistoryOutcome::default();
        while let Some(Ok((machine, result))) = self.readers.join_next().await {
            match result {
                Ok(cursor) => drop(outcome.cursors.insert(machine, cursor)),
                Err(JournalReadError::Refused(reason) | JournalReadError::Unreachable(reason)) => {
                    drop(outcome.errors.insert(machine, reason))
                }
            }
        }
        outcome
    }
}

/// Sends one machine's entries to `entries`. Returns the cursor to resume from.
async fn read_machine_journal(
    agents: &AgentClient,
    machine: MachineId,
    query: &LogQuery,
    permits: &Semaphore,
    entries: &mpsc::Sender<JournalEntry>,
) -> Result<Option<String>, JournalReadError> {
    // Release the semaphore permit once the response starts. The merge needs an entry from every machine, so it could
    // deadlock if some machines still waited for a permit.
    let permit = permits.acquire().await;
    let mut response = JournalResponse::open(agents, machine, &query.parameters()).await?;
    drop(permit);
    while let Some(entry) = response.next().await? {
        if entries.send(entry).await.is_err() {
            break;
        }
    }
    Ok(response.cursor)
}

/// Merges sorted sources into one sorted sequence.
struct SortedMerge<T> {
    sources: Vec<mpsc::Receiver<T>>,
    heads: BinaryHeap<Reverse<(T, usize)>>,
    /// Indexes of the sources whose next item is not in `heads` yet.
    unread: Vec<usize>,
}

impl<T: Ord> SortedMerge<T> {
    fn new(sources: Vec<mpsc::Receiver<T>>) -> Self {
        Self { unread: (0..sources.len()).collect(), sources, heads: BinaryHeap::new() }
    }

    async fn next(&mut self) -> Option<T> {
        while let Some(index) = self.unread.pop() {
            let head = self.sources[index].recv().await;
            self.heads.extend(head.map(|head| Reverse((head, index))));
        }
        let Reverse((first, index)) = self.heads.pop()?;
        self.unread.push(index);
        Some(first)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn sorted_sources_merge_in_order() {
        let sources = [vec![1, 4, 9], vec![], vec![2, 3, 10, 11]].map(|all| {
            let (sender, receiver) = mpsc::channel(1);
            tokio::spawn(async move {
                for one in all {
                    sender.send(one).await.unwrap();
                }
            });
            receiver
        });
        let (mut merge, mut merged) = (SortedMerge::new(sources.into()), Vec::new());
        while let Some(item) = merge.next().await {
            merged.push(item);
        }
        assert_eq!(merged, [1, 2, 3, 4, 9, 10, 11]);
    }
}
