//! Orders the machines that wait for the lock, longest wait first.
//!
//! A listing of all records is large, so a machine lists them when it starts to wait and again before it takes a slot.
//! In between it estimates its position. It watches the record of one *predecessor*, halfway to the head of the queue,
//! and so wakes about log2(N) times in all. Because predecessors can die, it also polls the lock, less often the further
//! back it is.
//!
//! The estimate only decides when to try. The semaphore alone limits how many machines reboot.
//! Times are offsets on a monotonic clock.

use std::collections::BTreeMap;
use std::time::Duration;

use super::records::Indexed;
use super::semaphore::RebootSemaphore;
use crate::ids::MachineId;
use crate::model::RecordTime;
use crate::model::reboot::{RebootPhase, RebootRecord};

/// Shortest time for which a free slot is reserved for the machines ahead. If they do not take it in time, they are
/// assumed to be dead.
const QUEUE_PRIORITY_TIMEOUT: Duration = Duration::from_secs(3);
/// Time that each machine ahead adds to the poll interval and to the reservation. Both grow alike, so that every live
/// machine ahead sees a free slot before its reservation ends.
const DELAY_PER_POSITION: Duration = Duration::from_millis(500);
const MAX_POSITION_DELAY: Duration = Duration::from_secs(60);
/// Time for which a slot must stay free before a waiting machine rewrites its record to show that it is alive.
const LIVENESS_PROOF_DELAY: Duration = Duration::from_secs(1);
/// Number of machines that watch the lock while it is full.
const FRONT_LENGTH: usize = 3;

/// Sort key of the queue.
pub type QueueKey = (RecordTime, MachineId);

/// What a reboot record says about its machine's place in the queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QueueState {
    /// Waits only for a slot, or has not run its checks yet.
    Queued,
    /// Failed a check and will repeat it.
    Blocked,
    /// Paused or outside its window.
    Suspended,
    Rebooting,
    /// The reboot is finished or cancelled.
    Left,
}

impl QueueState {
    pub fn of(record: &RebootRecord) -> Self {
        use RebootPhase::*;
        match record.phase {
            WaitingForWindow | WaitingForLock if record.ready || record.waits_for.is_none() => Self::Queued,
            WaitingForLock => Self::Blocked,
            WaitingForWindow => Self::Suspended,
            Draining | Leaving | Back | Checking => Self::Rebooting,
            Idle | Releasing => Self::Left,
        }
    }
}

/// One machine's estimate of its position in the queue.
#[derive(Debug, Default)]
pub struct QueuePosition {
    is_listed: bool,
    /// Machines ahead, in queue order, with the modified index of each record.
    ahead: Vec<Indexed<QueueKey>>,
    /// The machine ahead that was last seen to take a slot. Machines still queued before it have missed their turn.
    last_served: Option<QueueKey>,
    free_slots: usize,
    /// Modified index of the lock.
    lock_index: u64,
    /// Time since which a slot has been free while the queue has not advanced.
    free_since: Option<Duration>,
}

impl QueuePosition {
    pub fn is_listed(&self) -> bool {
        self.is_listed
    }

    /// Replaces the estimate with the machines in `records` that sort before `own` and are in one of `states`.
    pub fn load(
        &mut self,
        records: &BTreeMap<MachineId, Indexed<RebootRecord>>,
        own: &QueueKey,
        states: &[QueueState],
    ) {
        self.ahead = records
            .iter()
            .filter(|(_, (record, _))| states.contains(&QueueState::of(record)))
            .map(|(id, (record, index))| ((record.since, id.clone()), *index))
            .filter(|(key, _)| key < own)
            .collect();
        self.ahead.sort();
        self.is_listed = true;
    }

    /// Updates the estimate from a read of the lock, whose modified index is `lock_index`.
    pub fn observe_lock(&mut self, semaphore: &RebootSemaphore, lock_index: u64, now: Duration) {
        self.free_slots = usize::try_from(semaphore.free_slots()).unwrap_or(0);
        self.lock_index = lock_index;
        if let Some((key, _)) = self.ahead.iter().rfind(|((_, id), _)| semaphore.is_held_by(id)).cloned() {
            if self.last_served.as_ref() == Some(&key) {
                // Each listing brings back a holder whose record still says that it waits. That is no progress.
                self.ahead.retain(|((_, id), _)| !semaphore.is_held_by(id));
            } else {
                self.advance_past(key, now);
            }
        }
        self.free_since = self.has_free_slot().then(|| self.free_since.unwrap_or(now));
    }

    /// Records that the machine at `key` has taken a slot.
    pub fn advance_past(&mut self, key: QueueKey, now: Duration) {
        self.ahead.retain(|(other, _)| *other > key);
        self.last_served = Some(key);
        if self.rank() >= self.free_slots {
            self.free_since = self.free_since.and(Some(now));
        }
    }

    pub fn remove(&mut self, key: &QueueKey) {
        self.ahead.retain(|(other, _)| other != key);
    }

    /// Restarts the reservation of a free slot. Call after a period in which the lock was not observed.
    pub fn reset_reservation(&mut self) {
        self.free_since = None;
    }

    pub fn is_behind(&self, key: &QueueKey) -> bool {
        self.ahead.iter().any(|(other, _)| other == key)
    }

    /// Returns the number of machines ahead that have not missed their turn.
    fn rank(&self) -> usize {
        self.ahead.iter().filter(|(key, _)| Some(key) > self.last_served.as_ref()).count()
    }

    /// Returns the machine whose record to watch, or `None` at the head of the queue.
    pub fn predecessor(&self) -> Option<QueueKey> {
        self.ahead.iter().nth_back(self.rank() / 2).map(|(key, _)| key.clone())
    }

    pub fn has_free_slot(&self) -> bool {
        self.free_slots > 0
    }

    pub fn is_near_front(&self) -> bool {
        self.rank() < self.free_slots + FRONT_LENGTH
    }

    pub fn poll_interval(&self) -> Duration {
        position_delay(self.rank())
    }

    /// Returns the time from which this machine may take a slot, or `None` if the lock is full.
    pub fn turn_at(&self) -> Option<Duration> {
        let free_since = self.free_since?;
        if self.ahead.len() < self.free_slots {
            return Some(free_since);
        }
        let reservation = |rank| QUEUE_PRIORITY_TIMEOUT + position_delay(rank);
        // Live machines ahead may be waiting for dead ones themselves, so let their reservations run out first.
        let alive = self.ahead.iter().filter(|(_, index)| *index > self.lock_index).count();
        let extension = if alive >= self.free_slots { reservation(self.ahead.len()) } else { Duration::ZERO };
        Some(free_since + reservation(self.rank()) + extension)
    }

    pub fn is_turn(&self, now: Duration) -> bool {
        self.turn_at().is_some_and(|at| at <= now)
    }

    /// Returns the time at which this machine must rewrite its record, last written at `record_index`, to keep its place.
    pub fn liveness_proof_at(&self, record_index: u64) -> Option<Duration> {
        self.free_since.filter(|_| record_index < self.lock_index).map(|since| since + LIVENESS_PROOF_DELAY)
    }
}

fn position_delay(rank: usize) -> Duration {
    DELAY_PER_POSITION.saturating_mul(u32::try_from(rank).unwrap_or(u32::MAX)).min(MAX_POSITION_DELAY)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOCK_INDEX: u64 = 10;
    type Records = BTreeMap<MachineId, Indexed<RebootRecord>>;

    /// Machines with higher numbers have waited less. Their ids sort the other way round.
    fn key(number: i64) -> QueueKey {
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

    fn position(records: &Records, number: i64, free_slots: i64) -> QueuePosition {
        let (mut position, mut semaphore) = (QueuePosition::default(), RebootSemaphore::default());
        semaphore.set_max(free_slots).unwrap();
        position.load(records, &key(number), &[QueueState::Queued]);
        position.observe_lock(&semaphore, LOCK_INDEX, Duration::ZERO);
        position
    }

    #[test]
    fn the_longest_waiting_unblocked_machines_get_the_free_slots() {
        let mut records = queued(4);
        records.get_mut(&key(0).1).unwrap().0.waits_for = Some("an inhibitor".into());
        let turns = |slots| [1, 2, 3].map(|number| position(&records, number, slots).is_turn(Duration::ZERO));
        assert_eq!((turns(1), turns(2)), ([true, false, false], [true, true, false]));
    }

    #[test]
    fn the_last_of_a_thousand_machines_watches_ten_predecessors() {
        let mut position = position(&queued(1000), 999, 1);
        let mut watched = 0;
        while let Some(predecessor) = position.predecessor() {
            assert!(!position.is_turn(Duration::ZERO));
            position.advance_past(predecessor, Duration::ZERO);
            watched += 1;
        }
        assert_eq!((watched, position.is_turn(Duration::ZERO)), (10, true));
    }

    #[test]
    fn a_live_machine_behind_dead_ones_keeps_its_place_even_if_it_polls_late() {
        let mut records = queued(22);
        let first = position(&records, 20, 1);
        let latest_proof = first.poll_interval() + first.liveness_proof_at(1).unwrap();
        assert!(!position(&records, 21, 1).is_turn(latest_proof));
        records.get_mut(&key(20).1).unwrap().1 = LOCK_INDEX + 1;
        assert!(!position(&records, 21, 1).is_turn(first.poll_interval() + first.turn_at().unwrap()));
    }

    #[test]
    fn machines_that_missed_their_turn_cost_one_timeout_together() {
        let mut records = queued(22);
        let (mut position, mut held) = (position(&records, 21, 1), RebootSemaphore::default());
        held.acquire(&key(20).1).unwrap();
        position.observe_lock(&held, LOCK_INDEX, Duration::ZERO);
        assert_eq!(position.turn_at(), None);
        records.remove(&key(20).1);
        position.load(&records, &key(21), &[QueueState::Queued]);
        position.observe_lock(&RebootSemaphore::default(), LOCK_INDEX, Duration::ZERO);
        assert_eq!(position.turn_at(), Some(QUEUE_PRIORITY_TIMEOUT));
    }

    #[test]
    fn a_dead_holder_with_a_queued_record_does_not_renew_the_reservation_of_another_slot() {
        let records = queued(3);
        let (mut position, mut semaphore) = (position(&records, 2, 2), RebootSemaphore::default());
        semaphore.set_max(2).unwrap();
        semaphore.acquire(&key(0).1).unwrap();
        position.observe_lock(&semaphore, LOCK_INDEX, Duration::ZERO);
        let turn_at = position.turn_at().unwrap();
        position.load(&records, &key(2), &[QueueState::Queued]);
        position.observe_lock(&semaphore, LOCK_INDEX, turn_at);
        assert!(position.is_turn(turn_at));
    }
}
