//! Tracks whether the store is reachable, to decide when an unregistered machine counts as dead.
//!
//! During a store outage, the registrations of healthy machines expire too. An unregistered machine therefore counts as
//! dead only after the store has been reachable for a full registration TTL. Times are offsets on a monotonic clock.

use std::time::Duration;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoreReachability {
    presence_ttl: Duration,
    /// Time at which store requests began to fail, or `None` if the last request succeeded.
    failing_since: Option<Duration>,
    /// Time since which the store has been reachable without a long outage. An outage counts as long if it exceeds half
    /// the TTL of a machine's registration.
    reliable_since: Duration,
}

impl StoreReachability {
    /// Creates a tracker that assumes that the store was unreachable before `now`.
    pub fn new(presence_ttl: Duration, now: Duration) -> Self {
        Self { presence_ttl, failing_since: None, reliable_since: now }
    }

    pub fn presence_ttl(&self) -> Duration {
        self.presence_ttl
    }

    /// Records a request that was sent at `sent_at` and answered at `now`.
    pub fn record_success(&mut self, sent_at: Duration, now: Duration) {
        let since = self.failing_since.take().map_or(sent_at, |failed_at| failed_at.min(sent_at));
        // Registrations are refreshed every third of their TTL, so they survive an outage of half the TTL.
        if now.saturating_sub(since) > self.presence_ttl / 2 {
            self.reliable_since = now;
        }
    }

    /// Records that a request sent at `sent_at` got no response.
    pub fn record_failure(&mut self, sent_at: Duration) {
        let since = self.failing_since.get_or_insert(sent_at);
        *since = sent_at.min(*since);
    }

    /// Records that this machine's registration expired although the machine is alive. The same may have happened to
    /// other machines.
    pub fn record_presence_lost(&mut self, now: Duration) {
        self.reliable_since = now;
    }

    /// Returns the earliest time at which the scheduler may treat unregistered machines as dead. Returns `None` while
    /// the store is unreachable.
    pub fn earliest_declare_dead_time(&self) -> Option<Duration> {
        self.failing_since.is_none().then(|| self.reliable_since + self.presence_ttl)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn s(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn failover_waits_one_presence_ttl_after_startup() {
        assert_eq!(StoreReachability::new(s(10), s(100)).earliest_declare_dead_time(), Some(s(110)));
    }

    #[test]
    fn short_outage_does_not_restart_the_grace_period() {
        let mut contact = StoreReachability::new(s(10), s(0));
        contact.record_failure(s(50));
        assert_eq!(contact.earliest_declare_dead_time(), None);
        contact.record_success(s(54), s(55));
        assert_eq!(contact.earliest_declare_dead_time(), Some(s(10)));
    }

    #[test]
    fn long_outage_restarts_the_grace_period() {
        let mut contact = StoreReachability::new(s(10), s(0));
        contact.record_failure(s(50));
        contact.record_failure(s(70));
        contact.record_success(s(109), s(110));
        assert_eq!(contact.earliest_declare_dead_time(), Some(s(120)));
    }

    #[test]
    fn slow_response_counts_as_an_outage() {
        let mut contact = StoreReachability::new(s(10), s(0));
        contact.record_success(s(50), s(56));
        assert_eq!(contact.earliest_declare_dead_time(), Some(s(66)));
    }

    #[test]
    fn lost_presence_restarts_the_grace_period() {
        let mut contact = StoreReachability::new(s(10), s(0));
        contact.record_presence_lost(s(30));
        assert_eq!(contact.earliest_declare_dead_time(), Some(s(40)));
    }
}
