//! Batches commands into Raft log entries, so that under load one flush and one round trip serve many requests.
//!
//! A batch costs about the same for one command as for hundreds. While a batch is in flight, new commands therefore wait
//! until it finishes, enough have accumulated, or a short delay has passed.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, mpsc, oneshot};

use muster_format::VERSION_0_2;
use muster_keyspace::{Command, batch};
use muster_raft::{NodeError, RaftNode};

use super::author::current_author;
use super::pending::{BatchNotProposed, BatchResults, PendingBatches, ProposalResult};
use super::refresh_pacing::TtlRefreshRateLimiter;
use crate::StoreError;

const MAX_QUEUED_COMMANDS: usize = 8192;

/// Limit on the total size of queued and in-flight commands.
const MAX_QUEUED_BYTES: usize = 64 << 20;

const MAX_BATCH_COMMANDS: usize = 512;

/// Approximate size at which a batch is closed.
const TARGET_BATCH_BYTES: usize = 1 << 20;

/// Maximum number of write batches in flight on a low-latency network.
const LAN_MAX_IN_FLIGHT_BATCHES: usize = 4;

/// Maximum number of write batches in flight on a high-latency network. The limit is large enough to keep sending
/// batches even if each reply takes a second.
const WAN_MAX_IN_FLIGHT_BATCHES: usize = 256;

/// Threshold for sending a write batch early: with N batches in flight, the next batch is sent at once if it has N
/// times this many commands.
const EARLY_SEND_THRESHOLD_COMMANDS: usize = 24;

/// Maximum time that a small batch waits for more commands while earlier batches are in flight. After this time the
/// batch is sent in parallel with them.
const MAX_BATCH_DELAY: Duration = Duration::from_millis(5);

/// Maximum number of times the batcher yields before closing a batch, so that ready senders can join it.
const MAX_YIELDS_PER_BATCH: usize = 8;

/// Time after which a write fails with a timeout. Equals etcd's request timeout: 5 s plus two election timeouts.
pub(crate) const WRITE_TIMEOUT: Duration = Duration::from_secs(7);

/// Extra time that a write request waits after [`WRITE_TIMEOUT`] has passed. If the Raft proposal ends right at its
/// deadline, the client then gets the actual result instead of a generic timeout.
const WRITE_TIMEOUT_GRACE_PERIOD: Duration = Duration::from_millis(100);

type WriteWaiter = oneshot::Sender<Result<ProposalResult, StoreError>>;

struct QueuedCommand {
    command: Command,
    author: Option<String>,
    waiter: WriteWaiter,
    /// Decides the race between proposing and cancelling this command. The batcher sets the flag to propose the
    /// command, and a request that times out sets it to cancel. Only the side that sets the flag first goes ahead.
    is_proposed_or_cancelled: Arc<AtomicBool>,
    deadline: Instant,
    /// Time until which the command may wait for others to join its batch.
    batching_deadline: Instant,
    permit: OwnedSemaphorePermit,
}

/// Input queue of the batcher.
pub(crate) struct CommandQueue {
    requests: mpsc::Sender<QueuedCommand>,
    byte_permits: Arc<Semaphore>,
    node: Arc<RaftNode>,
}

impl CommandQueue {
    /// Starts the batcher, which runs until the queue is dropped and drained.
    pub(crate) fn start(node: Arc<RaftNode>, pending: Arc<PendingBatches>) -> Self {
        let (requests, queue) = mpsc::channel(MAX_QUEUED_COMMANDS);
        let batcher = Batcher {
            node: node.clone(),
            pending,
            queue,
            in_flight_permits: Arc::new(Semaphore::new(WAN_MAX_IN_FLIGHT_BATCHES)),
            batch_finished: Arc::default(),
            last_batch_number: 0,
            refresh_rate_limiter: TtlRefreshRateLimiter::new(Instant::now()),
        };
        node.spawn_supervised("the write batcher", batcher.run());
        Self { requests, byte_permits: Arc::new(Semaphore::new(MAX_QUEUED_BYTES)), node }
    }

    /// Queues a command and waits until it is applied. The command may be delayed by up to `max_delay`, so that it can
    /// share a log entry with other commands.
    ///
    /// # Errors
    /// After `Refused` nothing changed. After `TimedOut` the command may still take effect. After any other error the
    /// command is never proposed.
    pub(crate) async fn submit(
        &self,
        command: Command,
        max_delay: Duration,
    ) -> Result<ProposalResult, StoreError> {
        let now = Instant::now();
        let (deadline, send_by) = (now + WRITE_TIMEOUT, now + max_delay);
        let (waiter, receiver) = oneshot::channel();
        let claimed = Arc::new(AtomicBool::new(false));
        let author =
            current_author().filter(|_| self.node.state().cluster_version().current() >= VERSION_0_2);
        let request = async {
            let bytes = u32::try_from(approx_bytes(&command).min(MAX_QUEUED_BYTES)).unwrap_or(u32::MAX);
            let permit = self
                .byte_permits
                .clone()
                .acquire_many_owned(bytes)
                .await
                .map_err(|_| StoreError::Stopping)?;
            let request = QueuedCommand {
                command,
                author,
                waiter,
                is_proposed_or_cancelled: claimed.clone(),
                deadline,
                batching_deadline: send_by,
                permit,
            };
            self.requests.send(request).await.map_err(|_| StoreError::Stopping)
        };
        match tokio::time::timeout_at(deadline.into(), request).await {
            Ok(queued) => queued?,
            Err(_) => return Err(self.queue_timeout_error()),
        }
        match tokio::time::timeout_at((deadline + WRITE_TIMEOUT_GRACE_PERIOD).into(), receiver).await {
            Ok(Ok(result)) => result,
            Err(_) if !claimed.swap(true, Ordering::AcqRel) => Err(self.queue_timeout_error()),
            Ok(Err(_)) | Err(_) => Err(StoreError::TimedOut),
        }
    }

    fn queue_timeout_error(&self) -> StoreError {
        if self.node.leader().is_none() { StoreError::NoLeader } else { StoreError::Busy }
    }
}

/// The commands of one log entry.
#[derive(Default)]
struct CommandBatch {
    commands: Vec<Command>,
    waiters: Vec<WriteWaiter>,
    /// User named by the latest `Author` command in this batch. The commands after it are attributed to this user.
    author: Option<String>,
    bytes: usize,
    deadline: Option<Instant>,
    permits: Vec<OwnedSemaphorePermit>,
}

impl CommandBatch {
    fn is_full(&self) -> bool {
        self.commands.len() >= MAX_BATCH_COMMANDS || self.bytes >= TARGET_BATCH_BYTES
    }

    /// Returns whether this batch is large enough to send now. `in_flight` is the number of unfinished earlier batches.
    fn should_send(&self, in_flight: usize) -> bool {
        self.is_full() || self.commands.len() >= in_flight * EARLY_SEND_THRESHOLD_COMMANDS
    }

    fn add(&mut self, request: QueuedCommand) {
        // The client may have timed out and been told that the command will not run.
        if request.is_proposed_or_cancelled.swap(true, Ordering::AcqRel) {
            return;
        }
        if request.author != self.author {
            self.commands.push(Command::Author { user: request.author.clone() });
            // Results are matched to waiters by position, so the `Author` command needs a dummy waiter.
            self.waiters.push(oneshot::channel().0);
            self.author = request.author;
        }
        self.bytes += approx_bytes(&request.command);
        self.commands.push(request.command);
        self.waiters.push(request.waiter);
        self.permits.push(request.permit);
        self.deadline.get_or_insert(request.deadline);
    }

    fn fill_from(&mut self, queue: &mut mpsc::Receiver<QueuedCommand>) {
        while !self.is_full()
            && let Ok(next) = queue.try_recv()
        {
            self.add(next);
        }
    }
}

/// Task that groups queued commands into batches and proposes them.
struct Batcher {
    node: Arc<RaftNode>,
    pending: Arc<PendingBatches>,
    queue: mpsc::Receiver<QueuedCommand>,
    in_flight_permits: Arc<Semaphore>,
    batch_finished: Arc<Notify>,
    last_batch_number: u64,
    refresh_rate_limiter: TtlRefreshRateLimiter,
}

impl Batcher {
    async fn run(mut self) {
        while let Some(batch) = self.next_batch().await {
            // The semaphore is never closed.
            let Ok(slot) = self.in_flight_permits.clone().acquire_owned().await else { return };
            self.propose_batch(batch, slot);
        }
    }

    fn in_flight(&self) -> usize {
        WAN_MAX_IN_FLIGHT_BATCHES - self.in_flight_permits.available_permits()
    }

    /// Waits for a command and starts a new batch with it.
    ///
    /// If the command is a TTL refresh that [may be delayed](super::refresh_pacing), keeps adding commands to the batch.
    /// This stops when the batch is full or any of its commands cannot wait longer.
    async fn start_batch(&mut self) -> Option<CommandBatch> {
        let first = self.queue.recv().await?;
        let (mut batch, mut send_by, now) =
            (CommandBatch::default(), first.batching_deadline, Instant::now());
        batch.add(first);
        if send_by > now {
            send_by = send_by.min(self.refresh_rate_limiter.reserve(now));
        }
        while !batch.is_full()
            && Instant::now() < send_by
            && let Ok(Some(next)) = tokio::time::timeout_at(send_by.into(), self.queue.recv()).await
        {
            send_by = send_by.min(next.batching_deadline);
            batch.add(next);
        }
        Some(batch)
    }

    /// Collects commands until a batch is due. Returns `None` once the queue is closed and empty.
    async fn next_batch(&mut self) -> Option<CommandBatch> {
        let mut batch = self.start_batch().await?;
        let max_in_flight =
            if self.node.should_pipeline() { WAN_MAX_IN_FLIGHT_BATCHES } else { LAN_MAX_IN_FLIGHT_BATCHES };
        let mut delay = std::pin::pin!(tokio::time::sleep(MAX_BATCH_DELAY));
        loop {
            batch.fill_from(&mut self.queue);
            let in_flight = self.in_flight();
            if in_flight < max_in_flight && batch.should_send(in_flight) {
                break;
            }
            tokio::select! {
                () = self.batch_finished.notified() => {}
                next = self.queue.recv(), if !batch.is_full() => match next {
                    Some(next) => batch.add(next),
                    None => break,
                },
                () = &mut delay, if in_flight < max_in_flight => break,
            }
        }
        for _ in 0..MAX_YIELDS_PER_BATCH {
            let before = batch.commands.len();
            tokio::task::yield_now().await;
            batch.fill_from(&mut self.queue);
            if batch.commands.len() == before || batch.is_full() {
                break;
            }
        }
        Some(batch)
    }

    fn propose_batch(&mut self, batch: CommandBatch, slot: OwnedSemaphorePermit) {
        let CommandBatch { commands, waiters, deadline, permits, .. } = batch;
        let Some(deadline) = deadline else { return };
        let encoded = match batch::encode(&commands, self.node.state().cluster_version().current()) {
            Ok(encoded) => encoded.into(),
            Err(error) => {
                tracing::error!(%error, "cannot encode a write batch; its writes are rejected");
                for waiter in waiters {
                    // The client may have disconnected.
                    let _ = waiter.send(Err(StoreError::FailedPrecondition(error.to_string())));
                }
                return;
            }
        };
        drop(commands);
        self.last_batch_number += 1;
        let (sender, receiver) = oneshot::channel();
        let batch_id = self.pending.register(self.last_batch_number, sender);
        let (node, pending, batch_finished) =
            (self.node.clone(), self.pending.clone(), self.batch_finished.clone());
        let answering = {
            let pending = pending.clone();
            async move {
                match tokio::time::timeout_at((deadline + WRITE_TIMEOUT_GRACE_PERIOD).into(), receiver).await
                {
                    Ok(Ok(results)) => send_results(waiters, results),
                    // Dropping the waiters tells their requests that the outcome is unknown.
                    Ok(Err(_)) => {}
                    // The results never arrive if this node received the batch as part of a Raft snapshot.
                    Err(_) => pending.abandon(batch_id, false),
                }
            }
        };
        let proposing = async move {
            if let Err(error) = node.propose(batch_id, encoded, deadline).await {
                tracing::debug!(%error, "proposal failed; abandoning the write batch");
                pending.abandon(batch_id, matches!(error, NodeError::NoLeader));
            }
            drop((slot, permits));
            batch_finished.notify_one();
        };
        let guard = self.node.state().panic_signal().guard("a write batch");
        tokio::spawn(async move {
            let _guard = guard;
            tokio::join!(proposing, answering)
        });
    }
}

/// Sends each waiter its result, ignoring waiters that were dropped.
fn send_results(waiters: Vec<WriteWaiter>, results: BatchResults) {
    match results {
        Ok(results) => waiters.into_iter().zip(results).for_each(|(waiter, result)| {
            let _ = waiter.send(result);
        }),
        Err(BatchNotProposed) => waiters.into_iter().for_each(|waiter| {
            let _ = waiter.send(Err(StoreError::NoLeader));
        }),
    }
}

fn approx_bytes(command: &Command) -> usize {
    match command {
        Command::Set { key, content, .. }
        | Command::Create { key, content, .. }
        | Command::CreateInOrder { dir_key: key, content, .. }
        | Command::Update { key, content } => key.as_bytes().len() + content.value.len() + 32,
        Command::CompareAndSwap { key, content, compare } => {
            let compared = compare.value.as_ref().map_or(0, |value| value.len());
            key.as_bytes().len() + content.value.len() + compared + 32
        }
        Command::CompareAndDelete { key, compare } => {
            key.as_bytes().len() + compare.value.as_ref().map_or(0, |value| value.len()) + 32
        }
        Command::Delete { key, .. } => key.as_bytes().len() + 32,
        Command::Restore(step) => step.approx_bytes(),
        Command::Auth(command) => command.approx_bytes(),
        Command::V3(command) => command.request.approx_bytes() + 32,
        Command::Expire
        | Command::Author { .. }
        | Command::Publish { .. }
        | Command::AddMember { .. }
        | Command::UpdateMember { .. }
        | Command::RemoveMember { .. }
        | Command::PromoteMember { .. }
        | Command::KeepOnlyMember { .. }
        | Command::Found { .. }
        | Command::Introduce { .. }
        | Command::RaiseIndex { .. }
        | Command::RaiseRevision { .. }
        | Command::RaiseVersion { .. } => 64,
        #[cfg(feature = "test-hooks")]
        Command::Remark { text, .. } => 64 + text.len(),
    }
}

#[cfg(test)]
mod tests {
    use muster_keyspace::{CompareCondition, Key};

    use super::*;

    #[test]
    fn the_compared_value_of_a_delete_counts_towards_the_byte_limits() {
        let compare = CompareCondition { value: Some(vec![0; 10_000].into()), index: None };
        assert!(approx_bytes(&Command::CompareAndDelete { key: Key::root(), compare }) > 10_000);
    }
}
