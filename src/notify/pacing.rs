//! The delays of notifications, and the timing of retries and pings.

use std::time::Duration;

use muster_client::ChannelError;
use muster_model::RecordTime;
use muster_model::records::notify::{DeliveryError, DeliveryRetry, DeliveryStatus};

/// Limit on a receiver's `Retry-After`.
const MAX_RETRY_AFTER_SECONDS: u64 = 86_400;
/// Times are whole seconds, so a difference of two is at least the one second that Slack demands.
pub(super) const MIN_REQUEST_GAP_SECONDS: u64 = 2;
/// Amount by which the clock of an earlier sender may have been ahead.
const MAX_CLOCK_SKEW_SECONDS: u64 = 300;

/// Times in seconds.
#[derive(Clone, Copy, Debug)]
pub struct Timing {
    /// Time for which most problems must last before they are reported.
    pub delay: u64,
    /// Time for which a problem must be gone before it is over.
    pub recovery: u64,
    /// Time within which a problem that comes back counts as flapping.
    pub flapping: u64,
    /// Time for which news waits for more news.
    pub collect: u64,
    /// Minimum time between two messages on a channel.
    pub interval: u64,
    pub repeat: u64,
    pub ping: u64,
    pub max_retry: u64,
    /// Time between two readings of the problem list.
    pub poll: u64,
}

impl Default for Timing {
    fn default() -> Self {
        Self::divided_by(1)
    }
}

impl Timing {
    /// Returns shorter times, for tests.
    pub fn divided_by(divisor: u64) -> Self {
        let time = |seconds: u64| seconds.div_ceil(divisor.max(1));
        Self {
            delay: time(60),
            recovery: time(60),
            flapping: time(1800),
            collect: time(30),
            interval: time(300),
            repeat: time(86_400),
            ping: time(60),
            max_retry: time(60),
            poll: time(2),
        }
    }

    pub(super) fn poll_interval(&self) -> Duration {
        Duration::from_secs(self.poll)
    }

    /// Returns the times for a receiver. ntfy.sh allows 250 messages a day, and so one in six minutes.
    pub(super) fn for_host(self, host: &str) -> Self {
        if host == "ntfy.sh" { Self { interval: self.interval * 6 / 5, ..self } } else { self }
    }
}

/// Returns whether `seconds` have passed. A time far in the future comes from a wrong clock, and holds up nothing.
pub(super) fn has_elapsed(since: RecordTime, seconds: u64, now: RecordTime) -> bool {
    since.age_seconds(now.into()) >= seconds || now.age_seconds(since.into()) > MAX_CLOCK_SKEW_SECONDS
}

/// Returns whether the last request to a channel, whatever its result, is at least `seconds` old.
pub(super) fn has_rested(status: &DeliveryStatus, seconds: u64, now: RecordTime) -> bool {
    let last = status.last_delivery.max(status.last_error.as_ref().map(|error| error.at));
    last.is_none_or(|last| has_elapsed(last, seconds, now))
}

/// Returns whether the backoff allows a request.
pub(super) fn may_attempt(status: &DeliveryStatus, now: RecordTime) -> bool {
    has_rested(status, status.retry.map_or(0, |retry| retry.delay_seconds).max(MIN_REQUEST_GAP_SECONDS), now)
}

/// Makes a failure a problem if it has lasted too long while the receiver's `Retry-After` allows no attempt. Returns whether it has.
pub(super) fn note_lasting_failure(status: &mut DeliveryStatus, now: RecordTime, timing: &Timing) -> bool {
    let is_waiting = !may_attempt(status, now);
    let retry = status
        .retry
        .as_mut()
        .filter(|retry| is_waiting && has_elapsed(retry.failing_since, timing.interval, now));
    retry.is_some_and(|retry| !std::mem::replace(&mut retry.is_problem, true))
}

pub(super) fn record_attempt(
    status: &mut DeliveryStatus,
    result: &Result<(), ChannelError>,
    now: RecordTime,
    timing: &Timing,
) {
    let Err(error) = result else {
        (status.last_delivery, status.retry) = (Some(now), None);
        return;
    };
    let before = status.retry.unwrap_or(DeliveryRetry {
        failing_since: now,
        delay_seconds: MIN_REQUEST_GAP_SECONDS,
        is_problem: false,
    });
    // A slow receiver must get no more messages than any other.
    let backoff = if error.is_permanent || error.may_have_arrived {
        timing.interval
    } else {
        before.delay_seconds.saturating_mul(2).min(timing.max_retry)
    };
    // The delay counts from `now`, which is truncated and so lies up to a second before the answer.
    let requested = error.retry_after_seconds.map_or(0, |seconds| seconds.min(MAX_RETRY_AFTER_SECONDS) + 1);
    status.last_error = Some(DeliveryError { at: now, text: error.text.clone() });
    status.retry = Some(DeliveryRetry {
        failing_since: before.failing_since,
        delay_seconds: backoff.max(requested),
        is_problem: before.is_problem
            || error.is_permanent
            || has_elapsed(before.failing_since, timing.interval, now),
    });
}
