//! Passes applied log entries to the journal, metrics, watchers and the requests that wait for them.

use std::io;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use tokio::sync::watch;

use muster_keyspace::auth::AuthState;
use muster_keyspace::v3::V3Announcement;
use muster_keyspace::v3::auth::V3AuthState;
use muster_keyspace::{AppliedCommand, Keyspace};
use muster_raft::{AppliedBatch, ApplyObserver};

use super::pending::{PendingBatches, ProposalResult};
use crate::StoreError;
use crate::journal::Journal;
use crate::metrics::counters::StoreMetrics;
use crate::watch::fanout::{EventBatch, WatchEventFanout};
use crate::watch::hub::WatcherHub;
use crate::write::compacted_history::CompactedHistory;

#[derive(Debug)]
pub(crate) struct AppliedFeed {
    pub pending: Arc<PendingBatches>,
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

impl AppliedFeed {
    /// Starts the thread that delivers watch events. `max_watchers` limits the number of watches.
    pub(crate) fn start(
        pending: PendingBatches,
        max_watchers: u64,
        journal: Option<Journal>,
        metrics: Arc<StoreMetrics>,
    ) -> io::Result<Self> {
        let hub = Arc::new(WatcherHub::new(max_watchers));
        let fanout = WatchEventFanout::start(hub.clone(), metrics.clone())?;
        Ok(Self {
            pending: Arc::new(pending),
            hub,
            auth: watch::Sender::default(),
            v3_auth: watch::Sender::default(),
            v3_revision: watch::Sender::new(1),
            compacted_history: CompactedHistory::default(),
            fanout,
            journal,
            metrics,
        })
    }

    /// Publishes the v3 users and roles and then the revision, each only if it has changed.
    pub(crate) fn publish_v3_state(&self, announcement: V3Announcement) {
        let V3Announcement { revision, compact_revision, auth, before_compactions } = announcement;
        if !Arc::ptr_eq(&self.v3_auth.borrow(), &auth) {
            let was_enabled = self.v3_auth.send_replace(auth).is_enabled();
            // The open v2 watches check their access again.
            self.auth.send_if_modified(|v2| {
                !v2.is_enabled() && (was_enabled || self.v3_auth.borrow().is_enabled())
            });
        }
        let is_compacted = self.compacted_history.record(compact_revision, before_compactions);
        self.v3_revision
            .send_if_modified(|current| std::mem::replace(current, revision) != revision || is_compacted);
    }
}

impl ApplyObserver for AppliedFeed {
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
        let Some(waiter) = self.pending.take_waiter(outcome.batch_id) else { return };
        let (raft_index, raft_term) = (outcome.log_id.index, **outcome.log_id.committed_leader_id());
        let results = outcome.results.into_iter().map(|result| {
            let AppliedCommand { output, index } = result.map_err(StoreError::Refused)?;
            Ok(ProposalResult { output, index, raft_index, raft_term })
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

    fn flush(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            if let Some(journal) = &self.journal {
                journal.flush().await;
            }
        })
    }
}
