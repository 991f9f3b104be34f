//! Automatic compaction of the v3 history, on etcd's schedule. Only the leader proposes compactions. All members sample
//! the revision over time, so that a new leader can continue the schedule.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use muster_base::util::log_throttle::LogThrottle;
use muster_config::AutoCompaction;
use muster_keyspace::v3::auth::V3Principal;
use muster_keyspace::v3::{MAX_HISTORY_BYTES, V3Command, V3Request};
use muster_proto::{CompactionRequest, V3Error};

use crate::Store;

const REVISION_MODE_COMPACTION_INTERVAL: Duration = Duration::from_mins(5);

/// Maximum time between two compactions in periodic mode. A shorter retention period is used as the interval instead.
const MAX_PERIODIC_COMPACTION_INTERVAL: Duration = Duration::from_hours(1);

/// Number of times that the current revision is sampled between two periodic compactions.
const REVISION_SAMPLES_PER_COMPACTION: u32 = 10;

const MIN_SAMPLE_INTERVAL: Duration = Duration::from_millis(50);

/// Minimum time between two checks of the history's size.
const SIZE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

const RETENTION_WARNING_INTERVAL: Duration = Duration::from_hours(1);

/// Decides when to compact and to which revision. Times count from the start of the node.
struct CompactionSchedule {
    mode: AutoCompaction,
    /// Revisions with the time at which each was first seen, oldest first. Covers one retention period.
    samples: VecDeque<(Duration, i64)>,
    last_compaction: Option<Duration>,
}

impl CompactionSchedule {
    fn new(mode: AutoCompaction) -> Self {
        Self { mode, samples: VecDeque::new(), last_compaction: None }
    }

    fn sample_interval(&self) -> Duration {
        match self.mode {
            AutoCompaction::Periodic(period) => (period.min(MAX_PERIODIC_COMPACTION_INTERVAL)
                / REVISION_SAMPLES_PER_COMPACTION)
                .max(MIN_SAMPLE_INTERVAL),
            AutoCompaction::Revisions(_) => REVISION_MODE_COMPACTION_INTERVAL,
        }
    }

    /// Returns the oldest revision that the retention keeps if the current one is `revision`.
    fn oldest_retained(&self, revision: i64) -> i64 {
        match self.mode {
            AutoCompaction::Revisions(kept) => (revision - kept).max(1),
            AutoCompaction::Periodic(_) => self.samples.front().map_or(revision, |(_, oldest)| *oldest),
        }
    }

    /// Records a sample of the current revision. Returns the revision to compact to, if a compaction is due.
    fn sample_and_get_due_revision(&mut self, now: Duration, revision: i64) -> Option<i64> {
        let period = match self.mode {
            AutoCompaction::Revisions(kept) => return Some(revision - kept),
            AutoCompaction::Periodic(period) => period,
        };
        if self.samples.back().is_none_or(|(_, last)| *last != revision) {
            self.samples.push_back((now, revision));
        }
        let is_old = |(seen, _): &&(Duration, i64)| now - *seen >= period;
        while self.samples.get(1).filter(is_old).is_some() {
            self.samples.pop_front();
        }
        let is_due = self
            .last_compaction
            .is_none_or(|last| now - last >= period.min(MAX_PERIODIC_COMPACTION_INTERVAL));
        self.samples.front().filter(is_old).map(|(_, revision)| *revision).filter(|_| is_due)
    }
}

/// Compacts the v3 history by retention and by size while this node is the leader, until `stop` is cancelled.
pub(crate) async fn run_compaction_loops(store: Arc<Store>, stop: CancellationToken) {
    let schedule = store.v3_settings().auto_compaction.map(CompactionSchedule::new).map(Mutex::new);
    let run = async {
        store.wait_for_startup_catch_up().await;
        tokio::join!(
            compact_by_retention(&store, schedule.as_ref()),
            compact_by_size(&store, schedule.as_ref())
        )
    };
    stop.run_until_cancelled(run).await;
}

fn lock_schedule(schedule: &Mutex<CompactionSchedule>) -> MutexGuard<'_, CompactionSchedule> {
    schedule.lock().expect("compaction schedule lock poisoned")
}

async fn compact_by_retention(store: &Store, schedule: Option<&Mutex<CompactionSchedule>>) {
    let Some(schedule) = schedule else { return };
    let (started_at, interval) = (Instant::now(), lock_schedule(schedule).sample_interval());
    loop {
        let (now, (revision, compact_revision)) = (started_at.elapsed(), current_and_compact_revision(store));
        // Skip revision 1. Compacting it would remove nothing, yet would add a v3 command to the Raft log of a
        // cluster that does not use v3.
        let target = lock_schedule(schedule)
            .sample_and_get_due_revision(now, revision)
            .filter(|target| *target > compact_revision.max(1));
        if let Some(target) = target
            && store.node().is_leader()
            && compact(store, target).await
        {
            tracing::info!(revision = target, "compacted the v3 history");
            lock_schedule(schedule).last_compaction = Some(now);
        }
        tokio::time::sleep(interval).await;
    }
}

/// Enforces a size limit below [`MAX_HISTORY_BYTES`]; the keyspace enforces all others. Warns if any size limit has
/// dropped revisions that `schedule` would keep.
async fn compact_by_size(store: &Store, schedule: Option<&Mutex<CompactionSchedule>>) {
    let (limit, mut revisions) = (store.v3_settings().history_bytes, store.watch_v3_revision());
    let log_throttle: LogThrottle = LogThrottle::with_interval(RETENTION_WARNING_INTERVAL);
    while revisions.changed().await.is_ok() {
        let (revision, mut trimmed, due) = {
            let state = store.node().state().read();
            let v3 = state.keyspace.v3();
            (v3.revision(), v3.trimmed_revision(), v3.current().compaction_for_size(limit))
        };
        if let Some(target) = due
            && limit < MAX_HISTORY_BYTES
            && store.node().is_leader()
            && compact(store, target).await
        {
            trimmed = target;
        }
        if schedule.is_some_and(|schedule| trimmed > lock_schedule(schedule).oldest_retained(revision))
            && log_throttle.should_log_now()
        {
            tracing::warn!(
                v3_history_bytes = limit,
                oldest_revision = trimmed,
                "the v3 history is full and keeps less than auto_compaction_retention; raise v3_history_bytes"
            );
        }
        tokio::time::sleep(SIZE_CHECK_INTERVAL).await;
    }
}

/// Returns the current revision and the compact revision.
fn current_and_compact_revision(store: &Store) -> (i64, i64) {
    let state = store.node().state().read();
    (state.keyspace.v3().revision(), state.keyspace.v3().readable_history().0)
}

/// Compacts the v3 history before `revision`. Returns true on success, or if that history was already compacted.
async fn compact(store: &Store, revision: i64) -> bool {
    let request = V3Request::Compact(CompactionRequest { revision, physical: false });
    match store.propose_v3(V3Command { request, user: V3Principal::Unrestricted }).await {
        Ok(_) | Err(V3Error::Compacted) => true,
        Err(error) => {
            tracing::warn!(revision, %error, "cannot compact the v3 history; retrying later");
            false
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a schedule for `minutes` with one revision per minute, and returns the minute and target of each compaction.
    fn compactions(mode: AutoCompaction, minutes: u64) -> Vec<(u64, i64)> {
        let mut schedule = CompactionSchedule::new(mode);
        let step = schedule.sample_interval().as_secs() / 60;
        let due = (0..=minutes).step_by(step as usize).filter_map(|minute| {
            let now = Duration::from_mins(minute);
            let target = schedule.sample_and_get_due_revision(now, 100 + minute as i64)?;
            schedule.last_compaction = Some(now);
            Some((minute, target))
        });
        due.collect()
    }

    #[test]
    fn periodic_mode_keeps_one_period_and_compacts_at_least_hourly() {
        let periodic = |minutes| AutoCompaction::Periodic(Duration::from_mins(minutes));
        assert_eq!(compactions(periodic(30), 95), [(30, 100), (60, 130), (90, 160)]);
        assert_eq!(compactions(periodic(180), 310), [(180, 100), (240, 160), (300, 220)]);
    }

    #[test]
    fn revision_mode_keeps_a_number_of_revisions() {
        assert_eq!(compactions(AutoCompaction::Revisions(20), 10), [(0, 80), (5, 85), (10, 90)]);
    }
}
