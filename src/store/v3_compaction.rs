//! Automatic compaction of the v3 history, on etcd's schedule. Only the leader proposes compactions. All members sample
//! the revision over time, so that a new leader can continue the schedule.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::Store;
use crate::config::AutoCompaction;
use crate::keyspace::v3::auth::V3Principal;
use crate::keyspace::v3::{V3Command, V3Request};
use crate::proto::{CompactionRequest, V3Error};

const REVISION_MODE_COMPACTION_INTERVAL: Duration = Duration::from_mins(5);

/// Maximum time between two compactions in periodic mode. A shorter retention period is used as the interval instead.
const MAX_PERIODIC_COMPACTION_INTERVAL: Duration = Duration::from_hours(1);

/// Number of times that the current revision is sampled between two periodic compactions.
const REVISION_SAMPLES_PER_COMPACTION: u32 = 10;

const MIN_SAMPLE_INTERVAL: Duration = Duration::from_millis(50);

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

/// Compacts the v3 history on the schedule in `mode` while this node is the leader, until `stop` is cancelled.
pub async fn run_compaction_loop(store: Arc<Store>, mode: AutoCompaction, stop: CancellationToken) {
    let (mut schedule, started_at) = (CompactionSchedule::new(mode), Instant::now());
    let run = async {
        loop {
            let (now, (revision, compact_revision)) =
                (started_at.elapsed(), current_and_compact_revision(&store));
            // Skip revision 1. Compacting it would remove nothing, yet would add a v3 command to the Raft log of a
            // cluster that does not use v3.
            let target = schedule
                .sample_and_get_due_revision(now, revision)
                .filter(|target| *target > compact_revision.max(1));
            if let Some(target) = target
                && store.node().is_leader()
                && compact(&store, target).await
            {
                schedule.last_compaction = Some(now);
            }
            tokio::time::sleep(schedule.sample_interval()).await;
        }
    };
    stop.run_until_cancelled(run).await;
}

/// Returns the current revision and the compact revision.
fn current_and_compact_revision(store: &Store) -> (i64, i64) {
    let state = store.node().state().read();
    (state.keyspace.v3().revision(), state.keyspace.v3().compact_revision())
}

/// Compacts the v3 history before `revision`. Returns true on success, or if that history was already compacted.
async fn compact(store: &Store, revision: i64) -> bool {
    let request = V3Request::Compact(CompactionRequest { revision, physical: false });
    match store.propose_v3(V3Command { request, user: V3Principal::Unrestricted }).await {
        Ok(_) | Err(V3Error::Compacted) => {
            tracing::info!(revision, "compacted the v3 history");
            true
        }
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
