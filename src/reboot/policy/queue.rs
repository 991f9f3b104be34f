//! Orders the machines that wait for the reboot lock. The machine that has waited longest goes first.
//!
//! Reading the whole queue is expensive. A machine reads it before it takes the lock. Until then it estimates its
//! position, from the [outline](super::outline) or an earlier read.
//! To update the estimate, it watches one *predecessor*: the machine halfway
//! between itself and the head of the queue. It therefore wakes about log2(N) times. It also polls the lock in case the
//! predecessor dies. Machines further back poll less often.
//!
//! The estimate decides only when a machine tries to take the lock. The lock itself limits how many machines reboot.
//! Times are offsets on a monotonic clock.

use std::collections::BTreeMap;
use std::time::Duration;

use muster_base::ids::MachineId;
use muster_model::RecordTime;
use muster_model::records::reboot::{RebootPhase, RebootRecord};

use super::semaphore::RebootSemaphore;
use crate::records::WithStoreIndex;

/// Minimum time for which a free slot of the reboot lock is reserved for the machines at the front of the queue. If they
/// do not take it in time, they are presumed dead and a later machine may take it.
pub(crate) const SLOT_RESERVATION_TIMEOUT: Duration = Duration::from_secs(3);
/// Delay added for each position in the reboot queue. A machine further back polls the lock less often and waits longer
/// before it takes a free slot. This lets the machines at the front go first.
const DELAY_PER_QUEUE_POSITION: Duration = Duration::from_millis(500);
const MAX_QUEUE_POSITION_DELAY: Duration = Duration::from_secs(60);
/// Time after a lock slot becomes free at which each queued machine rewrites its reboot record, to show that it is
/// alive. A machine that does not is presumed dead, and machines behind it may overtake it.
const KEEPALIVE_DELAY: Duration = Duration::from_secs(1);
/// Number of machines at the front of the reboot queue that watch the lock. The other machines poll it.
pub(super) const MAX_LOCK_WATCHERS: usize = 3;

/// Sort key of the reboot queue: the time of the request, and then the machine id.
pub(crate) type QueueSortKey = (RecordTime, MachineId);

/// State of a machine in the queue for the reboot lock, derived from its reboot record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RebootQueueState {
    /// The machine waits only for the lock, or has not checked its preconditions yet.
    Queued,
    /// A precondition of the reboot has failed, and the machine will check it again.
    Blocked,
    /// Reboots of the machine are paused, or its reboot window is closed.
    Suspended,
    Rebooting,
    /// The reboot is finished or cancelled.
    Left,
}

impl RebootQueueState {
    pub(crate) fn from_record(record: &RebootRecord) -> Self {
        use RebootPhase::*;
        match record.phase {
            WaitingForWindow | WaitingForLock if record.checks_passed || record.blocked_by.is_none() => {
                Self::Queued
            }
            WaitingForLock => Self::Blocked,
            WaitingForWindow => Self::Suspended,
            Draining | Leaving | Back | Checking => Self::Rebooting,
            Idle | Releasing => Self::Left,
        }
    }
}

/// One machine's estimate of its position in the queue.
#[derive(Debug, Default)]
pub(crate) struct RebootQueuePosition {
    has_loaded_queue: bool,
    /// The machines that are ahead of this machine in the reboot queue, in order. Each entry includes the store index at
    /// which that machine last wrote its reboot record.
    ahead: Vec<WithStoreIndex<QueueSortKey>>,
    /// Queue key of the machine that was last seen taking the reboot lock. Machines that still wait with a lower key
    /// have missed their turn.
    last_lock_holder: Option<QueueSortKey>,
    free_slots: usize,
    /// Store index at which the reboot lock was last modified.
    lock_index: u64,
    /// Start of the period in which a free lock slot is reserved for the machines ahead in the queue; `None` if no slot
    /// is free.
    slot_free_since: Option<Duration>,
}

impl RebootQueuePosition {
    pub(crate) fn has_loaded_queue(&self) -> bool {
        self.has_loaded_queue
    }

    /// Rebuilds the list of machines that are ahead in the reboot queue from their reboot records. `own` is this
    /// machine's sort key in the queue. Machines whose state is not in `states` are ignored.
    pub(crate) fn load_queue(
        &mut self,
        records: &BTreeMap<MachineId, WithStoreIndex<RebootRecord>>,
        own: &QueueSortKey,
        states: &[RebootQueueState],
    ) {
        self.ahead = records
            .iter()
            .filter(|(_, (record, _))| states.contains(&RebootQueueState::from_record(record)))
            .map(|(id, (record, index))| ((record.since, id.clone()), *index))
            .filter(|(key, _)| key < own)
            .collect();
        self.ahead.sort();
        self.has_loaded_queue = true;
    }

    /// Like [`Self::load_queue`], for machines of which it is not known when they have last written their records.
    pub(crate) fn load_machines_ahead<'a>(&mut self, ahead: impl Iterator<Item = &'a QueueSortKey>) {
        self.ahead = ahead.map(|key| (key.clone(), 0)).collect();
        self.ahead.sort();
        self.has_loaded_queue = true;
    }

    /// Updates the estimated queue position from the current state of the reboot lock. `lock_index` is the store index
    /// at which the lock was last modified.
    pub(crate) fn observe_lock(&mut self, semaphore: &RebootSemaphore, lock_index: u64, now: Duration) {
        self.free_slots = usize::try_from(semaphore.free_slots()).unwrap_or(0);
        self.lock_index = lock_index;
        if let Some((key, _)) = self.ahead.iter().rfind(|((_, id), _)| semaphore.is_held_by(id)).cloned() {
            if self.last_lock_holder.as_ref() == Some(&key) {
                // Remove lock holders from the machines ahead: a reload adds them if their records still say that they
                // wait. This removal does not count as progress of the queue.
                self.ahead.retain(|((_, id), _)| !semaphore.is_held_by(id));
            } else {
                self.record_lock_taken_by(key, now);
            }
        }
        self.slot_free_since = self.has_free_slot().then(|| self.slot_free_since.unwrap_or(now));
    }

    /// Records that the machine at `key` in the reboot queue has taken the reboot lock. Removes it, and all machines
    /// queued before it, from the list of machines ahead of this one.
    pub(crate) fn record_lock_taken_by(&mut self, key: QueueSortKey, now: Duration) {
        self.ahead.retain(|(other, _)| *other > key);
        self.last_lock_holder = Some(key);
        if self.count_ahead() >= self.free_slots {
            self.slot_free_since = self.slot_free_since.and(Some(now));
        }
    }

    pub(crate) fn remove(&mut self, key: &QueueSortKey) {
        self.ahead.retain(|(other, _)| other != key);
    }

    /// Restarts the timer that measures how long a slot of the lock has been free. Call this after a period in which the
    /// lock was not observed.
    pub(crate) fn reset_free_slot_timer(&mut self) {
        self.slot_free_since = None;
    }

    pub(crate) fn is_queued_behind(&self, key: &QueueSortKey) -> bool {
        self.ahead.iter().any(|(other, _)| other == key)
    }

    /// Returns the number of machines ahead of this one in the reboot queue. Machines that have missed their turn are
    /// not counted.
    fn count_ahead(&self) -> usize {
        self.ahead.iter().filter(|(key, _)| Some(key) > self.last_lock_holder.as_ref()).count()
    }

    /// Returns the machine halfway between this machine and the head of the reboot queue, or `None` if no machine is
    /// ahead. The caller watches that machine's reboot record to notice when the queue advances.
    pub(crate) fn predecessor_to_watch(&self) -> Option<QueueSortKey> {
        self.ahead.iter().nth_back(self.count_ahead() / 2).map(|(key, _)| key.clone())
    }

    pub(crate) fn has_free_slot(&self) -> bool {
        self.free_slots > 0
    }

    pub(crate) fn is_near_front(&self) -> bool {
        self.count_ahead() < self.free_slots + MAX_LOCK_WATCHERS
    }

    pub(crate) fn poll_interval(&self) -> Duration {
        delay_for_queue_position(self.count_ahead())
    }

    /// Returns the earliest time at which this machine may take the reboot lock, or `None` if the lock has no free slot.
    pub(crate) fn earliest_acquire_time(&self) -> Option<Duration> {
        let free_since = self.slot_free_since?;
        if self.ahead.len() < self.free_slots {
            return Some(free_since);
        }
        let reservation = |rank| SLOT_RESERVATION_TIMEOUT + delay_for_queue_position(rank);
        // Wait longer if enough machines ahead have recently rewritten their records, which shows that they are alive.
        // They may still be waiting for dead machines further ahead to time out.
        let alive = self.ahead.iter().filter(|(_, index)| *index > self.lock_index).count();
        let extension = if alive >= self.free_slots { reservation(self.ahead.len()) } else { Duration::ZERO };
        Some(free_since + reservation(self.count_ahead()) + extension)
    }

    pub(crate) fn may_acquire(&self, now: Duration) -> bool {
        self.earliest_acquire_time().is_some_and(|at| at <= now)
    }

    /// Returns when this machine must rewrite its reboot record to show the other queued machines that it is alive.
    /// Returns `None` if no write is needed. `record_index` is the store index of the previous write.
    pub(crate) fn keepalive_due_at(&self, record_index: u64) -> Option<Duration> {
        self.slot_free_since.filter(|_| record_index < self.lock_index).map(|since| since + KEEPALIVE_DELAY)
    }
}

pub(crate) fn delay_for_queue_position(rank: usize) -> Duration {
    DELAY_PER_QUEUE_POSITION
        .saturating_mul(u32::try_from(rank).unwrap_or(u32::MAX))
        .min(MAX_QUEUE_POSITION_DELAY)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOCK_INDEX: u64 = 10;
    type Records = BTreeMap<MachineId, WithStoreIndex<RebootRecord>>;

    /// Returns the queue key of test machine `number`. A higher number gives a later request time but a smaller machine
    /// id.
    fn key(number: i64) -> QueueSortKey {
        let since = RecordTime::new(jiff::Timestamp::from_second(number).unwrap());
        (since, format!("m{}", 9999 - number).parse().unwrap())
    }

    fn queued(count: i64) -> Records {
        let record = |since| RebootRecord {
            phase: RebootPhase::WaitingForLock,
            ..RebootRecord::new(since, "b".into(), "r".into())
        };
        (0..count).map(key).map(|(since, id)| (id, (record(since), 1))).collect()
    }

    fn position(records: &Records, number: i64, free_slots: i64) -> RebootQueuePosition {
        let (mut position, mut semaphore) = (RebootQueuePosition::default(), RebootSemaphore::default());
        semaphore.set_max(free_slots).unwrap();
        position.load_queue(records, &key(number), &[RebootQueueState::Queued]);
        position.observe_lock(&semaphore, LOCK_INDEX, Duration::ZERO);
        position
    }

    #[test]
    fn the_longest_waiting_unblocked_machines_get_the_free_slots() {
        let mut records = queued(4);
        records.get_mut(&key(0).1).unwrap().0.blocked_by = Some("an inhibitor".into());
        let turns =
            |slots| [1, 2, 3].map(|number| position(&records, number, slots).may_acquire(Duration::ZERO));
        assert_eq!((turns(1), turns(2)), ([true, false, false], [true, true, false]));
    }

    #[test]
    fn the_last_of_a_thousand_machines_watches_ten_predecessors() {
        let mut position = position(&queued(1000), 999, 1);
        let mut watched = 0;
        while let Some(predecessor) = position.predecessor_to_watch() {
            assert!(!position.may_acquire(Duration::ZERO));
            position.record_lock_taken_by(predecessor, Duration::ZERO);
            watched += 1;
        }
        assert_eq!((watched, position.may_acquire(Duration::ZERO)), (10, true));
    }

    #[test]
    fn a_live_machine_behind_dead_ones_keeps_its_place_even_if_it_polls_late() {
        let mut records = queued(22);
        let first = position(&records, 20, 1);
        let latest_proof = first.poll_interval() + first.keepalive_due_at(1).unwrap();
        assert!(!position(&records, 21, 1).may_acquire(latest_proof));
        records.get_mut(&key(20).1).unwrap().1 = LOCK_INDEX + 1;
        assert!(
            !position(&records, 21, 1)
                .may_acquire(first.poll_interval() + first.earliest_acquire_time().unwrap())
        );
    }

    #[test]
    fn machines_that_missed_their_turn_cost_one_timeout_together() {
        let mut records = queued(22);
        let (mut position, mut held) = (position(&records, 21, 1), RebootSemaphore::default());
        held.acquire(&key(20).1).unwrap();
        position.observe_lock(&held, LOCK_INDEX, Duration::ZERO);
        assert_eq!(position.earliest_acquire_time(), None);
        records.remove(&key(20).1);
        position.load_queue(&records, &key(21), &[RebootQueueState::Queued]);
        position.observe_lock(&RebootSemaphore::default(), LOCK_INDEX, Duration::ZERO);
        assert_eq!(position.earliest_acquire_time(), Some(SLOT_RESERVATION_TIMEOUT));
    }

    #[test]
    fn a_dead_holder_with_a_queued_record_does_not_renew_the_reservation_of_another_slot() {
        let records = queued(3);
        let (mut position, mut semaphore) = (position(&records, 2, 2), RebootSemaphore::default());
        semaphore.set_max(2).unwrap();
        semaphore.acquire(&key(0).1).unwrap();
        position.observe_lock(&semaphore, LOCK_INDEX, Duration::ZERO);
        let turn_at = position.earliest_acquire_time().unwrap();
        position.load_queue(&records, &key(2), &[RebootQueueState::Queued]);
        position.observe_lock(&semaphore, LOCK_INDEX, turn_at);
        assert!(position.may_acquire(turn_at));
    }
}
