//! Raft's timeouts as a function of the `election_timeout` setting and the measured round trip.

use std::time::Duration;

/// Number of failed elections after which the random part of the election timeout stops doubling.
const MAX_BACKOFF_DOUBLINGS: u32 = 5;

/// Number of times that a follower campaigns early after its leader has crashed.
const CAMPAIGNS_AFTER_CRASH: u32 = 3;

/// Lower bound of [`RaftTimeouts::link_timeout`]. It spans several pings.
const MIN_LINK_TIMEOUT: Duration = Duration::from_secs(3);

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

    /// Returns when a follower campaigns, counted from the moment that it notices the leader's crash. The `survivors` take
    /// turns by `rank`, so that they do not split the vote. Turns double in length, in case disks are slow.
    pub fn campaign_delays_after_crash(
        self,
        rank: usize,
        survivors: usize,
    ) -> impl Iterator<Item = Duration> {
        let [rank, survivors] = [rank, survivors].map(|it| u32::try_from(it).unwrap_or(u32::MAX));
        let turn = self.election_timeout / 50 + self.round_trip * 3;
        // The first follower waits a little, so that the others notice the crash too.
        let start = self.election_timeout / 200;
        let delays = (0..CAMPAIGNS_AFTER_CRASH).map(move |round| {
            let length = 1 << round;
            start + turn * survivors * (length - 1) + turn * rank * length
        });
        delays.filter(move |delay| *delay < self.leader_loss_timeout(0.0))
    }

    /// Returns how long the leader may go without an acknowledgement from a quorum before it pauses the clock that
    /// expires TTLs.
    pub fn ttl_clock_pause_threshold(self) -> Duration {
        self.add_latency_allowance(self.election_timeout / 2)
    }

    /// Returns how long the leader waits for a quorum's acknowledgement before it refuses writes. It steps down
    /// after as long again.
    pub fn quorum_loss_timeout(self) -> Duration {
        self.add_latency_allowance(self.election_timeout)
    }

    /// Time without a message after which a member counts as unreachable.
    pub fn member_loss_timeout(self) -> Duration {
        self.add_latency_allowance(self.election_timeout * 2)
    }

    /// Time without an answer to a ping after which a member's link counts as broken.
    pub fn link_timeout(self) -> Duration {
        self.member_loss_timeout().max(MIN_LINK_TIMEOUT)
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
    fn after_a_crash_followers_take_turns_until_the_election_timeout() {
        let delays = |round_trip_ms, rank| -> Vec<u128> {
            with_round_trip(round_trip_ms)
                .campaign_delays_after_crash(rank, 2)
                .map(|it| it.as_millis())
                .collect()
        };
        assert_eq!([delays(0, 0), delays(0, 1)], [[5, 45, 125], [25, 85, 205]]);
        assert_eq!([delays(400, 0), delays(400, 1)], [[5], [1225]]);
    }

    #[test]
    fn failed_elections_back_off_up_to_a_limit() {
        let latest = |failed| with_round_trip(0).campaign_retry_delay(failed, 1.0).as_millis();
        assert_eq!([0, 1, 2, 5, u32::MAX].map(latest), [500, 600, 800, 2400, 2400]);
    }
}
