//! Orders the machines that wait for the lock, longest wait first.

use std::collections::BTreeMap;
use std::time::Duration;

use super::records::Indexed;
use crate::ids::MachineId;
use crate::model::RecordTime;
use crate::model::reboot::{RebootPhase, RebootRecord};

/// Time for which a free slot is reserved for the machines ahead in the queue. If they do not take it in time, they are
/// assumed to be blocked.
const QUEUE_PRIORITY_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the machines that have waited longer than `local_id` and get a slot first. The result is empty if there are
/// enough free slots, or if the slots have been free for `QUEUE_PRIORITY_TIMEOUT`.
pub fn machines_ahead<'a>(
    records: &'a BTreeMap<MachineId, Indexed<RebootRecord>>,
    local_id: &MachineId,
    since: RecordTime,
    free_slots: i64,
    free_for: Duration,
) -> Vec<&'a MachineId> {
    // A machine that has not run its checks yet also keeps its position.
    let is_queued = |record: &RebootRecord| {
        matches!(record.phase, RebootPhase::WaitingForWindow | RebootPhase::WaitingForLock)
            && (record.ready || record.waits_for.is_none())
    };
    let ahead = records
        .iter()
        .filter(|(id, (record, _))| is_queued(record) && (record.since, *id) < (since, local_id));
    let ahead: Vec<&MachineId> = ahead.map(|(id, _)| id).collect();
    let may_acquire =
        free_for >= QUEUE_PRIORITY_TIMEOUT || i64::try_from(ahead.len()).unwrap_or(i64::MAX) < free_slots;
    if may_acquire { Vec::new() } else { ahead }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_has_waited_for_longest_goes_first_unless_it_does_not_go() {
        let record = |minute: u32, phase: &str, ready: bool| -> Indexed<RebootRecord> {
            let waits_for = if phase == "waiting-for-window" { "null" } else { "\"w\"" };
            let text = format!(
                r#"{{"since":"2026-01-31T12:{minute:02}:00Z","boot_id":"b","reason":"r","phase":"{phase}","ready":{ready},"waits_for":{waits_for}}}"#
            );
            (serde_json::from_str(&text).unwrap(), 1)
        };
        let id = |text: &str| text.parse::<MachineId>().unwrap();
        let records = BTreeMap::from([
            (id("a"), record(5, "waiting-for-lock", true)),
            (id("b"), record(1, "waiting-for-lock", true)),
            (id("c"), record(2, "waiting-for-lock", false)),
            (id("d"), record(0, "checking", true)),
            (id("e"), record(6, "waiting-for-window", false)),
            (id("f"), record(7, "waiting-for-lock", true)),
        ]);
        let first = |local_id: &str, free_slots, free_for| {
            let since = records[&id(local_id)].0.since;
            let first =
                machines_ahead(&records, &id(local_id), since, free_slots, Duration::from_secs(free_for));
            first.iter().map(|id| id.as_str()).collect::<Vec<_>>().join(" ")
        };
        assert_eq!((first("b", 1, 0), first("a", 1, 0)), (String::new(), "b".into()));
        assert_eq!(first("a", 2, 0), "", "there is a slot for each");
        assert_eq!(first("a", 1, 3), "", "b has had its time");
        assert_eq!(first("f", 3, 0), "a b e", "e has just come");
    }
}
