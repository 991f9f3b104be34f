//! Decides whether a trigger causes a reboot. Prevents reboot loops from triggers that survive a reboot or are recreated
//! at every boot.

use std::time::Duration;

use muster_model::records::reboot::{HandledTriggers, TriggerFingerprint};

/// Minimum time between two automatic reboots. It prevents a tight reboot loop if a trigger, such as a sentinel file, is
/// recreated at every boot.
pub(crate) const MIN_REBOOT_INTERVAL: Duration = Duration::from_secs(60 * 60);

/// Maximum number of automatic reboots of one machine in 24 hours.
pub(crate) const MAX_REBOOTS_PER_DAY: usize = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TriggerDecision {
    Reboot,
    /// The trigger caused the last reboot and has not changed.
    AlreadyHandled,
    /// The last automatic reboot was too recent. The value is the time until the next one is allowed.
    TooSoon(Duration),
    /// `MAX_REBOOTS_PER_DAY` is reached.
    DailyLimit,
}

/// Decides whether `trigger` causes a reboot now. `last` describes the machine's last automatic reboot. The machine has
/// been up for at least `min_uptime`, and has had `recent_reboots` automatic reboots in the last 24 hours.
pub(crate) fn decide_on_trigger(
    last: Option<&HandledTriggers>,
    trigger: &TriggerFingerprint,
    boot_id: &str,
    min_uptime: Duration,
    recent_reboots: usize,
) -> TriggerDecision {
    match last {
        Some(last) if last.still_active.contains(trigger) => TriggerDecision::AlreadyHandled,
        Some(last) if last.boot_id == boot_id && min_uptime < MIN_REBOOT_INTERVAL => {
            TriggerDecision::TooSoon(MIN_REBOOT_INTERVAL - min_uptime)
        }
        Some(_) if recent_reboots >= MAX_REBOOTS_PER_DAY => TriggerDecision::DailyLimit,
        _ => TriggerDecision::Reboot,
    }
}

#[cfg(test)]
mod tests {
    use muster_model::RecordTime;

    use super::*;

    fn file(content: &str, modified: i64) -> TriggerFingerprint {
        TriggerFingerprint { content_hash: content.into(), mtime_nanos: modified }
    }

    fn handled_triggers(left: Vec<TriggerFingerprint>) -> HandledTriggers {
        let since = RecordTime::new("2026-01-31T12:00:00Z".parse().unwrap());
        HandledTriggers {
            boot_id: "b".into(),
            since,
            still_active: left,
            ignore_reason: None,
            recent_reboot_times: Vec::new(),
        }
    }

    const LONG_UPTIME: Duration = Duration::from_secs(2 * 60 * 60);

    #[test]
    fn first_trigger_causes_a_reboot() {
        assert_eq!(decide_on_trigger(None, &file("x", 1), "b", Duration::ZERO, 0), TriggerDecision::Reboot);
    }

    #[test]
    fn handled_trigger_never_causes_another_reboot() {
        let last = handled_triggers(vec![file("x", 1)]);
        for (boot, min_uptime) in [("b", Duration::ZERO), ("b", LONG_UPTIME), ("another", LONG_UPTIME)] {
            assert_eq!(
                decide_on_trigger(Some(&last), &file("x", 1), boot, min_uptime, 0),
                TriggerDecision::AlreadyHandled
            );
        }
    }

    #[test]
    fn new_trigger_waits_for_the_minimum_interval() {
        let gone = handled_triggers(Vec::new());
        let stayed = handled_triggers(vec![file("x", 1)]);
        for (last, file) in [(&gone, file("x", 1)), (&stayed, file("x", 2)), (&stayed, file("y", 1))] {
            assert_eq!(
                decide_on_trigger(Some(last), &file, "b", Duration::ZERO, 0),
                TriggerDecision::TooSoon(MIN_REBOOT_INTERVAL)
            );
            assert_eq!(
                decide_on_trigger(Some(last), &file, "b", MIN_REBOOT_INTERVAL / 4, 0),
                TriggerDecision::TooSoon(MIN_REBOOT_INTERVAL * 3 / 4)
            );
            assert_eq!(
                decide_on_trigger(Some(last), &file, "b", MIN_REBOOT_INTERVAL, 0),
                TriggerDecision::Reboot
            );
            // The machine has rebooted again for another reason.
            assert_eq!(decide_on_trigger(Some(last), &file, "c", Duration::ZERO, 0), TriggerDecision::Reboot);
        }
    }

    #[test]
    fn triggered_reboots_have_a_daily_limit() {
        let gone = handled_triggers(Vec::new());
        let judged =
            |recent_reboots| decide_on_trigger(Some(&gone), &file("x", 1), "b", LONG_UPTIME, recent_reboots);
        assert_eq!(
            (judged(MAX_REBOOTS_PER_DAY - 1), judged(MAX_REBOOTS_PER_DAY)),
            (TriggerDecision::Reboot, TriggerDecision::DailyLimit)
        );
    }
}
