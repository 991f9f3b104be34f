//! Follows the cluster through watches.

use std::collections::BTreeSet;
use std::sync::Arc;

use tokio::time::{Instant, timeout_at};

use muster_base::ids::UnitName;
use muster_client::Client;
use muster_model::records::adoption::ADOPTED_UNITS_DIR;
use muster_model::{ASSIGNMENTS_DIR, MACHINES_DIR, PLACEMENTS_DIR, UNITS_DIR};

use crate::{Changes, ClusterView, Directories, Mirrors, SnapshotFeed};

/// Keeps a [`ClusterView`] current through watches.
pub struct LiveClusterView {
    feed: SnapshotFeed,
    view: Arc<ClusterView>,
}

/// The current view, and how it differs from the previous one.
pub struct ViewUpdate {
    pub view: Arc<ClusterView>,
    pub changes: Changes,
    pub affected_units: BTreeSet<UnitName>,
}

impl LiveClusterView {
    /// Follows the units. The views omit machine settings, offline machines and machines with duplicate IDs.
    pub fn open(client: &Client) -> Self {
        let required = &[UNITS_DIR, PLACEMENTS_DIR, MACHINES_DIR, ASSIGNMENTS_DIR];
        Self::with_directories(client, Directories { required, optional: &[ADOPTED_UNITS_DIR] })
    }

    pub fn with_directories(client: &Client, directories: Directories<'static>) -> Self {
        Self { feed: SnapshotFeed::open(client, directories), view: Arc::default() }
    }

    pub fn mirrors(&self) -> &Mirrors {
        &self.feed.mirrors
    }

    /// Waits until the view may have changed. Cancel-safe.
    pub async fn changed(&mut self) {
        self.feed.mirrors.changed().await;
    }

    /// Returns `None` while the store has not been read. Copies the whole view if the caller still holds the previous one.
    pub fn update(&mut self) -> Option<ViewUpdate> {
        let view = Arc::make_mut(&mut self.view);
        let changes = self.feed.update(Arc::make_mut(&mut view.snapshot))?;
        Some(ViewUpdate { affected_units: view.refresh(&changes).0, changes, view: self.view.clone() })
    }

    pub fn view(&mut self) -> Option<Arc<ClusterView>> {
        self.update().map(|update| update.view)
    }

    /// Calls `condition` with the current view and after each change, until it returns a value. Returns `None` at
    /// `deadline`. Cancel-safe.
    pub async fn wait_until<T>(
        &mut self,
        deadline: Instant,
        mut condition: impl FnMut(&ClusterView) -> Option<T>,
    ) -> Option<T> {
        loop {
            let result = self.view().and_then(|view| condition(&view));
            // `timeout_at` alone would never expire while changes keep arriving.
            if result.is_some() || Instant::now() >= deadline {
                return result;
            }
            timeout_at(deadline, self.changed()).await.ok()?;
        }
    }
}

/// The unit state that a command waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AwaitedUnitState {
    /// Wait until the unit is active. The number is the version (generation) of the unit's record that its machine must
    /// have processed.
    Started(u64),
    /// Wait until the unit is loaded. The number is the version (generation) of the unit's record that its machine must
    /// have processed.
    Loaded(u64),
    /// Wait until the unit is inactive. The number is the version (generation) of the unit's record that its machine
    /// must have processed.
    Stopped(u64),
    /// Wait until the unit is removed from all machines. The string is the status to print afterwards, such as
    /// `unloaded`.
    Removed(&'static str),
}
