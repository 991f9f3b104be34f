//! Periodic timers that wake an idle node as rarely as possible.
//!
//! Tokio's timer wheel wakes its thread twice for a sleep of more than 64 ms, and independent sleeps drift apart. A
//! [`Ticker`] uses a timerfd, and all tickers count from one origin, so that their ticks coincide.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use nix::sys::timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::Notify;

pub(crate) const HOUSEKEEPING_INTERVAL: Duration = Duration::from_secs(1);

static TICK_START_TIME: LazyLock<Instant> = LazyLock::new(Instant::now);

pub struct Ticker {
    timer: TimerFd,
    expired: AsyncFd<OwnedFd>,
}

impl Ticker {
    pub fn new() -> io::Result<Self> {
        let timer =
            TimerFd::new(ClockId::CLOCK_MONOTONIC, TimerFlags::TFD_NONBLOCK | TimerFlags::TFD_CLOEXEC)?;
        #[allow(
            deprecated,
            reason = "its successor is unsafe; this is sound for an `OwnedFd` that is never replaced"
        )]
        let expired = AsyncFd::with_interest(timer.as_fd().try_clone_to_owned()?, Interest::READABLE)?;
        Ok(Self { timer, expired })
    }

    /// Waits until the next multiple of `period`, which must not be zero.
    pub async fn tick(&mut self, period: Duration) {
        let since_last =
            Duration::from_nanos((TICK_START_TIME.elapsed().as_nanos() % period.as_nanos()) as u64);
        // The timerfd never needs to be read, because setting the timer also resets its expiration count.
        let expiration = Expiration::OneShot((period - since_last).into());
        self.timer.set(expiration, TimerSetTimeFlags::empty()).expect("the timer and its delay are valid");
        match self.expired.readable().await {
            Ok(mut ready) => ready.clear_ready(),
            // The runtime is shutting down.
            Err(_) => std::future::pending().await,
        }
    }
}

/// Shared timer that wakes all periodic background checks together, once per [`HOUSEKEEPING_INTERVAL`].
#[derive(Clone, Default)]
pub struct HousekeepingTimer(Arc<Notify>);

impl HousekeepingTimer {
    pub async fn run(self, mut ticker: Ticker) {
        loop {
            ticker.tick(HOUSEKEEPING_INTERVAL).await;
            self.0.notify_waiters();
        }
    }

    pub async fn tick(&self) {
        self.0.notified().await;
    }
}
