//! The sender's writes for expected heartbeats: timers for beats that leave no receipt, the machines that metadata selects, and
//! the marks of overdue heartbeats.

use std::collections::BTreeMap;

use muster_base::util::collect::CollectMap;
use muster_client::Client;
use muster_heartbeat::expected::{ExpectationState, ExpectationStatus};
use muster_heartbeat::receipts::restart_timer;
use muster_heartbeat::selection::SelectionChange;
use muster_model::RecordTime;
use muster_model::records::expectation::{OverdueMark, Receipt};
use muster_model::records::heartbeat::HeartbeatName;

use super::pacing::has_elapsed;

/// Limit on the interval at which a heartbeat that stays alive restarts its timer.
const MAX_RENEWAL_SECONDS: u32 = 60;
/// Limit on the writes between two readings of the cluster, which must not hold up the next.
const MAX_WRITES_PER_ROUND: usize = 100;

/// Returns whether heartbeats that stay alive meet the expectation, and have not restarted its timer lately.
pub(super) fn needs_renewal(status: &ExpectationStatus, now: RecordTime) -> bool {
    let interval = (status.expectation.every_seconds / 4).clamp(1, MAX_RENEWAL_SECONDS);
    status.live_instances > 0
        && status.instances >= status.expectation.required_instances()
        && status.timer_started.is_none_or(|started| has_elapsed(started, interval.into(), now))
}

/// Returns whether a beat was due before the end of a store outage, and may have been lost. `status` is from before it.
pub(super) fn may_have_lost_beat(status: &ExpectationStatus, now: RecordTime) -> bool {
    let last = status.timer_started.max(status.last.as_ref().map(|(_, receipt)| receipt.at));
    // A wrapped job delivers its result late. If it cannot, the result may have been a failure.
    !status.is_problem()
        && !status.last.as_ref().is_some_and(|(_, receipt)| receipt.is_retried)
        && last
            .is_some_and(|last| has_elapsed(last, last.age_seconds(status.expectation.next_due(last)), now))
}

pub(super) async fn restart_timers(client: &Client, statuses: impl Iterator<Item = &ExpectationStatus>) {
    for ExpectationStatus { name, expectation, .. } in statuses {
        if let Err(error) = restart_timer(client, name, expectation).await {
            return tracing::warn!(heartbeat = %name, %error, "cannot restart the timer of an expected heartbeat");
        }
    }
}

pub(super) async fn update_selections(client: &Client, changes: &[SelectionChange]) {
    for change in changes.iter().take(MAX_WRITES_PER_ROUND) {
        if let Err(error) = change.apply(client).await {
            return tracing::warn!(heartbeat = %change.name, %error, "cannot update the machines of an expected heartbeat");
        }
    }
}

/// Keeps the marks that say since when a heartbeat is overdue. They outlast its receipts, and give the timeline its events.
#[derive(Default)]
pub(super) struct OverdueMarker {
    last_beats: BTreeMap<HeartbeatName, Receipt>,
}

impl OverdueMarker {
    pub(super) async fn update(&mut self, client: &Client, statuses: &[ExpectationStatus], now: RecordTime) {
        let last_beat = |status: &ExpectationStatus| {
            let last = match status.live_instances {
                0 => status
                    .last_beat()
                    .into_iter()
                    .chain(self.last_beats.get(&status.name).copied())
                    .max_by_key(|it| it.at),
                _ => Some(Receipt::new(now.into(), 0)),
            };
            // With expected machines, the last beat is not that of the overdue one.
            Some((status.name.clone(), last.filter(|_| status.machines.is_empty())?))
        };
        self.last_beats = statuses.iter().filter_map(last_beat).collect_map();
        let is_overdue = |status: &ExpectationStatus| status.state == ExpectationState::Overdue;
        let outdated = statuses.iter().filter(|status| is_overdue(status) != status.overdue.is_some());
        for status in outdated.take(MAX_WRITES_PER_ROUND) {
            let (key, last) = (OverdueMark::key(&status.name), self.last_beats.get(&status.name).copied());
            let written = match is_overdue(status) {
                true => client.put_record(&key, &OverdueMark { since: now, last }, None).await.map(drop),
                false => client.delete_if_present(key.path(), false).await.map(drop),
            };
            if let Err(error) = written {
                return tracing::warn!(heartbeat = %status.name, %error, "cannot record whether a heartbeat is overdue");
            }
        }
    }
}
