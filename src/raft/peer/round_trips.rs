//! The results of pings: the round trip to each other member, and what it reports about its links.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::ErrorKind;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use super::wire::LinkReport;

/// Minimum round-trip time at which requests are pipelined. On faster links, waiting for each reply costs little and
/// produces larger batches.
pub(crate) const MIN_RTT_FOR_PIPELINING: Duration = Duration::from_millis(5);

/// Number of recent pings used to compute a member's median round-trip time.
const MAX_RTT_SAMPLES: usize = 5;

/// Round-trip time of a successful ping, or the error kind of a failed one.
pub(crate) type PingResult = Result<Duration, ErrorKind>;

/// Recent ping results for each member. All clones refer to the same data.
#[derive(Clone, Debug, Default)]
pub(crate) struct RoundTripTimes(Arc<Mutex<PingTable>>);

#[derive(Debug, Default)]
struct PingTable {
    members: BTreeMap<u64, PingHistory>,
    voters: BTreeSet<u64>,
}

#[derive(Debug, Default)]
struct PingHistory {
    samples: VecDeque<Duration>,
    /// Median of the recent round-trip times, which ignores a single slow reply. It keeps its last value while the
    /// member is unreachable.
    median: Duration,
    latest_error: Option<ErrorKind>,
    /// The latest answer, with the time of its arrival.
    latest_report: Option<(LinkReport, Instant)>,
    /// Arrival of the member's latest own ping.
    latest_ping_received: Option<Instant>,
}

impl RoundTripTimes {
    /// Discards the ping results of members that have left the cluster, and updates the set of voters.
    pub(crate) fn set_members(&self, members: &BTreeSet<u64>, voters: BTreeSet<u64>) {
        let mut table = self.lock();
        table.members.retain(|id, _| members.contains(id));
        table.voters = voters;
    }

    pub(crate) fn record(&self, id: u64, result: PingResult) {
        let mut table = self.lock();
        let history = table.members.entry(id).or_default();
        history.latest_error = result.err();
        let Ok(round_trip) = result else { return };
        history.samples.push_front(round_trip);
        history.samples.truncate(MAX_RTT_SAMPLES);
        let mut sorted = Vec::from(history.samples.clone());
        sorted.sort_unstable();
        history.median = sorted[(sorted.len() - 1) / 2];
    }

    pub(crate) fn record_link_report(&self, id: u64, report: LinkReport) {
        self.lock().members.entry(id).or_default().latest_report = Some((report, Instant::now()));
    }

    pub(crate) fn record_ping_received(&self, id: u64) {
        if let Some(history) = self.lock().members.get_mut(&id) {
            history.latest_ping_received = Some(Instant::now());
        }
    }

    pub(crate) fn has_received_ping(&self, id: u64, max_age: Duration) -> bool {
        let received_at = self.lock().members.get(&id).and_then(|history| history.latest_ping_received);
        received_at.is_some_and(|received_at| received_at.elapsed() <= max_age)
    }

    /// Returns the latest answer of member `id`, unless it is older than `max_age`.
    pub(crate) fn link_report(&self, id: u64, max_age: Duration) -> Option<LinkReport> {
        let (report, received_at) = self.lock().members.get(&id)?.latest_report?;
        (received_at.elapsed() <= max_age).then_some(report)
    }

    /// Returns the median round-trip time to member `id`, or an error if the latest ping failed. Returns `None` before
    /// the first ping.
    pub(crate) fn ping_result(&self, id: u64) -> Option<PingResult> {
        self.lock().members.get(&id).map(|history| history.latest_error.map_or(Ok(history.median), Err))
    }

    /// Returns the median round-trip time to member `id`, or zero if the member has never replied.
    pub(crate) fn member_rtt(&self, id: u64) -> Duration {
        self.lock().members.get(&id).map(|history| history.median).unwrap_or_default()
    }

    pub(crate) fn max_voter_rtt(&self) -> Duration {
        let table = self.lock();
        let voters = table.voters.iter().filter_map(|id| table.members.get(id));
        voters.map(|history| history.median).max().unwrap_or_default()
    }

    fn lock(&self) -> MutexGuard<'_, PingTable> {
        self.0.lock().expect("round trips lock poisoned")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_delayed_reply_a_learner_and_a_removed_member_do_not_extend_timeouts() {
        let (round_trips, ms) = (RoundTripTimes::default(), Duration::from_millis);
        round_trips.set_members(&[7, 8].into(), [7].into());
        round_trips.record(8, Ok(ms(900)));
        for sample in [100, 3000] {
            round_trips.record(7, Ok(ms(sample)));
        }
        assert_eq!(round_trips.max_voter_rtt(), ms(100));
        round_trips.record(7, Err(ErrorKind::TimedOut));
        assert_eq!(round_trips.ping_result(7), Some(Err(ErrorKind::TimedOut)));
        assert_eq!(round_trips.max_voter_rtt(), ms(100));
        round_trips.set_members(&[8].into(), BTreeSet::new());
        assert_eq!((round_trips.ping_result(7), round_trips.max_voter_rtt()), (None, Duration::ZERO));
    }
}
