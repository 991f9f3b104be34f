//! Purges old Raft log entries. Entry sizes vary widely, so both the entry count and the [disk
//! budget](super::disk_budget) trigger purges. Entries that a member [needs after a snapshot
//! transfer](super::purge_holds) are kept unless the log is full.

use std::time::{Duration, Instant};

use openraft::async_runtime::WatchReceiver;

use muster_base::util::collect::CollectMap;

use super::disk_budget::{CompactionPlan, DiskBudget, DiskUsage};
use super::purge_holds::LogRetentionHolds;
use super::store::LogStore;
use crate::leader::ticker::HousekeepingTimer;
use crate::settings::RaftSettings;
use crate::state::machine::{Raft, StateMachine};
use crate::state::snapshot::SnapshotSizes;

/// Poll interval while the log is nearly full.
const LOW_SPACE_POLL_INTERVAL: Duration = Duration::from_millis(20);

const MIN_ENTRIES_PER_PURGE: u64 = 256;

/// Compacts the log until Raft stops.
pub(crate) async fn run(
    raft: Raft,
    log: LogStore,
    state: StateMachine,
    holds: LogRetentionHolds,
    settings: RaftSettings,
    timer: HousekeepingTimer,
) {
    let mut last_inputs = None;
    let (mut snapshot_index, mut is_urgent) = (0, false);
    loop {
        // Also wake up periodically, because compaction can become possible without log growth. For example, a snapshot
        // transfer may end or keys may be deleted.
        tokio::select! {
            () = log.wait_for_growth() => {}
            () = wait_for_snapshot(&raft, &state, snapshot_index) => {}
            () = timer.tick() => {}
            () = tokio::time::sleep(LOW_SPACE_POLL_INTERVAL), if is_urgent => {}
        }
        snapshot_index = raft.metrics().borrow_watched().snapshot.map_or(0, |id| id.index);
        let purge_limit = max_purgeable_index(&raft, &holds, snapshot_index);
        let upto = snapshot_index.saturating_sub(settings.entries_kept_after_snapshot()).min(purge_limit);
        let is_purge_due =
            upto + 1 >= log.last_purged_id().map_or(0, |id| id.index + 1) + MIN_ENTRIES_PER_PURGE;
        if is_purge_due && raft.trigger().purge_log(upto).await.is_err() {
            return;
        }
        let applied = *state.watch_applied().borrow();
        let inputs = (snapshot_index, purge_limit, applied, log.disk_limit().bytes());
        // Skip this round if nothing has changed, so that an idle node does not scan the snapshot directory. If disk
        // space is short, scan anyway, because the snapshot sizes may have changed.
        if !is_urgent && last_inputs.is_some_and(|(last, _)| last == inputs) {
            continue;
        }
        let sizes = match state.snapshot_dir().sizes() {
            Ok(sizes) => sizes,
            Err(error) => {
                tracing::warn!(%error, "cannot read the snapshot directory; the Raft log may outgrow its disk limit");
                continue;
            }
        };
        if last_inputs.replace((inputs, sizes)) == Some((inputs, sizes)) {
            continue;
        }
        let standing = disk_usage(&log, &state, snapshot_index, sizes);
        let mut verdict = DiskBudget::default().plan_compaction(&standing);
        verdict.start_snapshot |= settings.snapshot_count.is_none()
            && standing.should_snapshot(applied.saturating_sub(snapshot_index));
        tracing::trace!(?standing, ?verdict, "checked the disk budget");
        is_urgent = verdict.is_urgent;
        // openraft drops a request while it builds a snapshot, and the end of that one may change no input.
        last_inputs.take_if(|_| verdict.start_snapshot);
        let is_full = standing.log >= verdict.max_log_bytes;
        if execute_plan(&raft, &log, &state, if is_full { snapshot_index } else { purge_limit }, verdict)
            .await
            .is_err()
        {
            return;
        }
    }
}

/// Waits until a snapshot exists whose last log index is greater than `snapshot_index`.
async fn wait_for_snapshot(raft: &Raft, state: &StateMachine, snapshot_index: u64) {
    // Raft's metrics change several times for each write, so watch them only while a snapshot is on its way.
    let _ = state.watch_begun_snapshot().wait_for(|begun| *begun > snapshot_index).await;
    let mut metrics = raft.metrics();
    while metrics.borrow_watched().snapshot.is_none_or(|id| id.index <= snapshot_index) {
        if metrics.changed().await.is_err() {
            std::future::pending().await
        }
    }
}

fn max_purgeable_index(raft: &Raft, holds: &LogRetentionHolds, snapshot_index: u64) -> u64 {
    let replication = raft.metrics().borrow_watched().replication.clone().unwrap_or_default();
    let matched = replication.into_iter().map(|(member, id)| (member, id.map_or(0, |id| id.index)));
    holds.max_purgeable_index(snapshot_index, &matched.collect_map(), Instant::now())
}

/// Measures the disk space used by the log and the snapshots. `covered` is the last log index that the newest snapshot
/// includes.
fn disk_usage(log: &LogStore, state: &StateMachine, covered: u64, sizes: SnapshotSizes) -> DiskUsage {
    let (live, applied) = {
        let replica = state.read();
        let (keys, size) = (replica.keyspace.len() as u64, replica.keyspace.size());
        let live = DiskBudget::estimate_data_bytes(keys, size.bytes) + replica.keyspace.v3().size_bytes();
        (live, replica.applied.map_or(0, |id| id.index))
    };
    let SnapshotSizes { complete: complete_snapshots, partial, newest } = sizes;
    let (first_uncovered, first_unapplied) = (covered + 1, applied.max(covered) + 1);
    let covered = log.bytes_in_range(0..first_uncovered);
    let uncovered = log.bytes_in_range(first_uncovered..first_unapplied);
    let unapplied = log.bytes_in_range(first_unapplied..u64::MAX);
    let (log, segment) = (log.disk_limit().bytes(), log.segment_bytes());
    DiskUsage {
        live_data: live,
        complete_snapshots,
        partial_snapshots: partial,
        newest_snapshot: newest,
        log,
        snapshotted_log: covered,
        unsnapshotted_log: uncovered,
        unapplied_log: unapplied,
        segment,
    }
}

/// Sets the log's disk limit and triggers the planned purge and snapshot. Fails if Raft has stopped.
async fn execute_plan(
    raft: &Raft,
    log: &LogStore,
    state: &StateMachine,
    purge_limit: u64,
    plan: CompactionPlan,
) -> Result<(), ()> {
    let CompactionPlan {
        start_snapshot: snapshot,
        is_urgent,
        keep_bytes: keep,
        max_log_bytes: limit,
        cancel_old_transfers,
    } = plan;
    log.disk_limit().set_limit(limit);
    state.set_snapshot_urgent(is_urgent);
    if cancel_old_transfers {
        state.snapshot_dir().cancel_outdated_transfers();
    }
    if let Some(upto) = keep.and_then(|keep| log.purge_index_to_fit(purge_limit, keep)) {
        tracing::debug!(up_to_index = upto, "purging log entries to stay within the disk budget");
        log.announce_purge(upto);
        raft.trigger().purge_log(upto).await.map_err(|_| ())?;
    }
    let applied = *state.watch_applied().borrow();
    // A request that arrives just after the begun snapshot has ended would write the same one again.
    if snapshot && applied > *state.watch_begun_snapshot().borrow() {
        tracing::debug!("starting a snapshot to stay within the disk budget");
        raft.trigger().snapshot().await.map_err(|_| ())?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures_util::FutureExt;
    use futures_util::future::{BoxFuture, try_join_all};

    use muster_keyspace::auth::AuthState;
    use muster_keyspace::v3::V3Announcement;
    use muster_keyspace::{Command, batch};

    use super::*;
    use crate::offline::data_dir::NoopObserver;
    use crate::state::machine::{AppliedBatch, ApplyObserver};
    use crate::tests::node::{start_first_member, start_single_node, test_raft_settings};
    use crate::types::{BatchId, Proposal};

    /// Holds up snapshots while it is locked.
    #[derive(Default)]
    struct SnapshotLock(tokio::sync::Mutex<()>);

    impl ApplyObserver for SnapshotLock {
        fn on_applied(&self, _: AppliedBatch) {}

        fn on_state_replaced(&self, _: Arc<AuthState>, _: u64, _: V3Announcement) {}

        fn flush(&self) -> BoxFuture<'_, ()> {
            self.0.lock().map(drop).boxed()
        }
    }

    #[tokio::test]
    async fn a_snapshot_that_becomes_due_during_a_redundant_one_is_taken() {
        let (root, lock) = (tempfile::tempdir().unwrap(), Arc::new(SnapshotLock::default()));
        let settings = RaftSettings { snapshot_count: None, ..test_raft_settings() };
        let node = start_first_member(1, root.path(), lock.clone(), &settings).await;
        let (raft, state) = (node.raft(), node.state());
        let two_rounds = async || {
            node.housekeeping_tick().await;
            node.housekeeping_tick().await;
        };
        raft.wait(None).current_leader(1, "the election").await.unwrap();
        two_rounds().await;
        raft.trigger().snapshot().await.unwrap();
        wait_for_snapshot(raft, state, 0).await;

        let (held, mut begun) = (lock.0.lock().await, state.watch_begun_snapshot());
        raft.trigger().snapshot().await.unwrap();
        begun.changed().await.unwrap();
        let writes = (1..=10_100).map(|seq| {
            let commands = batch::encode(&[Command::Expire], muster_format::MIN_DATA_VERSION).unwrap().into();
            let batch_id = BatchId { node: 2, start_epoch: 1, seq };
            raft.client_write(Proposal { proposed_at: Default::default(), batch_id, commands })
        });
        try_join_all(writes).await.unwrap();
        two_rounds().await;
        drop(held);
        let taken = tokio::time::timeout(Duration::from_secs(120), wait_for_snapshot(raft, state, 10_000));
        taken.await.expect("the snapshot is requested again");
        node.stop().await;
    }

    #[tokio::test]
    async fn disk_pressure_cancels_transfers_of_old_snapshots() {
        let root = tempfile::tempdir().unwrap();
        let node = start_single_node(root.path(), Arc::new(NoopObserver)).await;
        let directory = node.state().snapshot_dir();
        let [older, newest] = [1, 2].map(|index| root.path().join(format!("snapshots/{index:020}.snap")));
        for path in [&older, &newest] {
            std::fs::write(path, "").unwrap();
        }
        let (old, new) = (directory.begin_transfer(&older), directory.begin_transfer(&newest));
        let plan = CompactionPlan { max_log_bytes: u64::MAX, ..CompactionPlan::default() };
        execute_plan(node.raft(), &node.log, node.state(), 0, plan).await.unwrap();
        assert!(old.wait_until_cancelled().now_or_never().is_none());
        execute_plan(
            node.raft(),
            &node.log,
            node.state(),
            0,
            CompactionPlan { cancel_old_transfers: true, ..plan },
        )
        .await
        .unwrap();
        assert!(old.wait_until_cancelled().now_or_never().is_some());
        assert!(new.wait_until_cancelled().now_or_never().is_none(), "the newest is sent to its end");
        node.stop().await;
    }
}
