//! Detects duplicate machine ids, without I/O.
//!
//! Two live machines with one id, such as clones of a disk, must not both use it. A rebooted machine must not mistake
//! its previous boot for such a duplicate.
//!
//! The boot id differs in both cases, so only time can tell them apart. The presence key of a previous boot expires
//! after its TTL, while a live machine keeps refreshing its key.

use std::time::Duration;

use super::machine::MachineInfo;

/// Extra time to wait for a presence key to expire after its TTL has elapsed.
const EXPIRY_GRACE_PERIOD: Duration = Duration::from_secs(2);
/// Read latency at which duplicate detection starts over. Such a slow read may indicate an election, during which TTLs
/// do not advance. Normal reads from a distant store take up to 1.5 s.
const MAX_READ_LATENCY: Duration = Duration::from_secs(2);

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PresenceOwner {
    /// The id is free to claim: the agent stopped cleanly, or the presence has no machine info or no TTL.
    Unowned,
    ThisBoot,
    /// A previous boot or another live machine.
    OtherBoot(Box<MachineInfo>),
}

/// Determines which boot owns a machine's presence key, as seen from the boot `boot_id`.
pub fn presence_owner(machine_info: Option<MachineInfo>, has_ttl: bool, boot_id: &str) -> PresenceOwner {
    match machine_info {
        Some(info) if info.boot_id == boot_id => PresenceOwner::ThisBoot,
        Some(info) if has_ttl && !info.agent_stopped => PresenceOwner::OtherBoot(Box::new(info)),
        _ => PresenceOwner::Unowned,
    }
}

/// Result of reading a presence key that was written under a different boot id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PresenceObservation<'a> {
    pub boot_id: &'a str,
    pub remaining_ttl: Duration,
    /// Expiration time as reported by the store. It changes only when the key is refreshed.
    pub expires: &'a str,
}

/// Detects a duplicate machine id by checking whether a presence key with a different boot id keeps being refreshed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DuplicateIdDetector {
    observed: Option<ObservedBoot>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct ObservedBoot {
    boot_id: String,
    /// Time of the first observation.
    since: Duration,
    /// Largest remaining TTL observed.
    max_remaining_ttl: Duration,
    /// Expiration time at the first observation.
    expires: String,
}

impl DuplicateIdDetector {
    /// Records a read of the presence key, sent at `sent_at` and answered at `now` (both monotonic). Returns true once
    /// it is certain that another live machine owns the key.
    ///
    /// The key must have outlived its TTL and must also have been refreshed. The TTL alone proves nothing, because the
    /// store's clock may have been paused.
    pub fn is_confirmed_by(
        &mut self,
        observation: &PresenceObservation<'_>,
        sent_at: Duration,
        now: Duration,
    ) -> bool {
        if now.saturating_sub(sent_at) >= MAX_READ_LATENCY {
            self.observed = None;
        }
        match &mut self.observed {
            Some(observed) if observed.boot_id == observation.boot_id => {
                observed.max_remaining_ttl = observed.max_remaining_ttl.max(observation.remaining_ttl);
                let expiry_deadline = observed.since + observed.max_remaining_ttl + EXPIRY_GRACE_PERIOD;
                sent_at >= expiry_deadline && observed.expires != observation.expires
            }
            _ => {
                self.observed = Some(ObservedBoot {
                    boot_id: observation.boot_id.into(),
                    since: now,
                    max_remaining_ttl: observation.remaining_ttl,
                    expires: observation.expires.into(),
                });
                false
            }
        }
    }

    /// Restarts the observation. Call after a failed read, when the progress of the store's clock is unknown.
    pub fn reset(&mut self) {
        self.observed = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn s(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn info(boot_id: &str) -> MachineInfo {
        serde_json::from_str(&format!(r#"{{"id":"m1","hostname":"h","boot_id":"{boot_id}"}}"#)).unwrap()
    }

    #[test]
    fn only_a_presence_of_another_boot_that_may_be_alive_is_anothers() {
        assert_eq!(presence_owner(Some(info("one")), true, "one"), PresenceOwner::ThisBoot);
        assert_eq!(presence_owner(Some(info("one")), false, "one"), PresenceOwner::ThisBoot);
        assert_eq!(
            presence_owner(Some(info("two")), true, "one"),
            PresenceOwner::OtherBoot(Box::new(info("two")))
        );
        assert_eq!(presence_owner(Some(info("two")), false, "one"), PresenceOwner::Unowned);
        let stopped = MachineInfo { agent_stopped: true, ..info("two") };
        assert_eq!(presence_owner(Some(stopped), true, "one"), PresenceOwner::Unowned);
        assert_eq!(presence_owner(None, true, "one"), PresenceOwner::Unowned);
    }

    const fn seen(boot_id: &'static str, left: u64, expires: &'static str) -> PresenceObservation<'static> {
        PresenceObservation { boot_id, remaining_ttl: s(left), expires }
    }

    #[test]
    fn a_machine_that_reboots_waits_for_the_end_of_its_own_past() {
        let mut detector = DuplicateIdDetector::default();
        assert!(!detector.is_confirmed_by(&seen("past", 8, "12:08"), s(0), s(0)));
        // Nothing is confirmed until the TTL and the grace period have passed.
        assert!(!detector.is_confirmed_by(&seen("past", 1, "12:08"), s(9), s(9)));
        // A previous boot's presence would have expired by now, so a refreshed one is another machine's.
        assert!(detector.is_confirmed_by(&seen("past", 8, "12:16"), s(10), s(10)));
    }

    #[test]
    fn a_presence_that_does_not_expire_because_the_stores_clock_stands_still_is_nobodys() {
        let mut detector = DuplicateIdDetector::default();
        for at in 0..100 {
            assert!(!detector.is_confirmed_by(&seen("past", 8, "12:08"), s(at), s(at)), "after {at} s");
        }
        assert!(detector.is_confirmed_by(&seen("past", 8, "12:16"), s(100), s(100)));
    }

    #[test]
    fn a_refresh_that_was_late_gives_the_presence_as_long_again() {
        let mut detector = DuplicateIdDetector::default();
        assert!(!detector.is_confirmed_by(&seen("past", 2, "12:02"), s(0), s(0)));
        // The last refresh of a machine that has shut down arrives late.
        assert!(!detector.is_confirmed_by(&seen("past", 10, "12:11"), s(1), s(1)));
        assert!(!detector.is_confirmed_by(&seen("past", 1, "12:11"), s(11), s(11)));
        assert!(detector.is_confirmed_by(&seen("past", 10, "12:22"), s(12), s(12)));
    }

    #[test]
    fn another_boot_is_another_suspect() {
        let mut detector = DuplicateIdDetector::default();
        assert!(!detector.is_confirmed_by(&seen("one", 8, "12:08"), s(0), s(0)));
        assert!(!detector.is_confirmed_by(&seen("two", 8, "12:18"), s(10), s(10)));
        assert!(detector.is_confirmed_by(&seen("two", 8, "12:28"), s(20), s(20)));
    }

    #[test]
    fn time_that_the_store_may_not_have_counted_proves_nothing() {
        let mut detector = DuplicateIdDetector::default();
        assert!(!detector.is_confirmed_by(&seen("past", 8, "12:08"), s(0), s(0)));
        // An election delays the response and extends the TTL by the same time.
        assert!(!detector.is_confirmed_by(&seen("past", 8, "12:17"), s(9), s(11)));
        assert!(!detector.is_confirmed_by(&seen("past", 1, "12:18"), s(19), s(19)));
        detector.reset();
        assert!(!detector.is_confirmed_by(&seen("past", 8, "13:00"), s(100), s(100)));
    }

    #[test]
    fn a_duplicate_id_is_detected_through_a_distant_store() {
        let (mut detector, latency) = (DuplicateIdDetector::default(), Duration::from_millis(1500));
        assert!(!detector.is_confirmed_by(&seen("twin", 8, "12:08"), s(0), latency));
        assert!(detector.is_confirmed_by(&seen("twin", 8, "12:20"), s(12), s(12) + latency));
    }
}
