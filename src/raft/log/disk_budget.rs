//! The disk budget: decides when to take a snapshot, how much log to keep and when to block writes. Does no I/O.
//!
//! Log and snapshots together may use three times the live data plus a fixed base. Two snapshots exist while one
//! replaces the other, and three while an older one is being sent to a slow member. The log gets the rest. Event history
//! in a snapshot is limited to a fraction of the base, so frequently overwritten keys cannot inflate it.

/// Fixed part of the disk space that the log and snapshots may use. An amount proportional to the stored data is added.
const BASE_DISK_BUDGET_BYTES: u64 = 512 << 20;

/// Approximate snapshot bytes per key, excluding its name and value.
const KEY_OVERHEAD_BYTES: u64 = 16;

/// Minimum number of log entries between two snapshots. It does not apply if disk space is short or `snapshot_count` is
/// set.
const MIN_ENTRIES_BETWEEN_SNAPSHOTS: u64 = 10_000;

/// A new snapshot is taken once the log has grown by this multiple of the snapshot size. A higher ratio causes fewer
/// disk writes, but leaves more log to replay after a restart.
const MAX_LOG_TO_SNAPSHOT_RATIO: u64 = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DiskBudget {
    fixed_bytes: u64,
}

impl Default for DiskBudget {
    fn default() -> Self {
        Self { fixed_bytes: super::faults::disk_budget_override().unwrap_or(BASE_DISK_BUDGET_BYTES) }
    }
}

/// Disk usage of a node. All fields are in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct DiskUsage {
    /// Size of the current keys and values.
    pub live_data: u64,
    pub complete_snapshots: u64,
    /// Size of the snapshots that are being written or received.
    pub partial_snapshots: u64,
    pub newest_snapshot: u64,
    /// Total size of the log segments.
    pub log: u64,
    /// Size of the log entries that the newest snapshot includes.
    pub snapshotted_log: u64,
    /// Size of the log entries that are applied but not yet in a snapshot.
    pub unsnapshotted_log: u64,
    /// Size of the log entries that are not yet applied.
    pub unapplied_log: u64,
    /// Size of one log segment.
    pub segment: u64,
}

impl DiskUsage {
    /// Returns whether the log has grown enough to justify a new snapshot. `entries` is the number of entries applied
    /// since the last snapshot.
    pub(crate) fn should_snapshot(&self, entries: u64) -> bool {
        // Estimate the size of the next snapshot. `live_data` excludes the event history, so use the size of the
        // previous snapshot if that is larger.
        let snapshot_bytes = self.live_data.max(self.newest_snapshot);
        entries >= MIN_ENTRIES_BETWEEN_SNAPSHOTS
            && self.unsnapshotted_log >= MAX_LOG_TO_SNAPSHOT_RATIO * snapshot_bytes
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct CompactionPlan {
    pub start_snapshot: bool,
    /// Whether the log is nearly full. Snapshots are then written at normal instead of low priority.
    pub is_urgent: bool,
    /// How many bytes of already snapshotted log entries to keep when purging. `None` means that nothing is purged.
    pub keep_bytes: Option<u64>,
    /// Log size in bytes at which writes block.
    pub max_log_bytes: u64,
    /// Whether to abort transfers of older snapshots to free their disk space.
    pub cancel_old_transfers: bool,
}

impl DiskBudget {
    /// Estimates the snapshot size of `keys` keys whose names and values total `bytes`.
    pub(crate) fn estimate_data_bytes(keys: u64, bytes: u64) -> u64 {
        bytes + keys * KEY_OVERHEAD_BYTES
    }

    /// Returns the disk space that the log and snapshots may use together. `live` is the size of the current keys and
    /// values in bytes.
    pub(crate) fn max_total_bytes(self, live: u64) -> u64 {
        3 * live + self.fixed_bytes
    }

    /// Returns the maximum size in bytes of the watch event history that a snapshot stores.
    pub(crate) fn max_history_bytes(self) -> u64 {
        self.fixed_bytes / 8
    }

    pub(crate) fn plan_compaction(self, usage: &DiskUsage) -> CompactionPlan {
        let DiskUsage {
            live_data,
            complete_snapshots,
            partial_snapshots,
            newest_snapshot,
            log,
            snapshotted_log,
            unsnapshotted_log,
            unapplied_log,
            segment,
        } = *usage;
        let snapshot = live_data + self.max_history_bytes();
        // Reserve space for the existing snapshots plus the next one, and for at least two snapshots.
        let reserved = (complete_snapshots + partial_snapshots.max(snapshot)).max(2 * snapshot);
        // Allow for the preallocated segment and for writes that arrive before the limit takes effect.
        let margin = segment + self.fixed_bytes / 16;
        let available = self.max_total_bytes(live_data).saturating_sub(reserved + margin);
        // The log cannot shrink below this: unapplied entries stay, and only whole segments are purged.
        let min_log_bytes = unapplied_log + 2 * segment + self.fixed_bytes / 8;
        let limit = available.max(min_log_bytes);
        let snapshot_threshold = self.fixed_bytes / 4 + live_data / 2;
        let full = log >= limit;
        // Detect a snapshot that consists mostly of data that has since been deleted.
        let is_oversized = newest_snapshot > 2 * snapshot + self.fixed_bytes / 8;
        let kept = self.fixed_bytes / 8;
        CompactionPlan {
            start_snapshot: unsnapshotted_log > 0
                && (unsnapshotted_log >= snapshot_threshold || full || is_oversized),
            is_urgent: log >= limit - limit / 4,
            keep_bytes: if full { Some(0) } else { (snapshotted_log > kept).then_some(kept / 2) },
            max_log_bytes: limit,
            cancel_old_transfers: full && available < min_log_bytes + snapshot_threshold,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    const BUDGET: DiskBudget = DiskBudget { fixed_bytes: 512 * MIB };

    fn usage_with_live_bytes(live: u64) -> DiskUsage {
        DiskUsage { live_data: live, segment: 16 * MIB, ..DiskUsage::default() }
    }

    /// Simulates `rate` bytes of writes and `snapshot_rate` bytes of snapshot output per poll. Returns the peak disk
    /// usage and whether writes ever blocked.
    fn simulate(live: u64, rate: u64, snapshot_rate: u64) -> (u64, bool) {
        let mut now = usage_with_live_bytes(live);
        let (mut peak, mut waited) = (0, false);
        // Progress of the snapshot being written.
        let mut building: Option<(u64, u64)> = None;
        for _ in 0..5000 {
            let plan = BUDGET.plan_compaction(&now);
            if let Some(keep) = plan.keep_bytes {
                now.snapshotted_log = now.snapshotted_log.min(keep);
            }
            if building.is_none() && plan.start_snapshot {
                building = Some((now.unsnapshotted_log, 0));
            }
            now.log =
                (now.snapshotted_log + now.unsnapshotted_log).next_multiple_of(now.segment) + now.segment;
            if now.log < BUDGET.plan_compaction(&now).max_log_bytes {
                now.unsnapshotted_log += rate;
            } else {
                waited = true;
            }
            let size = live + BUDGET.max_history_bytes();
            if let Some((covers, written)) = &mut building {
                *written += snapshot_rate;
                now.partial_snapshots = (*written).min(size);
                if *written >= size {
                    now.snapshotted_log += *covers;
                    now.unsnapshotted_log -= *covers;
                    (now.newest_snapshot, now.complete_snapshots, now.partial_snapshots) = (size, size, 0);
                    building = None;
                }
            }
            now.log =
                (now.snapshotted_log + now.unsnapshotted_log).next_multiple_of(now.segment) + now.segment;
            // Include the preallocated segment.
            peak = peak.max(now.log + now.segment + now.complete_snapshots + now.partial_snapshots);
        }
        (peak, waited)
    }

    #[test]
    fn disk_usage_stays_within_budget_at_any_write_rate() {
        for live in [0, 4 * MIB, 100 * MIB, 1000 * MIB, 10_000 * MIB] {
            for rate in [MIB / 10, MIB, 10 * MIB, 30 * MIB] {
                for snapshot_rate in [MIB / 2, 5 * MIB, 100 * MIB] {
                    let (peak, _) = simulate(live, rate, snapshot_rate);
                    let bound = BUDGET.max_total_bytes(live);
                    assert!(peak <= bound, "{peak} of {bound} for {live} live, {rate}, {snapshot_rate}");
                }
            }
        }
    }

    #[test]
    fn writers_wait_only_when_snapshots_are_far_slower_than_they_are() {
        assert!(!simulate(4 * MIB, 10 * MIB, 10 * MIB).1);
        assert!(!simulate(4000 * MIB, 10 * MIB, 30 * MIB).1);
        assert!(simulate(4000 * MIB, 30 * MIB, MIB).1);
    }

    #[test]
    fn unpurgeable_data_does_not_block_writes() {
        // Two cases: data that was just deleted, and a backlog of unapplied entries.
        let now = DiskUsage {
            newest_snapshot: 5000 * MIB,
            complete_snapshots: 5000 * MIB,
            unsnapshotted_log: 1,
            ..usage_with_live_bytes(0)
        };
        let plan = BUDGET.plan_compaction(&now);
        assert!(plan.start_snapshot && plan.max_log_bytes >= 96 * MIB, "{plan:?}");
        let now = DiskUsage { unapplied_log: 900 * MIB, log: 960 * MIB, ..usage_with_live_bytes(0) };
        assert!(BUDGET.plan_compaction(&now).max_log_bytes > now.log);
    }

    #[test]
    fn an_idle_log_is_left_alone() {
        let (newest, log, covered) = (80 * MIB, 64 * MIB, 40 * MIB);
        let now = DiskUsage {
            newest_snapshot: newest,
            complete_snapshots: newest,
            log,
            snapshotted_log: covered,
            ..usage_with_live_bytes(8 * MIB)
        };
        let plan = BUDGET.plan_compaction(&now);
        assert_eq!((plan.start_snapshot, plan.is_urgent, plan.keep_bytes), (false, false, None));
    }

    #[test]
    fn snapshots_of_more_data_are_rarer() {
        let entries_until_snapshot = |live, newest_snapshot| {
            (0..1_000_000).find(|entries| {
                DiskUsage {
                    live_data: live,
                    newest_snapshot,
                    unsnapshotted_log: entries * 200,
                    ..DiskUsage::default()
                }
                .should_snapshot(*entries)
            })
        };
        assert_eq!(entries_until_snapshot(1000, 0), Some(10_000));
        assert_eq!(entries_until_snapshot(10_000_000, 0), Some(100_000));
        assert_eq!(entries_until_snapshot(10_000_000, 30_000_000), Some(300_000));
    }
}
