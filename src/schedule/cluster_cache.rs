//! Keeps the cluster state current between scheduling rounds, and tells how much of it a round must plan.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use muster_base::ids::{MachineId, UnitName};
use muster_client::{Client, Mirror};
use muster_cluster::{ClusterView, Directories, Mirrors, Snapshot, SnapshotFeed, set_entry};
use muster_model::homes::{parse_old_data_notice_key, transfer};
use muster_model::records::budget::BUDGETS_DIR;
use muster_model::records::patch::ReturnRequest;
use muster_model::records::reboot;
use muster_model::records::run::{RUNS_DIR, RunId, RunProgress, parse_run_assignment_key};
use muster_model::timer_services::timers_with_services;
use muster_model::{
    ASSIGNMENTS_DIR, HEARTBEATS_DIR, LEASE_GUARDS_DIR, LOCKSMITH_DIR, MACHINE_SETTINGS_DIR, MACHINES_DIR,
    PLACEMENTS_DIR, REBALANCE_DIR, REBALANCE_REQUEST_KEY, REBOOT_DIR, UNITS_DIR,
};

use super::engine::writer::ModifiedIndexByKey;
use super::migration::is_outdated;

const DIRECTORIES: Directories<'static> = Directories {
    required: &[UNITS_DIR, PLACEMENTS_DIR, MACHINES_DIR, ASSIGNMENTS_DIR, MACHINE_SETTINGS_DIR],
    optional: &[
        HEARTBEATS_DIR,
        LEASE_GUARDS_DIR,
        REBALANCE_DIR,
        REBOOT_DIR,
        BUDGETS_DIR,
        LOCKSMITH_DIR,
        RUNS_DIR,
    ],
};
/// Directories in which any change makes the scheduler plan all units.
const FULL_ROUND_DIRS: [&str; 6] =
    [transfer::PROGRESS_DIR, LEASE_GUARDS_DIR, REBALANCE_DIR, BUDGETS_DIR, LOCKSMITH_DIR, RUNS_DIR];

/// Maximum number of changed units that are planned individually.
const MAX_INCREMENTAL_UNITS: usize = 100;

/// The store's records as of the start of the current round.
pub(super) struct ClusterCache {
    /// Includes the placements and homes that this round has written.
    pub cluster: ClusterView,
    /// The indexes of the snapshot, plus those of this round's writes. Every write is conditional on them.
    pub modified_indexes: ModifiedIndexByKey,
    /// Progress of the `muster run` commands; `None` until it has loaded.
    pub runs: Option<BTreeMap<RunId, RunProgress>>,
    /// A heartbeat has changed since the conditions were last planned.
    pub has_new_heartbeats: bool,
    /// The last full round has left something that a heartbeat can let proceed. Otherwise heartbeats cause no planning.
    pub waits_for_heartbeats: bool,
    feed: SnapshotFeed,
    /// The number of history losses when the mirrors were last told to reload.
    history_losses: u64,
    is_stale: bool,
    needs_full_round: bool,
}

/// The part of the cluster state that has changed since the cache was last refreshed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ChangeScope {
    Nothing,
    Units(BTreeSet<UnitName>),
    Everything,
}

impl ClusterCache {
    pub(crate) fn open(client: &Client) -> Self {
        let (cluster, modified_indexes) = Default::default();
        let feed = SnapshotFeed::open(client, DIRECTORIES);
        Self {
            cluster,
            modified_indexes,
            runs: None,
            has_new_heartbeats: false,
            waits_for_heartbeats: false,
            feed,
            history_losses: 0,
            is_stale: true,
            needs_full_round: false,
        }
    }

    pub(crate) fn mirrors(&self) -> &Mirrors {
        &self.feed.mirrors
    }

    /// Makes the next refresh derive the whole state again.
    pub(crate) fn invalidate(&mut self) {
        self.is_stale = true;
    }

    /// Makes the scheduler plan all units in its next round.
    pub(crate) fn request_full_round(&mut self) {
        self.needs_full_round = true;
    }

    /// Applies the store's changes. Returns which parts have changed and the store index, or `None` if a required
    /// directory has not loaded or is missing, or if a unit's record must be migrated first.
    pub(crate) fn refresh(&mut self) -> Option<(ChangeScope, u64)> {
        if !self.align_mirrors() {
            return None;
        }
        let changes = self.feed.update(Arc::make_mut(&mut self.cluster.snapshot))?;
        let touches = |directory: &str| {
            changes.has_reloaded
                || changes
                    .keys
                    .iter()
                    .any(|key| key.starts_with(directory) && !reboot::is_queue_outline_key(key))
        };
        self.has_new_heartbeats |= !changes.heartbeats.is_empty();
        if touches(RUNS_DIR) {
            self.runs = self.mirrors().get(RUNS_DIR).read(|tree| {
                RunProgress::parse_all(
                    tree.files.iter().map(|(key, file)| (key.as_str(), file.value.as_str())),
                )
            });
        }
        // A mirror may have lost its history during the update.
        if !self.align_mirrors() {
            return None;
        }
        let (has_units_dir, index) = self.mirrors().get(UNITS_DIR).read(|tree| (tree.exists, tree.index))?;
        let index = self.mirrors().get(PLACEMENTS_DIR).read(|tree| tree.index.max(index))?;
        let snapshot = self.cluster.snapshot.clone();
        let Snapshot { units, placements, updates, assignments, states, indexes, .. } = &*snapshot;
        if !(has_units_dir
            || placements.is_empty() && updates.is_empty() && assignments.is_empty() && states.is_empty())
        {
            tracing::error!(
                key = UNITS_DIR,
                "units directory is missing; scheduling is suspended until it is restored"
            );
            self.is_stale = true;
            return None;
        }
        if units.all_valid().any(|(_, record)| is_outdated(record)) {
            self.is_stale = true;
            return None;
        }
        let was_requested = std::mem::take(&mut self.needs_full_round);
        if std::mem::take(&mut self.is_stale) {
            (self.cluster, self.modified_indexes) = (ClusterView::new(snapshot.clone()), indexes.clone());
            return Some((ChangeScope::Everything, index));
        }
        for key in &changes.keys {
            set_entry(&mut self.modified_indexes, key, indexes.get(key).copied());
        }
        let awaited = self.waits_for_heartbeats.then(|| self.cluster.heartbeat_facts(&changes));
        let (units, have_machines_changed) = self.cluster.refresh(&changes);
        let needs_full_round = was_requested
            || have_machines_changed
            || awaited.is_some_and(|before| before != self.cluster.heartbeat_facts(&changes))
            || FULL_ROUND_DIRS.into_iter().any(touches)
            || changes.keys.iter().any(|key| parse_run_assignment_key(key).is_some())
            // A write that the scheduler has given up on may still create a notice.
            || changes.keys.iter().any(|key| parse_old_data_notice_key(key).is_some());
        Some((if needs_full_round { ChangeScope::Everything } else { self.scope_of(units) }, index))
    }

    /// Returns whether the required mirrors all show the same side of any restore. Each notices one at its own time, and the old
    /// units beside the restored placements would delete the record of a finished run.
    fn align_mirrors(&mut self) -> bool {
        let required = || DIRECTORIES.required.iter().map(|directory| self.feed.mirrors.get(directory));
        // The busier directories may outrun the history again and again.
        let losses = [UNITS_DIR, PLACEMENTS_DIR]
            .iter()
            .map(|directory| self.feed.mirrors.get(directory).history_losses())
            .sum();
        let has_new_loss = std::mem::replace(&mut self.history_losses, losses) != losses;
        if has_new_loss {
            required().for_each(Mirror::reload);
            self.is_stale = true;
        }
        !has_new_loss && !required().any(Mirror::is_reloading)
    }

    fn scope_of(&self, units: BTreeSet<UnitName>) -> ChangeScope {
        if units.is_empty() {
            return ChangeScope::Nothing;
        }
        // Only a full round begins an update.
        let has_new_update = |unit: &UnitName| {
            let requested = self.cluster.snapshot.units.valid(unit).and_then(|record| record.version_id());
            requested.is_some() && self.cluster.updates.get(unit).map(|it| it.target) != requested
        };
        let affects_others =
            units.iter().any(|unit| unit.is_template() || unit.suffix() == "timer" || has_new_update(unit))
                || timers_with_services(&self.cluster.units).any(|(_, service)| units.contains(service));
        if affects_others || units.len() > MAX_INCREMENTAL_UNITS {
            ChangeScope::Everything
        } else {
            ChangeScope::Units(units)
        }
    }

    pub(crate) fn is_rebalance_requested(&self) -> bool {
        self.modified_indexes.contains_key(REBALANCE_REQUEST_KEY)
    }

    /// Returns what a patch rollout has requested in place of rebalancing, with the store index of the request.
    pub(crate) fn return_request(&self) -> Option<(ReturnRequest, u64)> {
        self.mirrors().get(REBALANCE_DIR).read(|tree| {
            let file = tree.files.get(REBALANCE_REQUEST_KEY)?;
            Some((serde_json::from_str(&file.value).ok()?, file.modified_index))
        })?
    }

    /// Returns the machines that hold a reboot lock, or `None` until the locks and reboot records have loaded.
    pub(crate) fn reboot_lock_holders(&self, snapshot: &Snapshot) -> Option<BTreeSet<MachineId>> {
        let locks = snapshot.has_loaded(REBOOT_DIR).then(|| self.mirrors().get(LOCKSMITH_DIR))?;
        locks.read(|tree| tree.files.values().flat_map(|file| reboot::lock_holders(&file.value)).collect())
    }
}

impl ChangeScope {
    pub(crate) fn union(self, other: Self) -> Self {
        match (self, other) {
            (Self::Nothing, scope) | (scope, Self::Nothing) => scope,
            (Self::Units(one), Self::Units(other)) => Self::Units(&one | &other),
            _ => Self::Everything,
        }
    }
}
