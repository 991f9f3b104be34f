//! Detects duplicate machine ids, without I/O.
//!
//! Two live machines with one id, such as clones of a disk, must not both use it. A rebooted machine must not mistake
//! its previous boot for such a duplicate.
//!
//! The boot id differs in both cases, so only time can tell them apart. The presence key of a previous boot expires
//! after its TTL, while a live machine keeps refreshing its key.

use std::time::Duration;

use super::records::machine::MachineInfo;

/// Extra time to wait for the store to delete a machine's registration key after the key's TTL has elapsed.
const EXPIRY_GRACE_PERIOD: Duration = Duration::from_secs(2);
/// The check for a duplicate machine id restarts if a store read takes this long. Normal reads take up to 1.5 s.
///
/// A slower read may mean that the store had no leader, and keys do not expire without one. This machine's registration
/// from its previous boot could then outlive its TTL and look like another running machine.
const SLOW_READ_THRESHOLD: Duration = Duration::from_secs(2);

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MachineIdOwner {
    /// No machine is using this machine id. Its registration is missing or incomplete, or was left by an agent that
    /// stopped cleanly.
    Unowned,
    ThisBoot,
    /// The id is registered with a different boot id, either by this machine's previous boot or by another running
    /// machine.
    OtherBoot(Box<MachineInfo>),
}

/// Determines whether a machine id is unowned, registered by the current boot `boot_id`, or registered by another boot.
pub fn machine_id_owner(machine_info: Option<MachineInfo>, has_ttl: bool, boot_id: &str) -> MachineIdOwner {
    match machine_info {
        Some(info) if info.boot_id == boot_id => MachineIdOwner::ThisBoot,
        Some(info) if has_ttl && !info.agent_stopped => MachineIdOwner::OtherBoot(Box::new(info)),
        _ => MachineIdOwner::Unowned,
    }
}

/// One read of a machine registration that has this machine's id but a different boot id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RegistrationSample<'a> {
    pub boot_id: &'a str,
    pub remaining_ttl: Duration,
    /// Expiration time as reported by the store. A refresh or a restore changes it.
    pub expires: &'a str,
}

/// Detects that another running machine uses this machine's id. It checks whether a registration with a different boot
/// id keeps being refreshed instead of expiring.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DuplicateIdDetector {
    observed: Option<ObservedRegistration>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct ObservedRegistration {
    boot_id: String,
    /// Monotonic time at which a registration with this boot id was first read.
    first_seen_at: Duration,
    /// Largest remaining TTL that any read of the registration has returned.
    max_remaining_ttl: Duration,
    /// Expiration time and TTL that the registration had when it was last read.
    expires: String,
    remaining_ttl: Duration,
    refreshes: u32,
}

impl ObservedRegistration {
    /// Returns whether the key has been refreshed since the last read. A restore also moves the expiration time, but adds
    /// only the time of its upload to the TTL. A very short TTL reads as full all the time.
    fn is_refreshed_in(&self, sample: &RegistrationSample<'_>) -> bool {
        sample.expires != self.expires
            && (sample.remaining_ttl > self.remaining_ttl || sample.remaining_ttl >= self.max_remaining_ttl)
    }
}

impl DuplicateIdDetector {
    /// Records one read of the machine's registration key. Returns true once it is certain that another running machine
    /// owns the key. `sent_at` and `now` are the monotonic times of the request and the response.
    ///
    /// The key must have outlived its TTL, and must have been refreshed twice. Outliving the TTL alone proves nothing,
    /// because keys do not expire while the store has no leader. One refresh may be the previous boot's, which a hung
    /// member has passed on late.
    pub fn confirms_duplicate(
        &mut self,
        observation: &RegistrationSample<'_>,
        sent_at: Duration,
        now: Duration,
    ) -> bool {
        if now.saturating_sub(sent_at) >= SLOW_READ_THRESHOLD {
            self.observed = None;
        }
        match &mut self.observed {
            Some(observed) if observed.boot_id == observation.boot_id => {
                observed.max_remaining_ttl = observed.max_remaining_ttl.max(observation.remaining_ttl);
                let expiry_deadline =
                    observed.first_seen_at + observed.max_remaining_ttl + EXPIRY_GRACE_PERIOD;
                observed.refreshes += u32::from(observed.is_refreshed_in(observation));
                (observed.expires, observed.remaining_ttl) =
                    (observation.expires.into(), observation.remaining_ttl);
                sent_at >= expiry_deadline && observed.refreshes >= 2
            }
            _ => {
                self.observed = Some(ObservedRegistration {
                    boot_id: observation.boot_id.into(),
                    first_seen_at: now,
                    max_remaining_ttl: observation.remaining_ttl,
                    expires: observation.expires.into(),
                    remaining_ttl: observation.remaining_ttl,
                    refreshes: 0,
                });
                false
            }
        }
    }

    /// Restarts the check for a duplicate machine id. Call this after a failed store read, because keys may not have
    /// expired on time during the outage.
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
    fn only_a_live_presence_belongs_to_another_boot() {
        assert_eq!(machine_id_owner(Some(info("one")), true, "one"), MachineIdOwner::ThisBoot);
        assert_eq!(machine_id_owner(Some(info("one")), false, "one"), MachineIdOwner::ThisBoot);
        assert_eq!(
            machine_id_owner(Some(info("two")), true, "one"),
            MachineIdOwner::OtherBoot(Box::new(info("two")))
        );
        assert_eq!(machine_id_owner(Some(info("two")), false, "one"), MachineIdOwner::Unowned);
        let stopped = MachineInfo { agent_stopped: true, ..info("two") };
        assert_eq!(machine_id_owner(Some(stopped), true, "one"), MachineIdOwner::Unowned);
        assert_eq!(machine_id_owner(None, true, "one"), MachineIdOwner::Unowned);
    }

    const fn presence_observation(
        boot_id: &'static str,
        left: u64,
        expires: &'static str,
    ) -> RegistrationSample<'static> {
        RegistrationSample { boot_id, remaining_ttl: s(left), expires }
    }

    #[test]
    fn duplicate_is_confirmed_only_after_the_previous_ttl() {
        let mut detector = DuplicateIdDetector::default();
        assert!(!detector.confirms_duplicate(&presence_observation("past", 8, "12:08"), s(0), s(0)));
        // Nothing is confirmed until the TTL and the grace period have passed.
        assert!(!detector.confirms_duplicate(&presence_observation("past", 8, "12:13"), s(5), s(5)));
        assert!(!detector.confirms_duplicate(&presence_observation("past", 8, "12:17"), s(9), s(9)));
        // A previous boot's presence would have expired by now, so a refreshed one is another machine's.
        assert!(detector.confirms_duplicate(&presence_observation("past", 7, "12:17"), s(10), s(10)));
    }

    #[test]
    fn stalled_store_clock_does_not_confirm_a_duplicate() {
        let mut detector = DuplicateIdDetector::default();
        for at in 0..100 {
            assert!(
                !detector.confirms_duplicate(&presence_observation("past", 8, "12:08"), s(at), s(at)),
                "after {at} s"
            );
        }
        // The previous boot's last refresh has waited in a hung member.
        assert!(!detector.confirms_duplicate(&presence_observation("past", 8, "12:16"), s(100), s(100)));
        assert!(detector.confirms_duplicate(&presence_observation("past", 8, "12:19"), s(103), s(103)));
    }

    #[test]
    fn late_refresh_extends_the_wait() {
        let mut detector = DuplicateIdDetector::default();
        assert!(!detector.confirms_duplicate(&presence_observation("past", 2, "12:02"), s(0), s(0)));
        // The last refresh of a machine that has shut down arrives late.
        assert!(!detector.confirms_duplicate(&presence_observation("past", 10, "12:11"), s(1), s(1)));
        assert!(!detector.confirms_duplicate(&presence_observation("past", 1, "12:11"), s(11), s(11)));
        assert!(detector.confirms_duplicate(&presence_observation("past", 10, "12:22"), s(12), s(12)));
    }

    #[test]
    fn new_boot_id_restarts_detection() {
        let mut detector = DuplicateIdDetector::default();
        assert!(!detector.confirms_duplicate(&presence_observation("one", 8, "12:08"), s(0), s(0)));
        assert!(!detector.confirms_duplicate(&presence_observation("two", 8, "12:18"), s(10), s(10)));
        assert!(!detector.confirms_duplicate(&presence_observation("two", 8, "12:23"), s(15), s(15)));
        assert!(detector.confirms_duplicate(&presence_observation("two", 8, "12:28"), s(20), s(20)));
    }

    #[test]
    fn delayed_response_does_not_confirm_a_duplicate() {
        let mut detector = DuplicateIdDetector::default();
        assert!(!detector.confirms_duplicate(&presence_observation("past", 8, "12:08"), s(0), s(0)));
        // An election delays the response and extends the TTL by the same time.
        assert!(!detector.confirms_duplicate(&presence_observation("past", 8, "12:17"), s(9), s(11)));
        assert!(!detector.confirms_duplicate(&presence_observation("past", 1, "12:18"), s(19), s(19)));
        detector.reset();
        assert!(!detector.confirms_duplicate(&presence_observation("past", 8, "13:00"), s(100), s(100)));
    }

    #[test]
    fn a_duplicate_id_is_detected_through_a_distant_store() {
        let (mut detector, latency) = (DuplicateIdDetector::default(), Duration::from_millis(1500));
        assert!(!detector.confirms_duplicate(&presence_observation("twin", 8, "12:08"), s(0), latency));
        assert!(!detector.confirms_duplicate(
            &presence_observation("twin", 8, "12:14"),
            s(6),
            s(6) + latency
        ));
        assert!(detector.confirms_duplicate(
            &presence_observation("twin", 8, "12:20"),
            s(12),
            s(12) + latency
        ));
    }

    #[test]
    fn restores_that_move_the_expiration_time_are_no_refreshes() {
        let mut detector = DuplicateIdDetector::default();
        let mut confirms = |at, left, expires| {
            detector.confirms_duplicate(&presence_observation("past", left, expires), s(at), s(at))
        };
        for (at, left, expires) in [(0, 8, "12:08"), (3, 7, "12:10"), (8, 7, "12:15"), (12, 5, "12:17")] {
            assert!(!confirms(at, left, expires), "after {at} s");
        }
        assert!(!confirms(13, 7, "12:20"));
        assert!(confirms(16, 8, "12:24"));
    }
}
