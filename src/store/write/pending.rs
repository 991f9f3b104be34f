//! Observes applied log entries: returns results to the batches that this node proposed, and passes events to watchers.

use std::collections::HashMap;
use std::io;
use std::sync::{Arc, Mutex};

use tokio::sync::{oneshot, watch};

use crate::keyspace::auth::{AuthChange, AuthError, AuthState};
use crate::keyspace::v3::auth::V3AuthState;
use crate::keyspace::v3::{V3Announcement, V3Result};
use crate::keyspace::{AppliedCommand, Keyspace, KeyspaceEvent};
use crate::raft::{AppliedBatch, ApplyObserver, BatchId};
use crate::store::StoreError;
use crate::store::journal::Journal;
use crate::store::node::metrics::counters::StoreMetrics;
use crate::store::v3::compacted_history::CompactedHistory;
use crate::store::watch::fanout::{EventBatch, WatchEventFanout};
use crate::store::watch::hub::WatcherHub;

/// Result of an applied command, with its position in the Raft log.
#[derive(Clone, Debug)]
pub struct ProposalResult {
    /// The event, if the command changed a key.
    pub event: Option<Arc<KeyspaceEvent>>,
    /// Store index after the command.
    pub index: u64,
    pub raft_index: u64,
    pub raft_term: u64,
    /// Result of a v2 auth command; `None` for other commands.
    pub auth: Option<Box<Result<AuthChange, AuthError>>>,
    /// The result, if the command was a v3 command.
    pub v3: Option<Box<V3Result>>,
}

/// One result per command of a batch, in order.
pub type BatchResults = Result<Vec<Result<ProposalResult, StoreError>>, BatchNotProposed>;

/// There was no leader, and the batch was never proposed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchNotProposed;

/// Tracks the write batches that this node has proposed until they are applied. Also passes applied entries on to
/// watchers, metrics and subscribers to the auth state.
#[derive(Debug)]
pub struct PendingBatches {
    member_id: u64,
    start_epoch: u64,
    waiters: Mutex<HashMap<u64, oneshot::Sender<BatchResults>>>,
    pub hub: Arc<WatcherHub>,
    /// Publishes this node's current users and roles. A permission change is published before any later key change is
    /// delivered to watchers.
    pub auth: watch::Sender<Arc<AuthState>>,
    /// Publishes the v3 users and roles. It is updated before `v3_revision`, so that a permission change is seen before
    /// the writes that follow it.
    pub v3_auth: watch::Sender<Arc<V3AuthState>>,
    /// Publishes the current v3 revision. A compaction also wakes the receivers, although the revision is unchanged.
    pub v3_revision: watch::Sender<i64>,
    pub compacted_history: CompactedHistory,
    fanout: WatchEventFanout,
    /// `None` if the journal is switched off.
    pub journal: Option<Journal>,
    pub metrics: Arc<StoreMetrics>,
}

impl PendingBatches {
    /// Creates the tracker for member `node` and starts the thread that delivers watch events. `start_epoch` distinguishes
    /// this start of the member from earlier ones. `max_watchers` limits the number of watches.
    pub fn new(
        node: u64,
        start_epoch: u64,
        max_watchers: u64,
        metrics: Arc<StoreMetrics>,
    ) -> io::Result<Self> {
        let hub = Arc::new(WatcherHub::new(max_watchers));
        let fanout = WatchEventFanout::start(hub.clone(), metrics.clone())?;
        Ok(Self {
            member_id: node,
            start_epoch,
            waiters: Mutex::default(),
            hub,
            auth: watch::Sender::default(),
            v3_auth: watch::Sender::default(),
            v3_revision: watch::Sender::new(1),
            compacted_history: CompactedHistory::default(),
            fanout,
            journal: None,
            metrics,
        })
    }

    /// Registers `waiter` for the results of batch `seq` and returns the batch id.
    pub fn register(&self, seq: u64, waiter: oneshot::Sender<BatchResults>) -> BatchId {
        self.waiters.lock().expect("pending batches lock poisoned").insert(seq, waiter);
        BatchId { node: self.member_id, start_epoch: self.start_epoch, seq }
    }

    /// Stops tracking a write batch that has no result. If `had_no_leader` is set, the task that waits for the batch
    /// receives [`BatchNotProposed`]. Otherwise its channel is closed, which means that the batch may or may not be
    /// applied.
    pub fn abandon(&self, batch_id: BatchId, had_no_leader: bool) {
        if let Some(waiter) = self.take_waiter(batch_id)
            && had_no_leader
        {
            // The receiver may have been dropped.
            let _ = waiter.send(Err(BatchNotProposed));
        }
    }

    /// Publishes the v3 users and roles and then the revision, each only if it has changed.
    pub fn publish_v3_state(&self, announcement: V3Announcement) {
        let V3Announcement { revision, compact_revision, auth, before_compactions } = announcement;
        if !Arc::ptr_eq(&self.v3_auth.borrow(), &auth) {
            self.v3_auth.send_replace(auth);
        }
        let is_compacted = self.compacted_history.record(compact_revision, before_compactions);
        self.v3_revision
            .send_if_modified(|current| std::mem::replace(current, revision) != revision || is_compacted);
    }

    fn take_waiter(&self, batch_id: BatchId) -> Option<oneshot::Sender<BatchResults>> {
        if (batch_id.node, batch_id.start_epoch) != (self.member_id, self.start_epoch) {
            return None;
        }
        self.waiters.lock().expect("pending batches lock poisoned").remove(&batch_id.seq)
    }
}

impl ApplyObserver for PendingBatches {
    fn on_loaded(&self, keyspace: &Keyspace) {
        if let Some(journal) = &self.journal {
            journal.recorder().record_initial_keyspace(keyspace);
        }
    }

    fn on_applied(&self, outcome: AppliedBatch) {
        if let Some(journal) = &self.journal {
            journal.recorder().record_batch(&outcome);
        }
        let succeeded = outcome.results.iter().map(Result::is_ok);
        self.metrics.record_applied(outcome.commands.iter().zip(succeeded), &outcome.changes);
        // Update auth first, so that no watcher gets an event it may no longer read.
        if let Some(auth) = outcome.auth {
            self.auth.send_replace(auth);
        }
        self.publish_v3_state(outcome.v3);
        self.fanout.send(EventBatch {
            changes: outcome.changes,
            events_before_restore: outcome.changes_before_restore,
        });
        let Some(waiter) = self.take_waiter(outcome.batch_id) else { return };
        let (raft_index, raft_term) = (outcome.log_id.index, **outcome.log_id.committed_leader_id());
        let results = outcome.results.into_iter().map(|result| {
            result.map_err(StoreError::Refused).map(|applied| {
                let AppliedCommand { event, index, auth, v3 } = applied;
                ProposalResult { event, index, raft_index, raft_term, auth, v3 }
            })
        });
        // The batch may have been abandoned.
        let _ = waiter.send(Ok(results.collect()));
    }

    fn on_state_replaced(&self, auth: Arc<AuthState>, index: u64, v3: V3Announcement) {
        self.auth.send_replace(auth);
        self.publish_v3_state(v3);
        self.fanout.notify_snapshot_installed(index);
        if let Some(journal) = &self.journal {
            journal.recorder().record_snapshot(index);
        }
    }
}
