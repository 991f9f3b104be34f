//! Records when this member loses and regains other members or the quorum. The entries are local, because nothing can
//! be replicated without a quorum.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::time::{Duration, Instant};

use muster_model::journal::{JournalChange, MemberObservation};
use muster_raft::RaftNode;

use super::recorder::JournalRecorder;

/// Time for which a failure must last to be recorded. An ordinary election or restart takes less.
pub(super) const MIN_OUTAGE: Duration = Duration::from_secs(3);

#[derive(Debug, Default)]
struct OutageTracker {
    since: Option<Instant>,
    is_recorded: bool,
}

impl OutageTracker {
    /// Returns the duration of the outage so far if its beginning or end must be recorded now.
    fn update(&mut self, is_failing: bool, now: Instant) -> Option<Duration> {
        let since = if is_failing { *self.since.get_or_insert(now) } else { self.since.take()? };
        let is_outage = is_failing && now - since >= MIN_OUTAGE;
        (std::mem::replace(&mut self.is_recorded, is_outage) != is_outage).then(|| now - since)
    }
}

/// Records outages until the future is dropped.
pub(super) async fn record_outages(recorder: &JournalRecorder, node: &RaftNode) {
    let (mut quorum, mut peers) = (OutageTracker::default(), BTreeMap::<u64, OutageTracker>::new());
    let record = |text, observation| {
        recorder.record_local_change(JournalChange::Member {
            text,
            observation: Some(observation),
            problem: None,
        });
    };
    let name_of = |id| node.state().read().member_name(id);
    loop {
        node.housekeeping_tick().await;
        let (own_id, members, now) = (node.identity().member, node.members(), Instant::now());
        // A member without a name has never started, so it has not failed either.
        let me = name_of(own_id);
        if me.is_empty() || !members.contains_key(&own_id) {
            continue;
        }
        peers.retain(|id, _| members.contains_key(id));
        for id in members.into_keys() {
            let name = name_of(id);
            let Some(result) = node.ping_result(id).filter(|_| !name.is_empty()) else { continue };
            if peers.entry(id).or_default().update(result.is_err(), now).is_none() {
                continue;
            }
            match result {
                Ok(_) => record(
                    format!("store member {name} is reachable from {me} again"),
                    MemberObservation::Reachable(name),
                ),
                Err(error) => record(
                    format!("store member {name} is unreachable from {me}: {}", describe_ping_error(error)),
                    MemberObservation::Unreachable(name),
                ),
            }
        }
        let has_leader = node.healthy_leader().is_some();
        match quorum.update(!has_leader, now).map(|time| time.as_secs()) {
            Some(seconds) if has_leader => record(
                format!("store member {me} has a quorum again after {seconds}s"),
                MemberObservation::QuorumRestored,
            ),
            Some(_) => record(
                format!(
                    "store member {me} lost the quorum: it has no leader that a majority of the {} voters follows",
                    node.voters().len()
                ),
                MemberObservation::QuorumLost,
            ),
            None => {}
        }
    }
}

fn describe_ping_error(error: ErrorKind) -> String {
    match error {
        ErrorKind::ConnectionRefused => "its machine refuses the connection".into(),
        ErrorKind::TimedOut | ErrorKind::HostUnreachable => "it does not answer".into(),
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lasting_failure_is_recorded_and_only_once() {
        let (mut tracker, start) = (OutageTracker::default(), Instant::now());
        let recorded: Vec<_> = (0..)
            .zip(".xx.xxxxxx..".chars())
            .filter_map(|(second, mark)| {
                Some((second, tracker.update(mark == 'x', start + Duration::from_secs(second))?.as_secs()))
            })
            .collect();
        assert_eq!(recorded, [(7, 3), (10, 6)]);
    }
}
