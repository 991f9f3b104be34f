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
    /// Unique id by which the owner finds its ticket after a lost response.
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
pub enum QueuePosition<'a> {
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
pub fn queue_position<'a>(queue: &'a [LockQueueEntry], key: &str) -> QueuePosition<'a> {
    let Some(position) = queue.iter().position(|entry| entry.key == key) else {
        return QueuePosition::Missing;
    };
    let slots = queue[position].ticket.slots;
    if let Some(other) = queue[..position].iter().find(|entry| entry.ticket.slots != slots) {
        return QueuePosition::SlotMismatch(other);
    }
    let slots = usize::try_from(slots).unwrap_or(usize::MAX);
    if position < slots {
        QueuePosition::Holding(queue[position].token)
    } else {
        QueuePosition::Waiting(&queue[..slots])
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
    fn who_came_first_holds_as_far_as_there_are_slots() {
        let queue = queue(&[2, 2, 2, 2]);
        assert_eq!(
            (queue_position(&queue, "k0"), queue_position(&queue, "k1")),
            (QueuePosition::Holding(10), QueuePosition::Holding(11))
        );
        assert_eq!(queue_position(&queue, "k3"), QueuePosition::Waiting(&queue[..2]));
        assert_eq!(queue_position(&queue[1..], "k2"), QueuePosition::Holding(12), "the first has gone");
        assert_eq!(queue_position(&queue, "k9"), QueuePosition::Missing);
    }

    #[test]
    fn who_counts_otherwise_is_told_of_whom() {
        let queue = queue(&[1, 2]);
        assert_eq!(queue_position(&queue, "k1"), QueuePosition::SlotMismatch(&queue[0]));
        assert_eq!(queue_position(&queue, "k0"), QueuePosition::Holding(10));
    }
}
