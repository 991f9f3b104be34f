//! Tracks the cluster version and detects that this member is too old for it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};

use tokio::sync::watch;

use muster_format::{MIN_DATA_VERSION, Version, max_supported_version};

/// The cluster version known to this member. All clones refer to the same value.
#[derive(Clone, Debug)]
pub struct ClusterVersion(Arc<ClusterVersionState>);

#[derive(Debug)]
struct ClusterVersionState {
    current: AtomicU16,
    /// Cluster version reported by a peer. It is set only if this build is too old for that version.
    required_upgrade: watch::Sender<Option<Version>>,
}

impl ClusterVersion {
    pub fn new(current: Version) -> Self {
        let (current, required_upgrade) = (AtomicU16::new(current.number()), watch::Sender::new(None));
        Self(Arc::new(ClusterVersionState { current, required_upgrade }))
    }

    /// Creates the tracker for a node that has not joined a cluster yet. It starts at the oldest supported version.
    pub fn before_join() -> Self {
        Self::new(MIN_DATA_VERSION)
    }

    /// Returns the cluster version in the locally applied state.
    pub fn current(&self) -> Version {
        Version::from_number(self.0.current.load(Ordering::Acquire))
    }

    pub fn set(&self, version: Version) {
        self.0.current.store(version.number(), Ordering::Release);
    }

    /// Records a cluster version reported by a peer, if this build is too old for it.
    pub fn record_required_version(&self, needed: Version) {
        if needed > max_supported_version() {
            self.0.required_upgrade.send_replace(Some(needed));
        }
    }

    /// Returns the Muster version to which this member must be upgraded. Returns `None` unless a peer has reported a
    /// cluster version that is too new for this build.
    pub fn required_upgrade_version(&self) -> Option<Version> {
        *self.0.required_upgrade.borrow()
    }

    /// Waits until a peer reports a cluster version that this build does not support, and returns it.
    pub async fn wait_until_upgrade_required(&self) -> Version {
        let mut needed = self.0.required_upgrade.subscribe();
        loop {
            if let Some(needed) = *needed.borrow_and_update() {
                return needed;
            }
            if needed.changed().await.is_err() {
                // Unreachable: `self` keeps the sender alive.
                std::future::pending::<()>().await;
            }
        }
    }
}
