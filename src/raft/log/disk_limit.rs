//! Backpressure for a full log: the leader accepts no proposals and a follower accepts no entries.

use std::sync::atomic::{AtomicU64, Ordering};

use prometheus::IntCounter;
use tokio::sync::watch;

/// Current and maximum size of the log on disk, in bytes.
pub(crate) struct LogDiskLimit {
    bytes: AtomicU64,
    max_bytes: AtomicU64,
    full: watch::Sender<bool>,
    log_full_counter: IntCounter,
}

impl LogDiskLimit {
    /// Creates a tracker with no limit set. `log_full_counter` is incremented each time the log becomes full.
    pub(crate) fn new(log_full_counter: IntCounter) -> Self {
        let (bytes, max_bytes) = (AtomicU64::new(0), AtomicU64::new(u64::MAX));
        Self { bytes, max_bytes, full: watch::Sender::new(false), log_full_counter }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Acquire)
    }

    /// Accounts for a new segment file.
    pub(crate) fn add(&self, bytes: u64) {
        self.bytes.fetch_add(bytes, Ordering::AcqRel);
        self.update_full_flag();
    }

    /// Accounts for a deleted segment file.
    pub(crate) fn subtract(&self, bytes: u64) {
        self.bytes.fetch_sub(bytes, Ordering::AcqRel);
        self.update_full_flag();
    }

    /// Sets the size at which the log counts as full.
    pub(crate) fn set_limit(&self, bytes: u64) {
        self.max_bytes.store(bytes, Ordering::Release);
        self.update_full_flag();
    }

    pub(crate) async fn wait_below_limit(&self) {
        // Cannot fail: `self` keeps the sender alive.
        let _ = self.full.subscribe().wait_for(|full| !full).await;
    }

    fn update_full_flag(&self) {
        let mut seen = (0, 0);
        let changed = self.full.send_if_modified(|was_full| {
            // Read the sizes under the watch channel's lock, so that a concurrent update cannot publish a stale result.
            seen = (self.bytes(), self.max_bytes.load(Ordering::Acquire));
            let full = seen.0 >= seen.1;
            std::mem::replace(was_full, full) != full
        });
        let (bytes, limit) = seen;
        match (changed, bytes >= limit) {
            (true, true) => {
                self.log_full_counter.inc();
                tracing::warn!(
                    bytes,
                    limit_bytes = limit,
                    "Raft log is at its disk limit; writes block until a snapshot completes"
                );
            }
            (true, false) => {
                tracing::info!(bytes, limit_bytes = limit, "Raft log is below its disk limit; writes resume")
            }
            (false, _) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn writers_wait_while_the_log_is_at_its_limit() {
        let disk_limit = LogDiskLimit::new(IntCounter::new("times", "times").unwrap());
        assert!(disk_limit.wait_below_limit().now_or_never().is_some());
        disk_limit.add(10);
        disk_limit.set_limit(10);
        let mut first = Box::pin(disk_limit.wait_below_limit());
        assert!((&mut first).now_or_never().is_none());
        disk_limit.add(1);
        assert!(disk_limit.wait_below_limit().now_or_never().is_none());
        disk_limit.subtract(2);
        assert!(first.now_or_never().is_some());
        disk_limit.set_limit(9);
        assert!(disk_limit.wait_below_limit().now_or_never().is_none());
        assert_eq!(disk_limit.log_full_counter.get(), 2, "it was full twice");
    }
}
