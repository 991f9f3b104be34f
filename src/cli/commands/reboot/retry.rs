//! Retries store requests during a rollout.

use std::time::Duration;

use muster_base::util::backoff::Backoff;
use muster_base::util::log_throttle::LogThrottle;
use muster_reboot::RebootError;

use crate::Failure;

pub(super) const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Number of access-denied errors after which the command stops waiting. Retrying forever would not help, because
/// missing permissions do not fix themselves.
pub(super) const MAX_ACCESS_DENIED_ERRORS: usize = 5;

/// Retries a store operation until it succeeds. There is no time limit, because the store may be unavailable while its
/// leader reboots. Gives up if the reboot group does not exist or access is denied repeatedly.
pub(super) async fn with_retries<T>(
    operation: impl AsyncFnMut() -> Result<T, RebootError>,
) -> Result<T, Failure> {
    let (mut refusals, error_log) = (0, LogThrottle::log_once_until_reset());
    let on_error = |error: RebootError| {
        refusals += usize::from(matches!(&error, RebootError::Store { cause, .. } if cause.is_denied()));
        if refusals == MAX_ACCESS_DENIED_ERRORS || matches!(error, RebootError::NoGroup(_)) {
            return Err(Failure::from(error));
        }
        let message = error.to_string();
        if error_log.should_log(&message).is_some() {
            errln!("muster: {message}; still waiting");
        }
        Ok(())
    };
    Backoff::new(RETRY_DELAY, 2 * RETRY_DELAY).retry(operation, on_error).await
}
