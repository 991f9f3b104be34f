//! Lock queue logic, without I/O. With N slots, the first N tickets hold the lock.

use serde::{Deserialize, Serialize};

use muster_base::ids::MachineId;
use muster_model::RecordTime;

/// Describes a process that holds or waits for a lock. It is stored under `/muster/locks/NAME/`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockTicket {
    /// Machine of the process that holds or waits for the lock.
    pub machine: Option<MachineId>,
    pub hostname: String,
    /// PID of the process that holds or waits for the lock.
    pub pid: u32,
    pub since: RecordTime,
    /// Maximum number of concurrent lock holders, as specified by the process that created this entry.
    pub slots: u32,
    /// Value published to other clients, such as the holder's address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    /// Unique id of this queue entry. If the response to creating the entry is lost, its owner finds the entry by this
    /// id.
    pub nonce: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct LockQueueEntry {
    pub key: String,
    /// Creation index of the key. It is higher for later holders, so it serves as a fencing token.
    pub token: u64,
    pub ticket: LockTicket,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LockQueuePosition<'a> {
    /// The caller holds the lock. The value is its fencing token.
    Holding(u64),
    /// The caller is waiting for the lock. The value lists the current holders.
    Waiting(&'a [LockQueueEntry]),
    /// An earlier entry in the queue specifies a different maximum number of holders. The value is that entry.
    SlotMismatch(&'a LockQueueEntry),
    /// The caller's queue entry has expired or was deleted.
    Missing,
}

/// Returns whether the queue entry with the given `key` holds the lock or must wait. `queue` must be sorted by fencing
/// token.
pub fn queue_position<'a>(queue: &'a [LockQueueEntry], key: &str) -> LockQueuePosition<'a> {
    let Some(position) = queue.iter().position(|entry| entry.key == key) else {
        return LockQueuePosition::Missing;
    };
    let slots = queue[position].ticket.slots;
    if let Some(other) = queue[..position].iter().find(|entry| entry.ticket.slots != slots) {
        return LockQueuePosition::SlotMismatch(other);
    }
    let slots = usize::try_from(slots).unwrap_or(usize::MAX);
    if position < slots {
        LockQueuePosition::Holding(queue[position].token)
    } else {
        LockQueuePosition::Waiting(&queue[..slots])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn queue(slots: &[u32]) -> Vec<LockQueueEntry> {
        let entry = |(at, slots): (usize, &u32)| LockQueueEntry {
            key: format!("k{at}"),
            token: at as u64 + 10,
            ticket: LockTicket {
                machine: None,
                hostname: "h".into(),
                pid: 1,
                since: RecordTime::new("2026-01-31T12:00:00Z".parse().unwrap()),
                slots: *slots,
                value: None,
                nonce: at.to_string(),
            },
        };
        slots.iter().enumerate().map(entry).collect()
    }

    #[test]
    fn earliest_entries_hold_the_slots() {
        let queue = queue(&[2, 2, 2, 2]);
        assert_eq!(
            (queue_position(&queue, "k0"), queue_position(&queue, "k1")),
            (LockQueuePosition::Holding(10), LockQueuePosition::Holding(11))
        );
        assert_eq!(queue_position(&queue, "k3"), LockQueuePosition::Waiting(&queue[..2]));
        assert_eq!(queue_position(&queue[1..], "k2"), LockQueuePosition::Holding(12), "the first has gone");
        assert_eq!(queue_position(&queue, "k9"), LockQueuePosition::Missing);
    }

    #[test]
    fn slot_count_mismatch_names_the_other_entry() {
        let queue = queue(&[1, 2]);
        assert_eq!(queue_position(&queue, "k1"), LockQueuePosition::SlotMismatch(&queue[0]));
        assert_eq!(queue_position(&queue, "k0"), LockQueuePosition::Holding(10));
    }
}
