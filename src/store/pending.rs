//! Observes applied log entries: returns results to the batches that this node proposed, and passes events to watchers.

use std::collections::HashMap;
use std::io;
use std::sync::{Arc, Mutex};

use tokio::sync::{oneshot, watch};

use super::StoreError;
use super::metrics::counters::StoreMetrics;
use super::watch::fanout::{EventBatch, Fanout};
use super::watch::hub::WatcherHub;
use crate::keyspace::auth::{AuthChange, AuthError, AuthState};
use crate::keyspace::{AppliedCommand, KeyspaceEvent};
use crate::raft::{AppliedBatch, ApplyObserver, BatchId};

/// Result of an applied command, with its position in the Raft log.
#[derive(Clone, Debug)]
pub struct ProposalResult {
    /// The event, if the command changed a key.
    pub event: Option<Arc<KeyspaceEvent>>,
    /// Store index after the command.
    pub index: u64,
    pub raft_index: u64,
    pub raft_term: u64,
    /// The result, if the command was an auth command.
    pub auth: Option<Box<Result<AuthChange, AuthError>>>,
}

/// One result per command of a batch, in order.
pub type BatchResults = Result<Vec<Result<ProposalResult, StoreError>>, NotProposed>;

/// There was no leader, and the batch was never proposed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NotProposed;

/// Batches that wait to be applied, and the other consumers of applied entries.
#[derive(Debug)]
pub struct PendingBatches {
    node: u64,
    start_epoch: u64,
    waiting: Mutex<HashMap<u64, oneshot::Sender<BatchResults>>>,
    pub hub: Arc<WatcherHub>,
    /// Locally applied users and roles. Updated before later events reach watchers.
    pub auth: watch::Sender<Arc<AuthState>>,
    fanout: Fanout,
    pub metrics: Arc<StoreMetrics>,
}

impl PendingBatches {
    /// Creates the observer for member `node` in start epoch `session`, and starts the fan-out thread. `watchers` limits
    /// the number of watches.
    pub fn new(node: u64, session: u64, watchers: u64, metrics: Arc<StoreMetrics>) -> io::Result<Self> {
        let hub = Arc::new(WatcherHub::new(watchers));
        let fanout = Fanout::start(hub.clone(), metrics.clone())?;
        Ok(Self {
            node,
            start_epoch: session,
            waiting: Mutex::default(),
            hub,
            auth: watch::Sender::default(),
            fanout,
            metrics,
        })
    }

    /// Registers `waiter` for the results of batch `seq` and returns the batch id.
    pub fn register(&self, seq: u64, waiter: oneshot::Sender<BatchResults>) -> BatchId {
        self.waiting.lock().expect("pending batches lock poisoned").insert(seq, waiter);
        BatchId { node: self.node, session: self.start_epoch, seq }
    }

    /// Stops waiting for a batch. If `leaderless`, the waiter gets [`NotProposed`]. Otherwise it is dropped, which
    /// signals an unknown outcome.
    pub fn abandon(&self, ticket: BatchId, leaderless: bool) {
        if let Some(waiter) = self.take(ticket)
            && leaderless
        {
            // The receiver may have been dropped.
            let _ = waiter.send(Err(NotProposed));
        }
    }

    fn take(&self, ticket: BatchId) -> Option<oneshot::Sender<BatchResults>> {
        if (ticket.node, ticket.session) != (self.node, self.start_epoch) {
            return None;
        }
        self.waiting.lock().expect("pending batches lock poisoned").remove(&ticket.seq)
    }
}

impl ApplyObserver for PendingBatches {
    fn applied(&self, outcome: AppliedBatch) {
        let good = outcome.results.iter().map(Result::is_ok);
        self.metrics.applied(outcome.commands.iter().zip(good), &outcome.changes);
        // Update auth first, so that no watcher gets an event it may no longer read.
        if let Some(auth) = outcome.auth {
            self.auth.send_replace(auth);
        }
        self.fanout.send(EventBatch { changes: outcome.changes, replaced_after: outcome.replaced_after });
        let Some(waiter) = self.take(outcome.batch_id) else { return };
        let (raft_index, raft_term) = (outcome.log_id.index, **outcome.log_id.committed_leader_id());
        let results = outcome.results.into_iter().map(|result| {
            result.map_err(StoreError::Refused).map(|applied| {
                let AppliedCommand { event, index, auth } = applied;
                ProposalResult { event, index, raft_index, raft_term, auth }
            })
        });
        // The batch may have been abandoned.
        let _ = waiter.send(Ok(results.collect()));
    }

    fn replaced(&self, auth: Arc<AuthState>, index: u64) {
        self.auth.send_replace(auth);
        self.fanout.replaced(index);
    }
}
