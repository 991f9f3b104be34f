//! The outline of a long reboot queue: the machines at positions 4, 8, 16 and so on, called *markers*, and its head.
//!
//! A machine that reads the whole queue publishes the outline. The machines far back read only the outline, so queueing
//! all machines costs linear traffic. Those near the front learn from it who is ahead.
//! The outline is a hint that may be stale or forged; it decides only who sleeps.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use muster_base::ids::MachineId;
use muster_model::RecordTime;
use muster_model::records::reboot::RebootRecord;

use super::queue::{MAX_LOCK_WATCHERS, QueueSortKey, RebootQueueState};
use crate::records::WithStoreIndex;

const FIRST_MARKER_POSITION: usize = 4;

/// Covers the machines that have no marker to wait for, while few slots are free.
const HEAD_LENGTH: usize = 12;

/// Enough for 100,000 machines. Further markers are ignored.
const MAX_MARKERS: usize = 16;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct QueueOutline {
    markers: Vec<QueueMarker>,
    /// The first machines, in order. A rebootd before 0.4 omits them.
    #[serde(default)]
    head: Vec<QueueSortKey>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct QueueMarker {
    /// Position in the queue, from 1.
    pub position: usize,
    pub since: RecordTime,
    pub machine: MachineId,
}

impl QueueMarker {
    fn is_ahead_of(&self, (since, machine): &QueueSortKey) -> bool {
        (self.since, &self.machine) < (*since, machine)
    }
}

impl QueueOutline {
    /// Outlines the queue in `records`. Machines that sort before a rebooting one, or before the `next_holder` of the
    /// lock, have missed their turn and do not count.
    pub(crate) fn new(
        records: &BTreeMap<MachineId, WithStoreIndex<RebootRecord>>,
        next_holder: Option<&QueueSortKey>,
    ) -> Self {
        let keys_in = |state| {
            let records =
                records.iter().filter(move |(_, (record, _))| RebootQueueState::from_record(record) == state);
            records.map(|(id, (record, _))| (record.since, id.clone()))
        };
        let last_holder = keys_in(RebootQueueState::Rebooting).chain(next_holder.cloned()).max();
        let mut queue: Vec<_> =
            keys_in(RebootQueueState::Queued).filter(|key| Some(key) > last_holder.as_ref()).collect();
        queue.sort();
        let marker = |doublings: usize| {
            let position: usize = FIRST_MARKER_POSITION << doublings;
            let (since, machine) = queue.get(position - 1)?.clone();
            Some(QueueMarker { position, since, machine })
        };
        let markers = (0..MAX_MARKERS).map_while(marker).collect();
        queue.truncate(HEAD_LENGTH);
        Self { markers, head: queue }
    }

    /// Returns the machines ahead of the one at `own`, if the outline knows them all.
    pub(crate) fn machines_ahead_of(
        &self,
        own: &QueueSortKey,
    ) -> Option<impl Iterator<Item = &QueueSortKey>> {
        let head = &self.head[..self.head.len().min(HEAD_LENGTH)];
        head.contains(own).then(|| head.iter().filter(move |key| *key < own))
    }

    /// Returns whether the outline lets any machine sleep.
    pub(crate) fn is_useful(&self) -> bool {
        self.markers.len() > 1
    }

    /// Returns whether the outline reaches beyond the machine at `own`, and has no marker for it to wait for.
    pub(crate) fn is_near_front(&self, own: &QueueSortKey, free_slots: usize) -> bool {
        self.markers.last().is_some_and(|last| !last.is_ahead_of(own))
            && self.markers_to_wait_for(own, free_slots).is_empty()
    }

    /// Returns the markers for which the machine at `own` may wait, the nearest first. Each is at most halfway from the
    /// head of the queue to that machine, and gets none of the `free_slots`. There are none near the front.
    pub(crate) fn markers_to_wait_for(&self, own: &QueueSortKey, free_slots: usize) -> Vec<&QueueMarker> {
        let ahead = self.markers.iter().take(MAX_MARKERS).filter(|marker| marker.is_ahead_of(own)).rev();
        ahead
            .skip(1)
            .filter(|marker| marker.position >= free_slots.saturating_add(MAX_LOCK_WATCHERS))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use muster_model::records::reboot::RebootPhase;

    use super::*;

    fn key(number: usize) -> QueueSortKey {
        (RecordTime::new(jiff::Timestamp::UNIX_EPOCH), format!("m{number:04}").parse().unwrap())
    }

    fn queue(length: usize) -> BTreeMap<MachineId, WithStoreIndex<RebootRecord>> {
        let record = |since| RebootRecord {
            phase: RebootPhase::WaitingForLock,
            ..RebootRecord::new(since, String::new(), String::new())
        };
        (1..=length).map(key).map(|(since, id)| (id, (record(since), 1))).collect()
    }

    fn positions(outline: &QueueOutline, own: usize, free_slots: usize) -> Vec<usize> {
        outline.markers_to_wait_for(&key(own), free_slots).iter().map(|marker| marker.position).collect()
    }

    #[test]
    fn a_machine_waits_for_a_marker_that_is_at_most_halfway() {
        let outline = QueueOutline::new(&queue(1000), None);
        assert_eq!(positions(&outline, 100, 0), [32, 16, 8, 4]);
        for own in 1..=1000 {
            let nearest = positions(&outline, own, 1).first().copied();
            assert!(nearest.map_or(own <= 8, |nearest| nearest * 2 < own && own <= nearest * 4), "{own}");
        }
    }

    #[test]
    fn no_machine_sleeps_that_a_free_slot_awaits() {
        let outline = QueueOutline::new(&queue(1000), None);
        assert!((1..=103).all(|own| outline.is_near_front(&key(own), 100)));
        assert!(!QueueOutline::new(&queue(16), None).is_near_front(&key(50), 100));
        assert_eq!(positions(&outline, 1000, 100), [256, 128]);
    }

    #[test]
    fn machines_that_have_missed_their_turn_do_not_count() {
        let mut records = queue(40);
        assert_eq!(QueueOutline::new(&records, Some(&key(20))).markers[0].machine, key(24).1);
        records.get_mut(&key(30).1).unwrap().0.phase = RebootPhase::Draining;
        assert!(positions(&QueueOutline::new(&records, None), 38, 0).is_empty());
    }

    #[test]
    fn only_a_machine_in_the_head_learns_who_is_ahead() {
        let outline = QueueOutline::new(&queue(1000), Some(&key(1)));
        let ahead = |own| outline.machines_ahead_of(&key(own)).map(|ahead| Vec::from_iter(ahead.cloned()));
        assert_eq!([ahead(1), ahead(4), ahead(14)], [None, Some(vec![key(2), key(3)]), None]);
    }

    #[test]
    fn a_short_queue_needs_no_outline() {
        assert!(!QueueOutline::new(&queue(7), None).is_useful());
        assert!(QueueOutline::new(&queue(8), None).is_useful());
    }
}
