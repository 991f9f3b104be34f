//! Restarts the timers of expected heartbeats for beats that leave no receipt.

use muster_client::Client;
use muster_heartbeat::expected::{ExpectationStatus, write_receipt};
use muster_model::RecordTime;
use muster_model::records::expectation::ReceiptSource;

use super::pacing::has_elapsed;

/// Limit on the interval at which a heartbeat that stays alive restarts its timer.
const MAX_RENEWAL_SECONDS: u32 = 60;

/// Returns whether heartbeats that stay alive meet the expectation, and have not restarted its timer lately.
pub(super) fn needs_renewal(status: &ExpectationStatus, now: RecordTime) -> bool {
    let interval = (status.expectation.every_seconds / 4).clamp(1, MAX_RENEWAL_SECONDS);
    status.live_instances > 0
        && status.instances >= status.expectation.min
        && status.timer_started.is_none_or(|started| has_elapsed(started, interval.into(), now))
}

/// Returns whether a beat was due before the end of a store outage, and may have been lost. `status` is from before it.
pub(super) fn may_have_lost_beat(status: &ExpectationStatus, now: RecordTime) -> bool {
    let last = status.timer_started.max(status.last.as_ref().map(|(_, receipt)| receipt.at));
    !status.is_problem()
        && last.is_some_and(|last| has_elapsed(last, status.expectation.every_seconds.into(), now))
}

pub(super) async fn restart_timers(client: &Client, statuses: impl Iterator<Item = &ExpectationStatus>) {
    for ExpectationStatus { name, expectation, .. } in statuses {
        if let Err(error) = write_receipt(client, name, expectation, &ReceiptSource::Timer, 0).await {
            return tracing::warn!(heartbeat = %name, %error, "cannot restart the timer of an expected heartbeat");
        }
    }
}
