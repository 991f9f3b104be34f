//! Delays log purges while a member catches up from a snapshot. A *hold* keeps the entries that follow that snapshot.
//! Without those entries the member would need another snapshot, and on a slow link it would never catch up.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// Time limit for a member that is catching up after installing a snapshot. If it makes no progress for this long, the
/// leader stops retaining log entries for it.
const CATCH_UP_STALL_TIMEOUT: Duration = Duration::from_secs(300);

/// Tracks which log entries must be kept for members that are catching up from a snapshot. Clones share the list.
#[derive(Clone, Debug, Default)]
pub(crate) struct LogRetentionHolds(Arc<Mutex<Vec<LogRetentionHold>>>);

#[derive(Debug)]
struct LogRetentionHold {
    member: u64,
    /// Entries after this index are kept.
    index: u64,
    /// Time at which the member last made progress; `None` while the snapshot is being transferred.
    last_progress_at: Option<Instant>,
}

/// Prevents purging of the log entries that a member will need after installing a snapshot. If the snapshot transfer
/// fails, dropping the guard allows the purge again.
#[derive(Debug)]
pub(crate) struct LogRetentionGuard {
    holds: LogRetentionHolds,
    member: u64,
    index: u64,
    installed_at: Option<Instant>,
}

impl LogRetentionHolds {
    /// Protects the entries after `index` from purging. `index` is the last entry in the snapshot that `member` is about
    /// to receive.
    pub(crate) fn begin_transfer(&self, member: u64, index: u64) -> LogRetentionGuard {
        self.lock().push(LogRetentionHold { member, index, last_progress_at: None });
        LogRetentionGuard { holds: self.clone(), member, index, installed_at: None }
    }

    /// Returns the highest log index that may be purged. `snapshot` is the last index in the newest snapshot, and
    /// `matched` holds each member's match index.
    ///
    /// Also releases the entries that were retained for members that have caught up, stalled or left the cluster.
    pub(crate) fn max_purgeable_index(
        &self,
        snapshot: u64,
        matched: &BTreeMap<u64, u64>,
        now: Instant,
    ) -> u64 {
        let mut holds = self.lock();
        holds.retain_mut(|hold| {
            let Some(progress_at) = &mut hold.last_progress_at else { return true };
            let Some(&matched) = matched.get(&hold.member) else { return false };
            if matched > hold.index {
                (hold.index, *progress_at) = (matched, now);
            }
            matched < snapshot && now < *progress_at + CATCH_UP_STALL_TIMEOUT
        });
        holds.iter().map(|hold| hold.index).fold(snapshot, u64::min)
    }

    fn lock(&self) -> MutexGuard<'_, Vec<LogRetentionHold>> {
        self.0.lock().expect("purge holds lock poisoned")
    }
}

impl LogRetentionGuard {
    /// Records that the member has installed the snapshot. The log entries that follow the snapshot are still retained
    /// until the member has received them.
    pub(crate) fn mark_installed(mut self, now: Instant) {
        self.installed_at = Some(now);
    }
}

impl Drop for LogRetentionGuard {
    fn drop(&mut self) {
        let mut holds = self.holds.lock();
        let is_own = |hold: &LogRetentionHold| {
            (hold.member, hold.index, hold.last_progress_at) == (self.member, self.index, None)
        };
        let Some(own) = holds.iter().position(is_own) else { return };
        if self.installed_at.is_some() {
            holds[own].last_progress_at = self.installed_at;
        } else {
            holds.swap_remove(own);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_are_held_from_the_transfer_until_the_member_has_caught_up() {
        let (holds, now) = (LogRetentionHolds::default(), Instant::now());
        let transfer = holds.begin_transfer(2, 100);
        assert_eq!(holds.max_purgeable_index(900, &[(2, 0)].into(), now + CATCH_UP_STALL_TIMEOUT), 100);
        transfer.mark_installed(now);
        assert_eq!(
            [0, 500, 900].map(|matched| holds.max_purgeable_index(900, &[(2, matched)].into(), now)),
            [100, 500, 900]
        );
        assert_eq!(holds.max_purgeable_index(2000, &[(2, 900)].into(), now), 2000);
    }

    #[test]
    fn a_failed_transfer_a_stalled_member_and_a_removed_member_hold_nothing() {
        let (holds, now) = (LogRetentionHolds::default(), Instant::now());
        drop(holds.begin_transfer(2, 100));
        assert_eq!(holds.max_purgeable_index(900, &[(2, 0)].into(), now), 900);
        holds.begin_transfer(2, 100).mark_installed(now);
        assert_eq!(holds.max_purgeable_index(900, &[(2, 100)].into(), now + CATCH_UP_STALL_TIMEOUT), 900);
        holds.begin_transfer(2, 100).mark_installed(now);
        assert_eq!(holds.max_purgeable_index(900, &BTreeMap::new(), now), 900);
    }
}
