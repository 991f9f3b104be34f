//! Batches linearizable reads: concurrent reads share one ReadIndex round with the leader.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::{Semaphore, mpsc, oneshot};

use crate::raft::RaftNode;

pub const MAX_QUEUED_READS: usize = 65_536;

/// Limit on concurrent ReadIndex rounds. With two, one round can collect or notify readers while the other waits for the
/// quorum.
const MAX_CONCURRENT_READ_ROUNDS: usize = 2;

/// When network latency is high, an extra ReadIndex round may start at this interval even if [`MAX_CONCURRENT_READ_ROUNDS`] are
/// already running. The number of rounds stays bounded, because each ends within [`READ_TIMEOUT`].
const PIPELINED_READ_INTERVAL: Duration = Duration::from_millis(5);

/// Maximum number of yields before a round starts, so that ready readers can join it.
const MAX_YIELDS_PER_BATCH: usize = 4;

/// How long a read may wait for a leader with a quorum.
pub const READ_TIMEOUT: Duration = Duration::from_secs(7);

/// Channel that wakes a read once the local state is recent enough. It is dropped if the ReadIndex round fails.
pub type ReadWaiter = oneshot::Sender<()>;

/// Groups queued reads into ReadIndex rounds until the queue is closed. For linearizability, a read joins only a round
/// that starts after the read arrived.
pub async fn run(node: Arc<RaftNode>, mut queue: mpsc::Receiver<ReadWaiter>) {
    let rounds = Arc::new(Semaphore::new(MAX_CONCURRENT_READ_ROUNDS));
    while let Some(first) = queue.recv().await {
        let round = tokio::select! {
            biased;
            permit = rounds.clone().acquire_owned() => permit.ok(),
            () = tokio::time::sleep(PIPELINED_READ_INTERVAL), if node.should_pipeline() => None,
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
                Err(error) => tracing::debug!(%error, reads = waiters.len(), "linearizable reads failed"),
            }
        });
    }
}
