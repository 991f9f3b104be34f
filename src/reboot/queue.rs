//! Orders the machines that wait for the lock, longest wait first.

use std::collections::BTreeMap;
use std::time::Duration;

use super::records::Indexed;
use crate::ids::MachineId;
use crate::model::RecordTime;
use crate::model::reboot::{RebootPhase, RebootRecord};

/// Time for which a free slot is reserved for earlier machines. After that they are assumed to be blocked.
const QUEUE_PRIORITY_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the machines ahead of `me`, which has waited since `since`. Empty if `me` may take one of the `free` slots,
/// which have been free for `free_for`.
pub fn machines_ahead<'a>(
    holders: &'a BTreeMap<MachineId, Indexed<RebootRecord>>,
    me: &MachineId,
    since: RecordTime,
    free: i64,
    free_for: Duration,
) -> Vec<&'a MachineId> {
    // A machine that has not run its checks yet also keeps its position.
    let waits = |holder: &RebootRecord| {
        matches!(holder.phase, RebootPhase::WaitingForWindow | RebootPhase::WaitingForLock)
            && (holder.ready || holder.waits_for.is_none())
    };
    let before =
        holders.iter().filter(|(id, (holder, _))| waits(holder) && (holder.since, *id) < (since, me));
    let before: Vec<&MachineId> = before.map(|(id, _)| id).collect();
    let has_turn =
        free_for >= QUEUE_PRIORITY_TIMEOUT || i64::try_from(before.len()).unwrap_or(i64::MAX) < free;
    if has_turn { Vec::new() } else { before }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_has_waited_for_longest_goes_first_unless_it_does_not_go() {
        let holder = |minute: u32, phase: &str, ready: bool| -> Indexed<RebootRecord> {
            let waits_for = if phase == "waiting-for-window" { "null" } else { "\"w\"" };
            let text = format!(
                r#"{{"since":"2026-01-31T12:{minute:02}:00Z","boot_id":"b","reason":"r","phase":"{phase}","ready":{ready},"waits_for":{waits_for}}}"#
            );
            (serde_json::from_str(&text).unwrap(), 1)
        };
        let id = |text: &str| text.parse::<MachineId>().unwrap();
        let holders = BTreeMap::from([
            (id("a"), holder(5, "waiting-for-lock", true)),
            (id("b"), holder(1, "waiting-for-lock", true)),
            (id("c"), holder(2, "waiting-for-lock", false)),
            (id("d"), holder(0, "checking", true)),
            (id("e"), holder(6, "waiting-for-window", false)),
            (id("f"), holder(7, "waiting-for-lock", true)),
        ]);
        let first = |me: &str, free, free_for| {
            let since = holders[&id(me)].0.since;
            let first = machines_ahead(&holders, &id(me), since, free, Duration::from_secs(free_for));
            first.iter().map(|id| id.as_str()).collect::<Vec<_>>().join(" ")
        };
        assert_eq!((first("b", 1, 0), first("a", 1, 0)), (String::new(), "b".into()));
        assert_eq!(first("a", 2, 0), "", "there is a slot for each");
        assert_eq!(first("a", 1, 3), "", "b has had its time");
        assert_eq!(first("f", 3, 0), "a b e", "e has just come");
    }
}
