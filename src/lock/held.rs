//! Keeps a lock that has been granted, and says when its holder must stop.

use std::pin::pin;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::time::{Instant, sleep, sleep_until};

/// The holder's key or lease no longer exists.
pub struct LockMissingError;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockLossReason {
    /// Refreshes of the lock's key are failing, but the key has not expired yet.
    MayExpire,
    /// The holder's key has expired or was deleted, so another process may hold the lock.
    Lost,
}

impl LockLossReason {
    /// Returns the time for SIGKILL: now if the lock is lost, and otherwise when only a third of its TTL remains.
    pub fn kill_time(self, lock: &impl HeldLock) -> Instant {
        match self {
            Self::MayExpire => lock.refreshed_at() + lock.ttl() - lock.ttl() / 3,
            Self::Lost => Instant::now(),
        }
    }
}

/// A lock that this process holds, on either API.
pub trait HeldLock {
    fn ttl(&self) -> Duration;

    /// Returns the time at which the last successful refresh was sent.
    fn refreshed_at(&self) -> Instant;

    /// Restarts the TTL. After a failure other than a missing lock, returns `Ok` and leaves [`Self::refreshed_at`] as it is.
    fn refresh(&mut self) -> BoxFuture<'_, Result<(), LockMissingError>>;

    /// Returns a future that ends as soon as the holder's key is seen to be gone.
    fn removal(&self) -> BoxFuture<'static, ()>;
}

/// Refreshes `lock`, and calls `on_refresh` after each success. Returns when the key is gone, or when no refresh has
/// succeeded for a third of the TTL.
pub async fn keep_alive(lock: &mut impl HeldLock, mut on_refresh: impl FnMut()) -> LockLossReason {
    let (mut removal, ttl) = (pin!(lock.removal()), lock.ttl());
    loop {
        let lost_at = lock.refreshed_at() + ttl / 3;
        let refresh = async {
            sleep(ttl / 10).await;
            lock.refresh().await
        };
        tokio::select! {
            () = &mut removal => return LockLossReason::Lost,
            () = sleep_until(lost_at) => return LockLossReason::MayExpire,
            refreshed = refresh => if refreshed.is_err() {
                return LockLossReason::Lost;
            },
        }
        if lock.refreshed_at() + ttl / 3 > lost_at {
            on_refresh();
        }
    }
}
