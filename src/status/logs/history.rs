//! Reads existing journal entries from several machines in time order.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::sync::Arc;

use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;

use super::{JournalEntry, JournalReadError, JournalResponse, LogQuery};
use crate::client::AgentClient;
use crate::ids::MachineId;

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
    question: &LogQuery,
    take: impl FnMut(JournalEntry) -> Result<(), E>,
) -> Result<JournalHistoryOutcome, E> {
    let (calls, mut asking, mut sources) =
        (Arc::new(Semaphore::new(MAX_CONCURRENT_REQUESTS)), JoinSet::new(), Vec::new());
    for machine in machines {
        let (sender, receiver) = mpsc::channel(CHANNEL_CAPACITY);
        sources.push(receiver);
        let (agents, machine, question, calls) =
            (agents.clone(), machine.clone(), question.clone(), calls.clone());
        asking.spawn(async move {
            let told = read_machine_journal(&agents, machine.clone(), &question, &calls, &sender).await;
            (machine, told)
        });
    }
    merge_sorted(sources, take).await?;
    let mut past = JournalHistoryOutcome::default();
    while let Some(Ok((machine, told))) = asking.join_next().await {
        match told {
            Ok(position) => drop(past.cursors.insert(machine, position)),
            Err(JournalReadError::Refused(why) | JournalReadError::Unreachable(why)) => {
                drop(past.errors.insert(machine, why))
            }
        }
    }
    Ok(past)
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

/// Merges sorted sources and passes the items to `on_entry` in order.
async fn merge_sorted<T: Ord, E>(
    mut sources: Vec<mpsc::Receiver<T>>,
    mut on_entry: impl FnMut(T) -> Result<(), E>,
) -> Result<(), E> {
    let mut heads = BinaryHeap::new();
    for (index, source) in sources.iter_mut().enumerate() {
        heads.extend(source.recv().await.map(|head| Reverse((head, index))));
    }
    while let Some(Reverse((first, index))) = heads.pop() {
        on_entry(first)?;
        heads.extend(sources[index].recv().await.map(|head| Reverse((head, index))));
    }
    Ok(())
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
        let mut merged = Vec::new();
        merge_sorted(sources.into(), |one| {
            merged.push(one);
            Ok::<_, ()>(())
        })
        .await
        .unwrap();
        assert_eq!(merged, [1, 2, 3, 4, 9, 10, 11]);
    }
}
