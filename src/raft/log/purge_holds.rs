//! Keeps the log entries that a member needs after the snapshot it is receiving. If they were purged meanwhile, the member
//! would need the next snapshot, and on a slow link it would never catch up.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// Time without progress after which a member that has installed its snapshot loses its hold.
const STALL_TIMEOUT: Duration = Duration::from_secs(300);

/// The holds of all members that are catching up. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct PurgeHolds(Arc<Mutex<Vec<PurgeHold>>>);

#[derive(Debug)]
struct PurgeHold {
    member: u64,
    /// Entries after this index are kept.
    index: u64,
    /// Time of the member's last progress; `None` while the snapshot is under way.
    progress_at: Option<Instant>,
}

/// The hold of one transfer. Dropping it releases the hold, unless the snapshot was installed.
#[derive(Debug)]
pub struct TransferHold {
    holds: PurgeHolds,
    member: u64,
    index: u64,
    installed_at: Option<Instant>,
}

impl PurgeHolds {
    /// Holds the entries after `index`, the last one in the snapshot that `member` is about to receive.
    pub fn begin_transfer(&self, member: u64, index: u64) -> TransferHold {
        self.lock().push(PurgeHold { member, index, progress_at: None });
        TransferHold { holds: self.clone(), member, index, installed_at: None }
    }

    /// Returns the highest index that may be purged, given the newest snapshot's index and the leader's match indexes.
    /// Releases the holds of members that have caught up, stalled or left.
    pub fn purge_limit(&self, snapshot: u64, matched: &BTreeMap<u64, u64>, now: Instant) -> u64 {
        let mut holds = self.lock();
        holds.retain_mut(|hold| {
            let Some(progress_at) = &mut hold.progress_at else { return true };
            let Some(&matched) = matched.get(&hold.member) else { return false };
            if matched > hold.index {
                (hold.index, *progress_at) = (matched, now);
            }
            matched < snapshot && now < *progress_at + STALL_TIMEOUT
        });
        holds.iter().map(|hold| hold.index).fold(snapshot, u64::min)
    }

    fn lock(&self) -> MutexGuard<'_, Vec<PurgeHold>> {
        self.0.lock().expect("purge holds lock poisoned")
    }
}

impl TransferHold {
    /// Keeps the hold until the member has received the entries that were written during the transfer.
    pub fn installed(mut self, now: Instant) {
        self.installed_at = Some(now);
    }
}

impl Drop for TransferHold {
    fn drop(&mut self) {
        let mut holds = self.holds.lock();
        let is_own =
            |hold: &PurgeHold| (hold.member, hold.index, hold.progress_at) == (self.member, self.index, None);
        let Some(own) = holds.iter().position(is_own) else { return };
        if self.installed_at.is_some() {
            holds[own].progress_at = self.installed_at;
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
        let (holds, now) = (PurgeHolds::default(), Instant::now());
        let transfer = holds.begin_transfer(2, 100);
        assert_eq!(holds.purge_limit(900, &[(2, 0)].into(), now + STALL_TIMEOUT), 100);
        transfer.installed(now);
        assert_eq!(
            [0, 500, 900].map(|matched| holds.purge_limit(900, &[(2, matched)].into(), now)),
            [100, 500, 900]
        );
        assert_eq!(holds.purge_limit(2000, &[(2, 900)].into(), now), 2000);
    }

    #[test]
    fn a_failed_transfer_a_stalled_member_and_a_removed_member_hold_nothing() {
        let (holds, now) = (PurgeHolds::default(), Instant::now());
        drop(holds.begin_transfer(2, 100));
        assert_eq!(holds.purge_limit(900, &[(2, 0)].into(), now), 900);
        holds.begin_transfer(2, 100).installed(now);
        assert_eq!(holds.purge_limit(900, &[(2, 100)].into(), now + STALL_TIMEOUT), 900);
        holds.begin_transfer(2, 100).installed(now);
        assert_eq!(holds.purge_limit(900, &BTreeMap::new(), now), 900);
    }
}
