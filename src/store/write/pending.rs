//! The batches that this node has proposed, and their results.

use std::collections::HashMap;
use std::sync::Mutex;

use tokio::sync::oneshot;

use muster_keyspace::CommandOutput;
use muster_raft::BatchId;

use crate::StoreError;

/// Result of an applied command, with its position in the Raft log.
#[derive(Clone, Debug)]
pub struct ProposalResult {
    pub output: CommandOutput,
    /// Store index after the command.
    pub index: u64,
    pub raft_index: u64,
    pub raft_term: u64,
}

/// One result per command of a batch, in order.
pub(crate) type BatchResults = Result<Vec<Result<ProposalResult, StoreError>>, BatchNotProposed>;

/// There was no leader, and the batch was never proposed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BatchNotProposed;

/// Tracks the write batches that this node has proposed until they are applied.
#[derive(Debug)]
pub(crate) struct PendingBatches {
    member_id: u64,
    start_epoch: u64,
    waiters: Mutex<HashMap<u64, oneshot::Sender<BatchResults>>>,
}

impl PendingBatches {
    /// `start_epoch` distinguishes this start of the member from earlier ones.
    pub(crate) fn new(member_id: u64, start_epoch: u64) -> Self {
        Self { member_id, start_epoch, waiters: Mutex::default() }
    }

    /// Registers `waiter` for the results of batch `seq` and returns the batch id.
    pub(crate) fn register(&self, seq: u64, waiter: oneshot::Sender<BatchResults>) -> BatchId {
        self.waiters.lock().expect("pending batches lock poisoned").insert(seq, waiter);
        BatchId { node: self.member_id, start_epoch: self.start_epoch, seq }
    }

    /// Stops tracking a write batch that has no result. If `had_no_leader` is set, the task that waits for the batch
    /// receives [`BatchNotProposed`]. Otherwise its channel is closed, which means that the batch may or may not be
    /// applied.
    pub(crate) fn abandon(&self, batch_id: BatchId, had_no_leader: bool) {
        if let Some(waiter) = self.take_waiter(batch_id)
            && had_no_leader
        {
            // The receiver may have been dropped.
            let _ = waiter.send(Err(BatchNotProposed));
        }
    }

    pub(crate) fn take_waiter(&self, batch_id: BatchId) -> Option<oneshot::Sender<BatchResults>> {
        if (batch_id.node, batch_id.start_epoch) != (self.member_id, self.start_epoch) {
            return None;
        }
        self.waiters.lock().expect("pending batches lock poisoned").remove(&batch_id.seq)
    }
}
