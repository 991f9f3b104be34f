//! Raft's timeouts as a function of the `election_timeout` setting and the measured round trip.

use std::time::Duration;

/// Number of failed elections after which the random part of the election timeout stops doubling.
const MAX_BACKOFF_DOUBLINGS: u32 = 5;

/// Computes the timeouts between members from the configured election timeout and the measured round-trip time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RaftTimeouts {
    /// The `election_timeout` setting.
    pub election_timeout: Duration,
    /// Round trip to the farthest voter.
    pub round_trip: Duration,
}

impl RaftTimeouts {
    /// Extends the timeout `base` by four network round trips. Two round trips allow for forwarding a request through
    /// the leader. The other two allow for retransmitting a lost packet.
    pub fn add_latency_allowance(self, base: Duration) -> Duration {
        base + self.round_trip * 4
    }

    /// Returns how long a follower refuses to vote after each message from its leader.
    pub fn leader_lease_duration(self) -> Duration {
        self.election_timeout / 2 + self.round_trip
    }

    /// Time without a message from the leader after which a follower campaigns. `jitter` is in 0..1.
    pub fn leader_loss_timeout(self, jitter: f64) -> Duration {
        self.election_timeout * 9 / 10 + self.round_trip + self.jitter_range().mul_f64(jitter)
    }

    /// Returns the delay between election attempts while there is no leader. The delay includes three network round
    /// trips, so that the previous attempt can finish its Pre-Vote, vote and first heartbeat.
    pub fn campaign_retry_delay(self, failed_elections: u32, jitter: f64) -> Duration {
        let range = self.jitter_range() * (1 << failed_elections.min(MAX_BACKOFF_DOUBLINGS));
        self.election_timeout * 2 / 5
            + self.round_trip * 3
            + range.min(self.add_latency_allowance(self.election_timeout * 2)).mul_f64(jitter)
    }

    /// Returns how long the leader may go without an acknowledgement from a quorum before it pauses the clock that
    /// expires TTLs.
    pub fn ttl_clock_pause_threshold(self) -> Duration {
        self.add_latency_allowance(self.election_timeout / 2)
    }

    /// Returns how long the leader waits for a quorum's acknowledgement before it refuses writes.
    pub fn quorum_loss_timeout(self) -> Duration {
        self.add_latency_allowance(self.election_timeout)
    }

    /// Time without a message after which a member counts as unreachable.
    pub fn member_loss_timeout(self) -> Duration {
        self.add_latency_allowance(self.election_timeout * 2)
    }

    /// Returns the range of the random delay added to election timeouts. The range grows with the round trip, because
    /// two candidates that start within half a round trip of each other split the vote.
    fn jitter_range(self) -> Duration {
        (self.election_timeout / 10).max(self.round_trip * 2)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_round_trip(round_trip_ms: u64) -> RaftTimeouts {
        RaftTimeouts {
            election_timeout: Duration::from_secs(1),
            round_trip: Duration::from_millis(round_trip_ms),
        }
    }

    #[test]
    fn on_a_local_network_a_follower_campaigns_within_the_election_timeout() {
        assert_eq!(
            [0.0, 1.0].map(|jitter| with_round_trip(0).leader_loss_timeout(jitter).as_millis()),
            [900, 1000]
        );
    }

    #[test]
    fn the_vote_lease_ends_before_the_first_follower_campaigns() {
        for timeouts in [0, 1, 120, 400, 2000].map(with_round_trip) {
            assert!(timeouts.leader_lease_duration() < timeouts.leader_loss_timeout(0.0), "{timeouts:?}");
        }
    }

    #[test]
    fn failed_elections_back_off_up_to_a_limit() {
        let latest = |failed| with_round_trip(0).campaign_retry_delay(failed, 1.0).as_millis();
        assert_eq!([0, 1, 2, 5, u32::MAX].map(latest), [500, 600, 800, 2400, 2400]);
    }
}
