//! Batches linearizable reads: concurrent reads share one ReadIndex round with the leader.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::{Semaphore, mpsc, oneshot};

use muster_raft::RaftNode;

pub(crate) const MAX_QUEUED_READS: usize = 65_536;

/// Maximum number of concurrent Raft ReadIndex requests. Each request serves a batch of reads. A limit of two lets the
/// next batch start while the previous batch waits for the quorum.
const MAX_CONCURRENT_READ_BATCHES: usize = 2;

/// Maximum time that a batch of reads waits for earlier batches on a high-latency network. After this time, the batch
/// sends its Raft ReadIndex request even if [`MAX_CONCURRENT_READ_BATCHES`] are in flight. The extra requests cannot
/// pile up without bound, because each ends after [`READ_TIMEOUT`].
const MAX_READ_BATCH_DELAY: Duration = Duration::from_millis(5);

/// Maximum number of times that the read batcher yields to other tasks before it closes a batch. Yielding lets more
/// reads join the batch.
const MAX_YIELDS_PER_BATCH: usize = 4;

/// How long a read may wait for a leader with a quorum.
pub(crate) const READ_TIMEOUT: Duration = Duration::from_secs(7);

/// Channel that wakes a linearizable read once this node has caught up with the leader. The sender is dropped if
/// catching up fails.
pub(crate) type ReadWaiter = oneshot::Sender<()>;

/// Groups queued reads into batches and makes one Raft ReadIndex request per batch, until the queue is closed. A read
/// never joins a request that has already started, because it could then return stale data.
pub(crate) async fn run(node: Arc<RaftNode>, mut queue: mpsc::Receiver<ReadWaiter>) {
    let rounds = Arc::new(Semaphore::new(MAX_CONCURRENT_READ_BATCHES));
    while let Some(first) = queue.recv().await {
        let round = tokio::select! {
            biased;
            permit = rounds.clone().acquire_owned() => permit.ok(),
            () = tokio::time::sleep(MAX_READ_BATCH_DELAY), if node.should_pipeline() => None,
        };
        let mut waiters = vec![first];
        // Let ready readers join this round.
        for _ in 0..MAX_YIELDS_PER_BATCH {
            let before = waiters.len();
            tokio::task::yield_now().await;
            while let Ok(waiter) = queue.try_recv() {
                waiters.push(waiter);
            }
            if waiters.len() == before {
                break;
            }
        }
        let node = node.clone();
        tokio::spawn(async move {
            let _guard = node.state().panic_signal().guard("a read batch");
            let barrier = node.read_barrier(Instant::now() + READ_TIMEOUT).await;
            drop(round);
            match barrier {
                Ok(()) => {
                    for waiter in waiters {
                        // The client may have disconnected.
                        let _ = waiter.send(());
                    }
                }
                Err(error) => {
                    tracing::debug!(%error, reads = waiters.len(), "ReadIndex failed; the waiting reads fail")
                }
            }
        });
    }
}
