//! What the engine follows of the store: copies that watches keep up to date.

use std::collections::{BTreeMap, BTreeSet};

use crate::client::{Client, Feed, Mirror};
use crate::ids::MachineId;
use crate::model::budget::{BUDGETS, Budget, budget_key};
use crate::model::run::{Progress, RUNS, call_key};
use crate::model::{
    self, ASSIGNMENTS, BALANCE, BALANCE_REQUEST, GUARDS, MACHINES, MachineKey, REBOOT, REBOOT_LOCK, SCHEDULE,
    SETTINGS, UNITS, reboot,
};

use super::budget;
use super::cluster::Trees;
use super::runs::Runs;
use super::writer::{ReadIndexes, index_entry};

/// The budgets and runs that one round plans with.
#[derive(Default)]
pub(super) struct BudgetSnapshot {
    pub budgets: BTreeMap<String, Budget>,
    /// The store's members are not filled in.
    pub runs: Runs,
    /// Why `budgets` may be incomplete. No slot is granted while this is set.
    pub error: Option<String>,
    pub indexes: ReadIndexes,
}

/// The copies. Clones share them, and each hears of changes by itself.
#[derive(Clone)]
pub(super) struct Copies {
    /// What users want.
    units: Mirror,
    /// Where units are.
    pub schedule: Mirror,
    /// Who is present, and what runs there.
    machines: Mirror,
    /// What users set on machines.
    settings: Mirror,
    /// What machines were told.
    pub assignments: Mirror,
    /// Who has a guard.
    guards: Mirror,
    /// Whether somebody wants the machines' loads evened out.
    pub balance: Mirror,
    /// Which machines are about to reboot.
    reboots: Mirror,
    /// How many may be away.
    pub budgets: Mirror,
    /// Who holds the reboot locks.
    locks: Mirror,
    /// Commands that people run on many machines.
    pub runs: Mirror,
}

impl Copies {
    /// Begins to copy.
    pub fn open(client: &Client) -> Self {
        let open = |dir| Mirror::open(client, dir);
        Self {
            units: open(UNITS),
            schedule: open(SCHEDULE),
            machines: open(MACHINES),
            settings: open(SETTINGS),
            assignments: open(ASSIGNMENTS),
            guards: open(GUARDS),
            balance: open(BALANCE),
            reboots: open(REBOOT),
            budgets: open(BUDGETS),
            locks: open(REBOOT_LOCK),
            runs: open(RUNS),
        }
    }

    /// Waits for a change of any of them.
    pub async fn changed(&mut self) {
        tokio::select! {
            () = self.units.changed() => {}
            () = self.schedule.changed() => {}
            () = self.machines.changed() => {}
            () = self.settings.changed() => {}
            () = self.assignments.changed() => {}
            () = self.guards.changed() => {}
            () = self.balance.changed() => {}
            () = self.reboots.changed() => {}
            () = self.budgets.changed() => {}
            () = self.locks.changed() => {}
            () = self.runs.changed() => {}
        }
    }

    /// Tells from now on what changes: first of those from which units' parts of the cluster are read, then of the others.
    pub fn feeds(&self) -> ([Feed; 4], [Feed; 7]) {
        let Self {
            units,
            schedule,
            machines,
            settings,
            assignments,
            guards,
            balance,
            reboots,
            budgets,
            locks,
            runs,
        } = self;
        let of_units = [units, schedule, machines, assignments].map(Mirror::feed);
        (of_units, [settings, guards, balance, reboots, budgets, locks, runs].map(Mirror::feed))
    }

    /// Returns the index of the pending request to balance the machines' loads.
    pub fn balance_request(&self) -> Option<u64> {
        self.balance.read(|tree| tree.files.get(BALANCE_REQUEST).map(|file| file.modified_index))?
    }

    pub fn budget_snapshot(&self) -> BudgetSnapshot {
        let mut snapshot = BudgetSnapshot::default();
        // Budgets are left out while the runs are unknown, because the slots of runs would look unused.
        if self.read_runs(&mut snapshot).is_none() {
            snapshot.error = Some(format!("{RUNS} has not been loaded"));
        } else if self.read_budgets(&mut snapshot).is_none() {
            snapshot.error = Some(format!("{BUDGETS} has not been loaded"));
        }
        snapshot
    }

    fn read_budgets(&self, snapshot: &mut BudgetSnapshot) -> Option<()> {
        self.budgets.read(|tree| {
            snapshot.indexes.extend(tree.files.iter().map(index_entry));
            snapshot.runs.budgets = budget::names(tree).into_iter().collect();
            for (key, file) in &tree.files {
                let Some(name) = budget_key(key) else { continue };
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
            snapshot.indexes.extend(tree.files.iter().map(index_entry));
            Progress::read(tree.files.iter().map(|(key, file)| (key.as_str(), file.value.as_str())))
        })?;
        self.assignments.read(|tree| {
            snapshot.runs.all = all;
            for (key, file) in &tree.files {
                let Some(call) = call_key(key) else { continue };
                snapshot.indexes.insert(key.clone(), file.modified_index);
                // An invalid call still counts as a call.
                snapshot.runs.calls.insert(call, serde_json::from_str(&file.value).unwrap_or_default());
            }
        })
    }

    /// Whether any budget has a slot taken.
    pub fn are_budgets_used(&self) -> bool {
        let mut snapshot = BudgetSnapshot::default();
        self.read_budgets(&mut snapshot);
        snapshot.budgets.values().any(|budget| !budget.holders.is_empty())
    }

    /// The machines that have a guard; `None` while that is not known.
    pub fn guarded(&self) -> Option<BTreeSet<MachineId>> {
        self.guards.read(|tree| tree.files.keys().filter_map(|key| model::guard_key(key)).collect())
    }

    /// The machines that hold a reboot lock; `None` while it is not known who reboots.
    pub fn locked(&self) -> Option<BTreeSet<MachineId>> {
        self.reboots.read(|_| ())?;
        self.locks
            .read(|tree| tree.files.values().flat_map(|file| reboot::lock_holders(&file.value)).collect())
    }

    /// Looks at what a cluster is read from; `None` while a copy is missing or makes no sense. Gives the index up to which that is known as well.
    pub fn look<T>(&self, read: impl FnOnce(&Trees<'_>) -> T) -> Option<(T, u64)> {
        let Self { units, schedule, machines, settings, assignments, reboots, .. } = self;
        let held = [units, schedule, machines, settings, assignments].map(Mirror::hold);
        let [Some(units), Some(schedule), Some(machines), Some(settings), Some(assignments)] =
            held.each_ref().map(|held| held.tree())
        else {
            return None;
        };
        let is_state = |key: &String| matches!(model::machine_key(key), Some((_, MachineKey::Unit(_))));
        let has_units = || {
            // Machines are called for commands as well.
            let is_told = |key: &String| model::assignment_key(key).is_some();
            let written = !schedule.files.is_empty() || assignments.files.keys().any(is_told);
            written || machines.files.keys().any(is_state)
        };
        if !units.exists && has_units() {
            tracing::error!("there are units but {UNITS} is gone: nothing is decided until it is back");
            return None;
        }
        // Units are placed without knowing who reboots, too.
        let (reboots, nothing) = (reboots.hold(), BTreeMap::new());
        let trees = Trees {
            units: &units.files,
            schedule: &schedule.files,
            machines: &machines.files,
            settings: &settings.files,
            assignments: &assignments.files,
            reboots: reboots.tree().map_or(&nothing, |tree| &tree.files),
        };
        Some((read(&trees), schedule.index.max(units.index)))
    }
}
