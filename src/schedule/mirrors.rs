//! The scheduler's local copies of store directories, which watches keep up to date.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::select_all;

use super::budget;
use super::cluster::RawClusterEntries;
use super::engine::writer::{ModifiedIndexByKey, key_and_modified_index};
use super::workloads::runs::RunsSnapshot;
use crate::client::{Client, Mirror};
use crate::ids::{MachineId, UnitName};
use crate::model::records::budget::{BUDGETS_DIR, Budget, parse_budget_key};
use crate::model::records::patch::ReturnRequest;
use crate::model::records::reboot;
use crate::model::records::run::{RUNS_DIR, RunProgress, parse_failure_notice_key, parse_run_assignment_key};
use crate::model::{
    self, ASSIGNMENTS_DIR, LEASE_GUARDS_DIR, LOCKSMITH_DIR, MACHINE_SETTINGS_DIR, MACHINES_DIR, MachineKey,
    PLACEMENTS_DIR, REBALANCE_DIR, REBALANCE_REQUEST_KEY, REBOOT_DIR, UNITS_DIR,
};

/// The disruption budgets and `muster run` commands, as read for one scheduling round.
#[derive(Default)]
pub(super) struct BudgetSnapshot {
    pub budgets: BTreeMap<String, Budget>,
    /// State of the `muster run` commands. Its list of store members is filled in later, by a separate request.
    pub runs: RunsSnapshot,
    /// Error that prevented some budgets from being read. While it is set, the scheduler reserves no budget slots.
    pub error: Option<String>,
    pub indexes: ModifiedIndexByKey,
}

/// Local copies of the four store directories with data about units: records, placements, reported states and
/// assignments.
#[derive(Clone)]
pub struct UnitMirrors {
    pub records: Mirror,
    /// Local copy of the placement records, which name the machine chosen for each unit.
    pub placements: Mirror,
    /// Machine infos and reported unit states.
    pub machines: Mirror,
    pub assignments: Mirror,
}

impl UnitMirrors {
    pub fn open(client: &Client) -> Self {
        let [records, placements, machines, assignments] =
            [UNITS_DIR, PLACEMENTS_DIR, MACHINES_DIR, ASSIGNMENTS_DIR].map(|dir| Mirror::open(client, dir));
        Self { records, placements, machines, assignments }
    }

    /// Returns the mirrors in the order of the fields.
    pub fn all(&self) -> [&Mirror; 4] {
        [&self.records, &self.placements, &self.machines, &self.assignments]
    }

    /// Waits until any mirror changes. Cancel-safe.
    pub async fn changed(&mut self) {
        wait_for_any_change([
            &mut self.records,
            &mut self.placements,
            &mut self.machines,
            &mut self.assignments,
        ])
        .await;
    }
}

async fn wait_for_any_change<const N: usize>(mirrors: [&mut Mirror; N]) {
    select_all(mirrors.map(|mirror| Box::pin(mirror.changed()))).await;
}

/// Local copies of the store directories that the scheduler reads. Clones share the data, but each is notified of
/// changes separately.
#[derive(Clone)]
pub(super) struct StoreMirrors {
    pub units: UnitMirrors,
    /// Machine settings made by users.
    pub settings: Mirror,
    /// Local copy of the leases that machines hold while they run `OnPartition=stop` units.
    pub guards: Mirror,
    /// The pending rebalance request.
    pub balance: Mirror,
    pub reboots: Mirror,
    pub budgets: Mirror,
    /// Reboot locks.
    pub locks: Mirror,
    /// Records of `muster run`.
    pub runs: Mirror,
}

impl StoreMirrors {
    pub fn open(client: &Client) -> Self {
        let open = |dir| Mirror::open(client, dir);
        Self {
            units: UnitMirrors::open(client),
            settings: open(MACHINE_SETTINGS_DIR),
            guards: open(LEASE_GUARDS_DIR),
            balance: open(REBALANCE_DIR),
            reboots: open(REBOOT_DIR),
            budgets: open(BUDGETS_DIR),
            locks: open(LOCKSMITH_DIR),
            runs: open(RUNS_DIR),
        }
    }

    /// Waits until any mirror changes.
    pub async fn changed(&mut self) {
        let Self { units, settings, guards, balance, reboots, budgets, locks, runs } = self;
        tokio::select! {
            () = units.changed() => {}
            () = wait_for_any_change([settings, guards, balance, reboots, budgets, locks, runs]) => {}
        }
    }

    #[cfg(test)]
    pub fn all(&self) -> Vec<&Mirror> {
        let Self { units, settings, guards, balance, reboots, budgets, locks, runs } = self;
        units.all().into_iter().chain([settings, guards, balance, reboots, budgets, locks, runs]).collect()
    }

    /// Returns the moves that a patch rollout has requested in place of rebalancing.
    pub fn units_to_return(&self) -> Option<BTreeMap<UnitName, MachineId>> {
        let request = self.balance.read(|tree| {
            serde_json::from_str::<ReturnRequest>(&tree.files.get(REBALANCE_REQUEST_KEY)?.value).ok()
        });
        Some(request??.returns)
    }

    /// Returns the store index at which a user requested rebalancing, or `None` if no request is pending.
    pub fn rebalance_request_index(&self) -> Option<u64> {
        self.balance.read(|tree| tree.files.get(REBALANCE_REQUEST_KEY).map(|file| file.modified_index))?
    }

    pub fn budget_snapshot(&self) -> BudgetSnapshot {
        let mut snapshot = BudgetSnapshot::default();
        // Skip the budgets until the runs have loaded. Otherwise the slots that runs have reserved would look unused.
        if self.read_runs(&mut snapshot).is_none() {
            snapshot.error = Some(format!("{RUNS_DIR} has not been loaded"));
        } else if self.read_budgets(&mut snapshot).is_none() {
            snapshot.error = Some(format!("{BUDGETS_DIR} has not been loaded"));
        }
        snapshot
    }

    /// Reads the disruption budgets and the state of all `muster run` commands. Also reads the store's member list if a
    /// command needs a quorum check.
    pub async fn budget_snapshot_with_voters(&self, client: &Client) -> BudgetSnapshot {
        let mut snapshot = self.budget_snapshot();
        if snapshot.runs.needs_store_members() {
            match client.voters().await {
                Ok(voters) => {
                    snapshot.runs.voter_urls =
                        Some(voters.into_iter().map(|member| member.client_urls).collect());
                }
                Err(error) => {
                    tracing::debug!(%error, "cannot list the store members, so the quorum is unknown; delaying `muster run` commands that use --max-away or --budget")
                }
            }
        }
        snapshot
    }

    fn read_budgets(&self, snapshot: &mut BudgetSnapshot) -> Option<()> {
        self.budgets.read(|tree| {
            snapshot.indexes.extend(tree.files.iter().map(key_and_modified_index));
            snapshot.runs.budget_names = budget::budget_names(tree).into_iter().collect();
            for (key, file) in &tree.files {
                let Some(name) = parse_budget_key(key) else { continue };
                match serde_json::from_str(&file.value) {
                    Ok(budget) => drop(snapshot.budgets.insert(name.into(), budget)),
                    Err(cause) => {
                        let error = budget::BudgetError::Unreadable { name: name.into(), cause };
                        snapshot.error = Some(error.to_string());
                    }
                }
            }
        })
    }

    fn read_runs(&self, snapshot: &mut BudgetSnapshot) -> Option<()> {
        let all = self.runs.read(|tree| {
            snapshot.indexes.extend(tree.files.iter().map(key_and_modified_index));
            RunProgress::parse_all(tree.files.iter().map(|(key, file)| (key.as_str(), file.value.as_str())))
        })?;
        self.units.assignments.read(|tree| {
            snapshot.runs.by_id = all;
            for (key, file) in &tree.files {
                if let Some(notice) = parse_failure_notice_key(key) {
                    snapshot.indexes.insert(key.clone(), file.modified_index);
                    snapshot.runs.failure_notices.insert(notice);
                }
                let Some(assignment_id) = parse_run_assignment_key(key) else { continue };
                snapshot.indexes.insert(key.clone(), file.modified_index);
                // Use default values for an assignment that cannot be parsed, so that it is not treated as missing.
                snapshot
                    .runs
                    .assignments
                    .insert(assignment_id, serde_json::from_str(&file.value).unwrap_or_default());
            }
        })
    }

    /// Returns whether any disruption budget has a reserved slot.
    pub fn has_reserved_slots(&self) -> bool {
        let mut snapshot = BudgetSnapshot::default();
        self.read_budgets(&mut snapshot);
        snapshot.budgets.values().any(|budget| !budget.reserved_slots.is_empty())
    }

    /// Returns the machines that have a lease key in the store, or `None` if those keys have not loaded yet.
    pub fn machines_with_lease(&self) -> Option<BTreeSet<MachineId>> {
        self.guards
            .read(|tree| tree.files.keys().filter_map(|key| model::parse_lease_guard_key(key)).collect())
    }

    /// Returns the machines that hold a reboot lock, or `None` until the locks and reboot records have loaded.
    pub fn reboot_lock_holders(&self) -> Option<BTreeSet<MachineId>> {
        self.reboots.read(|_| ())?;
        self.locks
            .read(|tree| tree.files.values().flat_map(|file| reboot::lock_holders(&file.value)).collect())
    }

    /// Calls `read` with the local copies of the store directories. Returns its result and the store index of the
    /// copies. Returns `None` if a copy has not loaded yet, or if `/muster/units` is unexpectedly missing.
    pub fn read_entries<T>(&self, read: impl FnOnce(&RawClusterEntries<'_>) -> T) -> Option<(T, u64)> {
        let Self {
            units: UnitMirrors { records: units, placements, machines, assignments },
            settings,
            reboots,
            ..
        } = self;
        let locked = [units, placements, machines, settings, assignments].map(Mirror::lock);
        let [Some(units), Some(placements), Some(machines), Some(settings), Some(assignments)] =
            locked.each_ref().map(|locked| locked.tree())
        else {
            return None;
        };
        let is_state = |key: &String| matches!(model::parse_machine_key(key), Some((_, MachineKey::Unit(_))));
        let has_units = || {
            // Ignore the assignments of `muster run` commands, which are in the same directory.
            let is_unit_assignment = |key: &String| model::parse_assignment_key(key).is_some();
            let written = !placements.files.is_empty() || assignments.files.keys().any(is_unit_assignment);
            written || machines.files.keys().any(is_state)
        };
        if !units.exists && has_units() {
            tracing::error!(
                key = UNITS_DIR,
                "units directory is missing; scheduling is suspended until it is restored"
            );
            return None;
        }
        // Scheduling does not wait for the reboot records.
        let (reboots, empty) = (reboots.lock(), BTreeMap::new());
        let trees = RawClusterEntries {
            units: &units.files,
            placements: &placements.files,
            machines: &machines.files,
            settings: &settings.files,
            assignments: &assignments.files,
            reboots: reboots.tree().map_or(&empty, |tree| &tree.files),
        };
        Some((read(&trees), placements.index.max(units.index)))
    }
}
