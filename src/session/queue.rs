//! Lock queue logic, without I/O. With N slots, the first N tickets hold the lock.

use serde::{Deserialize, Serialize};

use crate::ids::MachineId;
use crate::model::RecordTime;

/// `/muster/locks/NAME/…`: a holder or waiter of a lock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockTicket {
    /// The machine on which the command runs.
    pub machine: Option<MachineId>,
    pub hostname: String,
    /// The process that keeps the ticket alive.
    pub pid: u32,
    pub since: RecordTime,
    /// Maximum number of concurrent holders, as configured for this contender.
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
    /// The ticket holds the lock, with this fencing token.
    Holding(u64),
    /// The ticket is waiting for these holders.
    Waiting(&'a [LockQueueEntry]),
    /// This earlier ticket specifies a different number of slots.
    SlotMismatch(&'a LockQueueEntry),
    /// The ticket has expired or was deleted.
    Missing,
}

/// Returns the position of the ticket at `key`. `queue` must be sorted by token.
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
